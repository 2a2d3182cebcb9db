//! `tricorn bench calm`: tail latency during maintenance. The worst second decides a run, so the benchmark repeats it.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::EtcdCluster;
use tricorn_bench::ProgressFn;
use tricorn_bench::tail_latency::{self, SteadyLoad, TailLatencyReport};

use super::stores::MEMBERS;

/// The steady write load, and the data that the store holds at the start.
pub const STEADY_LOAD: SteadyLoad = SteadyLoad { rate: 300, keys: 50_000, versions: 5, value_bytes: 512 };

#[derive(clap::Args)]
pub struct Args {
    /// Path of an etcd to measure too, in alternating runs
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Number of rounds. Each uses a new cluster, also measures plain fsyncs, and takes about a minute
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// All runs, in order.
#[derive(Serialize)]
pub struct TailLatencyResults(Vec<Run>);

#[derive(Serialize)]
struct Run {
    side: &'static str,
    #[serde(flatten)]
    latency: TailLatencyReport,
}

/// Runs all rounds.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<TailLatencyResults> {
    let binary = super::current_exe()?;
    let sides = [Some(("ours", &binary, &["etcd"][..])), args.etcd.as_ref().map(|etcd| ("etcd", etcd, &[][..]))];
    let mut runs = Vec::new();
    for round in 1..=args.rounds {
        for (side, program, action) in sides.into_iter().flatten() {
            progress(&format!("{side}: latency during maintenance, round {round} of {}", args.rounds));
            let data = tempfile::tempdir_in(dir).context("create a directory for the members")?;
            let mut cluster = EtcdCluster::start(program, action, data.path(), MEMBERS).await.context(side)?;
            runs.push(Run { side, latency: tail_latency::run(&mut cluster, STEADY_LOAD).await.context(side)? });
        }
        progress(&format!("no store: plain fsyncs, round {round} of {}", args.rounds));
        runs.push(Run { side: "none", latency: tail_latency::run_fsync_baseline(dir, STEADY_LOAD).await? });
    }
    Ok(TailLatencyResults(runs))
}

impl TailLatencyResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        table(self.0.iter().map(|run| (run.side, &run.latency)))
    }
}

/// A table with one row for each phase of each run.
pub fn table<'a>(runs: impl Iterator<Item = (&'a str, &'a TailLatencyReport)>) -> String {
    let SteadyLoad { rate, keys, versions, value_bytes } = STEADY_LOAD;
    let mut text = format!("{rate} puts a second of {value_bytes} bytes, {keys} keys of {versions} versions; p99 of each second, ms\n");
    text += "phase                 side    worst p99   times baseline    took s   errors\n";
    for (side, latency) in runs {
        for phase in &latency.phases {
            let _ = writeln!(
                text,
                "{:<20} {side:>5} {:>12.1} {:>16.1}x {:>8.1} {:>8}",
                phase.name, phase.worst_p99_ms, phase.slowdown, phase.seconds, phase.errors
            );
        }
    }
    text
}
