//! Short runs that inject each fault once. They test both the cluster and the harness.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;
use tricorn_jepsen::check::availability;
use tricorn_jepsen::nemesis::{self, Fault, Schedule};
use tricorn_jepsen::report;
use tricorn_jepsen::run::{Plan, run};
use tricorn_jepsen::target::{ClusterOptions, Program};
use tricorn_jepsen::workload::{self, ControlPlaneOptions, RequiredApi, Workload};
use tricorn_testbed::{Disk, is_root};

use crate::binary;

/// Most faults run on three members; the rest need five.
const MEMBERS: [u8; 2] = [3, 5];
/// The faults of the short run.
const COMMON_FAULTS: [&str; 3] = ["kill-leader", "partition-leader", "pause-leader"];
/// Fewer clients than in `make jepsen`, because three clusters share the machine and each has recovery bounds to meet.
const PROCESSES: u64 = 3;

/// A fixed seed unless `TRICORN_SEED` is set. `make jepsen` is the place for random exploration.
fn seed() -> u64 {
    let asked = std::env::var("TRICORN_SEED").ok();
    asked.map_or(1, |seed| seed.parse().unwrap_or_else(|_| rand::random()))
}

/// Prints progress past the test harness's output capture, because these tests take minutes.
pub(super) fn print_progress(line: &str) {
    let mut terminal = std::io::stderr();
    writeln!(terminal, "{line}").unwrap();
}

/// Runs a workload with the faults that it supports, each at least once and for at least `time`. An error names the run's directory.
async fn run_workload(workload: &Arc<dyn Workload>, mut left: Vec<Arc<dyn Fault>>, time: Duration, subnet: Ipv4Addr) -> Result<()> {
    let name = workload.name();
    for members in MEMBERS {
        if left.is_empty() {
            break;
        }
        let upgrade_to = std::env::var_os("TRICORN_UPGRADE_TO").map(PathBuf::from);
        let cluster =
            ClusterOptions { program: Program::tricorn(&binary()), members, subnet, flags: Vec::new(), upgrade_to, own_disks: false };
        let (faults, more) =
            left.into_iter().partition::<Vec<_>, _>(|fault| nemesis::is_supported(fault.as_ref(), &cluster, workload.as_ref()));
        left = more;
        let names: BTreeSet<String> = faults.iter().map(|fault| fault.name().to_owned()).collect();
        ensure!(!names.is_empty(), "no fault suits {name} with {members} members");

        let started = Instant::now();
        let plan =
            Plan { cluster, workload: workload.clone(), faults, schedule: Schedule::SHORT, time, processes: PROCESSES, seed: seed() };
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir_in("/tmp")?;
        let outcome = match run(plan, &dir.path().join(name)).await {
            Ok(outcome) => outcome,
            Err(error) => return Err(error.context(format!("{name} aborted: see {}", dir.keep().display()))),
        };
        if !outcome.passed() {
            let verdicts = outcome.verdicts.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
            bail!("{}\n{verdicts}\nsee {}/{name}/index.html", outcome.summary, dir.keep().display());
        }
        let (_, history) = report::read(&outcome.folder)?;
        let injected: BTreeSet<String> = availability::faults(&history).into_iter().map(|fault| fault.f).collect();
        ensure!(injected == names, "{name}: expected the faults {names:?}, but the history has {injected:?}");
        let seconds = started.elapsed().as_secs();
        print_progress(&format!("{name}: valid with {members} members (kinds of fault: {}, seconds: {seconds})", names.len()));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn registers_controllers_and_the_control_plane_with_the_common_faults() {
    if !is_root() {
        return print_progress("skipped workloads with faults: hosts in network namespaces need root");
    }
    let all = workload::all(&ControlPlaneOptions::default());
    for (name, seconds) in [("register", 0), ("controllers", 0), ("control-plane", 25)] {
        let workload = all.iter().find(|workload| workload.name() == name).unwrap();
        let faults: Vec<_> = nemesis::all().into_iter().filter(|fault| COMMON_FAULTS.contains(&fault.name())).collect();
        assert_eq!(faults.len(), COMMON_FAULTS.len());
        run_workload(workload, faults, Duration::from_secs(seconds), Ipv4Addr::new(172, 31, 3, 0)).await.unwrap();
    }
}

/// Three clusters run at a time, each on its own subnet. One runs the API workloads, which cost as much as two etcd clusters.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn every_workload_with_every_fault_that_suits_it() {
    if !is_root() {
        return print_progress("skipped workloads with faults: hosts in network namespaces need root");
    }
    if let Some(why) = Disk::unavailable() {
        print_progress(&format!("skipped power cuts: {why}"));
    }
    let (api, store): (Vec<_>, Vec<_>) =
        workload::all(&ControlPlaneOptions::default()).into_iter().partition(|workload| workload.needs() == RequiredApi::Api);
    let (first, second) = store.split_at(store.len() / 2);
    let mut lanes = JoinSet::new();
    for (number, workloads) in (0..).zip([api, first.to_vec(), second.to_vec()]) {
        lanes.spawn(async move {
            let mut wrong = Vec::new();
            for workload in workloads {
                let played = run_workload(&workload, nemesis::all(), Duration::ZERO, Ipv4Addr::new(172, 31, number, 0)).await;
                wrong.extend(played.err().map(|error| format!("{error:#}")));
            }
            wrong
        });
    }
    let wrong = lanes.join_all().await.concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}
