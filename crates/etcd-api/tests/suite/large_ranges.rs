//! Ranges that nobody should have to hold at once.

use crate::support::{Clients, Ours, Theirs, get, within};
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

/// A chunk may have so much beyond the mebibyte at which it ends: its last value, and what the message adds.
const CHUNK: usize = (1 << 20) + 600_000;

/// The second goes the long way through the server.
const KINDS: [&str; 2] = ["application/grpc", "application/grpc+proto"];

/// Sizes of values that follow each other: what has come so far says nothing of what will.
#[tokio::test]
async fn a_stream_is_cut_by_bytes_whatever_was_there_before() {
    let ours = Ours::start(|_| {}).await;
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
    // All of it is of one revision. Most has not been read yet: it would not fit into the stream's window.
    ours.store.put(PutRequest { key: "s/late".into(), ..PutRequest::default() }, None).await.unwrap();
    let chunks = std::iter::once(first).chain(within(stream.collect::<Vec<_>>()).await);
    let chunks: Vec<RangeResponse> = chunks.map(|chunk| chunk.unwrap().range_response.unwrap()).collect();
    let largest = chunks.iter().map(Message::encoded_len).max().unwrap();
    assert!(largest < CHUNK, "a chunk has {largest} bytes");
    assert!(chunks.len() < 30, "{} chunks", chunks.len());
    assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.kvs).collect::<Vec<_>>(), whole.kvs);
    ours.stop().await;
}

