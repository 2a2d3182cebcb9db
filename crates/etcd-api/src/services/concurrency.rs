//! The wait queue behind locks and elections, built from keys, leases and watches like the `concurrency` package of etcd's client.
//!
//! Each waiter puts a key under the queue's prefix, and the key with the lowest create revision is the holder. Keys are attached to leases,
//! so a dead client's key disappears by itself.

use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::oneshot;
use tonic::Status;
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request as Op;
use tricorn_proto::etcdserverpb::response_op::Response as OpResponse;
use tricorn_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_store::{Error, Store, WatchMessage, WatchOptions};

use super::context::ServiceContext;
use super::internal_client::InternalClient;
use crate::budget::Reservation;

/// TTL of the lease that is granted when the client names none. Same as etcd's.
const SESSION_TTL_SECONDS: i64 = 60;

/// How long to retry deleting a waiter's key during backpressure or a leader change. A leftover key blocks the queue for as long as its
/// lease is renewed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Roughly how many copies of the name a waiter holds: in its key, its prefix, its watches and its response.
const NAME_COPIES: usize = 8;

/// Reserves memory for one waiter and its response, or fails with "too many requests".
pub(crate) fn reserve_waiter(context: &ServiceContext, name: &[u8], value: &[u8]) -> Result<Reservation, Status> {
    let mut reservation = context.watch_budget.reservation();
    reservation.grow_to(name.len() * NAME_COPIES + value.len())?;
    Ok(reservation)
}

/// Which service a queue belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueKind {
    Lock,
    Election,
}

impl QueueKind {
    /// The error for a waiter whose key was deleted. etcd's locks report the same error, only later; its elections never check.
    fn key_lost(self) -> Status {
        Status::unknown(match self {
            Self::Lock => "mutex: session is expired",
            Self::Election => NOT_LEADER,
        })
    }
}

/// etcd's error for a candidate that has not won, or has lost its key.
pub(crate) const NOT_LEADER: &str = "election: not leader";

/// A request to acquire a lock or win an election.
pub(crate) struct AcquireRequest {
    kind: QueueKind,
    name: Bytes,
    /// 0 grants a new lease.
    lease: i64,
    value: Bytes,
}

impl AcquireRequest {
    /// Copies `name` and `value`, because slices of a request would keep its whole buffer alive.
    pub fn new(kind: QueueKind, name: Bytes, lease: i64, value: Bytes) -> Self {
        Self { kind, name: Bytes::copy_from_slice(&name), lease, value: Bytes::copy_from_slice(&value) }
    }
}

/// A held lock or a won election.
pub(crate) struct Acquired {
    pub name: Bytes,
    pub key: Bytes,
    /// The key's create revision.
    pub revision: i64,
    pub lease: i64,
    /// The header of the write that put the key.
    pub enqueued_header: Option<ResponseHeader>,
    /// The header of the read that found no older key.
    pub acquired_header: Option<ResponseHeader>,
}

/// Joins the queue and waits to reach its head. Dropping the future leaves the queue. The returned reservation covers the response.
pub(crate) async fn acquire(client: InternalClient, request: AcquireRequest) -> Result<(Acquired, Reservation), Status> {
    let reservation = reserve_waiter(&client.context, &request.name, &request.value)?;
    let (sender, receiver) = oneshot::channel();
    // A separate task, because the call can be dropped at any point and leaving the queue takes a write.
    client.context.background.clone().spawn(run_waiter(client, request, reservation, sender));
    receiver.await.unwrap_or_else(|_| Err(Status::internal("etcdserver: the wait ended without a result")))
}

async fn run_waiter(
    client: InternalClient,
    request: AcquireRequest,
    reservation: Reservation,
    mut sender: oneshot::Sender<Result<(Acquired, Reservation), Status>>,
) {
    let waiter = match Waiter::enqueue(&client, &request).await {
        Ok(waiter) => waiter,
        // There is nothing to clean up, whether or not the client is still waiting.
        Err(status) => return drop(sender.send(Err(status))),
    };
    let acquired = tokio::select! {
        acquired = waiter.acquire(&request) => acquired,
        status = client.interrupted() => Err(status),
        () = sender.closed() => Err(Status::cancelled("the client cancelled the request")),
    };
    let failed = acquired.is_err();
    if failed {
        // Leave before responding: a client that got an error must not become the holder afterwards.
        waiter.leave().await;
    }
    let undelivered = sender.send(acquired.map(|acquired| (acquired, reservation))).err();
    // An acquired key stays even if the client has gone, unless its lease was granted here: then no one could release it.
    if undelivered.is_some() && !failed && waiter.granted {
        waiter.leave().await;
    }
}

/// One waiter's key in a queue.
struct Waiter<'a> {
    client: &'a InternalClient,
    prefix: Bytes,
    key: Bytes,
    revision: i64,
    lease: i64,
    /// The lease was granted for this waiter.
    granted: bool,
    /// The queue held no older key when this one was put.
    first: bool,
    enqueued_header: Option<ResponseHeader>,
    /// The key's value, if the key already existed.
    previous_value: Option<Bytes>,
}

