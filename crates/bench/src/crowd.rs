//! What clients cost a member in memory by only being there. Loads do not show it: theirs are few, and never rest or stall.

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use tonic::transport::{Channel, Endpoint};
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};

use crate::connect::Target;
use crate::process::at_rest;
use crate::watch::open;
use crate::workload::{key, value};

const PREFIX: &str = "bench-crowd";
const VALUE_BYTES: usize = 10_000;
/// Streams on one connection, and watches on one stream, where there are many.
const TOGETHER: usize = 100;
/// What a client lets come on a stream before it reads, as Go's does at first.
const WINDOW: u32 = 64 << 10;

/// Clients of one sort.
#[derive(Clone, Copy, Debug)]
pub enum Crowd {
    /// Connections on which a megabyte has been read.
    Connections,
    /// Streams with one watch of a quiet key.
    Streams,
    /// Such watches, many on a stream.
    Watches,
    /// Streams that have read 3 MB of history.
    CaughtUp,
    /// Streams that read nothing while 20 MB are written.
    Stalled,
    /// Streams that read nothing of 20 MB of history.
    StalledInThePast,
    /// Streams that read nothing while 600 KB are written to the key that each has for itself.
    StalledApart,
}

impl Crowd {
    /// All sorts, with how many there are to be, and what they are called.
    pub const ALL: [(Self, usize, &str); 7] = [
        (Self::Connections, 1000, "connections that have listed"),
        (Self::Streams, 10_000, "idle watch streams"),
        (Self::Watches, 50_000, "idle watches, 100 a stream"),
        (Self::CaughtUp, 500, "streams that have caught up"),
        (Self::Stalled, 500, "streams that do not read"),
        (Self::StalledInThePast, 100, "the same, begun in the past"),
        (Self::StalledApart, 500, "the same, each with its own key"),
    ];

    /// Gathers so many at a new member, and returns its resident bytes when it has come to rest.
    pub async fn resident_bytes(self, member: &Target, count: usize) -> Result<u64> {
        let endpoint = Endpoint::from_shared(member.endpoints.first().context("no member")?.clone())?.initial_stream_window_size(WINDOW);
        let (a_stream, a_connection) = match self {
            Self::Streams => (1, TOGETHER),
            Self::Watches => (TOGETHER, TOGETHER * TOGETHER),
            _ => (1, 1),
        };
        let mut channels = Vec::new();
        for _ in 0..count.div_ceil(a_connection) {
            channels.push(endpoint.connect().await.context("connect")?);
        }
        let writer = endpoint.connect().await.context("connect")?;
        let past = match self {
            Self::Connections => 100,
            Self::CaughtUp => 300,
            Self::StalledInThePast => 2000,
            _ => 0,
        };
        write(&writer, past, 1).await?;
        let own = |number: usize| WatchCreateRequest { key: key(PREFIX, number as u64), ..WatchCreateRequest::default() };
        let (key, range_end) = (format!("{PREFIX}/").into(), format!("{PREFIX}0").into());
        let all = WatchCreateRequest { key, range_end, start_revision: i64::from(past > 0), ..WatchCreateRequest::default() };
        let quiet = |number: usize| WatchCreateRequest { key: format!("quiet/{number}").into(), ..WatchCreateRequest::default() };
        let mut streams = Vec::new();
        for (first, channel) in (0..count).step_by(a_stream).zip(channels.iter().cloned().cycle()) {
            if matches!(self, Self::Connections) {
                let range = RangeRequest { key: all.key.clone(), range_end: all.range_end.clone(), ..RangeRequest::default() };
                KvClient::new(channel).range(range).await.context("list")?;
                continue;
            }
            let watches = match self {
                Self::Streams | Self::Watches => (first..first + a_stream).map(quiet).collect(),
                Self::StalledApart => vec![own(first)],
                _ => vec![all.clone()],
            };
            let mut stream = Box::pin(open(channel, watches).await?);
            let mut missed = if matches!(self, Self::CaughtUp) { past } else { 0 };
            while missed > 0 {
                let told = stream.try_next().await?.context("the watch stream ended")?;
                ensure!(!told.canceled, "the watch was ended: {}", told.cancel_reason);
                missed = missed.saturating_sub(told.events.len());
            }
            streams.push(stream);
        }
        match self {
            Self::Stalled => write(&writer, 2000, 1).await?,
            Self::StalledApart => write(&writer, count, 60).await?,
            _ => {}
        }
        let (usage, rests) = at_rest(&member.pids).await.context("look at the member's process")?;
        ensure!(rests, "the member does not come to rest");
        // One that had let them go would have least.
        for stream in streams.iter_mut().filter(|_| matches!(self, Self::Stalled | Self::StalledInThePast | Self::StalledApart)) {
            ensure!(stream.try_next().await?.is_some_and(|told| !told.canceled), "a stream that did not read was ended");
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
