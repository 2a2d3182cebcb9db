//! The etcd watch workload: every write to a few keys is delivered to many watches.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::transport::Channel;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::watch_client::WatchClient;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};

use crate::fan_out;
use crate::measure::{Measurement, Run};
use crate::workload::{Budget, Params, Schedule, key, value, with_timeout};

/// Concurrent writers: enough to keep the servers busy, and few enough that the watches dominate the load.
const WRITERS: usize = 8;
const PREFIX: &str = "bench-watch";

/// Runs the workload. One operation is one event received by one watch.
pub(crate) async fn run(channels: &[Channel], pids: &[u32], watchers: usize, params: Params) -> Result<Measurement> {
    let mut watches = Vec::with_capacity(watchers);
    let all =
        WatchCreateRequest { key: format!("{PREFIX}/").into(), range_end: format!("{PREFIX}0").into(), ..WatchCreateRequest::default() };
    for channel in channels.iter().cycle().take(watchers) {
        watches.push(timestamps(open(channel.clone(), vec![all.clone()]).await?).boxed());
    }
    // Each value holds its write's scheduled time since `epoch`.
    let epoch = Instant::now();
    let budget = Arc::new(Budget::new(params.until));
    let writers = channels.iter().cycle().take(WRITERS).enumerate();
    let writers = writers.map(|(number, channel)| write(KvClient::new(channel.clone()), number, epoch, budget.clone(), params));
    fan_out::run(Run::begin(pids), epoch, watches, writers).await
}

/// Opens a stream with these watches. None of them may get an event before the last is created.
pub(crate) async fn open(channel: Channel, watches: Vec<WatchCreateRequest>) -> Result<impl Stream<Item = Result<WatchResponse, Status>>> {
    let count = watches.len();
    let creates = watches.into_iter().map(|watch| WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) });
    // A call stays open as long as its request stream does, so end that stream when the response stream is dropped.
    let (close_guard, closed) = oneshot::channel::<()>();
    let requests = futures::stream::iter(creates).chain(futures::stream::pending()).take_until(closed);
    let client = WatchClient::new(channel).max_decoding_message_size(usize::MAX).watch(requests).await;
    let mut stream = client.context("open a watch")?.into_inner();
    for _ in 0..count {
        let response = stream.message().await.context("open a watch")?.context("the watch stream ended")?;
        if !response.created || response.canceled {
            bail!("the watch was refused: {}", response.cancel_reason);
        }
    }
    Ok(stream.inspect(move |_| {
        let _held = &close_guard;
    }))
}

/// The write timestamps of a watch's events.
fn timestamps(stream: impl Stream<Item = Result<WatchResponse, Status>>) -> impl Stream<Item = Result<Duration>> {
    stream.flat_map(|response| {
        let timestamps: Vec<_> = match response {
            Ok(response) => response.events.into_iter().map(|event| Ok(timestamp(event.kv.unwrap_or_default().value))).collect(),
            Err(status) => vec![Err(status.into())],
        };
        futures::stream::iter(timestamps)
    })
}

fn timestamp(mut value: Bytes) -> Duration {
    Duration::from_micros(if value.len() >= 8 { value.get_u64() } else { 0 })
}

async fn write(mut kv: KvClient<Channel>, number: usize, epoch: Instant, budget: Arc<Budget>, params: Params) -> Result<u64> {
    let (key, padding) = (key(PREFIX, number as u64), value(params.value_bytes.saturating_sub(8)));
    let mut written = 0;
    let mut schedule = Schedule::new(params.rate, number, WRITERS);
    while budget.take() {
        let due = schedule.due().await.duration_since(epoch);
        with_timeout(kv.put(PutRequest { key: key.clone(), value: stamped(due, &padding), ..PutRequest::default() })).await?;
        written += 1;
    }
    Ok(written)
}

fn stamped(timestamp: Duration, padding: &Bytes) -> Bytes {
    let mut value = BytesMut::with_capacity(8 + padding.len());
    value.put_u64(u64::try_from(timestamp.as_micros()).unwrap_or(u64::MAX));
    value.put_slice(padding);
    value.freeze()
}
