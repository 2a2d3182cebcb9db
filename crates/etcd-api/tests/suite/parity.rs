//! Our server and the installed etcd must give the same responses to the same requests.
//!
//! Both start empty and get the same requests in the same order, so their revisions must match exactly. Response headers are compared by
//! revision only. The installed etcd is Debian's 3.4 and we behave like 3.6, so these differences are normalized:
//! - 3.6 returns the revision of a HashKV (`hash_revision`), which 3.4 lacks;
//! - 3.4 responds to a progress request at once, 3.6 only when all watches of the stream have caught up;
//! - 3.4 may batch events differently, so events are compared one by one;
//! - 3.4 returns alarms without a header.

use std::fmt::Debug;
use std::time::Duration;

use crate::support::{Clients, Etcd, TestServer, within};
use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request as Op;
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::mvccpb::Event;

/// The responses of one server, one on each line.
#[derive(Default)]
struct Transcript(Vec<String>);

/// A response whose header holds the cluster ID, member ID and term, which differ between servers.
trait Normalize: Debug {
    fn normalize(&mut self);
}

macro_rules! impl_normalize {
    ($($message:ty),*) => {$(impl Normalize for $message {
        fn normalize(&mut self) {
            self.header = self.header.map(|header| ResponseHeader { revision: header.revision, ..ResponseHeader::default() });
        }
    })*};
}

impl_normalize!(RangeResponse, PutResponse, DeleteRangeResponse, CompactionResponse, LeaseRevokeResponse, LeaseGrantResponse);
impl_normalize!(LeaseTimeToLiveResponse, LeaseLeasesResponse, LeaseKeepAliveResponse, WatchResponse);

impl Normalize for TxnResponse {
    fn normalize(&mut self) {
        use response_op::Response as R;
        self.header = self.header.map(|header| ResponseHeader { revision: header.revision, ..ResponseHeader::default() });
        for response in &mut self.responses {
            match &mut response.response {
                Some(R::ResponseRange(inner)) => inner.normalize(),
                Some(R::ResponsePut(inner)) => inner.normalize(),
                Some(R::ResponseDeleteRange(inner)) => inner.normalize(),
                Some(R::ResponseTxn(inner)) => inner.normalize(),
                None => {}
            }
        }
    }
}

impl Transcript {
    fn record<T: Normalize>(&mut self, what: &str, response: Result<Response<T>, Status>) {
        let line = match response {
            Ok(response) => {
                let mut response = response.into_inner();
                response.normalize();
                format!("{response:?}")
            }
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        };
        self.0.push(format!("{what}: {line}"));
    }
}

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest { key: b(key), range_end: b(end), ..RangeRequest::default() }
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: b(key), value: b(value), ..PutRequest::default() }
}

fn delete(key: &str, end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: b(key), range_end: b(end), prev_kv: true }
}

fn op(op: Op) -> RequestOp {
    RequestOp { request: Some(op) }
}

