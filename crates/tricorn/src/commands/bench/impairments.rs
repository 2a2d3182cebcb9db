//! `tricorn bench distance`, `losses` and `disks`: latency under network delay, packet loss and slow fsync, compared with etcd.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::kv::Load;
use tricorn_bench::{EtcdCluster, Impairment, Measurement, ProgressFn, Workload};

use super::stores::{MEMBERS, default_load};

/// Typical round-trip times: between zones, between nearby regions, across a continent, and between continents.
pub const ROUND_TRIPS_MS: [u64; 4] = [2, 20, 70, 150];
/// Typical fsync times: fast and slow cloud volumes, and a hard disk.
pub const SYNCS_MS: [u64; 3] = [1, 3, 10];
/// Typical loss rates: an overloaded link and a faulty one.
pub const LOSSES_PERCENT: [u8; 2] = [1, 5];
/// Operations a second: low enough not to be CPU-bound, yet several per round trip at all but the shortest delay.
const RATE: u64 = 300;
/// Enough that no client is still waiting when its next request is due.
const CLIENTS: usize = 256;

#[derive(clap::Args)]
pub struct Args {
    /// Path of the etcd to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Duration of each workload in seconds
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
}

/// One row for each impairment, workload and target member.
#[derive(Serialize)]
pub struct ImpairmentResults(Vec<Row>);

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    handicap: Impairment,
    workload: &'static str,
    at: &'static str,
    /// Ours and etcd's.
    measured: [Measurement; 2],
}

/// Writes and reads with each of these round trips between members.
pub async fn distance(round_trips_ms: &[u64], args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<ImpairmentResults> {
    let handicaps = round_trips_ms.iter().copied().map(Impairment::RoundTripMs);
    Box::pin(run(handicaps, [Workload::Put, Workload::Range], args, dir, progress)).await
}

/// Writes and reads with each of these rates of packet loss between members.
pub async fn losses(percents: &[u8], args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<ImpairmentResults> {
    let handicaps = percents.iter().copied().map(Impairment::LossPercent);
    Box::pin(run(handicaps, [Workload::Put, Workload::Range], args, dir, progress)).await
}

/// Writes, and reads mixed with writes, with each of these fsync delays. Pure reads do not fsync.
pub async fn disks(syncs_ms: &[u64], args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<ImpairmentResults> {
    find_strace()?;
    let handicaps = syncs_ms.iter().copied().map(Impairment::SyncMs);
    Box::pin(run(handicaps, [Workload::Put, Workload::Mixed], args, dir, progress)).await
}

/// Fails if strace, which injects the fsync delay, is missing.
pub fn find_strace() -> Result<()> {
    let ran = std::process::Command::new("strace").arg("--version").output();
    ran.map(drop).context("run strace, which injects the fsync delay: install it with `apt-get install strace`")
}

/// Measures each impairment on a new cluster, one side after the other.
async fn run(
    handicaps: impl Iterator<Item = Impairment>,
    workloads: [Workload; 2],
    args: &Args,
    dir: &Path,
    progress: ProgressFn<'_>,
) -> Result<ImpairmentResults> {
    let binary = super::current_exe()?;
    let load = Load { clients: CLIENTS, keys: 64, rate: Some(RATE), ..default_load(args.duration) };
    let loads = workloads.map(|workload| [(workload, "leader", 0), (workload, "follower", 1)]).concat();
    let mut rows = Vec::new();
    for handicap in handicaps {
        let first = rows.len();
        rows.extend(loads.iter().map(|(workload, at, _)| Row { handicap, workload: workload.name(), at, measured: Default::default() }));
        for (number, (side, program, action)) in [("ours", &binary, &["etcd"][..]), ("etcd", &args.etcd, &[])].into_iter().enumerate() {
            let step = format!("{side}: {}", name(handicap));
            progress(&step);
            let data = tempfile::tempdir_in(dir).context("create a directory for the members")?;
            let cluster = EtcdCluster::start_with(program, action, data.path(), MEMBERS, Some(handicap)).await.context(step.clone())?;
            // Warm-up, while the members are still connecting to each other.
            Load { duration: 2, ..load.clone() }.run(Workload::Put, &cluster.target()).await.context(step.clone())?;
            for (row, (workload, _, offset)) in rows[first..].iter_mut().zip(&loads) {
                let target = cluster.only((cluster.leader().await? + offset) % MEMBERS);
                row.measured[number] = load.run(*workload, &target).await.context(step.clone())?;
            }
        }
    }
    Ok(ImpairmentResults(rows))
}

fn name(handicap: Impairment) -> String {
    match handicap {
        Impairment::RoundTripMs(ms) => format!("members {ms} ms apart"),
        Impairment::SyncMs(ms) => format!("fsync {ms} ms slower"),
        Impairment::LossPercent(percent) => format!("{percent}% of packets lost"),
    }
}

impl ImpairmentResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let mut text = format!("{:<39}", format!("{RATE} a second"));
        for figure in ["p50 ms", "p99 ms", "cpu us", "errors"] {
            let _ = write!(text, " {figure:>9} {:>7}", "etcd");
        }
        for Row { handicap, workload, at, measured } in &self.0 {
            let _ = write!(text, "\n{:<21}{workload:<6} at {at:<8}", name(*handicap));
            let figures = measured.each_ref().map(|run| {
                let cpu = run.cpu_us_per_operation.map_or("-".to_owned(), |cpu| format!("{cpu:.0}"));
                [format!("{:.1}", run.p50_ms), format!("{:.1}", run.p99_ms), cpu, run.errors.to_string()]
            });
            for (ours, etcd) in figures[0].iter().zip(&figures[1]) {
                let _ = write!(text, " {ours:>9} {etcd:>7}");
            }
        }
        text + "\n"
    }
}
