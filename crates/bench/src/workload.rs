//! The request-response workloads of the etcd API.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result};
use bytes::Bytes;
use rand::RngExt;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::lease_client::LeaseClient;
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request as Op;
use tricorn_proto::etcdserverpb::response_op::Response as OpResponse;
use tricorn_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};

use crate::measure::{Measurement, Run, Tally};
use crate::process::wait_until_idle;

/// A workload for an etcd v3 server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Write random keys
    Put,
    /// Read random keys, linearizable
    Range,
    /// Read random keys, serializable
    RangeSerializable,
    /// Compare-and-swap a key, as the Kubernetes API server does
    Txn,
    /// Three reads of random keys, one of them serializable, for each write
    Mixed,
    /// Read 10,000 keys in one range, or all keys if there are fewer
    RangeLarge,
    /// Like range-large, with a different start key each time so that no response can be cached
    #[value(name = "range-large-anew")]
    RangeLargeUncached,
    /// Renew leases, each on its own stream
    LeaseKeepAlive,
    /// Deliver every write to many watches
    Watch,
    /// Try and release a contended lock with a new key each time, as etcd's Mutex does
    Mutex,
}

impl Workload {
    /// All workloads, in the order in which they run.
    pub const ALL: [Self; 10] = [
        Self::Put,
        Self::Range,
        Self::RangeSerializable,
        Self::Txn,
        Self::Mixed,
        Self::RangeLarge,
        Self::RangeLargeUncached,
        Self::LeaseKeepAlive,
        Self::Watch,
        Self::Mutex,
    ];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Range => "range",
            Self::RangeSerializable => "range-serializable",
            Self::Txn => "txn",
            Self::Mixed => "mixed",
            Self::RangeLarge => "range-large",
            Self::RangeLargeUncached => "range-large-anew",
            Self::LeaseKeepAlive => "lease-keep-alive",
            Self::Watch => "watch",
            Self::Mutex => "mutex",
        }
    }

    fn is_large(self) -> bool {
        matches!(self, Self::RangeLarge | Self::RangeLargeUncached)
    }
}

/// When a run ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Until {
    Total(u64),
    Elapsed(Duration),
}

/// Decides for all clients whether to start another operation.
pub(crate) struct Budget {
    left: AtomicU64,
    deadline: Option<Instant>,
}

impl Budget {
    pub fn new(until: Until) -> Self {
        match until {
            Until::Total(total) => Self { left: AtomicU64::new(total), deadline: None },
            Until::Elapsed(time) => Self { left: AtomicU64::new(u64::MAX), deadline: Some(Instant::now() + time) },
        }
    }

    pub fn take(&self) -> bool {
        match self.deadline {
            Some(deadline) => Instant::now() < deadline,
            None => self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok(),
        }
    }
}

/// The parameters that a workload's clients share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Params {
    pub clients: usize,
    pub keys: u64,
    pub value_bytes: usize,
    pub until: Until,
    /// Total operations per second.
    pub rate: Option<u64>,
}

/// When one client's operations are due, under a fixed rate.
pub(crate) struct Schedule {
    next: Instant,
    step: Option<Duration>,
}

impl Schedule {
    /// The schedule of client `number`. The `clients` share the rate, and their starts are staggered.
    pub fn new(rate: Option<u64>, number: usize, clients: usize) -> Self {
        let step = rate.map(|rate| Duration::from_secs_f64(clients.max(1) as f64 / rate.max(1) as f64));
        let offset = step.map_or(Duration::ZERO, |step| step.mul_f64(number as f64 / clients.max(1) as f64));
        Self { next: Instant::now() + offset, step }
    }

    /// Waits until the next operation is due and returns its scheduled time. Without a rate, returns the current time.
    pub async fn due(&mut self) -> Instant {
        let Some(step) = self.step else { return Instant::now() };
        let due = self.next;
        self.next += step;
        // tokio's timers fire up to two milliseconds late, which would exceed the latency of many operations. So a thread sleeps the last
        // part.
        tokio::time::sleep_until(due.checked_sub(TIMER_SLACK).unwrap_or(due).into()).await;
        if Instant::now() < due {
            #[allow(clippy::disallowed_methods)] // runs on a blocking thread
            let _ = tokio::task::spawn_blocking(move || std::thread::sleep(due.saturating_duration_since(Instant::now()))).await;
        }
        due
    }
}