fn compare(key: &str, result: CompareResult, target: TargetUnion) -> Compare {
    let kind = match target {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare { result: result.into(), target: kind.into(), key: b(key), range_end: Bytes::new(), target_union: Some(target) }
}

async fn writes(c: &mut Clients, t: &mut Transcript) {
    t.record("first", c.kv.put(put("a", "1")).await);
    t.record("again", c.kv.put(PutRequest { prev_kv: true, ..put("a", "2") }).await);
    t.record("empty value", c.kv.put(put("b", "")).await);
    t.record("no key", c.kv.put(put("", "x")).await);
    t.record("keep value, missing", c.kv.put(PutRequest { ignore_value: true, ..put("none", "") }).await);
    t.record("keep value, given", c.kv.put(PutRequest { ignore_value: true, ..put("a", "x") }).await);
    t.record("keep lease, given", c.kv.put(PutRequest { ignore_lease: true, lease: 5, ..put("a", "x") }).await);
    t.record("keep value", c.kv.put(PutRequest { ignore_value: true, prev_kv: true, ..put("a", "") }).await);
    t.record("keep lease", c.kv.put(PutRequest { ignore_lease: true, ..put("a", "3") }).await);
    t.record("unknown lease", c.kv.put(PutRequest { lease: 4242, ..put("a", "x") }).await);
    t.record("delete", c.kv.delete_range(delete("a", "")).await);
    t.record("delete nothing", c.kv.delete_range(delete("a", "")).await);
    t.record("delete no key", c.kv.delete_range(delete("", "")).await);
    t.record("born again", c.kv.put(put("a", "4")).await);
    for n in 0..6 {
        t.record("fill", c.kv.put(put(&format!("r/{n}"), &format!("{}", 9 - n))).await);
    }
    t.record("touch", c.kv.put(put("r/2", "touched")).await);
    t.record("delete range", c.kv.delete_range(delete("r/4", "r/6")).await);
    t.record("delete empty range", c.kv.delete_range(delete("r/6", "r/4")).await);
}

async fn reads(c: &mut Clients, t: &mut Transcript) {
    t.record("one", c.kv.range(range("a", "")).await);
    t.record("missing", c.kv.range(range("none", "")).await);
    t.record("no key", c.kv.range(range("", "")).await);
    t.record("prefix", c.kv.range(range("r/", "r0")).await);
    t.record("from key", c.kv.range(range("r/1", "\0")).await);
    t.record("everything", c.kv.range(range("\0", "\0")).await);
    t.record("backwards", c.kv.range(range("r/9", "r/0")).await);
    t.record("limit", c.kv.range(RangeRequest { limit: 2, ..range("r/", "r0") }).await);
    t.record("limit exactly", c.kv.range(RangeRequest { limit: 4, ..range("r/", "r0") }).await);
    t.record("keys only", c.kv.range(RangeRequest { keys_only: true, ..range("r/", "r0") }).await);
    t.record("count only", c.kv.range(RangeRequest { count_only: true, limit: 1, ..range("r/", "r0") }).await);
    t.record("serializable", c.kv.range(RangeRequest { serializable: true, ..range("a", "") }).await);
    for target in [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value] {
        for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            let request = RangeRequest { sort_order: order.into(), sort_target: target.into(), limit: 3, ..range("r/", "r0") };
            t.record(&format!("sort {target:?} {order:?}"), c.kv.range(request).await);
        }
    }
    for revision in [1, 2, 5, 9, 15] {
        t.record(&format!("at {revision}"), c.kv.range(RangeRequest { revision, ..range("\0", "\0") }).await);
    }
    t.record("future", c.kv.range(RangeRequest { revision: 1_000_000, ..range("a", "") }).await);
    t.record("negative", c.kv.range(RangeRequest { revision: -3, ..range("a", "") }).await);
    for (n, filter) in [(12, "min mod"), (12, "max mod"), (10, "min create"), (10, "max create")] {
        let mut request = range("r/", "r0");
        match filter {
            "min mod" => request.min_mod_revision = n,
            "max mod" => request.max_mod_revision = n,
            "min create" => request.min_create_revision = n,
            _ => request.max_create_revision = n,
        }
        t.record(filter, c.kv.range(request.clone()).await);
        t.record(&format!("{filter}, limited"), c.kv.range(RangeRequest { limit: 1, ..request }).await);
    }
}

