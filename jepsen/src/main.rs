//! The `jepsen` command: runs workloads against a cluster under faults, and checks the histories.
#![allow(clippy::print_stdout)]

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io::IsTerminal;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tricorn_jepsen::check;
use tricorn_jepsen::nemesis::{self, Fault, Schedule, ShuffleBag};
use tricorn_jepsen::report;
use tricorn_jepsen::run::{Plan, bounds, run};
use tricorn_jepsen::target::{ClusterOptions, Program};
use tricorn_jepsen::workload::{self, ControlPlaneOptions, Workload};

/// Run a workload against an etcd-compatible cluster, inject faults, and check the history for anomalies.
///
/// Needs root, because each member runs in its own network namespace.
#[derive(Parser)]
#[command(name = "jepsen", after_help = EXAMPLES)]
struct Jepsen {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "Examples:
  jepsen run --workload register --nemesis partition-halves,kill-leader --seconds 60
  jepsen soak --minutes 60                     cycle through all workloads and faults
  jepsen soak --workload control-plane --seconds 180 --rate 6
  jepsen run --target etcd --workload append   test etcd instead of Tricorn
  jepsen run --endpoints 10.0.0.1:2379,10.0.0.2:2379 --workload kv
  jepsen run --workload kv --nemesis rolling-upgrade --upgrade-to OTHER
  jepsen check jepsen-store/RUN                check a saved history again
  jepsen list                                  list the workloads and faults";

#[derive(Subcommand)]
enum Command {
    /// Run one workload with the given faults.
    Run {
        #[command(flatten)]
        common: Common,
        /// Workload to run; see `jepsen list`.
        #[arg(long)]
        workload: String,
        /// Faults, separated by commas; `all`, or `none`.
        #[arg(long, default_value = "all")]
        nemesis: String,
        /// Duration of the run in seconds.
        #[arg(long, default_value_t = 30)]
        seconds: u64,
        /// Inject each fault once, briefly, instead of running for --seconds. The tests use this with `--seed 1 --processes 3`.
        #[arg(long, conflicts_with = "seconds")]
        short: bool,
        /// Random seed; chosen at random by default.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Cycle through the workloads, each with all faults that it supports, until the time is up.
    Soak {
        #[command(flatten)]
        common: Common,
        /// Total duration in minutes.
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// Duration of each run in seconds.
        #[arg(long, default_value_t = 40)]
        seconds: u64,
        /// Workloads, separated by commas; all when not given.
        #[arg(long)]
        workload: Option<String>,
        /// Random seed; chosen at random by default.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Check a saved history again.
    Check {
        /// Directory of the run.
        folder: PathBuf,
    },
    /// Lists workloads and faults.
    List,
}

#[derive(Args, Clone)]
struct Common {
    /// System under test: tricorn or etcd.
    #[arg(long, default_value = "tricorn")]
    target: String,
    /// Binary to test. Defaults to $TRICORN_BINARY or the `tricorn` next to this program; for etcd, to /usr/bin/etcd.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Test an existing cluster at these comma-separated HOST:PORT endpoints. It must serve the etcd API without TLS and hold no keys. No
    /// faults are injected.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["target", "binary", "upgrade_to"])]
    endpoints: Vec<String>,
    /// Binary that `rolling-upgrade` upgrades members to and back from; by default a copy of the tested one.
    #[arg(long)]
    upgrade_to: Option<PathBuf>,
    /// Number of members; `soak` uses five for faults that need them.
    #[arg(long, default_value_t = 3)]
    members: u8,
    /// Number of client processes.
    #[arg(long, default_value_t = 6)]
    processes: u64,
    /// Directory for results, with one subdirectory per run.
    #[arg(long, default_value = "jepsen-store")]
    store: PathBuf,
    /// Subnet of the hosts, A.B.C.0. Concurrent runs need different subnets.
    #[arg(long, default_value = "172.31.0.0")]
    subnet: Ipv4Addr,
    #[command(flatten)]
    control_plane: ControlPlaneOptions,
}

impl Common {
    fn cluster(&self) -> Result<ClusterOptions> {
        let sibling = || std::env::current_exe().ok().and_then(|own| Some(own.parent()?.join("tricorn")));
        let named = || std::env::var_os("TRICORN_BINARY").map(PathBuf::from);
        let program = match self.target.as_str() {
            _ if !self.endpoints.is_empty() => Program::running(&self.endpoints),
            "tricorn" => {
                let binary =
                    self.binary.clone().or_else(named).or_else(sibling).context("failed to find the tricorn binary: pass --binary")?;
                let binary =
                    binary.canonicalize().with_context(|| format!("failed to find {}: build it, or pass --binary", binary.display()))?;
                Program::tricorn(&binary)
            }
            "etcd" => Program::etcd(self.binary.as_deref().unwrap_or(Path::new("/usr/bin/etcd"))),
            other => bail!("unknown target {other}: use tricorn or etcd"),
        };
        let upgrade_to = self.upgrade_to.clone();
        Ok(ClusterOptions { program, members: self.members, subnet: self.subnet, flags: Vec::new(), upgrade_to, own_disks: false })
    }

    fn plan(&self, workload: Arc<dyn Workload>, faults: Vec<Arc<dyn Fault>>, seconds: u64, seed: u64) -> Result<Plan> {
        let time = Duration::from_secs(seconds);
        Ok(Plan { cluster: self.cluster()?, workload, faults, schedule: Schedule::LONG, time, processes: self.processes, seed })
    }
}

/// Selects the items of `all` in the comma-separated `names`.
fn named<T: ?Sized>(names: &str, what: &str, all: Vec<Arc<T>>, name_of: impl Fn(&T) -> &'static str) -> Result<Vec<Arc<T>>> {
    let known = all.iter().map(|one| name_of(one)).collect::<Vec<_>>().join(", ");
    let find = |name: &str| all.iter().find(|one| name_of(one) == name).cloned();
    names.split(',').map(|name| find(name).with_context(|| format!("unknown {what} {name}: use one of {known}"))).collect()
}

fn workloads(names: &str, common: &Common) -> Result<Vec<Arc<dyn Workload>>> {
    named(names, "workload", workload::all(&common.control_plane), |workload| workload.name())
}

fn faults(names: &str) -> Result<Vec<Arc<dyn Fault>>> {
    match names {
        "all" => Ok(nemesis::all()),
        "none" => Ok(Vec::new()),
        names => named(names, "fault", nemesis::all(), |fault| fault.name()),
    }
}

/// A new directory name for a run.
fn folder(store: &Path, plan: &Plan) -> PathBuf {
    let stamp = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    store.join(format!("{stamp}-{}-{}-{:x}", plan.cluster.program.name, plan.workload.name(), plan.seed))
}

async fn run_once(store: &Path, plan: Plan) -> Result<bool> {
    let folder = folder(store, &plan);
    let outcome = run(plan, &folder).await?;
    println!("{}", outcome.summary);
    for verdict in outcome.verdicts.iter().filter(|verdict| !verdict.valid.passes()) {
        println!("{verdict}");
    }
    if !outcome.passed() {
        println!("See {}", outcome.folder.join("index.html").display());
    }
    Ok(outcome.passed())
}

/// Kinds of fault in one soak run: few enough that each occurs and a cause can be isolated.
const FAULTS_PER_RUN: usize = 4;
/// A cluster size that supports every fault.
const LARGE_CLUSTER_SIZE: u8 = 5;

async fn soak(common: &Common, minutes: u64, seconds: u64, chosen: &[Arc<dyn Workload>], seed: u64) -> Result<bool> {
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = common.cluster()?;
    let large = ClusterOptions { members: cluster.members.max(LARGE_CLUSTER_SIZE), ..cluster.clone() };
    let mut bags = Vec::new();
    for workload in chosen {
        let is_supported = |fault: &Arc<dyn Fault>| nemesis::is_supported(fault.as_ref(), &large, workload.as_ref());
        bags.push((workload, ShuffleBag::new(nemesis::all().into_iter().filter(is_supported).collect())));
    }
    let (mut good, mut bad) = (0, 0);
    for turn in 0.. {
        if Instant::now() >= end {
            break;
        }
        let (workload, bag) = &mut bags[turn % chosen.len()];
        let faults = bag.draw(&mut rng, FAULTS_PER_RUN);
        let mut plan = common.plan(workload.clone(), faults, seconds, rng.random())?;
        plan.schedule.all = true;
        if !plan.faults.iter().all(|fault| nemesis::is_supported(fault.as_ref(), &cluster, workload.as_ref())) {
            plan.cluster = large.clone();
        }
        match run_once(&common.store, plan).await {
            Ok(true) => good += 1,
            Ok(false) => bad += 1,
            Err(error) => {
                bad += 1;
                println!("run aborted: {error:#}");
            }
        }
    }
    println!("{good} runs passed, {bad} failed (seed {seed})");
    Ok(bad == 0)
}

fn check_saved_run(folder: &Path) -> Result<bool> {
    let (run, history) = report::read(folder).with_context(|| format!("read {}", folder.display()))?;
    let verdicts = check::all(&history, &bounds(&run.target));
    verdicts.iter().for_each(|verdict| println!("{verdict}"));
    Ok(verdicts.iter().all(|verdict| verdict.valid.passes()))
}

fn list() {
    println!("Workloads:");
    workload::all(&ControlPlaneOptions::default()).iter().for_each(|workload| println!("  {}", workload.name()));
    println!("Faults:");
    nemesis::all().iter().for_each(|fault| println!("  {}", fault.name()));
}

fn need_root(common: &Common) -> Result<()> {
    if common.endpoints.is_empty() && !tricorn_testbed::is_root() {
        bail!("creating network namespaces needs root: run this as root, or use the simulation (make sim)");
    }
    Ok(())
}

async fn command(jepsen: Jepsen) -> Result<bool> {
    let draw = |seed: Option<u64>| seed.unwrap_or_else(rand::random);
    match jepsen.command {
        Command::Run { common, workload, nemesis, seconds, short, seed } => {
            need_root(&common)?;
            let mut passed = true;
            for workload in workloads(&workload, &common)? {
                let plan = common.plan(workload, faults(&nemesis)?, seconds, draw(seed))?;
                let plan = if short { Plan { schedule: Schedule::SHORT, time: Duration::ZERO, ..plan } } else { plan };
                // `all` means the supported faults, so skipping the others needs no message.
                for fault in plan.faults.iter().filter(|_| nemesis != "all") {
                    if let Some(why) = nemesis::unsupported(fault.as_ref(), &plan.cluster, plan.workload.as_ref()) {
                        println!("skipping {}: {why}", fault.name());
                    }
                }
                passed &= run_once(&common.store, plan).await?;
            }
            Ok(passed)
        }
        Command::Soak { common, minutes, seconds, workload, seed } => {
            need_root(&common)?;
            let chosen = workload.as_deref().map_or_else(|| Ok(workload::all(&common.control_plane)), |names| workloads(names, &common))?;
            soak(&common, minutes, seconds, &chosen, draw(seed)).await
        }
        Command::Check { folder } => check_saved_run(&folder),
        Command::List => {
            list();
            Ok(true)
        }
    }
}

/// Waits for SIGTERM or SIGINT.
async fn shutdown_signal() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn,kube_client=error".into());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // By default the subscriber honours NO_COLOR.
    if std::io::stderr().is_terminal() { log } else { log.with_ansi(false) }.init();
    let outcome = tokio::select! {
        outcome = command(Jepsen::parse()) => outcome,
        // Dropping the running command also removes its hosts.
        received = shutdown_signal() => received.and_then(|()| bail!("interrupted")),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            ExitCode::FAILURE
        }
    }
}
