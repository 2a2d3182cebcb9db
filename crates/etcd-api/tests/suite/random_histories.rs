//! Differential fuzzing: our server and the installed etcd must give the same responses and final hash for the same random requests. A
//! failing history is shrunk. The seed is fixed unless `TRICORN_RANDOM` is set.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use crate::support::{Clients, Etcd, TestServer};
use bytes::Bytes;
use futures::{StreamExt, stream};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};
use tonic::{Response, Status};
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request as Op;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::mvccpb::Event;

/// The number of histories, their length, and roughly their highest revision. Most differences show early; some need a long history.
const HISTORIES: [(u32, Range<usize>, i64); 2] = [(8, 200..400, 60), (1, 2000..3000, 2000)];
/// The most shrink attempts. Each starts two servers.
const SHRINKS: u32 = 120;
/// The time allowed for starting the servers, and for each request.
const DEADLINE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(150));

/// One request. Revisions count back from the newest.
#[derive(Clone, Debug)]
enum Operation {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Range(RangeRequest, i64),
    Txn(TxnRequest),
    Compact(i64),
    Grant(i64),
    Revoke(i64),
    TimeToLive(i64),
    Hash(i64),
    /// Reads all events since a revision, or since the last compaction.
    Watch(i64),
}

fn key() -> impl Strategy<Value = Bytes> {
    // Few keys, so that requests collide. Some are prefixes of others or contain a zero byte. At most twelve in all, because beyond that
    // Go's sort is not stable.
    let usual = (4..12_u8).prop_map(|n| Bytes::from(format!("k{n}")));
    prop_oneof![8 => usual, 1 => Just(Bytes::from_static(b"k1\0")), 1 => Just(Bytes::from_static(b"k1\0\xff")), 1 => Just(Bytes::from_static(b"a"))]
}

fn span() -> impl Strategy<Value = (Bytes, Bytes)> {
    prop_oneof![
        4 => key().prop_map(|key| (key, Bytes::new())),
        3 => (key(), key()),
        1 => key().prop_map(|key| (key, Bytes::from_static(b"\0"))),
        1 => Just((Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))),
        1 => Just((Bytes::from_static(b"k"), Bytes::from_static(b"l"))),
    ]
}

fn lease() -> impl Strategy<Value = i64> {
    prop_oneof![4 => Just(0), 1 => 1..4_i64]
}

fn put() -> impl Strategy<Value = PutRequest> {
    (key(), "[a-c]{0,3}", lease(), any::<bool>(), 0..10_u8).prop_map(|(key, value, lease, prev_kv, odd)| {
        let (ignore_value, ignore_lease) = (odd == 0, odd == 1);
        // Cover both sides of the size from which a value is stored apart from its record.
        let value = if odd == 2 { value.repeat(2048) } else { value };
        PutRequest {
            key,
            value: if ignore_value { Bytes::new() } else { value.into() },
            lease: if ignore_lease { 0 } else { lease },
            prev_kv,
            ignore_value,
            ignore_lease,
        }
    })
}

/// Never deletes to the end of the key space. etcd accepts a transaction that does so and also puts one of those keys, and some of those
/// crash it (see `semantics.rs` in mvcc's tests).
fn delete() -> impl Strategy<Value = DeleteRangeRequest> {
    (span(), any::<bool>()).prop_map(|((key, range_end), prev_kv)| {
        let range_end = if range_end == "\0" { Bytes::from_static(b"l") } else { range_end };
        DeleteRangeRequest { key, range_end, prev_kv }
    })
}

/// Puts a key that is never deleted.
fn last() -> Operation {
    Operation::Put(PutRequest { key: "z".into(), ..PutRequest::default() })
}

fn range(newest: i64) -> impl Strategy<Value = RangeRequest> {
    let bounds = (0..6_u8, 0..newest);
    (span(), 0..5_i64, 0..3_i32, 0..5_i32, any::<[bool; 3]>(), bounds).prop_map(|(span, limit, order, target, flags, (bound, revision))| {
        let mut request = RangeRequest {
            key: span.0,
            range_end: span.1,
            limit,
            sort_order: SortOrder::try_from(order).unwrap_or_default().into(),
            sort_target: SortTarget::try_from(target).unwrap_or_default().into(),
            serializable: flags[0],
            keys_only: flags[1],
            count_only: flags[2] && flags[1],
            ..RangeRequest::default()
        };
        match bound {
            0 => request.min_mod_revision = revision,
            1 => request.max_create_revision = revision,
            2 => request.max_mod_revision = revision,
            3 => request.min_create_revision = revision,
            _ => {}
        }
        request
    })
}

