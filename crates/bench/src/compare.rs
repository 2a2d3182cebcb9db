//! The same loads against our servers and against etcd or kube-apiserver, in turns, so that
//! whatever else the machine does meets both alike.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::Steps;
use crate::api::{self, ApiArgs};
use crate::connect::Target;
use crate::etcd::EtcdCluster;
use crate::kv::Load;
use crate::measure::Measurement;
use crate::report;

/// Arguments of the comparison.
#[derive(Clone, Debug, clap::Args)]
pub struct CompareArgs {
    #[command(flatten)]
    /// Our servers.
    pub target: Target,
    #[command(flatten)]
    /// The loads.
    pub load: Load,
    /// The etcd to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Members of that etcd
    #[arg(long, default_value_t = 3)]
    pub etcd_members: usize,
    /// Where that etcd keeps its data: best on the disk that our servers use
    #[arg(long)]
    pub etcd_dir: PathBuf,
    /// Turns; of throughput and memory the median counts, times and CPU are of all
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
}

/// One load on both sides: medians and percentiles over all rounds; the CPU is that of the whole rounds together, or of all if there is none.
#[derive(Clone, Debug, Serialize)]
pub struct Pair {
    /// Our servers.
    pub ours: Measurement,
    /// What they are compared with.
    pub peer: Measurement,
    /// Rounds in which neither side had errors.
    pub whole_rounds: usize,
}

/// The whole comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The short name of what ours is compared with.
    pub peer: &'static str,
    /// One entry a load.
    pub pairs: Vec<Pair>,
    /// Turns that the medians are of.
    pub rounds: usize,
}

impl Comparison {
    /// As a table for people, ours beside the peer's with the ratios.
    pub fn to_text(&self) -> String {
        report::comparison(self)
    }
}

/// Starts etcd, runs the loads in turns, ends etcd. Both clusters run all the time, and idle while the other is measured.
pub async fn run(args: &CompareArgs, progress: Steps<'_>) -> Result<Comparison> {
    std::fs::create_dir_all(&args.etcd_dir).with_context(|| format!("make {}", args.etcd_dir.display()))?;
    progress("starting etcd");
    // On the data of an earlier run it would look for its peers at their old ports.
    let dir = tempfile::tempdir_in(&args.etcd_dir).with_context(|| format!("make a directory in {}", args.etcd_dir.display()))?;
    let etcd = EtcdCluster::start(&args.etcd, &[], dir.path(), args.etcd_members.max(1)).await?;
    between(&args.load, &args.target, &etcd.target(), args.rounds, progress).await
}

/// Runs the loads against both, in turns.
pub async fn between(load: &Load, ours: &Target, etcd: &Target, rounds: usize, progress: Steps<'_>) -> Result<Comparison> {
    let rounds = rounds.max(1);
    let [ours, etcd] = [ours, etcd].map(from_each_member);
    let mut pairs = Vec::new();
    for workload in &load.workloads {
        progress(&load.title(*workload));
        pairs.extend(in_turns([&ours, &etcd], rounds, async |target| Ok(vec![load.run(*workload, target).await?])).await?);
    }
    Ok(Comparison { peer: "etcd", pairs, rounds })
}

/// The same members with each of them as the first: that one has a lone client, who fares better at the leader.
fn from_each_member(target: &Target) -> Vec<Target> {
    let from = |first| {
        let mut target = target.clone();
        target.endpoints.rotate_left(first);
        target
    };
    (0..target.endpoints.len()).map(from).collect()
}

/// Runs the loads on two Kubernetes APIs, in turns. Each of our servers takes them in one round.
pub async fn between_apis(ours: &[ApiArgs], upstream: &ApiArgs, rounds: usize, progress: Steps<'_>) -> Result<Comparison> {
    let rounds = rounds.max(1);
    let pairs =
        in_turns([ours, std::slice::from_ref(upstream)], rounds, async |args| Ok(api::run(args, progress).await?.measurements)).await?;
    Ok(Comparison { peer: "k8s", pairs, rounds })
}

/// Has `measure` run its loads on our side and on the peer's, so many times each. Each round takes the next way to a side.
pub(crate) async fn in_turns<S>(
    sides: [&[S]; 2],
    rounds: usize,
    measure: impl AsyncFn(&S) -> Result<Vec<Measurement>>,
) -> Result<Vec<Pair>> {
    let mut loads: Vec<[Vec<Measurement>; 2]> = Vec::new();
    for round in 0..rounds {
        // Whoever goes first differs from round to round.
        for side in [round % 2, 1 - round % 2] {
            let way = sides[side].iter().cycle().nth(round).context("no endpoints given")?;
            let measured = measure(way).await.context(["our servers", "the peer"][side])?;
            loads.resize_with(measured.len(), Default::default);
            loads.iter_mut().zip(measured).for_each(|(runs, run)| runs[side].push(run));
        }
    }
    Ok(loads.iter().map(|[ours, peer]| pair(ours, peer)).collect())
}

