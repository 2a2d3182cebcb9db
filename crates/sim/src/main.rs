//! `tricorn-sim`: runs one seed or many.

use clap::Parser;
use std::io::Write;
use std::process::ExitCode;
use std::time::Instant;
use tricorn_sim::plan::{FAULTS, Fault, Plan, join_names};
use tricorn_sim::run::{Report, run};
use tricorn_sim::runner::Job;
use tricorn_store::{MUTATIONS, Mutation};

/// Runs the store in a deterministic simulation: one seed with --seed, many with --seeds.
#[derive(Parser)]
struct Arguments {
    /// Run this many seeds, starting at --seed (default 1).
    #[arg(long)]
    seeds: Option<u64>,
    /// The seed to run, or the first of many.
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only these faults (comma-separated) instead of those that the seed selects.
    #[arg(long)]
    faults: Option<String>,
    /// Enable this planted bug.
    #[arg(long)]
    mutation: Option<String>,
    /// Print the full trace.
    #[arg(long)]
    trace: bool,
    /// Print the members' logs at this level.
    #[arg(long)]
    log: Option<tracing::Level>,
    /// Seeds to run in parallel; 0 for one per CPU.
    #[arg(long, default_value_t = 0)]
    at_once: usize,
    /// Continue after a failed seed.
    #[arg(long)]
    keep_going: bool,
}

fn print(text: &str) {
    // Stdout may be a closed pipe.
    let _closed = std::io::stdout().write_all(text.as_bytes());
}

fn faults(names: &str) -> Result<Vec<Fault>, String> {
    let one = |name: &str| {
        let known = FAULTS.into_iter().find(|fault| format!("{fault:?}").eq_ignore_ascii_case(name));
        known.ok_or_else(|| format!("unknown fault {name}; valid values: {}", join_names(&FAULTS)))
    };
    names.split(',').filter(|name| !name.is_empty()).map(one).collect()
}

fn mutation(name: &str) -> Result<Mutation, String> {
    let known = MUTATIONS.into_iter().find(|mutation| format!("{mutation:?}").eq_ignore_ascii_case(name));
    known.ok_or_else(|| format!("unknown mutation {name}; valid values: {}", join_names(&MUTATIONS)))
}

fn print_report(report: &Report) {
    let Report { seed, plan, hash, seconds, committed, .. } = report;
    let verdict = if report.violation.is_some() { "FAILED" } else { "passed" };
    print(&format!("seed={seed} {verdict} hash={:016x} events={} seconds={seconds} committed={committed} ({plan})\n", hash.0, hash.1));
    if let Some(violation) = &report.violation {
        print(&format!("violated: {}: {}\n", violation.invariant, violation.detail));
        for line in &report.tail {
            print(&format!("  {line}\n"));
        }
    }
}

fn one(arguments: &Arguments, seed: u64) -> Result<bool, String> {
    let only = arguments.faults.as_deref().map(faults).transpose()?;
    tricorn_store::choose(arguments.mutation.as_deref().map(mutation).transpose()?);
    if let Some(level) = arguments.log {
        tracing_subscriber::fmt().with_max_level(level).without_time().with_ansi(false).with_writer(std::io::stderr).init();
    }
    let report = run(&Plan::new(seed, only.as_deref()), arguments.trace)?;
    print_report(&report);
    Ok(report.violation.is_none())
}

fn many(arguments: &Arguments, count: u64) -> Result<bool, String> {
    let job = Job {
        program: std::env::current_exe().map_err(|error| error.to_string())?,
        mutation: arguments.mutation.clone(),
        faults: arguments.faults.clone(),
        at_once: arguments.at_once,
    };
    let (began, first) = (Instant::now(), arguments.seed.unwrap_or(1));
    let (mut finished, mut failed, mut simulated) = (0_u64, 0_u64, 0_u64);
    let result = job.run_seeds(first..first.saturating_add(count), |one| {
        finished += 1;
        simulated += one.field("seconds").and_then(|seconds| seconds.parse::<u64>().ok()).unwrap_or(0);
        if !one.passed {
            failed += 1;
            print(&format!("{}reproduce with: {}\n\n", one.stdout, job.reproduce_command(one.seed)));
        }
        if finished.is_multiple_of(1000) {
            print(&format!("{finished} seeds, {failed} failed, {:.0} a second\n", f64_of(finished) / began.elapsed().as_secs_f64()));
        }
        one.passed || arguments.keep_going
    });
    result.map_err(|error| format!("failed to run the seeds: {error}"))?;
    let took = began.elapsed().as_secs_f64();
    print(&format!(
        "{finished} seeds from {first} on, {failed} failed, {:.1} h of simulated time in {took:.1} s, {:.1} seeds a second\n",
        f64_of(simulated) / 3600.0,
        f64_of(finished) / took
    ));
    Ok(failed == 0)
}

fn f64_of(count: u64) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let passed = match (arguments.seeds, arguments.seed) {
        (Some(count), _) => many(&arguments, count),
        (None, seed) => one(&arguments, seed.unwrap_or(1)),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print(&format!("error: {error}\n"));
            ExitCode::from(2)
        }
    }
}
