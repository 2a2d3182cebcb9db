//! `tricorn up`.

use std::io::{BufRead, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tricorn_cluster::protocol::Addon;
use tricorn_testbed::{Cluster, ClusterConfig, IpFamilies, Layout, Mode, Progress, StateFile, clean, is_root};

use crate::logging::LogFlags;
use crate::process::signals;
use crate::progress::{ProgressDisplay, for_stderr};

/// The flag that selects a local cluster.
#[derive(clap::Args)]
pub struct DataDir {
    /// Data directory of the local cluster, with one subdirectory for each host
    #[arg(long, env = "TRICORN_DATA_DIR", default_value = "./tricorn-data", global = true)]
    data_dir: PathBuf,
}

impl DataDir {
    /// The cluster's state file.
    pub fn file(&self) -> Result<StateFile> {
        Ok(StateFile::new(&self.data_dir)?)
    }
}

/// Start a local cluster on this machine
///
/// As root, each server and worker gets its own host: a network namespace with an address on a private bridge. Without root, only servers
/// are started, on loopback addresses.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn up\n  tricorn up --detach --data-dir /srv/tricorn\n  tricorn up --combined --vip\n  tricorn up --combined --servers 1 --api-port 16443\n  tricorn up --workers 3 --subnets 2 --ip-families ipv4,ipv6 --mtu 1400"
)]
pub struct Args {
    /// Number of servers; an odd number is best
    #[arg(long, env = "TRICORN_SERVERS", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    servers: u8,
    /// Number of workers [default: 2, or 0 with --combined or without root]
    #[arg(long, env = "TRICORN_WORKERS", value_parser = clap::value_parser!(u8).range(0..=9))]
    workers: Option<u8>,
    /// Run pods on the servers, as `tricorn server --worker` does
    #[arg(long, env = "TRICORN_UP_COMBINED")]
    combined: bool,
    /// Give the servers a virtual IP for the API: .10 in the first subnet
    // `vip` is only an alias, because that key of the configuration file is the address for `tricorn server`.
    #[arg(long, visible_alias = "vip", env = "TRICORN_UP_VIRTUAL_IP")]
    virtual_ip: bool,
    #[command(flatten)]
    data_dir: DataDir,
    /// Return once the cluster is up, and leave it running
    #[arg(long, short, env = "TRICORN_DETACH")]
    detach: bool,
    /// Port of the Kubernetes API on 127.0.0.1; 0 picks a free one
    #[arg(long, env = "TRICORN_UP_API_PORT", default_value_t = 6443)]
    api_port: u16,
    /// The first /24 subnet of the hosts, as A.B.C.0. It is isolated from the machine's other networks
    #[arg(long, env = "TRICORN_UP_SUBNET", default_value = "172.30.0.0")]
    subnet: Ipv4Addr,
    /// Number of subnets, joined by a router; servers and workers each take them in turn
    #[arg(long, env = "TRICORN_UP_SUBNETS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    subnets: u8,
    /// IP families of hosts, pods and Services, primary first: ipv4, ipv6, ipv4,ipv6 or ipv6,ipv4
    #[arg(long, env = "TRICORN_UP_IP_FAMILIES", default_value = "ipv4", value_name = "FAMILIES")]
    ip_families: IpFamilies,
    /// MTU of the hosts' links, in bytes
    #[arg(long, env = "TRICORN_UP_MTU", default_value_t = 1500, value_parser = clap::value_parser!(u16).range(576..))]
    mtu: u16,
    /// Drop ICMP between hosts, except for IPv6 neighbour discovery
    #[arg(long, env = "TRICORN_UP_FILTER_ICMP")]
    filter_icmp: bool,
    /// Built-in components to disable
    #[arg(long, env = "TRICORN_UP_DISABLE", value_delimiter = ',', value_name = "COMPONENT")]
    disable: Vec<Addon>,
    /// Timeout of each startup step, in seconds
    #[arg(long, env = "TRICORN_UP_TIMEOUT", default_value_t = 120)]
    timeout: u64,
    /// Extra flag for every server (repeatable), such as --server-arg=--node-monitor-grace-period=10
    #[arg(long, allow_hyphen_values = true)]
    server_arg: Vec<String>,
    /// Extra flag for every worker (repeatable)
    #[arg(long, allow_hyphen_values = true)]
    agent_arg: Vec<String>,
    #[command(flatten)]
    log: LogFlags,
    /// Report progress as JSON lines, for the parent process of --detach
    #[arg(long, hide = true)]
    report: bool,
}