/// Asks on a connection of its own, and takes nothing of the answer but its head.
async fn untaken(ours: &Ours, call: &str, kind: &str, message: &[u8]) -> impl Sized + use<> {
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

/// tonic would serve these too, with the same answers: only its words for this refusal tell whether it does.
#[tokio::test]
async fn calls_that_last_do_not_have_tonics_buffers() {
    let ours = Ours::start(|_| {}).await;
    let socket = TokioIo::new(TcpStream::connect(ours.address).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await.unwrap();
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    for call in
        ["etcdserverpb.Watch/Watch", "etcdserverpb.KV/RangeStream", "etcdserverpb.Lease/LeaseKeepAlive", "v3electionpb.Election/Observe"]
    {
        let request = http::Request::post(format!("http://t/{call}")).header("content-type", KINDS[0]).header("grpc-encoding", "snappy");
        let response = within(sender.send_request(request.body(Full::new(Bytes::new())).unwrap())).await.unwrap();
        let refusal = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(refusal.message(), r#"grpc: Decompressor is not installed for grpc-encoding "snappy""#, "{call}");
    }
    drop(connection);
    ours.stop().await;
}

async fn metric(ours: &Ours, name: &str) -> u64 {
    let (_, metrics) = get(ours.address, "/metrics").await;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

async fn read_waits(ours: &Ours) -> u64 {
    metric(ours, "tricorn_store_read_waits_total").await
}

/// A member with one large key, and room for one and a half answers with it.
async fn cramped() -> (Ours, PutRequest) {
    let ours = Ours::start(|config| config.max_leaving_bytes = 450_000).await;
    let put = PutRequest { key: "k".into(), value: vec![b'x'; 300_000].into(), ..PutRequest::default() };
    ours.store.put(put.clone(), None).await.unwrap();
    (ours, put)
}

#[tokio::test]
async fn keys_and_pages_that_are_not_taken_make_their_like_wait() {
    for (call, kind) in [("Range", KINDS[0]), ("Range", KINDS[1]), ("RangeStream", KINDS[0])] {
        let (ours, put) = cramped().await;
        let key = RangeRequest { key: put.key, ..RangeRequest::default() };
        let all = RangeRequest { range_end: "l".into(), ..key.clone() };
        let (like, unlike) = if call == "Range" { (key, all) } else { (all, key) };
        let mut held = Vec::new();
        for _ in 0..2 {
            held.push(untaken(&ours, call, kind, &like.encode_to_vec()).await);
        }
        let mut kv = ours.clients().await.kv;
        // The head of a stream comes before its first page is read.
        within(async { while read_waits(&ours).await < 1 {} }).await;
        let mut client = kv.clone();
        let third = tokio::spawn(async move { client.range(like).await });
        within(async { while read_waits(&ours).await < 2 {} }).await;
        within(kv.range(unlike)).await.unwrap();
        assert!(!third.is_finished(), "{call}, {kind}");
        drop(held);
        assert_eq!(within(third).await.unwrap().unwrap().into_inner().kvs.len(), 1);
        ours.stop().await;
    }
}

#[tokio::test]
async fn answers_about_leases_users_and_elections_that_are_not_taken_make_their_like_wait() {
    let name = "n".repeat(300_000);
    let of_lease = LeaseTimeToLiveRequest { id: 7, keys: true }.encode_to_vec();
    let of_election = LeaderRequest { name: "e".into() }.encode_to_vec();
    for (call, request) in [
        ("etcdserverpb.Lease/LeaseTimeToLive", of_lease),
        ("etcdserverpb.Auth/RoleList", Vec::new()),
        ("v3electionpb.Election/Leader", of_election.clone()),
        ("v3electionpb.Election/Observe", of_election),
    ] {
        let (ours, put) = cramped().await;
        ours.store.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        ours.store.put(PutRequest { key: format!("e/{name}").into(), value: Bytes::new(), lease: 7, ..put }, None).await.unwrap();
        for tenth in 0..10 {
            ours.store.role_add(AuthRoleAddRequest { name: format!("{tenth}{}", &name[..name.len() / 10]) }).await.unwrap();
        }
        let held = [untaken(&ours, call, KINDS[0], &request).await, untaken(&ours, call, KINDS[0], &request).await];
        let third = untaken(&ours, call, KINDS[0], &request);
        let frees = async {
            while read_waits(&ours).await < 2 {}
            drop(held);
        };
        drop(within(futures::future::join(third, frees)).await);
        ours.stop().await;
    }
}

#[tokio::test]
async fn announcements_that_are_not_taken_make_their_like_wait() {
    let (ours, put) = cramped().await;
    let request = LeaderRequest { name: "e".into() }.encode_to_vec();
    let observe = async || untaken(&ours, "v3electionpb.Election/Observe", KINDS[0], &request).await;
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
async fn who_has_not_taken_a_turn_under_a_long_name_keeps_its_like_out_of_the_queue() {
    let ours = Ours::start(|config| config.max_waiting_bytes = 1_000_000).await;
    let name = |letter: &str| Bytes::from(letter.repeat(100_000));
    let lock = LockRequest { name: name("a"), lease: 0 }.encode_to_vec();
    let campaign = CampaignRequest { name: name("b"), ..CampaignRequest::default() }.encode_to_vec();
    let mut client = LockClient::connect(format!("http://{}", ours.address)).await.unwrap();
    for (call, request, next) in [("v3lockpb.Lock/Lock", lock, "c"), ("v3electionpb.Election/Campaign", campaign, "d")] {
        let held = untaken(&ours, call, KINDS[0], &request).await;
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
async fn a_write_stands_though_its_answer_finds_no_room_among_those_that_are_not_taken() {
    for kind in KINDS {
        let (ours, put) = cramped().await;
        let swap = PutRequest { prev_kv: true, ..put.clone() };
        let held = [untaken(&ours, "Put", kind, &swap.encode_to_vec()).await, untaken(&ours, "Put", kind, &swap.encode_to_vec()).await];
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
async fn a_stream_that_is_taken_gets_by_with_room_for_less_than_a_page() {
    let (ours, put) = cramped().await;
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
async fn answers_that_are_not_taken_make_large_reads_wait_and_nothing_else() {
    let put = |n: usize| PutRequest { key: format!("s/{n:02}").into(), value: vec![b'x'; 30_000].into(), ..PutRequest::default() };
    let all = RangeRequest { key: "s/".into(), range_end: "s0".into(), ..RangeRequest::default() };
    let sorted = RangeRequest { sort_order: SortOrder::Descend.into(), ..all.clone() };
    let txn = TxnRequest { success: vec![RequestOp { request: Some(Request::RequestRange(all.clone())) }], ..TxnRequest::default() };
    for (kind, form) in KINDS.into_iter().flat_map(|kind| [0, 1, 2].map(|form| (kind, form))) {
        // Room for one answer and a half.
        let ours = Ours::start(|config| config.max_leaving_bytes = 1_800_000).await;
        for n in 0..40 {
            ours.store.put(put(n), None).await.unwrap();
        }
        let mut held = Vec::new();
        for _ in 0..2 {
            held.push(match form {
                0 => untaken(&ours, "Range", kind, &all.encode_to_vec()).await,
                1 => untaken(&ours, "Range", kind, &sorted.encode_to_vec()).await,
                _ => untaken(&ours, "Txn", kind, &txn.encode_to_vec()).await,
            });
        }
        assert_eq!(read_waits(&ours).await, 1, "{kind}, {form}: the second has the place outside of the room");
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
        assert_eq!(within(third).await.unwrap().unwrap().into_inner().kvs.len(), 41, "it is read when its turn has come");
        drop(held);
        ours.stop().await;
    }
}

/// Earlier answers are used again, and must not show through any kind of change.
#[tokio::test]
async fn a_long_range_that_is_asked_for_again_and_again_is_what_etcd_has() {
    let Some(theirs) = Theirs::start().await else { return };
    let ours = Ours::start(|_| {}).await;
    let told = within(changes_and_ranges(ours.clients().await)).await.unwrap();
    let expected = within(changes_and_ranges(theirs.clients().await)).await.unwrap();
    assert_eq!(told.iter().zip(&expected).position(|(told, expected)| told != expected), None);
    assert_eq!(told.iter().map(|(count, _)| *count).collect::<Vec<_>>(), [100, 100, 100, 100, 101, 102, 92, 89, 89, 89]);
    ours.stop().await;
}

/// What one range has after each step.
async fn changes_and_ranges(Clients { mut kv, mut lease, .. }: Clients) -> Result<Vec<(i64, Vec<KeyValue>)>, Status> {
    let put = |key: &str, lease| PutRequest { key: key.to_owned().into(), value: vec![b'x'; 8000].into(), lease, ..PutRequest::default() };
    lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    for n in 100..200 {
        kv.put(put(&format!("s/{n}"), if n % 40 == 30 { 7 } else { 0 })).await?;
    }
    let mut told = Vec::new();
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
        told.push((found.count, found.kvs));
    }
    Ok(told)
}