/// The medians of each side's runs, and their CPU. That is of the rounds in which neither side had errors, if there are any: a server that drops watches
/// has worked for events which never arrive, and would seem dearer than it is.
fn pair(ours: &[Measurement], peer: &[Measurement]) -> Pair {
    let whole = ours.iter().cloned().zip(peer.iter().cloned()).filter(|(ours, peer)| ours.errors + peer.errors == 0);
    let (our_whole, peer_whole): (Vec<_>, Vec<_>) = whole.unzip();
    let summary = |runs, whole| Measurement { cpu_us_per_operation: cpu_of_all(whole).or(cpu_of_all(runs)), ..median(runs) };
    Pair { ours: summary(ours, &our_whole), peer: summary(peer, &peer_whole), whole_rounds: our_whole.len() }
}

/// A median would leave out what is done once in some rounds for the writes of all, as merging tables and collecting garbage are.
#[allow(clippy::cast_precision_loss)] // counts fit into the 53 bits
fn cpu_of_all(runs: &[Measurement]) -> Option<f64> {
    let cpu = runs.iter().map(|run| Some(run.cpu_us_per_operation? * run.operations as f64)).sum::<Option<f64>>()?;
    let operations: u64 = runs.iter().map(|run| run.operations).sum();
    (operations > 0).then(|| cpu / operations as f64)
}

/// The median of each number by itself; no CPU. Percentiles are of all operations: a median would leave out the round in which a table is written.
fn median(runs: &[Measurement]) -> Measurement {
    let of = |pick: &dyn Fn(&Measurement) -> f64| {
        let mut values: Vec<f64> = runs.iter().map(pick).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    };
    let first = runs.first();
    // Bytes of memory fit into the 53 bits.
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
    Measurement { times: Vec::new(), ..medians.timed(runs.iter().flat_map(|run| &run.times).copied().collect()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn medians_are_taken_of_each_number_and_times_and_cpu_of_all_operations() {
        let run = |(per_second, operations, cpu, micros)| {
            Measurement { per_second, operations, cpu_us_per_operation: Some(cpu), ..Measurement::default() }.timed(vec![micros])
        };
        let runs = [(9.0, 4, 1.0, 1000), (1.0, 3, 2.0, 70_000), (5.0, 1, 30.0, 2000)].map(run);
        let found = pair(&runs, &runs).ours;
        assert_eq!((found.per_second, found.cpu_us_per_operation, found.operations), (5.0, Some(5.0), 8));
        assert_eq!((found.p50_ms, found.p99_ms), (2.0, 70.0));
        assert_eq!(found.rss_bytes, None);
    }

    #[test]
    fn cpu_is_compared_in_the_rounds_that_both_sides_got_through() {
        let run = |(cpu, errors)| Measurement { cpu_us_per_operation: Some(cpu), operations: 1, errors, ..Measurement::default() };
        let ours = [(1.0, 0), (2.0, 0), (3.0, 0)].map(run);
        for (errors, whole, expected) in [([0, 0, 0], 3, (2.0, 20.0)), ([0, 5, 5], 1, (1.0, 10.0)), ([5, 5, 5], 0, (2.0, 20.0))] {
            let peer = [(10.0, errors[0]), (20.0, errors[1]), (30.0, errors[2])].map(run);
            let Pair { ours, peer, whole_rounds } = pair(&ours, &peer);
            assert_eq!(whole_rounds, whole);
            assert_eq!(ours.cpu_us_per_operation.zip(peer.cpu_us_per_operation), Some(expected));
            assert_eq!((ours.errors, peer.errors), (0, errors.iter().sum()));
        }
    }

    #[tokio::test]
    async fn each_member_is_the_first_in_one_round_and_each_side_in_every_other() {
        let members = |names: &str| from_each_member(&Target::plain(names.chars().map(String::from).collect(), Vec::new()));
        let firsts = RefCell::new(String::new());
        let measure = async |target: &Target| {
            firsts.borrow_mut().push_str(&target.endpoints[0]);
            Ok(Vec::new())
        };
        assert!(in_turns([&members("abc"), &members("x")], 4, measure).await.is_ok());
        assert_eq!(firsts.take(), "axxbcxxa");
    }
}