async fn transactions(c: &mut Clients, t: &mut Transcript) {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let txn = |compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>| TxnRequest {
        compare,
        success: success.into_iter().map(op).collect(),
        failure: failure.into_iter().map(op).collect(),
    };
    t.record("empty", c.kv.txn(TxnRequest::default()).await);
    let create = txn(
        vec![compare("t/1", Equal, TargetUnion::ModRevision(0))],
        vec![Op::RequestPut(put("t/1", "new")), Op::RequestRange(range("t/1", ""))],
        vec![Op::RequestRange(range("t/1", ""))],
    );
    t.record("create", c.kv.txn(create.clone()).await);
    t.record("create again", c.kv.txn(create).await);
    for result in [Equal, NotEqual, Greater, Less] {
        for target in [
            TargetUnion::Version(1),
            TargetUnion::CreateRevision(0),
            TargetUnion::ModRevision(1),
            TargetUnion::Value(b("new")),
            TargetUnion::Lease(0),
        ] {
            for key in ["t/1", "t/none"] {
                let name = format!("{key} {result:?} {target:?}");
                t.record(&name, c.kv.txn(txn(vec![compare(key, result, target.clone())], vec![], vec![])).await);
            }
        }
    }
    for (key, end) in [("t/", "t0"), ("none/", "none0"), ("\0", "\0")] {
        let over = Compare { range_end: b(end), ..compare(key, Greater, TargetUnion::Version(0)) };
        t.record(&format!("all of {key:?}"), c.kv.txn(txn(vec![over], vec![], vec![])).await);
    }
    let nested = txn(
        vec![],
        vec![
            Op::RequestPut(put("t/2", "outer")),
            Op::RequestTxn(txn(
                vec![compare("t/2", Equal, TargetUnion::Value(b("outer")))],
                vec![Op::RequestPut(put("t/3", "inner")), Op::RequestDeleteRange(delete("t/1", ""))],
                vec![Op::RequestPut(put("t/4", "else"))],
            )),
            Op::RequestRange(range("t/", "t0")),
        ],
        vec![],
    );
    t.record("nested", c.kv.txn(nested).await);
    let twice = vec![Op::RequestPut(put("d", "1")), Op::RequestPut(put("d", "2"))];
    t.record("put twice", c.kv.txn(txn(vec![], twice, vec![])).await);
    let overlap = vec![Op::RequestDeleteRange(delete("d", "e")), Op::RequestPut(put("d5", "2"))];
    t.record("put and delete", c.kv.txn(txn(vec![], overlap, vec![])).await);
    let deletes = vec![Op::RequestDeleteRange(delete("d", "e")), Op::RequestDeleteRange(delete("d", "f"))];
    t.record("delete twice", c.kv.txn(txn(vec![], deletes, vec![])).await);
    t.record("bad inside", c.kv.txn(txn(vec![], vec![Op::RequestPut(put("", "1"))], vec![])).await);
    t.record("empty operation", c.kv.txn(TxnRequest { success: vec![RequestOp { request: None }], ..TxnRequest::default() }).await);
    let many = (0..129).map(|n| Op::RequestPut(put(&format!("m/{n}"), ""))).collect();
    t.record("too many", c.kv.txn(txn(vec![], many, vec![])).await);
    let most = (0..128).map(|n| Op::RequestPut(put(&format!("m/{n}"), ""))).collect();
    t.record("most", c.kv.txn(txn(vec![], most, vec![])).await);
    let past = vec![Op::RequestPut(put("t/5", "x")), Op::RequestRange(RangeRequest { revision: 2, ..range("a", "") })];
    t.record("read the past", c.kv.txn(txn(vec![], past, vec![])).await);
    let future = vec![Op::RequestPut(put("t/6", "x")), Op::RequestRange(RangeRequest { revision: 1_000_000, ..range("a", "") })];
    t.record("read the future", c.kv.txn(txn(vec![], future, vec![])).await);
    t.record("nothing was written", c.kv.range(range("t/6", "")).await);
    t.record("large", c.kv.put(PutRequest { value: vec![b'x'; 1_400_000].into(), ..put("large", "") }).await);
    t.record("too large", c.kv.put(PutRequest { value: vec![b'x'; 1_600_000].into(), ..put("large", "") }).await);
    t.record("gone", c.kv.delete_range(DeleteRangeRequest { prev_kv: false, ..delete("large", "") }).await);
}

