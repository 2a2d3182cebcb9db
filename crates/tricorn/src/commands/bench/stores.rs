//! The store beside etcd: the same loads in turns, the leader's death, and how calm both stay while they keep house.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::calm::{self, Calm};
use tricorn_bench::compare::{self, Comparison};
use tricorn_bench::failover::{self, Loss};
use tricorn_bench::kv::Load;
use tricorn_bench::{EtcdCluster, Steps, Workload, at_share};

use super::calm::EVEN;
use super::crowds::{self, Crowds};
use super::handicaps::{self, Handicaps, LOSSES_PERCENT, ROUND_TRIPS_MS, SYNCS_MS};
use super::report::Args;

/// Members of each store.
pub const MEMBERS: usize = 3;
/// What both can do with half of the machine: at this many operations a second their times can be compared.
const SAME_RATE: u64 = 500;
/// The same for puts and gets, of which etcd takes about twice as many: here the processors count for more, and the disk for less.
const BUSY_RATE: u64 = 2000;

/// The figures of both.
#[derive(Serialize)]
pub struct Stores {
    /// As much as they take: every load, then other numbers of clients and sizes of values; then at the same rate; then for long.
    loads: Vec<Comparison>,
    /// Milliseconds from the leader's SIGKILL to the first write, ours and etcd's.
    first_write_ms: [Vec<f64>; 2],
    /// The same from its SIGSTOP.
    first_write_after_silence_ms: [Vec<f64>; 2],
    /// While they keep house, ours and etcd's.
    calm: [Calm; 2],
    /// Memory with many clients.
    crowds: Crowds,
    /// Members that are far apart.
    distances: Handicaps,
    /// Members that lose packets.
    losses: Handicaps,
    /// Members whose syncs are slow.
    disks: Handicaps,
}

