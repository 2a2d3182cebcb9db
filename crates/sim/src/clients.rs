//! Client workloads: reads, writes and leases against random members. Every outcome is reported to the checker.

use crate::cluster::Cluster;
use crate::event::{Event, WriteOutcome};
use crate::rng::Rng;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tricorn_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use tricorn_store::{Error, Result};

/// One client.
pub struct Client {
    cluster: Arc<Cluster>,
    name: String,
    rng: Rng,
    count: u64,
}

#[derive(Clone, Copy)]
enum Operation {
    Put,
    Fenced,
    Swap,
    Delete,
    Get,
    List,
    SerializableList,
    Compact,
    Burst,
}

/// Writes of one burst.
const BURST_WRITES: usize = 20;

const OPERATION_WEIGHTS: [(u64, Operation); 9] = [
    (35, Operation::Put),
    (10, Operation::Fenced),
    (15, Operation::Swap),
    (4, Operation::Delete),
    (20, Operation::Get),
    (8, Operation::List),
    (6, Operation::SerializableList),
    (2, Operation::Compact),
    (5, Operation::Burst),
];

/// Classifies the response to a write.
fn outcome<T>(response: Option<&Result<T>>) -> WriteOutcome {
    match response {
        Some(Ok(_)) => WriteOutcome::Acknowledged,
        None | Some(Err(Error::Timeout | Error::LeaderChanged | Error::Stopped | Error::Raft(_) | Error::Disk { .. })) => {
            WriteOutcome::Unknown
        }
        Some(Err(_)) => WriteOutcome::Rejected,
    }
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Client {
    /// A client whose random choices derive from its unique name.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>, name: String) -> Self {
        let rng = Rng::new(cluster.plan.seed, &name);
        Self { cluster, name, rng, count: 0 }
    }

    /// Works until the time is up.
    pub async fn run(mut self, until: Instant) {
        while Instant::now() < until {
            sleep(self.rng.ms(1, 120)).await;
            let ready = self.cluster.ready();
            let Some(member) = self.rng.pick(&ready) else { continue };
            match self.rng.weighted(&OPERATION_WEIGHTS) {
                Some(Operation::Fenced) => self.fenced(member).await,
                Some(Operation::Swap) => self.swap(member).await,
                Some(Operation::Delete) => self.delete(member).await,
                Some(Operation::Get) => self.read(member, false, false).await,
                Some(Operation::List) => self.read(member, true, false).await,
                Some(Operation::SerializableList) => self.read(member, true, true).await,
                Some(Operation::Compact) => self.compact(member).await,
                Some(Operation::Burst) => self.burst(member).await,
                Some(Operation::Put) | None => self.put(member, None).await,
            }
        }
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.rng.below(self.cluster.plan.keys)).into()
    }

    fn value(&mut self) -> Bytes {
        self.count += 1;
        format!("{}.{}", self.name, self.count).into()
    }

    fn observe(&self, event: &Event) {
        self.cluster.checker.observe(event);
    }

    async fn put(&mut self, member: usize, fence: Option<u64>) {
        let (key, value) = (self.key(), self.value());
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        let response = self.cluster.request(member, |store| async move { store.put(put, fence).await }).await;
        let written_revision =
            response.as_ref().and_then(|response| response.as_ref().ok()).map_or(0, |response| revision(response.header.as_ref()));
        self.observe(&Event::Wrote { value, outcome: outcome(response.as_ref()), revision: written_revision, fence, expected: None });
    }

    /// Many writes at once.
    async fn burst(&mut self, member: usize) {
        let puts: Vec<(Bytes, Bytes)> = (0..BURST_WRITES).map(|_| (self.key(), self.value())).collect();
        let cluster = self.cluster.clone();
        let writes = puts.into_iter().map(|(key, value)| {
            let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
            let cluster = cluster.clone();
            async move {
                let response = cluster.request(member, |store| async move { store.put(put, None).await }).await;
                let written_revision =
                    response.as_ref().and_then(|response| response.as_ref().ok()).map_or(0, |response| revision(response.header.as_ref()));
                cluster.checker.observe(&Event::Wrote {
                    value,
                    outcome: outcome(response.as_ref()),
                    revision: written_revision,
                    fence: None,
                    expected: None,
                });
            }
        });
        futures::future::join_all(writes).await;
    }

    /// A write fenced to the term that the member knows, sometimes after a delay and to another member.
    async fn fenced(&mut self, member: usize) {
        let Some(store) = self.cluster.store(member) else { return };
        let term = store.leadership().borrow().term;
        drop(store);
        if self.rng.chance(500) {
            sleep(self.rng.ms(0, 1500)).await;
        }
        let ready = self.cluster.ready();
        let member = self.rng.pick(&ready).unwrap_or(member);
        self.put(member, Some(term)).await;
    }

    /// Reads a key, then replaces it if its revision is unchanged.
    async fn swap(&mut self, member: usize) {
        let (key, value) = (self.key(), self.value());
        let get = RangeRequest { key: key.clone(), serializable: self.rng.chance(300), ..RangeRequest::default() };
        let Some(Ok(read)) = self.cluster.request(member, |store| async move { store.range(get).await }).await else { return };
        let expected = read.kvs.first().map_or(0, |kv| kv.mod_revision);
        let compare = Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(expected)),
            ..Compare::default()
        };
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        let txn =
            TxnRequest { compare: vec![compare], success: vec![RequestOp { request: Some(Request::RequestPut(put)) }], failure: vec![] };
        let ready = self.cluster.ready();
        let member = self.rng.pick(&ready).unwrap_or(member);
        let response = self.cluster.request(member, |store| async move { store.txn(txn, None).await }).await;
        let (mut result, mut written_revision) = (outcome(response.as_ref()), 0);
        if let Some(Ok(response)) = &response {
            written_revision = revision(response.header.as_ref());
            if !response.succeeded {
                result = WriteOutcome::Rejected;
            }
        }
        self.observe(&Event::Wrote { value, outcome: result, revision: written_revision, fence: None, expected: Some(expected) });
    }

    async fn delete(&mut self, member: usize) {
        let request = DeleteRangeRequest { key: self.key(), ..DeleteRangeRequest::default() };
        self.cluster.request(member, |store| async move { store.delete_range(request, None).await }).await;
    }

    async fn read(&mut self, member: usize, all: bool, serializable: bool) {
        let (key, range_end) = if all { (Bytes::from_static(b"k"), Bytes::from_static(b"l")) } else { (self.key(), Bytes::new()) };
        let request = RangeRequest { key, range_end, serializable, ..RangeRequest::default() };
        let min_revision = self.cluster.checker.model.lock().revision();
        let asked = request.clone();
        let Some(Ok(response)) = self.cluster.request(member, |store| async move { store.range(asked).await }).await else { return };
        self.observe(&Event::Read { request, min_revision, revision: revision(response.header.as_ref()), kvs: response.kvs });
    }

    async fn compact(&mut self, member: usize) {
        let newest = self.cluster.checker.model.lock().revision();
        let upto = newest - i64::try_from(self.rng.below(40)).unwrap_or(0);
        let request = CompactionRequest { revision: upto.max(1), physical: self.rng.chance(500) };
        self.cluster.request(member, |store| async move { store.compact(request).await }).await;
    }
}

