//! Tail latency during maintenance: the p99 of a constant write load, second by second, during compaction, snapshots, defragmentation and a
//! follower's catch-up.

use std::fs::File;
use std::io::{Seek, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tricorn_proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, RangeRequest, SnapshotRequest};

use crate::etcd::EtcdCluster;
use crate::measure::percentile;
use crate::process::wait_until_idle;
use crate::workload::{Params, Schedule, Until, fill, key, value};

/// The interval over which each p99 is computed.
const WINDOW: Duration = Duration::from_secs(1);
/// The length of the baseline phase.
const BASELINE_PHASE: Duration = Duration::from_secs(8);
/// The minimum length of every other phase.
const MIN_PHASE: Duration = Duration::from_secs(5);
/// The length of the fsync baseline.
const FSYNC_BASELINE: Duration = Duration::from_secs(40);
/// The start of the load is not measured.
const WARM_UP: Duration = Duration::from_secs(2);
/// A write that takes longer counts as failed, with this latency.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CLIENTS: usize = 32;
/// Concurrent clients that write the initial history.
const FILLERS: usize = 128;

/// The constant write load.
#[derive(Clone, Copy, Debug)]
pub struct SteadyLoad {
    /// Writes per second.
    pub rate: u64,
    /// The number of keys, all written before the measurement.
    pub keys: u64,
    /// How often each key is written beforehand, so that compaction has old versions to remove.
    pub versions: u64,
    /// The size of a value.
    pub value_bytes: usize,
}

/// The results of one phase.
#[derive(Clone, Debug, Serialize)]
pub struct Phase {
    /// The maintenance operation or fault.
    pub name: String,
    /// The p99 latency of each second, in milliseconds.
    pub p99_ms: Vec<f64>,
    /// The highest of those.
    pub worst_p99_ms: f64,
    /// `worst_p99_ms` divided by the median p99 of the baseline phase.
    #[serde(rename = "times_the_usual")]
    pub slowdown: f64,
    /// How long the operation took, in seconds.
    pub seconds: f64,
    /// Writes that failed.
    pub errors: usize,
}

/// The results of all phases.
#[derive(Clone, Debug, Serialize)]
pub struct TailLatencyReport {
    /// The median of the baseline phase's p99 latencies, in milliseconds.
    #[serde(rename = "usual_p99_ms")]
    pub baseline_p99_ms: f64,
    /// The phases, starting with the baseline.
    pub phases: Vec<Phase>,
}

/// A finished write: its end time, and its latency unless it failed.
type Sample = (Instant, Option<Duration>);

/// Runs the load through all phases. The cluster should be new and must have all members up, as it has again at the end.
pub async fn run(cluster: &mut EtcdCluster, load: SteadyLoad) -> Result<TailLatencyReport> {
    cluster.ready().await?;
    let members = cluster.target().connect(cluster.size()).await?;
    let params = Params {
        clients: CLIENTS,
        keys: load.keys,
        value_bytes: load.value_bytes,
        until: Until::Elapsed(REQUEST_TIMEOUT),
        rate: Some(load.rate),
    };
    let fillers = cluster.target().connect(FILLERS).await?;
    for _ in 0..load.versions {
        fill(&fillers, params).await?;
    }
    drop(fillers);
    wait_until_idle(&cluster.target().pids).await;
    // Flush pending writeback and discards, so that they are not charged to the store.
    tokio::task::spawn_blocking(nix::unistd::sync).await.context("sync the disks")?;
    let follower = (cluster.leader().await? + 1) % cluster.size();
    // No client writes through the follower that will be stopped.
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for (number, channel) in cluster.without(follower).connect(CLIENTS).await?.into_iter().enumerate() {
        writers.spawn(write(KvClient::new(channel), number, params, stop.clone()));
    }
    let phases = run_phases(cluster, &members, follower).await;
    stop.store(true, Ordering::Relaxed);
    let mut writes = Vec::new();
    while let Some(done) = writers.join_next().await {
        writes.extend(done.context("a writer task failed")?);
    }
    Ok(summarize(&phases?, &writes))
}

