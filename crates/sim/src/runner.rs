//! Runs many seeds in parallel, each in its own process.

use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Wall-clock time after which a seed counts as stuck.
const SEED_TIMEOUT: Duration = Duration::from_secs(120);
/// How often running processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What to run.
#[derive(Debug, Clone)]
pub struct Job {
    /// The program that runs one seed: this crate's binary.
    pub program: PathBuf,
    /// The planted bug, if any.
    pub mutation: Option<String>,
    /// The faults, if they override the seed's own.
    pub faults: Option<String>,
    /// Seeds to run in parallel; 0 for one per CPU.
    pub at_once: usize,
}

/// The result of one seed's process.
#[derive(Debug, Clone)]
pub struct SeedResult {
    /// The seed.
    pub seed: u64,
    /// Whether all invariants held.
    pub passed: bool,
    /// The process's stdout.
    pub stdout: String,
}

impl SeedResult {
    /// A field of the program's summary, as in `name=value`.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&str> {
        self.stdout.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// The name of the violated invariant.
    #[must_use]
    pub fn violation(&self) -> Option<&str> {
        self.stdout.lines().find_map(|line| line.strip_prefix("violated: ")?.split(':').next())
    }
}

struct Running {
    seed: u64,
    child: Child,
    since: Instant,
}

impl Job {
    /// The command that reproduces a seed.
    #[must_use]
    pub fn reproduce_command(&self, seed: u64) -> String {
        let mut command = format!("cargo run --release -p tricorn-sim -- --seed {seed}");
        if let Some(mutation) = &self.mutation {
            command.push_str(&format!(" --mutation {mutation}"));
        }
        if let Some(faults) = &self.faults {
            command.push_str(&format!(" --faults {faults}"));
        }
        command
    }

    fn start(&self, seed: u64) -> io::Result<Running> {
        let mut command = Command::new(&self.program);
        command.args(["--seed", &seed.to_string()]);
        if let Some(mutation) = &self.mutation {
            command.args(["--mutation", mutation]);
        }
        if let Some(faults) = &self.faults {
            command.args(["--faults", faults]);
        }
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        Ok(Running { seed, child, since: Instant::now() })
    }

    /// Runs seeds until there are no more, or `each` returns false.
    pub fn run_seeds(&self, seeds: impl IntoIterator<Item = u64>, mut each: impl FnMut(&SeedResult) -> bool) -> io::Result<()> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let at_once = if self.at_once == 0 { processors } else { self.at_once };
        let mut seeds = seeds.into_iter();
        let mut running: Vec<Running> = Vec::new();
        let mut enough = false;
        loop {
            while !enough && running.len() < at_once {
                let Some(seed) = seeds.next() else { break };
                running.push(self.start(seed)?);
            }
            if running.is_empty() {
                return Ok(());
            }
            let mut still = Vec::new();
            for one in running {
                match one.poll()? {
                    Ok(finished) => enough |= !each(&finished),
                    Err(one) => still.push(one),
                }
            }
            running = still;
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}

impl Running {
    /// The result if the process has ended or timed out, and otherwise `self`.
    fn poll(mut self) -> io::Result<Result<SeedResult, Self>> {
        if self.child.try_wait()?.is_none() {
            if self.since.elapsed() < SEED_TIMEOUT {
                return Ok(Err(self));
            }
            self.child.kill()?;
            self.child.wait()?;
            let stdout = "violated: the run terminates: killed after the timeout\n".into();
            return Ok(Ok(SeedResult { seed: self.seed, passed: false, stdout }));
        }
        let seed = self.seed;
        // The output fits into the pipe's buffer, so the process can exit before it is read.
        let exit = self.child.wait_with_output()?;
        let mut stdout = String::from_utf8_lossy(&exit.stdout).into_owned();
        if !exit.status.success() && !stdout.contains("violated: ") {
            stdout.push_str(&format!("violated: the run terminates: {}\n", exit.status));
        }
        Ok(Ok(SeedResult { seed, passed: exit.status.success(), stdout }))
    }
}