/// Measures both.
pub async fn run(args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Stores> {
    // It is needed only after many minutes.
    handicaps::find_strace()?;
    let binary = super::own_file()?;
    let sides = [("ours", binary.as_path(), ["etcd"].as_slice()), ("etcd", &args.etcd, &[])];
    let start = async |(name, program, verb): (&'static str, &Path, &[&str]), purpose: &str| {
        progress(&format!("{name}: starting"));
        EtcdCluster::start(program, verb, &dir.join(format!("{name}-{purpose}")), MEMBERS).await.with_context(|| name)
    };
    // Each alone and new: after the loads the faster one would have more history, and the other's work would be felt.
    let (mut calms, mut first_write_ms, mut first_write_after_silence_ms) = (Vec::new(), [vec![], vec![]], [vec![], vec![]]);
    for (number, side @ (name, ..)) in sides.into_iter().enumerate() {
        let mut cluster = start(side, "calm").await?;
        progress(&format!("{name}: keeping house under an even load"));
        calms.push(calm::run(&mut cluster, EVEN).await.with_context(|| name)?);
        progress(&format!("{name}: killing the leader {0} times, and stopping it {0} times", args.store_kills));
        for (loss, times) in [(Loss::Process, &mut first_write_ms), (Loss::Silence, &mut first_write_after_silence_ms)] {
            times[number] = failover::first_writes(&mut cluster, loss, args.store_kills).await.with_context(|| name)?;
        }
    }
    let crowds = crowds::run(&crowds::Args { etcd: args.etcd.clone(), percent: 100 }, dir, progress).await?;
    let slowed = handicaps::Args { etcd: args.etcd.clone(), duration: args.duration };
    let distances = handicaps::distance(&ROUND_TRIPS_MS, &slowed, dir, progress).await?;
    let losses = handicaps::losses(&LOSSES_PERCENT, &slowed, dir, progress).await?;
    let disks = handicaps::disks(&SYNCS_MS, &slowed, dir, progress).await?;
    let mut compared = Vec::new();
    for (purpose, loads) in [("loads", loads(args.duration)), ("lasting", lasting_loads())].into_iter().filter(|_| args.rounds > 0) {
        let (ours, etcd) = (start(sides[0], purpose).await?, start(sides[1], purpose).await?);
        for load in loads {
            compared.push(compare::between(&load, &ours.target(), &etcd.target(), args.rounds, progress).await?);
        }
    }
    let calm = calms.try_into().ok().context("both stores were measured")?;
    Ok(Stores { loads: compared, first_write_ms, first_write_after_silence_ms, calm, crowds, distances, losses, disks })
}

/// Every load, as `tricorn bench kv` has it without flags.
pub fn usual_load(duration: u64) -> Load {
    Load {
        workloads: Workload::ALL.to_vec(),
        clients: 64,
        connections: 16,
        value_size: 256,
        keys: 10_000,
        watchers: 100,
        duration,
        total: None,
        rate: None,
    }
}

/// Every load, then other numbers of clients and sizes of values.
fn loads(duration: u64) -> Vec<Load> {
    let usual = usual_load(duration);
    let some = Load { workloads: vec![Workload::Put, Workload::Range], duration: duration.div_ceil(2), ..usual.clone() };
    let timed = vec![Workload::Put, Workload::Range, Workload::Watch];
    // Large values come last: what they leave to be cleared up would be measured with whatever comes next.
    let mut loads = vec![usual, Load { workloads: timed, rate: Some(SAME_RATE), duration, ..some.clone() }];
    loads.push(Load { rate: Some(BUSY_RATE), duration, ..some.clone() });
    // A lone watcher, and a lone client that reads what it writes, show how soon a follower hears of a commit.
    loads.push(Load { workloads: vec![Workload::Watch], watchers: 1, rate: Some(SAME_RATE), ..some.clone() });
    loads.push(Load { workloads: vec![Workload::Put, Workload::Range, Workload::Mixed], clients: 1, ..some.clone() });
    loads.extend([256, 1000].map(|clients| Load { clients, ..some.clone() }));
    loads.extend([1 << 10, 10 << 10].map(|value_size| Load { value_size, ..some.clone() }));
    loads
}

/// Puts enough for what ours does seldom: it writes tables every 20,000, and merges history every 340,000. Short loads leave that to others.
fn lasting_loads() -> Vec<Load> {
    let puts = |total, rate| Load { workloads: vec![Workload::Put], total: Some(total), rate, ..usual_load(0) };
    vec![puts(250_000, None), puts(25_000, Some(BUSY_RATE))]
}

impl Stores {
    /// As tables for people.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (number, loads) in self.loads.iter().enumerate() {
            let table = loads.to_text();
            // One head and one foot are enough for all.
            let lines: Vec<&str> = table.lines().collect();
            let first = usize::from(number > 0);
            let last = lines.len() - usize::from(number + 1 < self.loads.len());
            for line in lines.get(first..last).unwrap_or_default() {
                let _ = writeln!(text, "{line}");
            }
        }
        for (signal, times) in [("SIGKILL", &self.first_write_ms), ("SIGSTOP", &self.first_write_after_silence_ms)] {
            let _ = writeln!(text, "\nfirst write after the leader's {signal}, ms       median        p99      worst");
            for (side, times) in ["ours", "etcd"].iter().zip(times) {
                let [median, p99, worst] = [0.5, 0.99, 1.0].map(|share| share_of(times, share));
                let _ = writeln!(text, "{:<42} {side:>5} {median:>10.0} {p99:>10.0} {worst:>10.0}   of {}", "", times.len());
            }
        }
        text + "\n"
            + &super::calm::table(["ours", "etcd"].into_iter().zip(&self.calm))
            + "\n"
            + &self.crowds.to_text()
            + "\n"
            + &self.distances.to_text()
            + "\n"
            + &self.losses.to_text()
            + "\n"
            + &self.disks.to_text()
    }
}

/// The value that this share of all does not exceed.
pub fn share_of(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    at_share(&sorted, share).unwrap_or_default()
}
