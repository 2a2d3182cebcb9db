//! Ranges that nobody should have to hold at once.

use crate::support::{Clients, Ours, Theirs, within};
use futures::StreamExt;
use prost::Message;
use tonic::Status;
use tricorn_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse,
};
use tricorn_proto::mvccpb::KeyValue;

/// A chunk may have so much beyond the mebibyte at which it ends: its last value, and what the message adds.
const CHUNK: usize = (1 << 20) + 600_000;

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
    let chunks: Vec<_> = within(client.range_stream(request).await.unwrap().into_inner().collect::<Vec<_>>()).await;
    let chunks: Vec<RangeResponse> = chunks.into_iter().map(|chunk| chunk.unwrap().range_response.unwrap()).collect();
    let largest = chunks.iter().map(Message::encoded_len).max().unwrap();
    assert!(largest < CHUNK, "a chunk has {largest} bytes");
    assert!(chunks.len() < 30, "{} chunks", chunks.len());
    assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.kvs).collect::<Vec<_>>(), whole.kvs);
    ours.stop().await;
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