/// How late a tokio timer may fire.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// A request that takes longer counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of keys in a large range.
const LARGE_KEYS: i64 = 10_000;
/// The most concurrent large ranges.
const CONCURRENT_LARGE_RANGES: usize = 8;
/// Long enough that no lease expires between renewals.
const LEASE_SECONDS: i64 = 60;

/// Fails `call` after [`REQUEST_TIMEOUT`].
pub(crate) async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(REQUEST_TIMEOUT, call).await.map_err(|_| Status::deadline_exceeded("timed out after 10 s"))?
}

pub(crate) fn key(prefix: &str, number: u64) -> Bytes {
    Bytes::from(format!("{prefix}/{number:010}"))
}

/// A random number, at least 0 and less than `end`.
fn random_below(end: u64) -> u64 {
    rand::rng().random_range(0..end)
}

/// A value of random letters and digits, which compresses no better than text.
pub(crate) fn value(bytes: usize) -> Bytes {
    rand::rng().sample_iter(rand::distr::Alphanumeric).take(bytes).collect::<Vec<u8>>().into()
}

/// Runs one workload with concurrent clients.
pub(crate) async fn run(workload: Workload, channels: &[Channel], pids: &[u32], params: Params) -> Result<Measurement> {
    if matches!(workload, Workload::Range | Workload::RangeSerializable | Workload::Mixed) || workload.is_large() {
        fill(channels, params).await?;
        wait_until_idle(pids).await;
    }
    let budget = Arc::new(Budget::new(params.until));
    let run = Run::begin(pids);
    let mut clients = JoinSet::new();
    let params = if workload.is_large() { Params { clients: params.clients.min(CONCURRENT_LARGE_RANGES), ..params } } else { params };
    for (number, channel) in channels.iter().cycle().take(params.clients).enumerate() {
        if workload == Workload::LeaseKeepAlive {
            clients.spawn(keep_alive(channel.clone(), number, budget.clone(), params));
            continue;
        }
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        clients.spawn(client(workload, kv, number, budget.clone(), params));
    }
    let mut tally = Tally::default();
    while let Some(done) = clients.join_next().await {
        tally.merge(done.context("a client task failed")?);
    }
    Ok(run.end(workload.name(), tally).await)
}