impl<'a> Waiter<'a> {
    async fn enqueue(client: &'a InternalClient, request: &AcquireRequest) -> Result<Self, Status> {
        let granted = request.lease == 0;
        let lease = lease_or_new(client, request.lease).await?;
        let enqueued = Self::enqueue_with_lease(client, request, lease).await;
        match enqueued {
            Ok(waiter) => Ok(Self { granted, ..waiter }),
            Err(status) => {
                if granted {
                    revoke_lease(client, lease).await;
                }
                Err(status)
            }
        }
    }

    async fn enqueue_with_lease(client: &'a InternalClient, request: &AcquireRequest, lease: i64) -> Result<Self, Status> {
        let prefix = prefix_of(&request.name);
        let key = key_of(&prefix, lease);
        let put = PutRequest { key: key.clone(), value: request.value.clone(), lease, ..PutRequest::default() };
        let txn = TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(oldest(&prefix)))],
            failure: vec![op(Op::RequestRange(get_key(&key))), op(Op::RequestRange(oldest(&prefix)))],
        };
        let response = client.txn(txn).await?;
        let enqueued_header = response.header;
        let mut revision = enqueued_header.as_ref().map_or(0, |header| header.revision);
        let mut previous_value = None;
        if !response.succeeded {
            let kv = first(&response, 0).ok_or_else(|| QueueKind::key_lost(request.kind))?;
            revision = kv.create_revision;
            previous_value = Some(kv.value.clone());
        }
        let first = first(&response, 1).is_none_or(|oldest| oldest.create_revision == revision);
        Ok(Self { client, prefix, key, revision, lease, granted: false, first, enqueued_header, previous_value })
    }

    /// Returns once all older keys are deleted.
    async fn acquire(&self, request: &AcquireRequest) -> Result<Acquired, Status> {
        if request.kind == QueueKind::Election
            && self.previous_value.as_ref().is_some_and(|previous_value| *previous_value != request.value)
        {
            proclaim(self.client, &self.key, self.revision, self.lease, request.value.clone()).await?;
        }
        let acquired_header = if self.first { self.enqueued_header } else { self.wait(request.kind).await? };
        Ok(Acquired {
            name: request.name.clone(),
            key: self.key.clone(),
            revision: self.revision,
            lease: self.lease,
            enqueued_header: self.enqueued_header,
            acquired_header,
        })
    }

    async fn wait(&self, kind: QueueKind) -> Result<Option<ResponseHeader>, Status> {
        let store = &self.client.context.store;
        loop {
            let predecessor =
                RangeRequest { max_create_revision: self.revision - 1, sort_order: SortOrder::Descend.into(), ..oldest(&self.prefix) };
            let reads = vec![op(Op::RequestRange(get_key(&self.key))), op(Op::RequestRange(predecessor))];
            let seen = self.client.txn(TxnRequest { success: reads, ..TxnRequest::default() }).await?;
            if first(&seen, 0).is_none_or(|own| own.create_revision != self.revision) {
                return Err(kind.key_lost());
            }
            // Watch only the predecessor, so that a release wakes one waiter instead of all.
            let Some(predecessor) = first(&seen, 1) else { return Ok(seen.header) };
            let from = seen.header.map_or(0, |header| header.revision) + 1;
            tokio::select! {
                deleted = deleted(store, &predecessor.key, from) => deleted?,
                deleted = deleted(store, &self.key, from) => deleted?,
            }
        }
    }

    /// Deletes the key unless it has reached the head of the queue: calls with the same lease share one key, and another call may already
    /// have returned it. If this fails, the key is deleted when its lease expires.
    async fn leave(&self) {
        if self.granted && revoke_lease(self.client, self.lease).await {
            return;
        }
        let none_older = Compare {
            range_end: end_of(&self.prefix),
            result: CompareResult::Greater.into(),
            ..created_at(&self.prefix, self.revision - 1)
        };
        let failure = vec![op(Op::RequestTxn(resignation(&self.key, self.revision)))];
        let success = if self.granted { failure.clone() } else { Vec::new() };
        let (request, until) = (TxnRequest { compare: vec![none_older], success, failure }, Instant::now() + LEAVE_TIMEOUT);
        // Uses the server's own rights: the client was authorized when it put the key, and its token may have expired since.
        while let Err(error) = self.client.context.store.txn(request.clone(), None).await {
            if !matches!(error, Error::TooManyRequests | Error::LeaderChanged) || Instant::now() > until {
                return tracing::debug!(%error, "failed to delete a cancelled waiter's key; it stays until its lease expires");
            }
            tokio::time::sleep(LEAVE_TIMEOUT / 100).await;
        }
    }
}

/// Returns `lease`, or grants a new lease if it is 0.
pub(crate) async fn lease_or_new(client: &InternalClient, lease: i64) -> Result<i64, Status> {
    if lease != 0 {
        return Ok(lease);
    }
    client.grant(LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 }).await.map(|granted| granted.id)
}

