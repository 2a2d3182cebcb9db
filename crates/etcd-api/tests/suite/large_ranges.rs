//! Large responses: streamed ranges, and the response budget when clients do not read.

use crate::support::{Clients, Etcd, TestServer, get, within};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use tricorn_proto::etcdserverpb::range_request::SortOrder;
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{
    AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use tricorn_proto::v3lockpb::LockRequest;
use tricorn_proto::v3lockpb::lock_client::LockClient;

/// The page size of one MiB, plus the last value and the message's overhead.
const MAX_PAGE_BYTES: usize = (1 << 20) + 600_000;

/// The first content type takes the fast path, the second the router.
const CONTENT_TYPES: [&str; 2] = ["application/grpc", "application/grpc+proto"];

/// The value sizes change abruptly, so earlier pages do not predict later ones.
#[tokio::test]
async fn a_streamed_range_is_paged_by_bytes() {
    let ours = TestServer::start(|_| {}).await;
    let sizes = [(200, 10), (20, 500_000), (500, 100), (20, 500_000)];
    let values = sizes.iter().flat_map(|(count, size)| vec![*size; *count]);
    for (n, size) in values.enumerate() {
        let request = PutRequest { key: format!("s/{n:05}").into(), value: vec![b'x'; size].into(), ..PutRequest::default() };
        ours.store.put(request, None).await.unwrap();
    }
    let mut client = ours.clients().await.kv;
    let request = RangeRequest { key: "s/".into(), range_end: "s0".into(), ..RangeRequest::default() };
    let whole = ours.store.range(request.clone()).await.unwrap();
    let mut stream = client.range_stream(request).await.unwrap().into_inner();
    let first = within(stream.next()).await.unwrap();
    // This write must not appear. Most pages are still unread, because they do not fit in the stream's window.
    ours.store.put(PutRequest { key: "s/late".into(), ..PutRequest::default() }, None).await.unwrap();
    let chunks = std::iter::once(first).chain(within(stream.collect::<Vec<_>>()).await);
    let chunks: Vec<RangeResponse> = chunks.map(|chunk| chunk.unwrap().range_response.unwrap()).collect();
    let largest = chunks.iter().map(Message::encoded_len).max().unwrap();
    assert!(largest < MAX_PAGE_BYTES, "a chunk has {largest} bytes");
    assert!(chunks.len() < 30, "{} chunks", chunks.len());
    assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.kvs).collect::<Vec<_>>(), whole.kvs);
    ours.stop().await;
}

/// Makes a call on a new connection and reads only the response headers.
async fn unread_call(ours: &TestServer, call: &str, kind: &str, message: &[u8]) -> impl Sized + use<> {
    let socket = TokioIo::new(TcpStream::connect(ours.address).await.unwrap());
    let (mut sender, connection) =
        http2::Builder::new(TokioExecutor::new()).initial_stream_window_size(1000).handshake(socket).await.unwrap();
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let body = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
    let request = http::Request::post(format!("http://t/{}{call}", if call.contains('/') { "" } else { "etcdserverpb.KV/" }))
        .header("content-type", kind);
    let response = within(sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap())).await.unwrap();
    assert_eq!(response.headers().get("grpc-status"), None);
    (response, sender, connection)
}