async fn leases(c: &mut Clients, t: &mut Transcript) {
    let id = 7_000;
    t.record("grant", c.lease.lease_grant(LeaseGrantRequest { ttl: 600, id }).await);
    t.record("grant again", c.lease.lease_grant(LeaseGrantRequest { ttl: 600, id }).await);
    t.record("too long", c.lease.lease_grant(LeaseGrantRequest { ttl: 9_000_000_001, id: 1 }).await);
    t.record("very short", c.lease.lease_grant(LeaseGrantRequest { ttl: 1, id: 7_001 }).await);
    // Revoke it at once, or it might expire on only one server.
    t.record("short goes too", c.lease.lease_revoke(LeaseRevokeRequest { id: 7_001 }).await);
    t.record("attach", c.kv.put(PutRequest { lease: id, ..put("l/1", "x") }).await);
    t.record("attach", c.kv.put(PutRequest { lease: id, ..put("l/2", "x") }).await);
    t.record("keep lease", c.kv.put(PutRequest { ignore_lease: true, ..put("l/2", "y") }).await);
    t.record("keys", c.kv.range(range("l/", "l0")).await);
    t.record("left", c.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.map(without_ttl));
    t.record("detach", c.kv.put(put("l/1", "z")).await);
    t.record("left", c.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.map(without_ttl));
    t.record("missing", c.lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 99, keys: true }).await);
    t.record("revoke", c.lease.lease_revoke(LeaseRevokeRequest { id }).await);
    t.record("revoke again", c.lease.lease_revoke(LeaseRevokeRequest { id }).await);
    t.record("keys after", c.kv.range(range("l/", "l0")).await);
    t.record("none left", c.lease.lease_leases(LeaseLeasesRequest {}).await);
    t.record("renewable", c.lease.lease_grant(LeaseGrantRequest { ttl: 300, id: 7_002 }).await);
    let requests = futures::stream::iter([7_002, 99, 7_002].map(|id| LeaseKeepAliveRequest { id })).chain(futures::stream::pending());
    let mut responses = c.lease.lease_keep_alive(requests).await.unwrap().into_inner();
    for _ in 0..3 {
        t.record("renewed", within(responses.message()).await.map(|response| Response::new(response.unwrap())));
    }
    t.record("clear", c.lease.lease_revoke(LeaseRevokeRequest { id: 7_002 }).await);
}

/// Clears the remaining TTL, which depends on timing.
fn without_ttl(response: Response<LeaseTimeToLiveResponse>) -> Response<LeaseTimeToLiveResponse> {
    let mut response = response.into_inner();
    assert!((590..=600).contains(&response.ttl), "{response:?}");
    response.ttl = 0;
    response.keys.sort();
    Response::new(response)
}

/// A watch stream. etcd sends its response headers only with the first message.
struct WatchStream {
    sender: mpsc::Sender<WatchRequest>,
    opening: Option<tokio::task::JoinHandle<Result<Response<Streaming<WatchResponse>>, Status>>>,
    responses: Option<Streaming<WatchResponse>>,
}

impl WatchStream {
    fn open(c: &Clients) -> Self {
        let (sender, receiver) = mpsc::channel(8);
        let mut watch = c.watch.clone();
        let opening = tokio::spawn(async move { watch.watch(ReceiverStream::new(receiver)).await });
        Self { sender, opening: Some(opening), responses: None }
    }

