//! `tricorn bench stores`: the store compared with etcd in throughput, failover time and tail latency during maintenance.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::compare::{self, Comparison};
use tricorn_bench::failover::{self, LeaderFailure};
use tricorn_bench::kv::Load;
use tricorn_bench::tail_latency::{self, TailLatencyReport};
use tricorn_bench::{EtcdCluster, ProgressFn, Workload};

use super::client_memory::{self, ClientMemoryResults};
use super::impairments::{self, ImpairmentResults, LOSSES_PERCENT, ROUND_TRIPS_MS, SYNCS_MS};
use super::report::Args;
use super::tail_latency::STEADY_LOAD;

/// Members of each store.
pub const MEMBERS: usize = 3;
/// Operations a second that both sides sustain on half of the machine, so that their latencies are comparable.
const MODERATE_RATE: u64 = 500;
/// A higher rate for puts and gets, about half of etcd's maximum. Here CPU matters more and the disk less.
const BUSY_RATE: u64 = 2000;

/// The results of both sides.
#[derive(Serialize)]
pub struct StoreResults {
    /// Throughput and latency of each workload.
    loads: Vec<Comparison>,
    /// Milliseconds from the leader's SIGKILL to the first write, ours and etcd's.
    first_write_ms: [Vec<f64>; 2],
    /// The same from its SIGSTOP.
    first_write_after_silence_ms: [Vec<f64>; 2],
    /// Tail latency during maintenance, ours and etcd's.
    #[serde(rename = "calm")]
    tail_latency: [TailLatencyReport; 2],
    /// Memory with many clients.
    #[serde(rename = "crowds")]
    client_memory: ClientMemoryResults,
    /// Members that are far apart.
    distances: ImpairmentResults,
    /// Members that lose packets.
    losses: ImpairmentResults,
    /// Members whose syncs are slow.
    disks: ImpairmentResults,
}

/// Measures both.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<StoreResults> {
    // Fail early: strace is first used many minutes into the run.
    impairments::find_strace()?;
    let binary = super::current_exe()?;
    let sides = [("ours", binary.as_path(), ["etcd"].as_slice()), ("etcd", &args.etcd, &[])];
    let start = async |(name, program, action): (&'static str, &Path, &[&str]), purpose: &str| {
        progress(&format!("{name}: starting"));
        EtcdCluster::start(program, action, &dir.join(format!("{name}-{purpose}")), MEMBERS).await.with_context(|| name)
    };
    // Each side runs alone on a new cluster. After the workloads the faster one would have more history, and each would disturb the other.
    let (mut tail_latencies, mut first_write_ms, mut first_write_after_silence_ms) = (Vec::new(), [vec![], vec![]], [vec![], vec![]]);
    for (number, side @ (name, ..)) in sides.into_iter().enumerate() {
        let mut cluster = start(side, "maintenance").await?;
        progress(&format!("{name}: latency during maintenance"));
        tail_latencies.push(tail_latency::run(&mut cluster, STEADY_LOAD).await.with_context(|| name)?);
        progress(&format!("{name}: killing the leader {0} times, and pausing it {0} times", args.store_kills));
        for (loss, times) in [(LeaderFailure::Killed, &mut first_write_ms), (LeaderFailure::Paused, &mut first_write_after_silence_ms)] {
            times[number] = failover::first_writes(&mut cluster, loss, args.store_kills).await.with_context(|| name)?;
        }
    }
    let client_memory = client_memory::run(&client_memory::Args { etcd: args.etcd.clone(), percent: 100 }, dir, progress).await?;
    let impairment_args = impairments::Args { etcd: args.etcd.clone(), duration: args.duration };
    let distances = impairments::distance(&ROUND_TRIPS_MS, &impairment_args, dir, progress).await?;
    let losses = impairments::losses(&LOSSES_PERCENT, &impairment_args, dir, progress).await?;
    let disks = impairments::disks(&SYNCS_MS, &impairment_args, dir, progress).await?;
    let mut compared = Vec::new();
    for (purpose, loads) in [("loads", loads(args.duration)), ("lasting", sustained_loads())].into_iter().filter(|_| args.rounds > 0) {
        let (ours, etcd) = (start(sides[0], purpose).await?, start(sides[1], purpose).await?);
        for load in loads {
            compared.push(compare::between(&load, &ours.target(), &etcd.target(), args.rounds, progress).await?);
        }
    }
    let tail_latency = tail_latencies.try_into().ok().context("both stores were measured")?;
    Ok(StoreResults {
        loads: compared,
        first_write_ms,
        first_write_after_silence_ms,
        tail_latency,
        client_memory,
        distances,
        losses,
        disks,
    })
}

/// All workloads with the defaults of `tricorn bench kv`.
pub fn default_load(duration: u64) -> Load {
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
    let defaults = default_load(duration);
    let some = Load { workloads: vec![Workload::Put, Workload::Range], duration: duration.div_ceil(2), ..defaults.clone() };
    let timed = vec![Workload::Put, Workload::Range, Workload::Watch];
    // Large values come last, because the compaction work that they leave would affect the next workload.
    let mut loads = vec![defaults, Load { workloads: timed, rate: Some(MODERATE_RATE), duration, ..some.clone() }];
    loads.push(Load { rate: Some(BUSY_RATE), duration, ..some.clone() });
    // A single watcher, and a single client that reads its own writes, show how soon a follower learns of a commit.
    loads.push(Load { workloads: vec![Workload::Watch], watchers: 1, rate: Some(MODERATE_RATE), ..some.clone() });
    loads.push(Load { workloads: vec![Workload::Put, Workload::Range, Workload::Mixed], clients: 1, ..some.clone() });
    loads.extend([256, 1000].map(|clients| Load { clients, ..some.clone() }));
    loads.extend([1 << 10, 10 << 10].map(|value_size| Load { value_size, ..some.clone() }));
    loads
}

/// Enough puts to include background work that short workloads miss: a memtable flush every 20,000 and a history compaction every 340,000.
fn sustained_loads() -> Vec<Load> {
    let puts = |total, rate| Load { workloads: vec![Workload::Put], total: Some(total), rate, ..default_load(0) };
    vec![puts(250_000, None), puts(25_000, Some(BUSY_RATE))]
}

impl StoreResults {
    /// Formats the results as tables.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (number, loads) in self.loads.iter().enumerate() {
            let table = loads.to_text();
            // Print the header and the footer only once.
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
                let [median, p99, worst] = [0.5, 0.99, 1.0].map(|share| percentile(times, share));
                let _ = writeln!(text, "{:<42} {side:>5} {median:>10.0} {p99:>10.0} {worst:>10.0}   of {}", "", times.len());
            }
        }
        text + "\n"
            + &super::tail_latency::table(["ours", "etcd"].into_iter().zip(&self.tail_latency))
            + "\n"
            + &self.client_memory.to_text()
            + "\n"
            + &self.distances.to_text()
            + "\n"
            + &self.losses.to_text()
            + "\n"
            + &self.disks.to_text()
    }
}

/// The percentile `share` (0 to 1) of `values`.
pub fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    tricorn_bench::percentile(&sorted, share).unwrap_or_default()
}