/// Runs the same load without a store: each write overwrites the next part of a file in `dir` and fsyncs it. This is the lowest tail
/// latency that a store can have on this machine.
pub async fn run_fsync_baseline(dir: &Path, load: SteadyLoad) -> Result<TailLatencyReport> {
    let (path, bytes) = (dir.join("bare"), load.value_bytes.max(1));
    let write_and_fsync = move || {
        let mut file = File::create(&path)?;
        let count = (WARM_UP + FSYNC_BASELINE).as_secs() * load.rate;
        let value = value(bytes);
        (0..count).try_for_each(|_| file.write_all(&value))?;
        file.rewind()?;
        nix::unistd::sync();
        let start = Instant::now();
        let write = |n: u64| {
            let due = start + (WARM_UP + FSYNC_BASELINE).mul_f64(n as f64 / count as f64);
            #[allow(clippy::disallowed_methods)] // runs on a blocking thread
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            file.write_all(&value).and_then(|()| file.sync_data()).map(|()| (Instant::now(), Some(due.elapsed())))
        };
        let writes = (0..count).map(write).collect::<std::io::Result<Vec<Sample>>>()?;
        std::fs::remove_file(&path).map(|()| (start + WARM_UP, writes))
    };
    let (start, writes) = tokio::task::spawn_blocking(write_and_fsync).await?.with_context(|| format!("write in {}", dir.display()))?;
    Ok(summarize(&[("fsync only", start, start, start + FSYNC_BASELINE)], &writes))
}