    async fn send(&self, request: RequestUnion) {
        self.sender.send(WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        if let Some(opening) = self.opening.take() {
            self.responses = Some(within(opening).await.unwrap().unwrap().into_inner());
        }
        within(self.responses.as_mut().unwrap().message()).await.unwrap().unwrap()
    }

    async fn create(&mut self, t: &mut Transcript, name: &str, request: WatchCreateRequest) -> i64 {
        self.send(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        let id = response.watch_id;
        t.record(name, Ok(Response::new(response)));
        id
    }

    /// Records the next `wanted` events.
    async fn events(&mut self, t: &mut Transcript, name: &str, wanted: usize) {
        let mut events: Vec<(i64, Event)> = Vec::new();
        while events.len() < wanted {
            let response = self.next().await;
            assert!(!response.canceled && !response.created, "{name}: {response:?}");
            let last = response.events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
            assert!(response.header.unwrap().revision >= last, "{name}: {response:?}");
            events.extend(response.events.into_iter().map(|event| (response.watch_id, event)));
        }
        events.truncate(wanted);
        t.0.push(format!("{name}: {events:?}"));
    }
}

async fn watches(c: &mut Clients, t: &mut Transcript) {
    let mut w = WatchStream::open(c);
    let create = |key: &str, end: &str| WatchCreateRequest { key: b(key), range_end: b(end), ..WatchCreateRequest::default() };
    let first = w.create(t, "live", create("w/", "w0")).await;
    t.record("put", c.kv.put(put("w/1", "1")).await);
    t.record("put", c.kv.put(put("w/1", "2")).await);
    t.record("elsewhere", c.kv.put(put("x", "2")).await);
    let both = TxnRequest {
        success: vec![op(Op::RequestPut(put("w/2", "t"))), op(Op::RequestDeleteRange(delete("w/1", "")))],
        ..TxnRequest::default()
    };
    t.record("txn", c.kv.txn(both).await);
    w.events(t, "live events", 4).await;
    w.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: first })).await;
    let end = w.next().await;
    t.record("canceled", Ok(Response::new(end)));

    w.create(t, "history with previous", WatchCreateRequest { start_revision: 2, prev_kv: true, ..create("a", "") }).await;
    w.events(t, "history", 6).await;
    let puts = WatchCreateRequest { start_revision: 2, filters: vec![FilterType::Nodelete.into()], ..create("a", "") };
    w.create(t, "puts only", puts).await;
    w.events(t, "puts", 5).await;
    let deletes = WatchCreateRequest { start_revision: 2, filters: vec![FilterType::Noput.into()], watch_id: 77, ..create("a", "b") };
    w.create(t, "deletes only, own id", deletes.clone()).await;
    w.events(t, "deletes", 1).await;
    w.create(t, "same id", deletes).await;
    w.create(t, "empty range", create("b", "a")).await;
    w.create(t, "all keys", WatchCreateRequest { start_revision: 2, ..create("", "\0") }).await;
    w.events(t, "all events", 20).await;
    drop(w);

    let mut w = WatchStream::open(c);
    w.create(t, "nothing happens", create("quiet", "")).await;
    t.record("move on", c.kv.put(put("loud", "1")).await);
    w.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let progress = w.next().await;
    t.record("progress", Ok(Response::new(progress)));
    w.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 12345 })).await;
    let revision = c.kv.range(range("a", "")).await.unwrap().into_inner().header.unwrap().revision;
    w.create(t, "future", WatchCreateRequest { start_revision: revision + 2, ..create("f", "") }).await;
    t.record("too early", c.kv.put(put("f", "1")).await);
    t.record("in time", c.kv.put(put("f", "2")).await);
    w.events(t, "future event", 1).await;
    w.create(t, "no key", create("", "")).await;
    t.record("the least key", c.kv.put(put("\0", "1")).await);
    w.events(t, "its event", 1).await;
}

