//! Runs the simulation: it is deterministic, regression seeds and new seeds pass, and every planted bug is caught.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

use std::path::PathBuf;
use std::time::{Duration, Instant};
use tricorn_sim::runner::{Job, SeedResult};
use tricorn_store::{MUTATIONS, Mutation};

/// A planted bug must be caught within this many seeds.
const MAX_SEEDS: u64 = 1000;

fn job(mutation: Option<&str>) -> Job {
    Job { program: PathBuf::from(env!("CARGO_BIN_EXE_tricorn-sim")), mutation: mutation.map(ToOwned::to_owned), faults: None, at_once: 0 }
}

/// Asserts that all seeds pass and commit a reasonable number of entries. Returns how many ran.
fn run_passing_seeds(seeds: impl IntoIterator<Item = u64>) -> u64 {
    let (job, mut count) = (job(None), 0);
    let mut failed = None;
    let mut committed = 0;
    job.run_seeds(seeds, |finished| {
        count += 1;
        committed += finished.field("committed").and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
        if !finished.passed {
            failed = Some(format!("{}reproduce with: {}", finished.stdout, job.reproduce_command(finished.seed)));
        }
        finished.passed
    })
    .unwrap();
    assert!(failed.is_none(), "{}", failed.unwrap_or_default());
    assert!(committed >= count * 20, "only {committed} entries in {count} seeds");
    count
}

#[test]
fn seed_is_deterministic_across_processes() {
    let mut outputs: Vec<(u64, String)> = Vec::new();
    let seeds = (1..=3).chain(1..=3).chain(1..=3);
    job(None)
        .run_seeds(seeds, |SeedResult { seed, stdout: now, .. }| {
            outputs.push((*seed, now.clone()));
            true
        })
        .unwrap();
    assert_eq!(outputs.len(), 9);
    outputs.sort();
    for same in outputs.chunks(3) {
        assert!(same[0].1.contains("hash="), "{}", same[0].1);
        assert!(same[0] == same[1] && same[1] == same[2], "{same:?}");
    }
}

#[test]
fn regression_seeds_pass() {
    let seeds = include_str!("../regressions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let seeds: Vec<u64> = seeds.map(|line| line.split(' ').next().unwrap().parse().expect(line)).collect();
    assert_eq!(run_passing_seeds(seeds.iter().copied()), seeds.len() as u64);
}

#[test]
fn a_few_seeds_pass() {
    assert_eq!(run_passing_seeds(10_000..10_008), 8);
}

#[test]
#[ignore = "long: make test-long"]
fn many_seeds_pass() {
    // As many as there is time for; `make sim SEEDS=100000` for more.
    let until = Instant::now() + Duration::from_secs(150);
    let count = run_passing_seeds((10_000..).take_while(|_| Instant::now() < until));
    println!("{count} seeds passed");
    assert!(count > 20, "only {count} seeds in that time");
}

/// The faults that a planted bug needs, for bugs that the full mix of faults triggers only once in hundreds of seeds.
fn faults_for(mutation: Mutation) -> Option<&'static str> {
    match mutation {
        Mutation::LostTruncation => Some("Restart,Partition"),
        Mutation::DeposedRenews | Mutation::NobodyAsked => Some("Partition"),
        Mutation::WriteAfterFailure => Some("SyncError"),
        Mutation::PromisesForgotten => Some("Amnesia"),
        _ => None,
    }
}

#[test]
#[ignore = "long: make test-long"]
fn planted_bugs_are_caught() {
    for mutation in MUTATIONS {
        let name = format!("{mutation:?}");
        let (began, mut tried, mut caught) = (Instant::now(), 0, None);
        Job { faults: faults_for(mutation).map(ToOwned::to_owned), ..job(Some(&name)) }
            .run_seeds(1..=MAX_SEEDS, |finished| {
                tried += 1;
                if let Some(by) = finished.violation() {
                    caught.get_or_insert(by.to_owned());
                }
                finished.passed
            })
            .unwrap();
        let by = caught.unwrap_or_else(|| panic!("{name} was not caught by {tried} seeds"));
        println!("{name}: by \"{by}\", after {tried} seeds and {:.1} s", began.elapsed().as_secs_f64());
    }
}
