//! Runs one target under coverage-guided libFuzzer. `deploy/fuzz` builds this binary and runs it for every target.

use std::ffi::{CString, c_char, c_int};
use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::{Context, Result};
use clap::Parser;
use tricorn_fuzz::{TARGETS, Target, run_input};

/// Fuzzes one of Tricorn's parsers with libFuzzer.
#[derive(Parser)]
#[command(
    after_help = "Examples:\n  tricorn-fuzz\n  tricorn-fuzz snapshot --corpus found -- -max_total_time=60\n  tricorn-fuzz snapshot -- FILE"
)]
struct Args {
    /// The fuzz target; omit it to list all targets
    target: Option<String>,
    /// Directory for the seeds and for inputs that reach new code
    #[arg(long)]
    corpus: Option<PathBuf>,
    /// Flags for libFuzzer, or input files to replay
    #[arg(last = true)]
    rest: Vec<String>,
}

type Callback = extern "C" fn(*const u8, usize) -> c_int;

unsafe extern "C" {
    /// See <https://llvm.org/docs/LibFuzzer.html#using-libfuzzer-as-a-library>.
    fn LLVMFuzzerRunDriver(count: *mut c_int, arguments: *mut *const *const c_char, callback: Callback) -> c_int;
}

static TARGET: OnceLock<&Target> = OnceLock::new();

extern "C" fn one(bytes: *const u8, length: usize) -> c_int {
    // SAFETY: libFuzzer guarantees that `length` bytes are readable during the call.
    let input = if length == 0 { &[] } else { unsafe { std::slice::from_raw_parts(bytes, length) } };
    if let Some(Err(defect)) = TARGET.get().map(|target| run_input(target, input)) {
        eprintln!("defect: {defect}");
        // The abort makes libFuzzer save the input.
        std::process::abort();
    }
    0
}

#[allow(clippy::print_stdout)]
fn main() -> Result<()> {
    let args = Args::parse();
    let Some(name) = args.target else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        return Ok(());
    };
    let target = TARGETS.iter().find(|target| target.name == name);
    let target = target.with_context(|| format!("unknown target {name}: run tricorn-fuzz without arguments to list the targets"))?;
    TARGET.get_or_init(|| target);
    if let Some(dir) = &args.corpus {
        std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        for (number, seed) in (target.seeds)()?.into_iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{number}")), seed)
                .with_context(|| format!("failed to write a seed to {}", dir.display()))?;
        }
    }
    let corpus = args.corpus.map(|dir| dir.display().to_string());
    let words = [name].into_iter().chain(corpus).chain(args.rest).map(CString::new).collect::<Result<Vec<_>, _>>()?;
    let pointers: Vec<_> = words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]).collect();
    let (mut count, mut arguments) = (c_int::try_from(words.len())?, pointers.as_ptr());
    // SAFETY: the arguments have the form of C's argc and argv, and outlive the call.
    std::process::exit(unsafe { LLVMFuzzerRunDriver(&raw mut count, &raw mut arguments, one) })
}
