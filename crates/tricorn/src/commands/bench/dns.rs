//! `tricorn bench dns`: cluster DNS compared with CoreDNS. Tricorn's server runs in its own process, with its informers, so that all of its
//! memory and CPU time is counted.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use tricorn_bench::compare::Comparison;
use tricorn_bench::dns::{self, DnsServer, Figures};
use tricorn_bench::{Measurement, ProgressFn, report, services};
use tricorn_client::{Informers, Recorder};
use tricorn_dns::DnsConfig;
use tricorn_testbed::{Cluster, ClusterConfig, Mode, Silent};

use super::current_exe;
use crate::logging::LogFlags;

/// The numbers of Services that are measured by default.
pub const SERVICES: [u16; 2] = [10, 10_000];

#[derive(clap::Args)]
pub struct Args {
    /// Path of the CoreDNS to compare with; without it, only Tricorn is measured
    #[arg(long)]
    pub coredns: Option<PathBuf>,
    /// Numbers of Services to measure with
    #[arg(long, value_delimiter = ',', default_values_t = SERVICES, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    pub services: Vec<u16>,
    /// Duration of each workload in seconds
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
    /// Number of rounds; results are medians, and CPU time is averaged over all rounds
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
}

/// The results.
#[derive(Serialize)]
#[serde(untagged)]
pub enum DnsResults {
    /// No CoreDNS was given.
    Alone(Vec<Measurement>),
    /// The results of both sides.
    Compared(Comparison),
}

impl DnsResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        match self {
            Self::Alone(measured) => format!("{}CoreDNS was not measured: pass its path as --coredns\n", report::table(measured)),
            Self::Compared(comparison) => comparison.to_text(),
        }
    }
}

/// Starts one server, and measures with each number of Services.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<DnsResults> {
    progress("starting the API server");
    let defaults = ClusterConfig::new(dir.join("dns"), current_exe()?);
    let cluster = Cluster::start(ClusterConfig { mode: Mode::Loopback, servers: 1, workers: 0, api_port: 0, ..defaults }, &Silent).await?;
    let measured = measure(args, &cluster.kubeconfig(), dir, progress).await;
    cluster.down().await?;
    measured
}

async fn measure(args: &Args, kubeconfig: &Path, dir: &Path, progress: ProgressFn<'_>) -> Result<DnsResults> {
    let (mut addresses, mut alone, mut pairs) = (Vec::new(), Vec::new(), Vec::new());
    for count in args.services.iter().map(|count| usize::from(*count)).collect::<std::collections::BTreeSet<_>>() {
        progress(&format!("creating {count} Services"));
        addresses.extend(services::create(kubeconfig, addresses.len()..count).await?);
        let ours = DnsServer::start(&dir.join("dns.log"), |address| {
            let mut command = Command::new(current_exe()?);
            command.args(["bench", "dns-server", "--listen", &address.to_string(), "--kubeconfig"]).arg(kubeconfig);
            command.arg("--checkpoint").arg(dir.join("dns.json"));
            Ok(command)
        })?;
        let peer = args.coredns.as_ref().map(|program| DnsServer::coredns(program, kubeconfig, dir)).transpose()?;
        match dns::measure((ours, peer), &addresses, Duration::from_secs(args.duration), args.rounds, progress).await? {
            Figures::Alone(measured) => alone.extend(measured),
            Figures::Compared(measured) => pairs.extend(measured),
        }
    }
    Ok(if pairs.is_empty() {
        DnsResults::Alone(alone)
    } else {
        DnsResults::Compared(Comparison { peer: "core", pairs, rounds: args.rounds.max(1) })
    })
}

/// The flags of the DNS server under test.
#[derive(clap::Args)]
pub struct ServerArgs {
    /// The loopback address and port to listen on
    #[arg(long)]
    listen: SocketAddr,
    /// Kubeconfig of the cluster to watch
    #[arg(long)]
    kubeconfig: PathBuf,
    /// File that stores the last valid ConfigMap
    #[arg(long)]
    checkpoint: PathBuf,
    #[command(flatten)]
    log: LogFlags,
}

/// Runs the agent's DNS server alone, without upstream servers, until it is dropped.
pub async fn serve(args: ServerArgs) -> Result<()> {
    args.log.start()?;
    anyhow::ensure!(args.listen.ip().is_loopback(), "--listen {}: must be a loopback address", args.listen);
    let kubeconfig = std::fs::read_to_string(&args.kubeconfig).with_context(|| format!("read {}", args.kubeconfig.display()))?;
    let (client, shutdown) = (tricorn_client::from_kubeconfig(&kubeconfig).await?, CancellationToken::new());
    let config = DnsConfig {
        address: args.listen,
        domain: "cluster.local".into(),
        cluster_ranges: Vec::new(),
        clients: vec![args.listen.ip().into()],
        nameservers: Arc::new(|| Ok(Vec::new())),
        checkpoint: args.checkpoint,
        capacity: 16,
    };
    Ok(tricorn_dns::run(config, Informers::new(client.clone(), shutdown.clone()), client, Recorder::silent(), shutdown).await?)
}