fn compare(newest: i64) -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        (0..4_i64).prop_map(TargetUnion::Version),
        (0..newest).prop_map(TargetUnion::ModRevision),
        (0..newest).prop_map(TargetUnion::CreateRevision),
        "[a-c]{0,2}".prop_map(|value| TargetUnion::Value(value.into())),
        lease().prop_map(TargetUnion::Lease),
    ];
    (span(), 0..4_i32, target).prop_map(|((key, range_end), result, union)| {
        let target = match union {
            TargetUnion::Version(_) => CompareTarget::Version,
            TargetUnion::CreateRevision(_) => CompareTarget::Create,
            TargetUnion::ModRevision(_) => CompareTarget::Mod,
            TargetUnion::Value(_) => CompareTarget::Value,
            TargetUnion::Lease(_) => CompareTarget::Lease,
        };
        let result = CompareResult::try_from(result).unwrap_or_default().into();
        Compare { result, target: target.into(), key, range_end, target_union: Some(union) }
    })
}

fn txn(newest: i64) -> impl Strategy<Value = TxnRequest> {
    let leaf = prop_oneof![
        4 => put().prop_map(Op::RequestPut),
        2 => delete().prop_map(Op::RequestDeleteRange),
        3 => range(newest).prop_map(Op::RequestRange),
    ];
    let ops = |op: BoxedStrategy<Op>| proptest::collection::vec(op.prop_map(|op| RequestOp { request: Some(op) }), 0..4);
    let flat = (proptest::collection::vec(compare(newest), 0..3), ops(leaf.clone().boxed()), ops(leaf.clone().boxed()))
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
        .boxed();
    let inner = prop_oneof![4 => leaf, 1 => flat.clone().prop_map(Op::RequestTxn)];
    (proptest::collection::vec(compare(newest), 0..3), ops(inner.clone().boxed()), ops(inner.boxed()))
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
}

fn operation(newest: i64) -> impl Strategy<Value = Operation> {
    prop_oneof![
        30 => put().prop_map(Operation::Put),
        10 => delete().prop_map(Operation::Delete),
        20 => (range(newest), prop_oneof![3 => Just(0), 2 => 0..30_i64]).prop_map(|(request, back)| Operation::Range(request, back)),
        25 => txn(newest).prop_map(Operation::Txn),
        2 => (0..20_i64).prop_map(Operation::Compact),
        3 => (1..4_i64).prop_map(Operation::Grant),
        2 => (1..4_i64).prop_map(Operation::Revoke),
        2 => (1..4_i64).prop_map(Operation::TimeToLive),
        4 => (0..12_i64).prop_map(Operation::Hash),
        1 => (0..60_i64).prop_map(Operation::Watch),
    ]
}

/// Formats a response without the fields that differ between servers.
fn describe<T: Debug>(response: Result<Response<T>, Status>) -> String {
    match response {
        Ok(response) => {
            let text = format!("{:?}", response.into_inner());
            ["cluster_id: ", "member_id: ", "raft_term: "].iter().fold(text, |text, field| without(&text, field))
        }
        Err(status) => format!("{:?} {}", status.code(), status.message()),
    }
}

/// Removes the number after each occurrence of `field`.
fn without(text: &str, field: &str) -> String {
    let mut parts = text.split(field);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        out += part.trim_start_matches(|c: char| c.is_ascii_digit());
    }
    out
}

async fn newest(c: &mut Clients) -> i64 {
    let request = RangeRequest { key: "none".into(), serializable: true, ..RangeRequest::default() };
    c.kv.range(request).await.unwrap().into_inner().header.unwrap().revision
}

fn compacted() -> Status {
    Status::out_of_range("etcdserver: mvcc: required revision has been compacted")
}