/// A message from the detached supervisor to its waiting parent.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Report {
    Step(String),
    Note(String),
    Failed(String),
    Ready,
}

impl Args {
    /// Starts the cluster and supervises it until a signal or `tricorn down`. With `--detach`, a child process supervises it.
    pub async fn run(self) -> Result<()> {
        let started_at = Instant::now();
        if !StateFile::is_for_a_cluster(&self.data_dir.data_dir) {
            bail!(
                "{} is not empty and is not a cluster's data directory: choose an empty or new --data-dir",
                self.data_dir.data_dir.display()
            );
        }
        if self.detach && !self.report {
            let progress = for_stderr();
            self.detached(progress.as_ref())?;
            progress.finish();
            return print_summary(&self.config()?.data_dir, started_at.elapsed(), &self.data_dir.file()?, true);
        }
        if self.report {
            self.log.start()?;
            return match self.supervise(&Reporter, started_at).await {
                Ok(()) => Ok(()),
                Err(error) => {
                    send_report(&Report::Failed(format!("{error:#}")));
                    Err(error)
                }
            };
        }
        let progress = for_stderr();
        self.supervise(progress.as_ref(), started_at).await
    }

    fn config(&self) -> Result<ClusterConfig> {
        let binary = std::env::current_exe().context("find the tricorn executable")?;
        let file = self.data_dir.file()?;
        let mut config = ClusterConfig::new(file.dir(), binary);
        config.servers = self.servers;
        config.workers = self.workers.unwrap_or(if is_root() && !self.combined { 2 } else { 0 });
        (config.server_workers, config.vip) = (self.combined, self.virtual_ip);
        config.subnet = self.subnet;
        config.layout = Layout { subnets: self.subnets, families: self.ip_families, mtu: self.mtu, filter_icmp: self.filter_icmp };
        config.disabled = self.disable.iter().filter_map(Addon::to_possible_value).map(|value| value.get_name().to_owned()).collect();
        config.api_port = self.api_port;
        config.deadline = Duration::from_secs(self.timeout);
        config.server_args = self.log.passed_on(&self.server_arg);
        config.agent_args = self.log.passed_on(&self.agent_arg);
        config.restart = true;
        if config.mode == Mode::Loopback && self.api_port != 6443 {
            bail!("--api-port needs root: without it, the servers listen directly on port 6443 of their loopback addresses");
        }
        Ok(config)
    }