/// A finished phase: its name, its start, the end of its operation, and its end.
type Span = (&'static str, Instant, Instant, Instant);

async fn run_phases(cluster: &mut EtcdCluster, members: &[Channel], follower: usize) -> Result<Vec<Span>> {
    tokio::time::sleep(WARM_UP).await;
    let mut spans = Vec::new();
    let start = Instant::now();
    tokio::time::sleep(BASELINE_PHASE).await;
    spans.push(("baseline", start, start, Instant::now()));
    // The first catch-up includes a process start, which competes with the other members for CPU and disk. The second does not.
    for name in ["compaction", "snapshot", "defragment", "follower down", "follower restarts", "follower paused", "follower resumes"] {
        if ["follower down", "follower paused"].contains(&name) {
            ensure!(
                cluster.leader().await? != follower,
                "the follower that was to be stopped has become the leader; run the benchmark again"
            );
        }
        let start = Instant::now();
        match name {
            "compaction" => compact(members).await?,
            "snapshot" => snapshot(members).await?,
            "defragment" => defragment(members).await?,
            "follower down" => cluster.kill(follower)?,
            "follower paused" => cluster.pause(follower)?,
            "follower resumes" => {
                cluster.resume(follower)?;
                cluster.wait_until_caught_up(follower).await?;
            }
            _ => {
                cluster.restart(follower)?;
                cluster.ready().await?;
                cluster.wait_until_caught_up(follower).await?;
            }
        }
        let done = Instant::now();
        tokio::time::sleep_until((start + MIN_PHASE).max(done + WINDOW).into()).await;
        spans.push((name, start, done, Instant::now()));
    }
    Ok(spans)
}

async fn compact(members: &[Channel]) -> Result<()> {
    let mut kv = KvClient::new(members.first().context("no members")?.clone());
    let newest = kv.range(RangeRequest { key: "bench".into(), ..RangeRequest::default() }).await?.into_inner().header;
    let revision = newest.map_or(0, |header| header.revision);
    kv.compact(CompactionRequest { revision, physical: true }).await.context("compact")?;
    Ok(())
}

async fn snapshot(members: &[Channel]) -> Result<()> {
    for member in members {
        let client = MaintenanceClient::new(member.clone()).max_decoding_message_size(usize::MAX);
        let mut chunks = { client }.snapshot(SnapshotRequest {}).await.context("take a snapshot")?.into_inner();
        while chunks.message().await.context("read a snapshot")?.is_some() {}
    }
    Ok(())
}

async fn defragment(members: &[Channel]) -> Result<()> {
    for member in members {
        MaintenanceClient::new(member.clone()).defragment(DefragmentRequest {}).await.context("defragment")?;
    }
    Ok(())
}

async fn write(mut kv: KvClient<Channel>, number: usize, params: Params, stop: Arc<AtomicBool>) -> Vec<Sample> {
    let (mut schedule, value, mut writes) = (Schedule::new(params.rate, number, params.clients), value(params.value_bytes), Vec::new());
    let mut at = number as u64;
    while !stop.load(Ordering::Relaxed) {
        let due = schedule.due().await;
        at = (at + params.clients as u64) % params.keys.max(1);
        let request = PutRequest { key: key("bench", at), value: value.clone(), ..PutRequest::default() };
        let done = matches!(tokio::time::timeout(REQUEST_TIMEOUT, kv.put(request)).await, Ok(Ok(_)));
        writes.push((Instant::now(), done.then(|| due.elapsed())));
    }
    writes
}

fn summarize(spans: &[Span], writes: &[Sample]) -> TailLatencyReport {
    let mut baseline = None;
    let phases = spans.iter().map(|(name, start, done, end)| {
        let p99_ms = windows(*start, *end, writes);
        let mut windows = p99_ms.clone();
        windows.sort_by(f64::total_cmp);
        // The first phase is the baseline.
        let baseline = *baseline.get_or_insert_with(|| windows.get(windows.len() / 2).copied().unwrap_or_default());
        let worst = windows.last().copied().unwrap_or_default();
        Phase {
            name: (*name).to_owned(),
            p99_ms,
            worst_p99_ms: worst,
            slowdown: if baseline > 0.0 { worst / baseline } else { 0.0 },
            seconds: done.duration_since(*start).as_secs_f64(),
            errors: writes.iter().filter(|(at, took)| took.is_none() && (*start..*end).contains(at)).count(),
        }
    });
    let phases: Vec<Phase> = phases.collect();
    TailLatencyReport { baseline_p99_ms: baseline.unwrap_or_default(), phases }
}

/// The p99 of each complete window between `start` and `end`, in milliseconds.
fn windows(start: Instant, end: Instant, writes: &[Sample]) -> Vec<f64> {
    let count = end.duration_since(start).as_secs() / WINDOW.as_secs();
    let mut all: Vec<Vec<Duration>> = vec![Vec::new(); usize::try_from(count).unwrap_or(0)];
    for (at, took) in writes {
        let Some(since) = at.checked_duration_since(start) else { continue };
        let window = usize::try_from(since.as_secs() / WINDOW.as_secs()).unwrap_or(usize::MAX);
        if let Some(window) = all.get_mut(window) {
            window.push(took.unwrap_or(REQUEST_TIMEOUT));
        }
    }
    all.into_iter().map(p99).collect()
}

/// In milliseconds. A window in which no write finished counts as a timeout.
fn p99(mut window: Vec<Duration>) -> f64 {
    window.sort_unstable();
    percentile(&window, 0.99).unwrap_or(REQUEST_TIMEOUT).as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_window_is_compared_with_the_baseline() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        let quiet: Vec<Sample> = (0..300).map(|n| (at(n * 10), Some(Duration::from_millis(2)))).collect();
        let busy = (300..600).map(|n| (at(n * 10), Some(Duration::from_millis(if (400..420).contains(&n) { 50 } else { 2 }))));
        let writes: Vec<Sample> = quiet.into_iter().chain(busy).chain([(at(4_500), None)]).collect();
        let spans = [("baseline", at(0), at(0), at(3_000)), ("busy", at(3_000), at(4_000), at(6_000))];
        let report = summarize(&spans, &writes);
        assert!((report.baseline_p99_ms - 2.0).abs() < 1e-9);
        let busy = &report.phases[1];
        assert_eq!(busy.p99_ms, [2.0, 50.0, 2.0]);
        assert_eq!((busy.slowdown.round(), busy.errors, busy.seconds.round()), (25.0, 1, 1.0));
    }

    #[test]
    fn a_window_without_writes_counts_as_a_timeout() {
        let start = Instant::now();
        assert_eq!(windows(start, start + Duration::from_secs(2), &[]), [10_000.0, 10_000.0]);
    }
}
