//! Runs inputs against a target and detects panics, hangs and excessive memory use.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::memory::measured;
use crate::mutate::mutate;
use crate::targets::Target;

/// An input of at most 64 KiB that takes longer is a hang.
const INPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// An input that allocates more than this counts as unbounded.
const MAX_ALLOCATED_BYTES: usize = 256 << 20;

/// The result of a fuzzing run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Inputs that were run.
    pub inputs: u64,
    /// Inputs that the target accepted as valid.
    pub accepted: u64,
    /// The first defect: its description and the input.
    pub defect: Option<(String, Vec<u8>)>,
}

/// Runs the regression corpus, the seeds, and then random mutations of the seeds until `time` or `inputs` is exhausted. Stops at the first
/// defect.
///
/// # Errors
/// If the regression corpus cannot be read, or the seeds cannot be generated.
pub fn run(target: &Target, seed: u64, inputs: u64, time: Duration) -> Result<Outcome> {
    let seeds = (target.seeds)()?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut outcome = Outcome::default();
    let started = Instant::now();
    for input in regression_corpus(target)?.into_iter().chain(seeds.clone()) {
        if run_and_record(target, input, &mut outcome) {
            return Ok(outcome);
        }
    }
    while outcome.inputs < inputs && started.elapsed() < time {
        if run_and_record(target, mutate(&seeds, &mut rng), &mut outcome) {
            break;
        }
    }
    Ok(outcome)
}

/// Runs one input and records the result. Returns whether it exposed a defect.
fn run_and_record(target: &Target, input: Vec<u8>, outcome: &mut Outcome) -> bool {
    outcome.inputs += 1;
    match run_input(target, &input) {
        Ok(accepted) => outcome.accepted += u64::from(accepted),
        Err(defect) => outcome.defect = Some((defect, input)),
    }
    outcome.defect.is_some()
}

/// Runs one input. Returns whether the target accepted it.
///
/// # Errors
/// The defect that the input shows.
pub fn run_input(target: &Target, input: &[u8]) -> Result<bool, String> {
    let started = Instant::now();
    let (done, bytes) = measured(|| catch_unwind(AssertUnwindSafe(|| (target.read)(input))));
    let took = started.elapsed();
    match done {
        Ok(_) if took > INPUT_TIMEOUT => Err(format!("took {:.1} s", took.as_secs_f64())),
        Ok(_) if bytes > MAX_ALLOCATED_BYTES => Err(format!("allocated {} MiB", bytes >> 20)),
        Ok(accepted) => Ok(accepted),
        Err(panic) => {
            let message = panic.downcast_ref::<String>().cloned();
            let message = message.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
            Err(format!("panicked: {}", message.unwrap_or_default()))
        }
    }
}

/// The inputs in `corpus/TARGET/`, which exposed defects in the past.
fn regression_corpus(target: &Target) -> Result<Vec<Vec<u8>>> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
    let Ok(entries) = fs::read_dir(&dir) else { return Ok(Vec::new()) };
    let mut inputs = Vec::new();
    for entry in entries {
        let path = entry.with_context(|| format!("list {}", dir.display()))?.path();
        inputs.push(fs::read(&path).with_context(|| format!("read {}", path.display()))?);
    }
    Ok(inputs)
}
