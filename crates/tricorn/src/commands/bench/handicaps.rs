//! Members that are far from each other, lose packets or have slow disks, beside etcd's.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::kv::Load;
use tricorn_bench::{EtcdCluster, Handicap, Measurement, Steps, Workload};

use super::stores::{MEMBERS, usual_load};

/// Zones of a region, neighbouring regions, the coasts of a continent, and two continents.
pub const ROUND_TRIPS_MS: [u64; 4] = [2, 20, 70, 150];
/// A cloud's faster and slower volumes, and a disk that spins.
pub const SYNCS_MS: [u64; 3] = [1, 3, 10];
/// A link that is overloaded, and one that is faulty.
pub const LOSSES_PERCENT: [u8; 2] = [1, 5];
/// Operations a second: few enough to leave the processors out of it, and several in each round of all but the shortest.
const RATE: u64 = 300;
/// So many that none is still waiting when it is due again.
const CLIENTS: usize = 256;

/// Beside whom, and how long.
#[derive(clap::Args)]
pub struct Args {
    /// The etcd to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Seconds that each load runs
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
}

/// One row for each handicap, load and member that is asked.
#[derive(Serialize)]
pub struct Handicaps(Vec<Row>);

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    handicap: Handicap,
    workload: &'static str,
    at: &'static str,
    /// Ours and etcd's.
    measured: [Measurement; 2],
}

/// Writes and reads with each of these round trips between members.
pub async fn distance(round_trips_ms: &[u64], args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Handicaps> {
    let handicaps = round_trips_ms.iter().copied().map(Handicap::RoundTripMs);
    Box::pin(run(handicaps, [Workload::Put, Workload::Range], args, dir, progress)).await
}

/// Writes and reads while so many of a hundred packets between members are lost.
pub async fn losses(percents: &[u8], args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Handicaps> {
    let handicaps = percents.iter().copied().map(Handicap::LossPercent);
    Box::pin(run(handicaps, [Workload::Put, Workload::Range], args, dir, progress)).await
}

/// Writes, and reads among writes, with syncs that take so much longer. Reads alone need none.
pub async fn disks(syncs_ms: &[u64], args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Handicaps> {
    find_strace()?;
    let handicaps = syncs_ms.iter().copied().map(Handicap::SyncMs);
    Box::pin(run(handicaps, [Workload::Put, Workload::Mixed], args, dir, progress)).await
}

/// Fails where syncs cannot be slowed down.
pub fn find_strace() -> Result<()> {
    let ran = std::process::Command::new("strace").arg("--version").output();
    ran.map(drop).context("run strace, which makes the syncs slow: `apt-get install strace`")
}

/// Measures each handicap with new members, one side after the other.
async fn run(
    handicaps: impl Iterator<Item = Handicap>,
    workloads: [Workload; 2],
    args: &Args,
    dir: &Path,
    progress: Steps<'_>,
) -> Result<Handicaps> {
    let binary = super::own_file()?;
    let load = Load { clients: CLIENTS, keys: 64, rate: Some(RATE), ..usual_load(args.duration) };
    let loads = workloads.map(|workload| [(workload, "leader", 0), (workload, "follower", 1)]).concat();
    let mut rows = Vec::new();
    for handicap in handicaps {
        let first = rows.len();
        rows.extend(loads.iter().map(|(workload, at, _)| Row { handicap, workload: workload.name(), at, measured: Default::default() }));
        for (number, (side, program, verb)) in [("ours", &binary, &["etcd"][..]), ("etcd", &args.etcd, &[])].into_iter().enumerate() {
            let step = format!("{side}: {}", name(handicap));
            progress(&step);
            let data = tempfile::tempdir_in(dir).context("make a directory for the members")?;
            let cluster = EtcdCluster::start_with(program, verb, data.path(), MEMBERS, Some(handicap)).await.context(step.clone())?;
            // Not measured: members are still finding each other.
            Load { duration: 2, ..load.clone() }.run(Workload::Put, &cluster.target()).await.context(step.clone())?;
            for (row, (workload, _, behind)) in rows[first..].iter_mut().zip(&loads) {
                let asked = cluster.only((cluster.leader().await? + behind) % MEMBERS);
                row.measured[number] = load.run(*workload, &asked).await.context(step.clone())?;
            }
        }
    }
    Ok(Handicaps(rows))
}

fn name(handicap: Handicap) -> String {
    match handicap {
        Handicap::RoundTripMs(ms) => format!("members {ms} ms apart"),
        Handicap::SyncMs(ms) => format!("syncs {ms} ms longer"),
        Handicap::LossPercent(percent) => format!("{percent}% of packets lost"),
    }
}

impl Handicaps {
    /// As a table for people.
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