/// Writes every key once, so that reads find something.
pub(crate) async fn fill(channels: &[Channel], params: Params) -> Result<()> {
    let numbers = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for channel in channels {
        let (mut kv, numbers) = (KvClient::new(channel.clone()), numbers.clone());
        writers.spawn(async move {
            loop {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                if number >= params.keys {
                    return Ok::<_, Status>(());
                }
                with_timeout(kv.put(PutRequest { key: key("bench", number), value: value(params.value_bytes), ..PutRequest::default() }))
                    .await?;
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done.context("a writer task failed")?.context("write the keys for the read workloads")?;
    }
    Ok(())
}

async fn client(workload: Workload, kv: KvClient<Channel>, number: usize, budget: Arc<Budget>, params: Params) -> Tally {
    let mut tally = Tally::default();
    let mut worker = KvWorker { kv, key: key("bench-own", number as u64), revision: None };
    let value = value(params.value_bytes);
    let mut schedule = Schedule::new(params.rate, number, params.clients);
    while budget.take() {
        let random = key("bench", random_below(params.keys.max(1)));
        let start = schedule.due().await;
        match with_timeout(worker.operation(workload, random, value.clone())).await {
            Ok(()) => tally.success(start.elapsed()),
            Err(status) => tally.failure(status),
        }
    }
    tally
}

/// One client of the keep-alive workload: renews its own lease, with one request in flight.
async fn keep_alive(channel: Channel, number: usize, budget: Arc<Budget>, params: Params) -> Tally {
    let mut tally = Tally::default();
    if let Err(status) = renew(channel, number, &budget, params, &mut tally).await {
        tally.failure(status);
    }
    tally
}

async fn renew(channel: Channel, number: usize, budget: &Budget, params: Params, tally: &mut Tally) -> Result<(), Status> {
    let mut leases = LeaseClient::new(channel);
    let id = with_timeout(leases.lease_grant(LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 })).await?.into_inner().id;
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let requests = futures::stream::unfold(requests, |mut requests| async move { Some((requests.recv().await?, requests)) });
    // etcd sends the response headers with its first response, so a request must already be queued.
    let _ = sender.send(LeaseKeepAliveRequest { id }).await;
    let mut responses = with_timeout(leases.lease_keep_alive(requests)).await?.into_inner();
    with_timeout(responses.message()).await?;
    let mut schedule = Schedule::new(params.rate, number, params.clients);
    while budget.take() {
        let start = schedule.due().await;
        sender.send(LeaseKeepAliveRequest { id }).await.map_err(|_| Status::unavailable("the keep-alive stream ended"))?;
        match with_timeout(responses.message()).await? {
            Some(response) if response.ttl > 0 => tally.success(start.elapsed()),
            _ => return Err(Status::not_found("the lease expired")),
        }
    }
    with_timeout(leases.lease_revoke(LeaseRevokeRequest { id })).await.map(drop)
}

/// One client, with a key that only it writes.
struct KvWorker {
    kv: KvClient<Channel>,
    key: Bytes,
    /// The key's last known mod revision.
    revision: Option<i64>,
}

impl KvWorker {
    async fn operation(&mut self, workload: Workload, key: Bytes, value: Bytes) -> Result<(), Status> {
        match workload {
            Workload::Put => {
                self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await?;
            }
            Workload::Range | Workload::RangeSerializable => {
                self.get(key, workload == Workload::RangeSerializable).await?;
            }
            Workload::Mixed => match random_below(4) {
                0 => drop(self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await?),
                choice => self.get(key, choice == 1).await?,
            },
            Workload::RangeLarge | Workload::RangeLargeUncached => {
                // Both start keys sort before all written keys.
                let key = if workload == Workload::RangeLarge { "bench/".into() } else { self::key("bench/", random_below(u64::MAX)) };
                let request = RangeRequest { key, range_end: "bench0".into(), limit: LARGE_KEYS, ..RangeRequest::default() };
                if self.kv.range(request).await?.into_inner().kvs.is_empty() {
                    return Err(Status::not_found("the written keys are missing"));
                }
            }
            Workload::Mutex => self.try_lock().await?,
            Workload::Txn | Workload::Watch | Workload::LeaseKeepAlive => self.update(value).await?,
        }
        Ok(())
    }

    async fn get(&mut self, key: Bytes, serializable: bool) -> Result<(), Status> {
        let response = self.kv.range(RangeRequest { key, serializable, ..RangeRequest::default() }).await?.into_inner();
        if response.kvs.len() != 1 && !serializable {
            return Err(Status::not_found("a written key is missing"));
        }
        Ok(())
    }

    /// Enqueues a key, reads the oldest key, and deletes its own. Keys sort by time, as those named after leases do.
    async fn try_lock(&mut self) -> Result<(), Status> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let key = Bytes::from([format!("bench-mutex/{now}/").as_bytes(), &self.key].concat());
        let put = PutRequest { key: key.clone(), ..PutRequest::default() };
        let mut first = RangeRequest { key: "bench-mutex/".into(), range_end: "bench-mutex0".into(), limit: 1, ..RangeRequest::default() };
        first.set_sort_target(SortTarget::Create);
        first.set_sort_order(SortOrder::Ascend);
        let success = [Op::RequestPut(put), Op::RequestRange(first)].map(|op| RequestOp { request: Some(op) }).into();
        self.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        self.kv.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await.map(drop)
    }

    /// Compare-and-swaps the client's key. If the comparison fails, reads the key's revision for the next attempt.
    async fn update(&mut self, value: Bytes) -> Result<(), Status> {
        let unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.revision.unwrap_or(0))),
            ..Compare::default()
        };
        let put = PutRequest { key: self.key.clone(), value, ..PutRequest::default() };
        let get = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![unchanged],
            success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Op::RequestRange(get)) }],
        };
        let response = self.kv.txn(txn).await?.into_inner();
        self.revision = if response.succeeded {
            response.header.map(|header| header.revision)
        } else {
            match response.responses.into_iter().next().and_then(|response| response.response) {
                Some(OpResponse::ResponseRange(found)) => found.kvs.first().map(|kv| kv.mod_revision),
                _ => None,
            }
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_gives_out_exactly_its_total() {
        let budget = Budget::new(Until::Total(3));
        assert_eq!((0..10).filter(|_| budget.take()).count(), 3);
        assert!(!Budget::new(Until::Elapsed(Duration::ZERO)).take());
    }
}