async fn perform(c: &mut Clients, operation: Operation) -> String {
    match operation {
        Operation::Put(request) => describe(c.kv.put(request).await),
        Operation::Delete(request) => describe(c.kv.delete_range(request).await),
        Operation::Range(request, 0) => describe(c.kv.range(request).await),
        Operation::Range(request, back) => {
            let revision = (newest(c).await - back).max(1);
            describe(c.kv.range(RangeRequest { revision, ..request }).await)
        }
        Operation::Txn(request) => describe(c.kv.txn(request).await),
        Operation::Compact(back) => {
            let revision = newest(c).await - back;
            describe(c.kv.compact(CompactionRequest { revision, physical: true }).await)
        }
        Operation::Grant(id) => describe(c.lease.lease_grant(LeaseGrantRequest { ttl: 1000, id }).await),
        Operation::Revoke(id) => describe(c.lease.lease_revoke(LeaseRevokeRequest { id }).await),
        Operation::TimeToLive(id) => {
            let response = c.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await;
            // The remaining TTL depends on timing, and etcd returns the keys in no fixed order.
            let response = response.map(|response| response.into_inner()).map(|mut response| {
                response.keys.sort();
                Response::new((response.granted_ttl, response.keys))
            });
            describe(response)
        }
        Operation::Hash(back) => {
            let revision = if back == 0 { 0 } else { (newest(c).await - back).max(1) };
            let response = c.maintenance.hash_kv(HashKvRequest { revision }).await.map(Response::into_inner);
            match response {
                // 3.4 rejects the compaction revision itself; later versions accept it.
                Ok(response) if revision > 0 && response.compact_revision == revision => describe::<()>(Err(compacted())),
                response => describe(response.map(|response| Response::new((response.hash, response.compact_revision)))),
            }
        }
        Operation::Watch(back) => format!("{:?}", events(c, back).await),
    }
}

/// The events of a watch on all keys, with previous values. It starts after the compaction revision, on which etcd's releases disagree.
async fn events(c: &mut Clients, back: i64) -> Vec<Event> {
    let now = c.maintenance.hash_kv(HashKvRequest::default()).await.unwrap().into_inner();
    let newest = now.header.unwrap().revision;
    let (start_revision, mut events) = ((newest - back).max(now.compact_revision + 1).max(2), Vec::<Event>::new());
    if start_revision > newest {
        return events;
    }
    let all = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), start_revision, prev_kv: true, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let mut stream = c.watch.watch(stream::iter([create]).chain(stream::pending())).await.unwrap().into_inner();
    while events.last().and_then(|event| event.kv.as_ref()).is_none_or(|kv| kv.mod_revision < newest) {
        events.extend(stream.message().await.unwrap().unwrap().events);
    }
    events
}

async fn compare_servers(operations: Vec<Operation>) -> Result<(), String> {
    let deadline = DEADLINE.0 + DEADLINE.1 * u32::try_from(operations.len()).unwrap();
    let etcd = Etcd::start().await.ok_or("etcd is not installed")?;
    let ours = TestServer::start(|_| {}).await;
    let (mut their_clients, mut our_clients) = (etcd.clients().await, ours.clients().await);
    let compared = async {
        for operation in [last()].into_iter().chain(operations).chain([Operation::Hash(0), Operation::Watch(1000)]) {
            let expected = perform(&mut their_clients, operation.clone()).await;
            let found = perform(&mut our_clients, operation.clone()).await;
            if expected != found {
                return Err(format!("{operation:?}\n  etcd: {expected}\n  ours: {found}"));
            }
        }
        Ok(())
    };
    let compared = tokio::time::timeout(deadline, compared).await.map_err(|_| "the history timed out".to_owned());
    ours.stop().await;
    compared?
}

#[test]
#[ignore = "long: make test-long"]
fn random_histories_match_etcd() {
    if !Etcd::is_installed() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let run = |operations: Vec<Operation>| runtime.block_on(compare_servers(operations)).map_err(TestCaseError::fail);
    for (cases, requests, newest) in HISTORIES {
        let config = Config { cases, max_shrink_iters: SHRINKS, failure_persistence: None, ..Config::default() };
        // A fixed seed, so that a new failure points at a code change.
        let mut runner = match std::env::var_os("TRICORN_RANDOM") {
            None => TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha)),
            Some(_) => TestRunner::new(config),
        };
        if let Err(failure) = runner.run(&proptest::collection::vec(operation(newest), requests), run) {
            panic!("{failure}");
        }
    }
}
