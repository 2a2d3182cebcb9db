//! Runs the same workloads against Tricorn and against etcd or kube-apiserver in alternating rounds, so that background noise affects both
//! alike.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::ProgressFn;
use crate::api::{self, ApiArgs};
use crate::connect::Target;
use crate::etcd::EtcdCluster;
use crate::kv::Load;
use crate::measure::Measurement;
use crate::report;

/// Arguments of `tricorn bench compare`.
#[derive(Clone, Debug, clap::Args)]
pub struct CompareArgs {
    #[command(flatten)]
    /// The Tricorn servers.
    pub target: Target,
    #[command(flatten)]
    /// The workloads.
    pub load: Load,
    /// Path of the etcd binary to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Number of etcd members
    #[arg(long, default_value_t = 3)]
    pub etcd_members: usize,
    /// Directory for etcd's data, preferably on the disk that the Tricorn servers use
    #[arg(long)]
    pub etcd_dir: PathBuf,
    /// Number of rounds; throughput and memory are medians, latency and CPU are over all rounds
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
}

/// The results of one workload on both sides, over all rounds.
#[derive(Clone, Debug, Serialize)]
pub struct Pair {
    /// Tricorn's results.
    pub ours: Measurement,
    /// The results of the system that it is compared with.
    pub peer: Measurement,
    /// The number of rounds in which neither side had errors. The CPU figures are from these rounds, or from all if there is none.
    #[serde(rename = "whole_rounds")]
    pub error_free_rounds: usize,
}

/// The whole comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The short name of the other system.
    pub peer: &'static str,
    /// One entry for each workload.
    pub pairs: Vec<Pair>,
    /// The number of rounds.
    pub rounds: usize,
}

impl Comparison {
    /// Formats both sides and their ratios as a table.
    pub fn to_text(&self) -> String {
        report::comparison(self)
    }
}

/// Starts etcd, runs the comparison, and stops etcd. Both clusters run throughout, and each is idle while the other is measured.
pub async fn run(args: &CompareArgs, progress: ProgressFn<'_>) -> Result<Comparison> {
    std::fs::create_dir_all(&args.etcd_dir).with_context(|| format!("create {}", args.etcd_dir.display()))?;
    progress("starting etcd");
    // Use a fresh directory: with the data of an earlier run, etcd would look for its peers on their old ports.
    let dir = tempfile::tempdir_in(&args.etcd_dir).with_context(|| format!("create a directory in {}", args.etcd_dir.display()))?;
    let etcd = EtcdCluster::start(&args.etcd, &[], dir.path(), args.etcd_members.max(1)).await?;
    between(&args.load, &args.target, &etcd.target(), args.rounds, progress).await
}

/// Runs the workloads against both targets in alternating rounds.
pub async fn between(load: &Load, ours: &Target, etcd: &Target, rounds: usize, progress: ProgressFn<'_>) -> Result<Comparison> {
    let rounds = rounds.max(1);
    let [ours, etcd] = [ours, etcd].map(rotations);
    let mut pairs = Vec::new();
    for workload in &load.workloads {
        progress(&load.title(*workload));
        pairs.extend(alternate([&ours, &etcd], rounds, async |target| Ok(vec![load.run(*workload, target).await?])).await?);
    }
    Ok(Comparison { peer: "etcd", pairs, rounds })
}

/// One copy of `target` for each member, with that member first. A single client uses the first endpoint, and is faster on the leader.
fn rotations(target: &Target) -> Vec<Target> {
    let from = |first| {
        let mut target = target.clone();
        target.endpoints.rotate_left(first);
        target
    };
    (0..target.endpoints.len()).map(from).collect()
}

/// Runs the workloads against two Kubernetes APIs in alternating rounds. Each round uses the next of the Tricorn servers.
pub async fn between_apis(ours: &[ApiArgs], upstream: &ApiArgs, rounds: usize, progress: ProgressFn<'_>) -> Result<Comparison> {
    let rounds = rounds.max(1);
    let pairs =
        alternate([ours, std::slice::from_ref(upstream)], rounds, async |args| Ok(api::run(args, progress).await?.measurements)).await?;
    Ok(Comparison { peer: "k8s", pairs, rounds })
}

/// Calls `measure` on both sides, `rounds` times. Each round uses the next target of each side.
pub(crate) async fn alternate<S>(
    sides: [&[S]; 2],
    rounds: usize,
    measure: impl AsyncFn(&S) -> Result<Vec<Measurement>>,
) -> Result<Vec<Pair>> {
    let mut loads: Vec<[Vec<Measurement>; 2]> = Vec::new();
    for round in 0..rounds {
        // Alternate which side goes first.
        for side in [round % 2, 1 - round % 2] {
            let target = sides[side].iter().cycle().nth(round).context("no endpoints given")?;
            let measured = measure(target).await.context(["measure Tricorn", "measure the other system"][side])?;
            loads.resize_with(measured.len(), Default::default);
            loads.iter_mut().zip(measured).for_each(|(runs, run)| runs[side].push(run));
        }
    }
    Ok(loads.iter().map(|[ours, peer]| pair(ours, peer)).collect())
}