/// tonic would serve these calls with the same responses. Only the text of this error shows which encoder is in use.
#[tokio::test]
async fn streaming_calls_bypass_tonics_encoder() {
    let ours = TestServer::start(|_| {}).await;
    let socket = TokioIo::new(TcpStream::connect(ours.address).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await.unwrap();
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    for call in
        ["etcdserverpb.Watch/Watch", "etcdserverpb.KV/RangeStream", "etcdserverpb.Lease/LeaseKeepAlive", "v3electionpb.Election/Observe"]
    {
        let request =
            http::Request::post(format!("http://t/{call}")).header("content-type", CONTENT_TYPES[0]).header("grpc-encoding", "snappy");
        let response = within(sender.send_request(request.body(Full::new(Bytes::new())).unwrap())).await.unwrap();
        let refusal = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(refusal.message(), r#"grpc: Decompressor is not installed for grpc-encoding "snappy""#, "{call}");
    }
    drop(connection);
    ours.stop().await;
}

async fn metric(ours: &TestServer, name: &str) -> u64 {
    let (_, metrics) = get(ours.address, "/metrics").await;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

async fn read_waits(ours: &TestServer) -> u64 {
    metric(ours, "tricorn_store_read_waits_total").await
}

/// A server with one large key, and a response budget for one and a half copies of it.
async fn start_with_small_budget() -> (TestServer, PutRequest) {
    let ours = TestServer::start(|config| config.response_budget_bytes = 450_000).await;
    let put = PutRequest { key: "k".into(), value: vec![b'x'; 300_000].into(), ..PutRequest::default() };
    ours.store.put(put.clone(), None).await.unwrap();
    (ours, put)
}

#[tokio::test]
async fn unread_keys_and_pages_delay_only_reads_of_their_kind() {
    for (call, kind) in [("Range", CONTENT_TYPES[0]), ("Range", CONTENT_TYPES[1]), ("RangeStream", CONTENT_TYPES[0])] {
        let (ours, put) = start_with_small_budget().await;
        let key = RangeRequest { key: put.key, ..RangeRequest::default() };
        let all = RangeRequest { range_end: "l".into(), ..key.clone() };
        let (same_kind, other_kind) = if call == "Range" { (key, all) } else { (all, key) };
        let mut held = Vec::new();
        for _ in 0..2 {
            held.push(unread_call(&ours, call, kind, &same_kind.encode_to_vec()).await);
        }
        let mut kv = ours.clients().await.kv;
        // A stream's headers arrive before its first page is read.
        within(async { while read_waits(&ours).await < 1 {} }).await;
        let mut client = kv.clone();
        let third = tokio::spawn(async move { client.range(same_kind).await });
        within(async { while read_waits(&ours).await < 2 {} }).await;
        within(kv.range(other_kind)).await.unwrap();
        assert!(!third.is_finished(), "{call}, {kind}");
        drop(held);
        assert_eq!(within(third).await.unwrap().unwrap().into_inner().kvs.len(), 1);
        ours.stop().await;
    }
}

#[tokio::test]
async fn unread_lease_auth_and_election_responses_count_against_the_budget() {
    let name = "n".repeat(300_000);
    let of_lease = LeaseTimeToLiveRequest { id: 7, keys: true }.encode_to_vec();
    let of_election = LeaderRequest { name: "e".into() }.encode_to_vec();
    for (call, request) in [
        ("etcdserverpb.Lease/LeaseTimeToLive", of_lease),
        ("etcdserverpb.Auth/RoleList", Vec::new()),
        ("v3electionpb.Election/Leader", of_election.clone()),
        ("v3electionpb.Election/Observe", of_election),
    ] {
        let (ours, put) = start_with_small_budget().await;
        ours.store.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        ours.store.put(PutRequest { key: format!("e/{name}").into(), value: Bytes::new(), lease: 7, ..put }, None).await.unwrap();
        for tenth in 0..10 {
            ours.store.role_add(AuthRoleAddRequest { name: format!("{tenth}{}", &name[..name.len() / 10]) }).await.unwrap();
        }
        let held = [unread_call(&ours, call, CONTENT_TYPES[0], &request).await, unread_call(&ours, call, CONTENT_TYPES[0], &request).await];
        let third = unread_call(&ours, call, CONTENT_TYPES[0], &request);
        let frees = async {
            while read_waits(&ours).await < 2 {}
            drop(held);
        };
        drop(within(futures::future::join(third, frees)).await);
        ours.stop().await;
    }
}

#[tokio::test]
async fn unread_observer_messages_count_against_the_budget() {
    let (ours, put) = start_with_small_budget().await;
    let request = LeaderRequest { name: "e".into() }.encode_to_vec();
    let observe = async || unread_call(&ours, "v3electionpb.Election/Observe", CONTENT_TYPES[0], &request).await;
    let held = [observe().await, observe().await, observe().await];
    within(async {
        while ours.store.status().watchers < held.len() {
            tokio::task::yield_now().await
        }
    })
    .await;
    ours.store.put(PutRequest { key: "e/1".into(), ..put }, None).await.unwrap();
    within(async { while read_waits(&ours).await < 2 {} }).await;
    drop(held);
    ours.stop().await;
}

#[tokio::test]
async fn an_unread_lock_response_keeps_its_waiter_reservation() {
    let ours = TestServer::start(|config| config.watch_budget_bytes = 1_000_000).await;
    let name = |letter: &str| Bytes::from(letter.repeat(100_000));
    let lock = LockRequest { name: name("a"), lease: 0 }.encode_to_vec();
    let campaign = CampaignRequest { name: name("b"), ..CampaignRequest::default() }.encode_to_vec();
    let mut client = LockClient::connect(format!("http://{}", ours.address)).await.unwrap();
    for (call, request, next) in [("v3lockpb.Lock/Lock", lock, "c"), ("v3electionpb.Election/Campaign", campaign, "d")] {
        let held = unread_call(&ours, call, CONTENT_TYPES[0], &request).await;
        let revision = ours.store.revision();
        let refusal = client.lock(LockRequest { name: name(next), lease: 0 }).await.unwrap_err();
        assert_eq!((refusal.message(), ours.store.revision()), ("etcdserver: too many requests", revision), "{call}");
        client.lock(LockRequest { name: next.into(), lease: 0 }).await.unwrap();
        drop(held);
        within(async { while client.lock(LockRequest { name: name(next), lease: 0 }).await.is_err() {} }).await;
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_write_is_applied_even_if_its_response_is_dropped() {
    for kind in CONTENT_TYPES {
        let (ours, put) = start_with_small_budget().await;
        let swap = PutRequest { prev_kv: true, ..put.clone() };
        let held =
            [unread_call(&ours, "Put", kind, &swap.encode_to_vec()).await, unread_call(&ours, "Put", kind, &swap.encode_to_vec()).await];
        let mut kv = ours.clients().await.kv;
        let refused = kv.put(swap.clone()).await.unwrap_err();
        assert!(refused.code() == Code::ResourceExhausted && refused.message().contains("was applied"), "{refused}");
        assert_eq!(metric(&ours, "tricorn_store_dropped_answers_total").await, 1);
        kv.put(put.clone()).await.unwrap();
        assert_eq!(kv.range(RangeRequest { key: put.key, ..RangeRequest::default() }).await.unwrap().into_inner().kvs[0].version, 5);
        drop(held);
        within(async { while kv.put(swap.clone()).await.is_err() {} }).await;
        ours.stop().await;
    }
}

#[tokio::test]
async fn a_streamed_range_works_with_a_budget_smaller_than_a_page() {
    let (ours, put) = start_with_small_budget().await;
    for n in 0..20 {
        ours.store.put(PutRequest { key: format!("k{n}").into(), ..put.clone() }, None).await.unwrap();
    }
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let pages = ours.clients().await.kv.range_stream(all).await.unwrap().into_inner();
    let keys: Vec<usize> = within(pages.map(|page| page.unwrap().range_response.unwrap().kvs.len()).collect()).await;
    assert!(keys.len() > 3 && keys.iter().sum::<usize>() == 21, "{keys:?}");
    ours.stop().await;
}

#[tokio::test]
async fn unread_responses_delay_only_large_reads() {
    let put = |n: usize| PutRequest { key: format!("s/{n:02}").into(), value: vec![b'x'; 30_000].into(), ..PutRequest::default() };
    let all = RangeRequest { key: "s/".into(), range_end: "s0".into(), ..RangeRequest::default() };
    let sorted = RangeRequest { sort_order: SortOrder::Descend.into(), ..all.clone() };
    let txn = TxnRequest { success: vec![RequestOp { request: Some(Request::RequestRange(all.clone())) }], ..TxnRequest::default() };
    for (kind, form) in CONTENT_TYPES.into_iter().flat_map(|kind| [0, 1, 2].map(|form| (kind, form))) {
        // A budget for one and a half responses.
        let ours = TestServer::start(|config| config.response_budget_bytes = 1_800_000).await;
        for n in 0..40 {
            ours.store.put(put(n), None).await.unwrap();
        }
        let mut held = Vec::new();
        for _ in 0..2 {
            held.push(match form {
                0 => unread_call(&ours, "Range", kind, &all.encode_to_vec()).await,
                1 => unread_call(&ours, "Range", kind, &sorted.encode_to_vec()).await,
                _ => unread_call(&ours, "Txn", kind, &txn.encode_to_vec()).await,
            });
        }
        assert_eq!(read_waits(&ours).await, 1, "{kind}, {form}: the second response takes the overflow slot");
        let mut kv = ours.clients().await.kv;
        let (mut client, request) = (kv.clone(), all.clone());
        let third = tokio::spawn(async move { client.range(request).await });
        within(async { while read_waits(&ours).await < 2 {} }).await;
        kv.put(put(40)).await.unwrap();
        for small in [RangeRequest { keys_only: true, ..all.clone() }, RangeRequest { key: put(0).key, ..RangeRequest::default() }] {
            within(kv.range(small)).await.unwrap();
        }
        assert!(!third.is_finished(), "{kind}, {form}");
        held.remove(form % 2);
        assert_eq!(within(third).await.unwrap().unwrap().into_inner().kvs.len(), 41, "the delayed range sees the later write");
        drop(held);
        ours.stop().await;
    }
}

/// Repeats one large range after every kind of change.
#[tokio::test]
async fn a_repeated_large_range_matches_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let ours = TestServer::start(|_| {}).await;
    let actual = within(changes_and_ranges(ours.clients().await)).await.unwrap();
    let expected = within(changes_and_ranges(etcd.clients().await)).await.unwrap();
    assert_eq!(actual.iter().zip(&expected).position(|(actual, expected)| actual != expected), None);
    assert_eq!(actual.iter().map(|(count, _)| *count).collect::<Vec<_>>(), [100, 100, 100, 100, 101, 102, 92, 89, 89, 89]);
    ours.stop().await;
}

/// Returns the range's count and keys after each step.
async fn changes_and_ranges(Clients { mut kv, mut lease, .. }: Clients) -> Result<Vec<(i64, Vec<KeyValue>)>, Status> {
    let put = |key: &str, lease| PutRequest { key: key.to_owned().into(), value: vec![b'x'; 8000].into(), lease, ..PutRequest::default() };
    lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    for n in 100..200 {
        kv.put(put(&format!("s/{n}"), if n % 40 == 30 { 7 } else { 0 })).await?;
    }
    let mut actual = Vec::new();
    for step in 0..10 {
        match step {
            3 => drop(kv.put(put("s/123", 0)).await?),
            4 => drop(kv.put(put("s/0", 0)).await?),
            5 => drop(kv.put(put("s/9", 0)).await?),
            6 => drop(kv.delete_range(DeleteRangeRequest { key: "s/130".into(), range_end: "s/140".into(), prev_kv: false }).await?),
            7 => drop(lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await?),
            8 => {
                kv.put(put("s/177", 0)).await?;
                let revision = kv.put(put("t", 0)).await?.into_inner().header.map_or(0, |header| header.revision);
                kv.compact(CompactionRequest { revision, physical: true }).await?;
            }
            _ => {}
        }
        let found = kv.range(RangeRequest { key: "s/".into(), range_end: "s0".into(), ..RangeRequest::default() }).await?.into_inner();
        actual.push((found.count, found.kvs));
    }
    Ok(actual)
}
