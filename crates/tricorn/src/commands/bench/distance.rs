//! Writes and reads of members that are far from each other, beside etcd's.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::kv::Load;
use tricorn_bench::{EtcdCluster, Measurement, Steps, Workload};

use super::stores::{MEMBERS, usual_load};

/// Zones of a region, neighbouring regions, the coasts of a continent, and two continents.
pub const USUAL_MS: [u64; 4] = [2, 20, 70, 150];
/// Operations a second: few enough to leave the processors out of it, and several in each round trip of all but the shortest.
const RATE: u64 = 300;
/// So many that none is still waiting when it is due again.
const CLIENTS: usize = 256;

/// Beside whom, and how far apart.
#[derive(clap::Args)]
pub struct Args {
    /// The etcd to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Milliseconds of a round trip between any two members
    #[arg(long, value_delimiter = ',', default_values_t = USUAL_MS, value_parser = clap::value_parser!(u64).range(1..=200))]
    pub round_trips: Vec<u64>,
    /// Seconds that each load runs
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
}

/// One row for each distance, load and member that is asked.
#[derive(Serialize)]
pub struct Distances(Vec<Row>);

#[derive(Serialize)]
struct Row {
    round_trip_ms: u64,
    workload: &'static str,
    at: &'static str,
    /// Ours and etcd's.
    measured: [Measurement; 2],
}

/// Measures each distance with new members, one side after the other.
pub async fn run(args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Distances> {
    let binary = super::own_file()?;
    let load = Load { clients: CLIENTS, keys: 64, rate: Some(RATE), ..usual_load(args.duration) };
    let loads = [Workload::Put, Workload::Range].map(|workload| [(workload, "leader", 0), (workload, "follower", 1)]).concat();
    let mut rows = Vec::new();
    for &round_trip_ms in &args.round_trips {
        let first = rows.len();
        rows.extend(loads.iter().map(|(workload, at, _)| Row {
            round_trip_ms,
            workload: workload.name(),
            at,
            measured: Default::default(),
        }));
        for (number, (side, program, verb)) in [("ours", &binary, &["etcd"][..]), ("etcd", &args.etcd, &[])].into_iter().enumerate() {
            let step = format!("{side}: members {round_trip_ms} ms apart");
            progress(&step);
            let data = tempfile::tempdir_in(dir).context("make a directory for the members")?;
            let round_trip = Some(Duration::from_millis(round_trip_ms));
            let cluster = EtcdCluster::start_apart(program, verb, data.path(), MEMBERS, round_trip).await.context(step.clone())?;
            // Not measured: members are still finding each other.
            Load { duration: 2, ..load.clone() }.run(Workload::Put, &cluster.target()).await.context(step.clone())?;
            for (row, (workload, _, behind)) in rows[first..].iter_mut().zip(&loads) {
                let asked = cluster.only((cluster.leader().await? + behind) % MEMBERS);
                row.measured[number] = load.run(*workload, &asked).await.context(step.clone())?;
            }
        }
    }
    Ok(Distances(rows))
}

impl Distances {
    /// As a table for people.
    pub fn to_text(&self) -> String {
        let mut text = format!("{:<28}", format!("round trip, {RATE} a second"));
        for figure in ["p50 ms", "p99 ms", "cpu us", "errors"] {
            let _ = write!(text, " {figure:>9} {:>7}", "etcd");
        }
        for Row { round_trip_ms, workload, at, measured } in &self.0 {
            let _ = write!(text, "\n{round_trip_ms:>4} ms {workload:<6} at {at:<10}");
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
