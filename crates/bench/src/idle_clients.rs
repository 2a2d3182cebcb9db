//! The memory that idle and stalled clients cost a member. Workloads do not show it, because they have few clients and all are active.

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use tonic::transport::{Channel, Endpoint};
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};

use crate::connect::Target;
use crate::process::wait_until_idle;
use crate::watch::open;
use crate::workload::{key, value};

const PREFIX: &str = "bench-crowd";
const VALUE_BYTES: usize = 10_000;
/// Streams on one connection, and watches on one stream, in the scenarios that have many.
const GROUP_SIZE: usize = 100;
/// The client's HTTP/2 stream window, as Go's initial one.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;

/// A population of clients.
#[derive(Clone, Copy, Debug)]
pub enum IdleClients {
    /// Idle connections that have read a megabyte.
    Connections,
    /// Streams with one watch on a key that does not change.
    Streams,
    /// Watches on keys that do not change, many on each stream.
    Watches,
    /// Streams that have read 3 MB of history.
    CaughtUp,
    /// Streams that read nothing while 20 MB are written.
    Stalled,
    /// Streams that read nothing of 20 MB of history.
    StalledOnHistory,
    /// Streams that read nothing while 600 KB are written to a separate key for each.
    StalledOnOwnKey,
}

impl IdleClients {
    /// Every scenario, with its default number of clients and its label.
    pub const ALL: [(Self, usize, &str); 7] = [
        (Self::Connections, 1000, "idle connections after a list"),
        (Self::Streams, 10_000, "idle watch streams"),
        (Self::Watches, 50_000, "idle watches, 100 per stream"),
        (Self::CaughtUp, 500, "caught-up watch streams"),
        (Self::Stalled, 500, "stalled watch streams"),
        (Self::StalledOnHistory, 100, "stalled streams, old revision"),
        (Self::StalledOnOwnKey, 500, "stalled streams, one key each"),
    ];

    /// Connects `count` clients to a new member, and returns the member's resident memory once it is idle.
    pub async fn resident_bytes(self, member: &Target, count: usize) -> Result<u64> {
        let endpoint =
            Endpoint::from_shared(member.endpoints.first().context("no member")?.clone())?.initial_stream_window_size(STREAM_WINDOW_BYTES);
        let (per_stream, per_connection) = match self {
            Self::Streams => (1, GROUP_SIZE),
            Self::Watches => (GROUP_SIZE, GROUP_SIZE * GROUP_SIZE),
            _ => (1, 1),
        };
        let mut channels = Vec::new();
        for _ in 0..count.div_ceil(per_connection) {
            channels.push(endpoint.connect().await.context("connect")?);
        }
        let writer = endpoint.connect().await.context("connect")?;
        let history_keys = match self {
            Self::Connections => 100,
            Self::CaughtUp => 300,
            Self::StalledOnHistory => 2000,
            _ => 0,
        };
        write(&writer, history_keys, 1).await?;
        let own = |number: usize| WatchCreateRequest { key: key(PREFIX, number as u64), ..WatchCreateRequest::default() };
        let (key, range_end) = (format!("{PREFIX}/").into(), format!("{PREFIX}0").into());
        let all = WatchCreateRequest { key, range_end, start_revision: i64::from(history_keys > 0), ..WatchCreateRequest::default() };
        let quiet = |number: usize| WatchCreateRequest { key: format!("quiet/{number}").into(), ..WatchCreateRequest::default() };
        let mut streams = Vec::new();
        for (first, channel) in (0..count).step_by(per_stream).zip(channels.iter().cloned().cycle()) {
            if matches!(self, Self::Connections) {
                let range = RangeRequest { key: all.key.clone(), range_end: all.range_end.clone(), ..RangeRequest::default() };
                KvClient::new(channel).range(range).await.context("list")?;
                continue;
            }
            let watches = match self {
                Self::Streams | Self::Watches => (first..first + per_stream).map(quiet).collect(),
                Self::StalledOnOwnKey => vec![own(first)],
                _ => vec![all.clone()],
            };
            let mut stream = Box::pin(open(channel, watches).await?);
            let mut missed = if matches!(self, Self::CaughtUp) { history_keys } else { 0 };
            while missed > 0 {
                let response = stream.try_next().await?.context("the watch stream ended")?;
                ensure!(!response.canceled, "the watch was cancelled: {}", response.cancel_reason);
                missed = missed.saturating_sub(response.events.len());
            }
            streams.push(stream);
        }
        match self {
            Self::Stalled => write(&writer, 2000, 1).await?,
            Self::StalledOnOwnKey => write(&writer, count, 60).await?,
            _ => {}
        }
        let (usage, is_idle) = wait_until_idle(&member.pids).await.context("read the member's process statistics")?;
        ensure!(is_idle, "the member did not become idle");
        // A member that dropped the stalled streams would wrongly score best.
        for stream in streams.iter_mut().filter(|_| matches!(self, Self::Stalled | Self::StalledOnHistory | Self::StalledOnOwnKey)) {
            ensure!(stream.try_next().await?.is_some_and(|response| !response.canceled), "the member cancelled a stalled watch");
        }
        Ok(usage.rss_bytes)
    }
}

async fn write(channel: &Channel, keys: usize, versions: usize) -> Result<()> {
    let put = async |number: usize| {
        let request = PutRequest { key: key(PREFIX, number as u64), value: value(VALUE_BYTES), ..PutRequest::default() };
        KvClient::new(channel.clone()).put(request).await.map(drop)
    };
    futures::stream::iter((0..versions).flat_map(|_| 0..keys)).map(put).buffer_unordered(8).try_collect().await.context("write")
}
