//! How calm a store stays while it keeps house. One run says little, since its worst second counts: so this one can be repeated by itself.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::EtcdCluster;
use tricorn_bench::Steps;
use tricorn_bench::calm::{self, Calm, EvenLoad};

use super::stores::MEMBERS;

/// While a store keeps house: so much is there, and so much is written.
pub const EVEN: EvenLoad = EvenLoad { rate: 300, keys: 50_000, versions: 5, value_bytes: 512 };

/// Who is measured, and how often.
#[derive(clap::Args)]
pub struct Args {
    /// An etcd to measure too, in turns
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Runs of each, on a new cluster, and of bare syncs without a store; one takes about a minute
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// All runs, in their order.
#[derive(Serialize)]
pub struct Runs(Vec<Run>);

#[derive(Serialize)]
struct Run {
    side: &'static str,
    #[serde(flatten)]
    calm: Calm,
}

/// Measures them.
pub async fn run(args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Runs> {
    let binary = super::own_file()?;
    let sides = [Some(("ours", &binary, &["etcd"][..])), args.etcd.as_ref().map(|etcd| ("etcd", etcd, &[][..]))];
    let mut runs = Vec::new();
    for round in 1..=args.rounds {
        for (side, program, verb) in sides.into_iter().flatten() {
            progress(&format!("{side}: keeping house, {round} of {}", args.rounds));
            let data = tempfile::tempdir_in(dir).context("make a directory for the members")?;
            let mut cluster = EtcdCluster::start(program, verb, data.path(), MEMBERS).await.context(side)?;
            runs.push(Run { side, calm: calm::run(&mut cluster, EVEN).await.context(side)? });
        }
        progress(&format!("no store: bare syncs, {round} of {}", args.rounds));
        runs.push(Run { side: "none", calm: calm::bare(dir, EVEN).await? });
    }
    Ok(Runs(runs))
}

impl Runs {
    /// As a table for people.
    pub fn to_text(&self) -> String {
        table(self.0.iter().map(|run| (run.side, &run.calm)))
    }
}

/// The phases of runs, each with the name of its side.
pub fn table<'a>(runs: impl Iterator<Item = (&'a str, &'a Calm)>) -> String {
    let EvenLoad { rate, keys, versions, value_bytes } = EVEN;
    let mut text = format!("{rate} puts a second of {value_bytes} bytes, {keys} keys of {versions} versions; p99 of each second, ms\n");
    text += "phase                 side    worst p99   times the usual   took s   errors\n";
    for (side, calm) in runs {
        for phase in &calm.phases {
            let _ = writeln!(
                text,
                "{:<20} {side:>5} {:>12.1} {:>16.1}x {:>8.1} {:>8}",
                phase.name, phase.worst_p99_ms, phase.times_the_usual, phase.seconds, phase.errors
            );
        }
    }
    text
}