/// Grants leases one after another, renews each for a while, and then revokes it or lets it expire.
pub async fn hold_leases(cluster: Arc<Cluster>, name: String, until: Instant) {
    let mut rng = Rng::new(cluster.plan.seed, &name);
    let mut count = 0;
    while Instant::now() < until {
        sleep(rng.ms(50, 800)).await;
        count += 1;
        hold(&cluster, &mut rng, format!("{name}.{count}"), until).await;
    }
}

async fn hold(cluster: &Arc<Cluster>, rng: &mut Rng, value: String, until: Instant) {
    let any = |rng: &mut Rng| rng.pick(&cluster.ready());
    let Some(member) = any(rng) else { return };
    let grant = LeaseGrantRequest { ttl: i64::try_from(rng.between(1, 14)).unwrap_or(1), id: 0 };
    let requested_ms = cluster.checker.trace.now_ms();
    let Some(Ok(lease)) = cluster.request(member, |store| async move { store.lease_grant(grant).await }).await else { return };
    let ttl_ms = u64::try_from(lease.ttl).unwrap_or(0) * 1000;
    cluster.checker.observe(&Event::Renewed { lease: lease.id, requested_ms, ttl_ms });
    let put = PutRequest { key: format!("l{value}").into(), value: value.clone().into(), lease: lease.id, ..PutRequest::default() };
    let response = cluster.request(member, |store| async move { store.put(put, None).await }).await;
    let written_revision =
        response.as_ref().and_then(|response| response.as_ref().ok()).map_or(0, |response| revision(response.header.as_ref()));
    let outcome = outcome(response.as_ref());
    cluster.checker.observe(&Event::Wrote { value: value.into(), outcome, revision: written_revision, fence: None, expected: None });
    let renewals = rng.below(8);
    for _ in 0..renewals {
        // Some renewals come early, and some at the last moment.
        sleep(Duration::from_millis(ttl_ms * rng.between(100, 900) / 1000)).await;
        if Instant::now() >= until {
            return;
        }
        let Some(member) = any(rng) else { continue };
        let requested_ms = cluster.checker.trace.now_ms();
        let id = lease.id;
        match cluster.request(member, |store| async move { store.lease_keep_alive(id).await }).await {
            Some(Ok(response)) if response.ttl > 0 => {
                let ttl_ms = u64::try_from(response.ttl).unwrap_or(0) * 1000;
                cluster.checker.observe(&Event::Renewed { lease: id, requested_ms, ttl_ms });
            }
            Some(Ok(_)) => return,
            _ => {}
        }
    }
    if rng.chance(200) {
        let (id, member) = (lease.id, any(rng));
        if let Some(member) = member {
            cluster.request(member, |store| async move { store.lease_revoke(id).await }).await;
        }
    }
}