/// Revokes a lease and returns whether that succeeded.
async fn revoke_lease(client: &InternalClient, lease: i64) -> bool {
    let revoked = client.revoke(lease).await;
    revoked.inspect_err(|status| tracing::debug!(%status, lease, "failed to revoke a cancelled waiter's lease; it will expire")).is_ok()
}

/// Sets a key's value if its create revision is still `revision`.
pub(crate) async fn proclaim(
    client: &InternalClient,
    key: &Bytes,
    revision: i64,
    lease: i64,
    value: Bytes,
) -> Result<Option<ResponseHeader>, Status> {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    let request = TxnRequest { compare: vec![created_at(key, revision)], success: vec![op(Op::RequestPut(put))], ..TxnRequest::default() };
    let response = client.txn(request).await?;
    if response.succeeded { Ok(response.header) } else { Err(Status::unknown(NOT_LEADER)) }
}

/// Deletes a key if its create revision is still `revision`.
pub(crate) async fn resign(client: &InternalClient, key: &Bytes, revision: i64) -> Result<Option<ResponseHeader>, Status> {
    Ok(client.txn(resignation(key, revision)).await?.header)
}

fn resignation(key: &Bytes, revision: i64) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    TxnRequest { compare: vec![created_at(key, revision)], success: vec![op(Op::RequestDeleteRange(delete))], ..TxnRequest::default() }
}

/// Returns when `key` is deleted at or after revision `from`, or when that history has been compacted.
async fn deleted(store: &Store, key: &Bytes, from: i64) -> Result<(), Status> {
    let options = WatchOptions { key: key.clone(), start_revision: from, no_put: true, ..WatchOptions::default() };
    let mut watcher = store.watch(options);
    loop {
        match watcher.next().await {
            Some(WatchMessage::Progress { .. }) => {}
            Some(WatchMessage::Events { .. }) => return Ok(()),
            // Compacted: the caller reads the queue again.
            Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision != 0 => return Ok(()),
            Some(WatchMessage::Canceled { reason, .. }) => return Err(Status::unavailable(reason)),
            None => return Err(Status::unavailable("etcdserver: server stopped")),
        }
    }
}

/// The prefix of a queue's keys.
pub(crate) fn prefix_of(name: &Bytes) -> Bytes {
    let mut prefix = BytesMut::with_capacity(name.len() + 1);
    prefix.put_slice(name);
    prefix.put_u8(b'/');
    prefix.freeze()
}

/// The end of a queue's key range: the prefix with its trailing slash incremented.
pub(crate) fn end_of(prefix: &Bytes) -> Bytes {
    let mut end = BytesMut::from(prefix.as_ref());
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.freeze()
}

/// The key for a lease. Go prints a negative number in hexadecimal with a sign.
fn key_of(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let mut key = BytesMut::from(prefix.as_ref());
    key.put_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.freeze()
}

/// Reads the oldest key of a queue.
pub(crate) fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

fn get_key(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// True if the key's create revision is `revision`; 0 matches a missing key.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

fn op(op: Op) -> RequestOp {
    RequestOp { request: Some(op) }
}

/// The first key that operation number `at` of a transaction read.
fn first(response: &TxnResponse, at: usize) -> Option<&KeyValue> {
    match response.responses.get(at)?.response.as_ref()? {
        OpResponse::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::Arc;
    use tricorn_store::{MemoryDisk, StoreConfig};

    /// A cancelled call may finish after its retry has already returned the lock.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_cancelled_waiter_leaves_the_queue_unless_it_holds_the_lock() {
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        let context = ServiceContext::new(store.clone(), Arc::default(), Default::default());
        for id in [1, 2] {
            store.lease_grant(LeaseGrantRequest { id, ttl: 100 }).await.unwrap();
        }
        for lease in [1, 1, 2, 0] {
            let (client, ()) = InternalClient::split(&context, tonic::Request::new(()));
            let (sender, _) = oneshot::channel();
            run_waiter(
                client,
                AcquireRequest { kind: QueueKind::Lock, name: "l".into(), lease, value: Bytes::new() },
                context.watch_budget.reservation(),
                sender,
            )
            .await;
            let queue = store.range(RangeRequest { limit: 0, ..oldest(&"l/".into()) }).await.unwrap();
            assert_eq!(queue.kvs.iter().map(|kv| &kv.key).collect::<Vec<_>>(), ["l/1"], "{lease}");
        }
        store.shutdown().await.unwrap();
    }

    #[test]
    fn keys_are_named_as_etcd_names_them() {
        let prefix = prefix_of(&Bytes::from_static(b"jobs"));
        assert_eq!((&prefix[..], &end_of(&prefix)[..]), (&b"jobs/"[..], &b"jobs0"[..]));
        for (lease, key) in
            [(1, "jobs/1"), (0x694d_0a7b_33c1_f00d, "jobs/694d0a7b33c1f00d"), (-5, "jobs/-5"), (i64::MIN, "jobs/-8000000000000000")]
        {
            assert_eq!(key_of(&prefix, lease), key);
        }
        assert_eq!(prefix_of(&Bytes::new()), "/");
    }
}