    async fn supervise(&self, progress: &dyn ProgressDisplay, started_at: Instant) -> Result<()> {
        let config = self.config()?;
        let shutdown = signals::shutdown()?;
        let started = tokio::select! {
            started = Box::pin(Cluster::start(config, progress)) => Some(started),
            () = shutdown.cancelled() => None,
        };
        let Some(started) = started else {
            // Clean up the partial cluster. Dropping the future has released the data directory's lock.
            clean(&self.data_dir.file()?).await?;
            bail!("interrupted: the cluster was stopped");
        };
        let cluster = started?;
        progress.finish();
        if self.report {
            send_report(&Report::Ready);
        } else {
            print_summary(cluster.dir(), started_at.elapsed(), cluster.file(), false)?;
        }
        let deleted = async {
            while !matches!(cluster.file().read(), Err(tricorn_testbed::Error::NoCluster { .. })) {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        if shutdown.run_until_cancelled(deleted).await.is_some() {
            // Without the state file, `down` could not find this process. Dropping the cluster stops it.
            bail!("{} was deleted: the cluster is down", cluster.dir().display());
        }
        progress.step("Taking the cluster down");
        cluster.down().await?;
        progress.finish();
        Ok(())
    }

    /// Starts the supervisor in its own session, and shows its progress until the cluster is up.
    fn detached(&self, progress: &dyn ProgressDisplay) -> Result<()> {
        let config = self.config()?;
        let logs = config.data_dir.join("logs");
        std::fs::create_dir_all(&logs).with_context(|| format!("create {}", logs.display()))?;
        let log_path = logs.join("up.log");
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&log_path);
        let log = log.with_context(|| format!("open {}", log_path.display()))?;
        let mut command = std::process::Command::new("setsid");
        command.arg(&config.binary).args(["up", "--report", "--data-dir"]).arg(&config.data_dir);
        command.args(["--servers", &config.servers.to_string(), "--workers", &config.workers.to_string()]);
        command.args(["--api-port", &self.api_port.to_string(), "--subnet", &self.subnet.to_string()]);
        command.args(["--subnets", &self.subnets.to_string(), "--ip-families", &self.ip_families.to_string()]);
        command.args(["--mtu", &self.mtu.to_string()]).args(self.filter_icmp.then_some("--filter-icmp"));
        command.args(self.combined.then_some("--combined")).args(self.virtual_ip.then_some("--virtual-ip"));
        command.args(["--timeout", &self.timeout.to_string()]).args(self.log.passed_on(&[]));
        for (flag, values) in [("--server-arg", &self.server_arg), ("--agent-arg", &self.agent_arg), ("--disable", &config.disabled)] {
            command.args(values.iter().map(|value| format!("{flag}={value}")));
        }
        command.env_remove("TRICORN_DETACH").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.spawn().context("start the supervising process")?;
        let reports = child.stdout.take().context("read from the supervising process")?;
        for line in std::io::BufReader::new(reports).lines() {
            match serde_json::from_str(&line.context("read from the supervising process")?) {
                Ok(Report::Step(what)) => progress.step(&what),
                Ok(Report::Note(what)) => progress.note(&what),
                Ok(Report::Ready) => return Ok(()),
                Ok(Report::Failed(error)) => {
                    progress.abandon();
                    let _ = child.wait();
                    bail!("{error}");
                }
                Err(_) => {}
            }
        }
        progress.abandon();
        let status = child.wait().context("wait for the supervising process")?;
        bail!("the supervising process exited ({status}) before the cluster was up: see {}", log_path.display())
    }
}

/// Reports progress as JSON lines on standard output.
struct Reporter;

/// Errors are ignored, because the parent may have exited.
fn send_report(report: &Report) {
    if let Ok(line) = serde_json::to_string(report) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

impl Progress for Reporter {
    fn step(&self, what: &str) {
        send_report(&Report::Step(what.to_owned()));
        tracing::info!("{what}");
    }

    fn note(&self, what: &str) {
        send_report(&Report::Note(what.to_owned()));
        tracing::info!("{what}");
    }
}

impl ProgressDisplay for Reporter {}

/// Prints what was started, and commands to try next.
#[allow(clippy::print_stdout)]
fn print_summary(dir: &Path, took: Duration, file: &StateFile, detached: bool) -> Result<()> {
    let state = file.read()?;
    let (servers, workers) = (state.servers().count(), state.nodes().count());
    let dir = dir.display();
    println!("\nTricorn is up: servers {servers}, workers {workers}, API at {} ({:.1} s)\n", state.api, took.as_secs_f32());
    if state.mode == Mode::Loopback {
        println!("Only servers were started, on loopback addresses. Workers and network faults need root: `sudo tricorn up`.\n");
    }
    println!("Next:");
    println!("  export KUBECONFIG={dir}/kubeconfig");
    println!("  kubectl get {}", if workers > 0 { "nodes" } else { "namespaces" });
    if workers > 0 {
        println!("  kubectl apply -f deploy/examples/web.yaml");
    }
    println!("  tricorn status --data-dir {dir}");
    println!("  tricorn host kill s1 --data-dir {dir}        # test a failover");
    if detached {
        println!("  tricorn down --data-dir {dir}");
    } else {
        println!("Ctrl-C takes the cluster down; its data stays in {dir}.");
    }
    Ok(())
}
