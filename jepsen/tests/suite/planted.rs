//! The control plane's checkers must catch real and planted bugs in a real cluster.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tricorn_jepsen::check::control_plane::Promise;
use tricorn_jepsen::check::{Validity, Verdict};
use tricorn_jepsen::nemesis::{self, Schedule};
use tricorn_jepsen::run::{Plan, run};
use tricorn_jepsen::target::{ClusterOptions, Program};
use tricorn_jepsen::workload::{ControlPlane, ControlPlaneOptions};
use tricorn_testbed::is_root;

use crate::binary;
use crate::short::print_progress;

/// A bug shows only in some interleavings, so a run that misses it is repeated with the next seed.
const MAX_RUNS: u64 = 5;
const RUN_TIME: Duration = Duration::from_secs(20);

/// Runs the workload, while leadership moves, until the checker of each promise has made a finding with the given words. Each run tests
/// only the promises that are left, so that they get all its steps.
async fn assert_caught(binary: &Path, plants_bugs: bool, mut expected: Vec<(Promise, &str)>, subnet: Ipv4Addr) {
    let mut verdicts: Vec<Verdict> = Vec::new();
    for seed in 1..=MAX_RUNS {
        let program = Program::tricorn(binary);
        let cluster = ClusterOptions { program, members: 3, subnet, flags: Vec::new(), upgrade_to: None, own_disks: false };
        let faults = nemesis::all().into_iter().filter(|fault| fault.name() == "move-leader").collect();
        let promises: Vec<Promise> = expected.iter().map(|(promise, _)| *promise).collect();
        let plant = if plants_bugs { promises.clone() } else { Vec::new() };
        let workload = Arc::new(ControlPlane::new(ControlPlaneOptions { promises, plant, ..Default::default() }));
        let plan = Plan { cluster, workload, faults, schedule: Schedule::SHORT, time: RUN_TIME, processes: 3, seed };
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir_in("/tmp").unwrap();
        verdicts = run(plan, dir.path()).await.unwrap().verdicts;
        expected.retain(|(promise, words)| {
            let invalid = verdicts.iter().filter(|verdict| verdict.checker == promise.name() && verdict.valid == Validity::Invalid);
            !invalid.flat_map(|verdict| &verdict.findings).any(|finding| finding.what.contains(words))
        });
        if expected.is_empty() {
            return;
        }
    }
    panic!("not caught: {expected:?}\n{}", verdicts.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn each_checker_catches_its_faulty_controller() {
    if !is_root() {
        return print_progress("skipped the faulty controllers: hosts in network namespaces need root");
    }
    let expected = vec![
        (Promise::Garbage, "was collected while its owner"),
        (Promise::Capacity, "overcommits"),
        (Promise::Statefulsets, "may still run"),
        (Promise::Jobs, "repeats a completion"),
        (Promise::Cronjobs, "is the second Job"),
        (Promise::Volumes, "is bound to both"),
        (Promise::Budgets, "overdraws"),
        (Promise::Addresses, "shares the pod CIDR"),
    ];
    assert_caught(&binary(), true, expected, Ipv4Addr::new(172, 31, 8, 0)).await;
}

/// A new leader of 2bc5a2b deletes a cluster-scoped object if it has not yet listed its namespaced owner.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn the_garbage_checker_catches_the_bug_of_2bc5a2b() {
    if !is_root() {
        return print_progress("skipped the garbage collector of 2bc5a2b: hosts in network namespaces need root");
    }
    let installed = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/released")).output().unwrap();
    let (folder, errors) = (String::from_utf8_lossy(&installed.stdout), String::from_utf8_lossy(&installed.stderr));
    assert!(installed.status.success(), "{errors}");
    if folder.is_empty() {
        return print_progress(&format!("skipped the garbage collector of 2bc5a2b: {errors}"));
    }
    let expected = vec![(Promise::Garbage, "was collected while its owner")];
    assert_caught(&Path::new(folder.trim()).join("tricorn"), false, expected, Ipv4Addr::new(172, 31, 9, 0)).await;
}