/// Summarizes each side's runs. CPU is taken from the error-free rounds, if there are any: a server that drops watches has worked for
/// events that are never counted, and would look more expensive than it is.
fn pair(ours: &[Measurement], peer: &[Measurement]) -> Pair {
    let error_free = ours.iter().cloned().zip(peer.iter().cloned()).filter(|(ours, peer)| ours.errors + peer.errors == 0);
    let (our_runs, peer_runs): (Vec<_>, Vec<_>) = error_free.unzip();
    let summary = |runs, error_free| Measurement { cpu_us_per_operation: cpu_of_all(error_free).or(cpu_of_all(runs)), ..median(runs) };
    Pair { ours: summary(ours, &our_runs), peer: summary(peer, &peer_runs), error_free_rounds: our_runs.len() }
}

/// CPU per operation over all runs. A median would miss work that happens only in some rounds, such as compaction and garbage collection.
#[allow(clippy::cast_precision_loss)] // counts fit into the 53 bits
fn cpu_of_all(runs: &[Measurement]) -> Option<f64> {
    let cpu = runs.iter().map(|run| Some(run.cpu_us_per_operation? * run.operations as f64)).sum::<Option<f64>>()?;
    let operations: u64 = runs.iter().map(|run| run.operations).sum();
    (operations > 0).then(|| cpu / operations as f64)
}

/// The median of each figure except CPU. Latency percentiles are over all operations, because a median would miss the round with a memtable
/// flush.
fn median(runs: &[Measurement]) -> Measurement {
    let of = |pick: &dyn Fn(&Measurement) -> f64| {
        let mut values: Vec<f64> = runs.iter().map(pick).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    };
    let first = runs.first();
    // Memory sizes fit in an f64's 53 bits.
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let rss = of(&|run| run.rss_bytes.unwrap_or_default() as f64) as u64;
    let medians = Measurement {
        workload: first.map(|run| run.workload.clone()).unwrap_or_default(),
        operations: runs.iter().map(|run| run.operations).sum(),
        errors: runs.iter().map(|run| run.errors).sum(),
        first_error: runs.iter().find_map(|run| run.first_error.clone()),
        seconds: of(&|run| run.seconds),
        per_second: of(&|run| run.per_second),
        stayed_busy: runs.iter().any(|run| run.stayed_busy),
        rss_bytes: first.and_then(|run| run.rss_bytes).map(|_| rss),
        ..Measurement::default()
    };
    Measurement { latencies: Vec::new(), ..medians.with_latencies(runs.iter().flat_map(|run| &run.latencies).copied().collect()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn throughput_is_a_median_while_latency_and_cpu_cover_all_operations() {
        let run = |(per_second, operations, cpu, micros)| {
            Measurement { per_second, operations, cpu_us_per_operation: Some(cpu), ..Measurement::default() }.with_latencies(vec![micros])
        };
        let runs = [(9.0, 4, 1.0, 1000), (1.0, 3, 2.0, 70_000), (5.0, 1, 30.0, 2000)].map(run);
        let found = pair(&runs, &runs).ours;
        assert_eq!((found.per_second, found.cpu_us_per_operation, found.operations), (5.0, Some(5.0), 8));
        assert_eq!((found.p50_ms, found.p99_ms), (2.0, 70.0));
        assert_eq!(found.rss_bytes, None);
    }

    #[test]
    fn cpu_is_compared_in_error_free_rounds() {
        let run = |(cpu, errors)| Measurement { cpu_us_per_operation: Some(cpu), operations: 1, errors, ..Measurement::default() };
        let ours = [(1.0, 0), (2.0, 0), (3.0, 0)].map(run);
        for (errors, error_free, expected) in [([0, 0, 0], 3, (2.0, 20.0)), ([0, 5, 5], 1, (1.0, 10.0)), ([5, 5, 5], 0, (2.0, 20.0))] {
            let peer = [(10.0, errors[0]), (20.0, errors[1]), (30.0, errors[2])].map(run);
            let Pair { ours, peer, error_free_rounds } = pair(&ours, &peer);
            assert_eq!(error_free_rounds, error_free);
            assert_eq!(ours.cpu_us_per_operation.zip(peer.cpu_us_per_operation), Some(expected));
            assert_eq!((ours.errors, peer.errors), (0, errors.iter().sum()));
        }
    }

    #[tokio::test]
    async fn members_rotate_and_sides_alternate() {
        let members = |names: &str| rotations(&Target::plain(names.chars().map(String::from).collect(), Vec::new()));
        let firsts = RefCell::new(String::new());
        let measure = async |target: &Target| {
            firsts.borrow_mut().push_str(&target.endpoints[0]);
            Ok(Vec::new())
        };
        assert!(alternate([&members("abc"), &members("x")], 4, measure).await.is_ok());
        assert_eq!(firsts.take(), "axxbcxxa");
    }
}