async fn fragments(c: &mut Clients, t: &mut Transcript) {
    let from = c.kv.range(range("a", "")).await.unwrap().into_inner().header.unwrap().revision + 1;
    // One revision that is larger than the fragment size.
    let puts = (0..3).map(|n| op(Op::RequestPut(PutRequest { value: vec![n; 400_000].into(), ..put(&format!("frag/{n}"), "") })));
    c.kv.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await.unwrap();
    for n in 0..3 {
        c.kv.put(PutRequest { value: vec![9; 1_000_000].into(), ..put(&format!("frag/{n}"), "") }).await.unwrap();
    }
    let mut w = WatchStream::open(c);
    let request = WatchCreateRequest {
        key: b("frag/"),
        range_end: b("frag0"),
        start_revision: from,
        fragment: true,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    w.create(t, "large history in pieces", request).await;
    let mut seen = Vec::new();
    while seen.len() < 6 {
        let response = w.next().await;
        assert!(response.fragment || seen.len() + response.events.len() <= 6);
        seen.extend(response.events.into_iter().map(|event| {
            let kv = event.kv.unwrap();
            (kv.key, kv.mod_revision, kv.value.len(), event.prev_kv.map(|kv| (kv.mod_revision, kv.value.len())))
        }));
    }
    t.0.push(format!("pieces: {seen:?}"));
    c.kv.delete_range(DeleteRangeRequest { prev_kv: false, ..delete("frag/", "frag0") }).await.unwrap();
}

async fn compaction(c: &mut Clients, t: &mut Transcript) {
    let hash = |revision| HashKvRequest { revision };
    for revision in [0, 10, 25] {
        let response = c.maintenance.hash_kv(hash(revision)).await.map(tonic::Response::into_inner);
        t.0.push(format!("hash at {revision}: {:?}", response.map(|h| (h.hash, h.compact_revision))));
    }
    t.record("compact", c.kv.compact(CompactionRequest { revision: 12, physical: true }).await);
    t.record("same again", c.kv.compact(CompactionRequest { revision: 12, physical: false }).await);
    t.record("earlier", c.kv.compact(CompactionRequest { revision: 5, physical: false }).await);
    t.record("future", c.kv.compact(CompactionRequest { revision: 1_000_000, physical: false }).await);
    for revision in [5, 11, 12, 13] {
        t.record(&format!("read at {revision}"), c.kv.range(RangeRequest { revision, ..range("r/", "r0") }).await);
    }
    for revision in [0, 11, 13, 25] {
        let response = c.maintenance.hash_kv(hash(revision)).await.map(tonic::Response::into_inner);
        let line = match response {
            Ok(h) => format!("{} {}", h.hash, h.compact_revision),
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        };
        t.0.push(format!("hash after, at {revision}: {line}"));
    }
    let mut w = WatchStream::open(c);
    let request = WatchCreateRequest { key: b("a"), start_revision: 3, ..WatchCreateRequest::default() };
    w.create(t, "watch the past", request).await;
    let end = w.next().await;
    t.0.push(format!("ends: {} {} {}", end.canceled, end.compact_revision, end.cancel_reason));
    let request = WatchCreateRequest { key: b("r/"), range_end: b("r0"), start_revision: 13, ..WatchCreateRequest::default() };
    w.create(t, "watch what is left", request).await;
    w.events(t, "left", 5).await;
}

async fn maintenance(c: &mut Clients, t: &mut Transcript) {
    let alarms = c.maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner();
    t.0.push(format!("no alarms: {:?}", alarms.alarms));
    let wait = tokio::time::timeout(Duration::from_millis(1), std::future::pending::<()>()).await;
    assert!(wait.is_err());
    let stream = c.maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let chunks: Vec<_> = within(stream.collect::<Vec<_>>()).await;
    let bytes: usize = chunks.iter().map(|chunk| chunk.as_ref().unwrap().blob.len()).sum();
    t.0.push(format!("snapshot ends in a checksum: {}", bytes % 512));
}

async fn run(c: &mut Clients) -> Vec<(&'static str, Vec<String>)> {
    let mut all = Vec::new();
    macro_rules! run {
        ($($case:ident),*) => {$({
            let mut transcript = Transcript::default();
            $case(c, &mut transcript).await;
            all.push((stringify!($case), transcript.0));
        })*};
    }
    run!(writes, reads, transactions, leases, watches, fragments, compaction, maintenance);
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let ours = TestServer::start(|_| {}).await;
    let (mut their_clients, mut our_clients) = (etcd.clients().await, ours.clients().await);
    let deadline = Duration::from_secs(90);
    let expected = tokio::time::timeout(deadline, run(&mut their_clients)).await.expect("etcd took too long");
    let found = tokio::time::timeout(deadline, run(&mut our_clients)).await.expect("our server took too long");
    let mut differences = String::new();
    let mut compared = 0;
    for ((case, expected), (_, found)) in expected.iter().zip(&found) {
        for (expected, found) in expected.iter().zip(found) {
            compared += 1;
            if expected != found {
                differences += &format!("{case}\n  etcd: {}\n  ours: {}\n", short(expected), short(found));
            }
        }
        assert_eq!(expected.len(), found.len(), "{case}");
    }
    assert!(compared > 150, "{compared}");
    assert!(differences.is_empty(), "{differences}");
    ours.stop().await;
}

/// etcd 3.4 accepts an unknown sort order and panics on an unknown sort target. Later versions reject both.
#[tokio::test]
async fn unknown_sort_options_are_rejected() {
    let ours = TestServer::start(|_| {}).await;
    let mut c = ours.clients().await;
    for request in [RangeRequest { sort_target: 9, ..range("a", "b") }, RangeRequest { sort_order: 9, ..range("a", "b") }] {
        let refused = c.kv.range(request).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (tonic::Code::InvalidArgument, "etcdserver: invalid sort option"));
    }
    ours.stop().await;
}

fn short(line: &str) -> String {
    line.chars().take(1200).collect()
}
