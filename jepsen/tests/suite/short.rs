//! Workloads with faults that suit them, each once: that a group keeps its word, and that the harness works.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;
use tricorn_jepsen::check::available;
use tricorn_jepsen::nemesis::{self, Fault, Pace};
use tricorn_jepsen::report;
use tricorn_jepsen::run::{Plan, run};
use tricorn_jepsen::target::{GroupOptions, Program};
use tricorn_jepsen::workload::{self, Needs, Workload};
use tricorn_testbed::{Disk, is_root};

use crate::binary;

/// Most faults suit a group of three; for the others there is a larger one.
const MEMBERS: [u8; 2] = [3, 5];
/// The faults of the short run.
const COMMON_FAULTS: [&str; 3] = ["kill-leader", "partition-leader", "pause-leader"];
/// Fewer clients than in `make jepsen`: three groups share the machine, and each is judged by how soon it recovers.
const PROCESSES: u64 = 3;

/// The same faults in every run, unless others are asked for: `make jepsen` is there to look for what nobody has seen.
fn seed() -> u64 {
    let asked = std::env::var("TRICORN_SEED").ok();
    asked.map_or(1, |seed| seed.parse().unwrap_or_else(|_| rand::random()))
}

/// Tells whoever runs the tests, also when they pass, which `println` does not: this takes minutes.
fn tell(line: &str) {
    let mut terminal = std::io::stderr();
    writeln!(terminal, "{line}").unwrap();
}

/// Plays a workload with those of the faults that suit it; where the run is kept when something is wrong, the error says.
async fn keeps_its_word(workload: &Arc<dyn Workload>, mut left: Vec<Arc<dyn Fault>>, subnet: Ipv4Addr) -> Result<()> {
    let name = workload.name();
    for members in MEMBERS {
        if left.is_empty() {
            break;
        }
        let upgrade_to = std::env::var_os("TRICORN_UPGRADE_TO").map(PathBuf::from);
        let group = GroupOptions { program: Program::tricorn(&binary()), members, subnet, flags: Vec::new(), upgrade_to, own_disks: false };
        let (faults, more) = left.into_iter().partition::<Vec<_>, _>(|fault| nemesis::suits(fault.as_ref(), &group, workload.as_ref()));
        left = more;
        let names: BTreeSet<String> = faults.iter().map(|fault| fault.name().to_owned()).collect();
        ensure!(!names.is_empty(), "no fault suits {name} with {members} members");

        let started = Instant::now();
        // The time is up as soon as each has struck.
        let (pace, time) = (Pace::SHORT, Duration::ZERO);
        let plan = Plan { group, workload: workload.clone(), faults, pace, time, processes: PROCESSES, seed: seed() };
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir_in("/tmp")?;
        let outcome = match run(plan, &dir.path().join(name)).await {
            Ok(outcome) => outcome,
            Err(error) => return Err(error.context(format!("{name} did not come to its end: see {}", dir.keep().display()))),
        };
        if !outcome.passed() {
            let verdicts = outcome.verdicts.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
            bail!("{}\n{verdicts}\nsee {}/{name}/index.html", outcome.summary, dir.keep().display());
        }
        let (_, history) = report::read(&outcome.folder)?;
        let struck: BTreeSet<String> = available::faults(&history).into_iter().map(|fault| fault.f).collect();
        ensure!(struck == names, "{name}: of {names:?} there were {struck:?}");
        let seconds = started.elapsed().as_secs();
        tell(&format!("{name}: {members} members kept their word (kinds of fault: {}, seconds: {seconds})", names.len()));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn registers_and_controllers_with_the_common_faults() {
    if !is_root() {
        return tell("skipped workloads with faults: hosts in network namespaces need root");
    }
    for workload in workload::all().iter().filter(|workload| ["register", "controllers"].contains(&workload.name())) {
        let faults: Vec<_> = nemesis::all().into_iter().filter(|fault| COMMON_FAULTS.contains(&fault.name())).collect();
        assert_eq!(faults.len(), COMMON_FAULTS.len());
        keeps_its_word(workload, faults, Ipv4Addr::new(172, 31, 3, 0)).await.unwrap();
    }
}

/// Three groups at a time, each on a network of its own: one of API servers, which need as much of the machine as two of the store.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: make test-long"]
async fn every_workload_with_every_fault_that_suits_it() {
    if !is_root() {
        return tell("skipped workloads with faults: hosts in network namespaces need root");
    }
    if let Some(why) = Disk::unavailable() {
        tell(&format!("skipped power cuts: {why}"));
    }
    let (api, store): (Vec<_>, Vec<_>) = workload::all().into_iter().partition(|workload| workload.needs() == Needs::Api);
    let (first, second) = store.split_at(store.len() / 2);
    let mut lanes = JoinSet::new();
    for (number, workloads) in (0..).zip([api, first.to_vec(), second.to_vec()]) {
        lanes.spawn(async move {
            let mut wrong = Vec::new();
            for workload in workloads {
                let played = keeps_its_word(&workload, nemesis::all(), Ipv4Addr::new(172, 31, number, 0)).await;
                wrong.extend(played.err().map(|error| format!("{error:#}")));
            }
            wrong
        });
    }
    let wrong = lanes.join_all().await.concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}
