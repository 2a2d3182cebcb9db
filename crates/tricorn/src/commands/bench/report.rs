//! `tricorn bench report`: all benchmarks in one run.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams, ListParams, ObjectMeta, PostParams};
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tricorn_bench::ProgressFn;
use tricorn_bench::cluster::{ClusterArgs, ClusterResults};
use tricorn_bench::failover::first_write;
use tricorn_bench::node::{NodeArgs, NodeResults};
use tricorn_bench::proxy::{POLICIES, ProxyArgs, ProxyResults, SERVICES};
use tricorn_testbed::{Cluster, ClusterConfig, Role, Silent, is_root, kill_processes, start, status};

use super::api_servers::{self, ApiResults};
use super::dns::{self, DnsResults};
use super::stores::{self, StoreResults, percentile};
use super::{cluster, node, proxy};

/// How long the cluster idles before its memory is measured.
const IDLE_TIME: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub struct Args {
    /// Path of the etcd to compare with
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Path of the kube-apiserver to compare with; without it, only Tricorn's API is measured
    #[arg(long)]
    pub kube_apiserver: Option<PathBuf>,
    /// Directory with the kube-apiserver, kube-scheduler and kube-controller-manager that `bench report` compares the whole control plane
    /// with; without it, only Tricorn's is measured
    #[arg(long, value_name = "DIR")]
    upstream: Option<PathBuf>,
    /// Path of the CoreDNS that `bench report` compares with; without it, only Tricorn's DNS is measured
    #[arg(long)]
    coredns: Option<PathBuf>,
    /// Path of the kube-proxy that `bench report` compares with; without it, only Tricorn's proxy is measured
    #[arg(long)]
    kube_proxy: Option<PathBuf>,
    /// Path of the kubelet that `bench report` compares with; without it, only Tricorn's agent is measured
    #[arg(long)]
    kubelet: Option<PathBuf>,
    /// Duration of each workload in seconds
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
    /// Number of rounds; results are medians, and CPU time is averaged over all rounds. 0 skips the store comparison
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Number of times to kill the leader of the Kubernetes cluster
    #[arg(long, default_value_t = 5)]
    kills: usize,
    /// Number of times to kill, and also to pause, the leader of `tricorn etcd` and of etcd
    #[arg(long, default_value_t = 20)]
    pub store_kills: usize,
    /// Number of ConfigMaps to create through the API
    #[arg(long, default_value_t = 5_000)]
    pub objects: u64,
}

/// The results of all benchmarks.
#[derive(Serialize)]
pub struct Report {
    /// From the start of the first server to the third one's /readyz, in seconds.
    fresh_seconds: f64,
    /// From restarting all three servers on existing data to the last one's /readyz, in seconds.
    restarted_seconds: f64,
    /// Resident bytes of each server, idle.
    server_rss_bytes: Vec<u64>,
    /// Resident bytes of each idle agent, without its containerd.
    worker_rss_bytes: Vec<u64>,
    /// From the kill of the leader to the first write through the API, in milliseconds, each time.
    failover_ms: Vec<f64>,
    /// Kubernetes API workloads.
    api: ApiResults,
    /// The whole control plane, with simulated nodes.
    cluster: ClusterResults,
    /// Cluster DNS.
    dns: DnsResults,
    /// Services and NetworkPolicy.
    proxy: ProxyResults,
    /// Pod starts and the agent's idle cost.
    node: NodeResults,
    /// The store compared with etcd.
    stores: StoreResults,
}

impl Report {
    /// Formats the results as tables.
    pub fn to_text(&self) -> String {
        let mebibytes = |all: &[u64]| all.iter().map(|bytes| (bytes >> 20).to_string()).collect::<Vec<_>>().join(", ");
        let (median, worst) = (percentile(&self.failover_ms, 0.5), percentile(&self.failover_ms, 1.0));
        let mut text = String::new();
        let _ = writeln!(text, "three servers, fresh, to /readyz       {:.2} s", self.fresh_seconds);
        let _ = writeln!(text, "three servers, restarted, to /readyz   {:.2} s", self.restarted_seconds);
        let _ = writeln!(text, "resident, each server, idle            {} MiB", mebibytes(&self.server_rss_bytes));
        let _ = writeln!(text, "resident, each worker, idle            {} MiB", mebibytes(&self.worker_rss_bytes));
        let _ = writeln!(
            text,
            "first write after a leader's kill      median {median:.0} ms, worst {worst:.0} ms of {}",
            self.failover_ms.len()
        );
        let _ = write!(text, "\nKubernetes API\n{}", self.api.to_text());
        let _ = write!(text, "\nThe control plane, with simulated nodes\n{}", self.cluster.to_text());
        let _ = write!(text, "\nCluster DNS\n{}", self.dns.to_text());
        let _ = write!(text, "\nServices and NetworkPolicy\n{}", self.proxy.to_text());
        let _ = write!(text, "\nPods on a node\n{}", self.node.to_text());
        let _ = write!(text, "\netcd v3 API, three members each, on loopback without TLS, with fsync\n{}", self.stores.to_text());
        text
    }
}

/// Measures everything.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<Report> {
    if !is_root() {
        bail!("the report needs root, because its hosts are network namespaces: run it with sudo");
    }
    if !args.etcd.is_file() {
        bail!("{} does not exist: run `apt-get install etcd-server`, or set --etcd", args.etcd.display());
    }
    let stores = stores::run(args, dir, progress).await?;
    let api = api_servers::run(args, dir, progress).await?;
    let loads = ClusterArgs { upstream: args.upstream.clone(), etcd: args.etcd.clone(), ..ClusterArgs::default() };
    // A signal drops this future, which kills the servers.
    let control_plane = cluster::run(&loads, dir, &CancellationToken::new(), progress, &|_| {}).await?;
    let dns = dns::Args { coredns: args.coredns.clone(), services: dns::SERVICES.into(), duration: args.duration, rounds: args.rounds };
    let dns = dns::run(&dns, dir, progress).await?;
    let proxy =
        ProxyArgs { kube_proxy: args.kube_proxy.clone(), services: SERVICES.into(), policies: POLICIES.into(), rounds: args.rounds };
    let proxy = proxy::run(&proxy, dir, progress).await?;
    let node = node::run(&NodeArgs { kubelet: args.kubelet.clone(), rounds: args.rounds, ..NodeArgs::DEFAULT }, dir, progress).await?;
    progress("three servers, fresh");
    let binary = super::current_exe()?;
    let mut config = ClusterConfig::new(dir.join("c"), binary);
    config.api_port = 0;
    config.workers = 0;
    let started = Instant::now();
    let servers = Cluster::start(config.clone(), &Silent).await?;
    let fresh_seconds = started.elapsed().as_secs_f64();
    servers.down().await?;
    config.workers = 2;
    progress("three servers, restarted, and two workers");
    let cluster = Cluster::start(config, &Silent).await?;
    let measured = measure(args, &cluster, progress).await;
    cluster.down().await?;
    let (restarted_seconds, server_rss_bytes, worker_rss_bytes, failover_ms) = measured?;
    Ok(Report {
        fresh_seconds,
        restarted_seconds,
        server_rss_bytes,
        worker_rss_bytes,
        failover_ms,
        api,
        cluster: control_plane,
        dns,
        proxy,
        node,
        stores,
    })
}

type Measured = (f64, Vec<u64>, Vec<u64>, Vec<f64>);

async fn measure(args: &Args, cluster: &Cluster, progress: ProgressFn<'_>) -> Result<Measured> {
    progress("idle");
    tokio::time::sleep(IDLE_TIME).await;
    let seen = status(cluster.file()).await?;
    let resident = |role: Role| seen.hosts.iter().filter(|host| host.role == role).filter_map(|host| host.rss_bytes).collect::<Vec<_>>();
    let (server_rss, worker_rss) = (resident(Role::Server), resident(Role::Worker));
    let mut failovers = Vec::new();
    for round in 0..args.kills {
        progress(&format!("killing the leader, {} of {}", round + 1, args.kills));
        failovers.push(failover(cluster).await?);
    }
    progress("three servers, restarted");
    let names: Vec<String> = cluster.file().read()?.servers().map(|server| server.name.clone()).collect();
    for name in &names {
        kill_processes(cluster.file(), name).await?;
    }
    let started = Instant::now();
    for name in &names {
        start(cluster.file(), name).await?;
    }
    for name in &names {
        cluster.server_ready(name).await?;
    }
    Ok((started.elapsed().as_secs_f64(), server_rss, worker_rss, failovers))
}

/// Kills the leader, measures the milliseconds until a write succeeds, and restarts it.
async fn failover(cluster: &Cluster) -> Result<f64> {
    let Some(leader) = status(cluster.file()).await?.leader else { bail!("the servers have no leader") };
    let text = std::fs::read_to_string(cluster.kubeconfig()).context("read the kubeconfig")?;
    let objects: Api<ConfigMap> = Api::namespaced(tricorn_client::from_kubeconfig(&text).await?, "default");
    objects.list(&ListParams::default().limit(1)).await.context("read before the kill")?;
    let started = Instant::now();
    kill_processes(cluster.file(), &leader).await?;
    let create = async |objects: Api<ConfigMap>| {
        let metadata = ObjectMeta { generate_name: Some("failover-".into()), ..ObjectMeta::default() };
        objects.create(&PostParams::default(), &ConfigMap { metadata, ..ConfigMap::default() }).await.is_ok()
    };
    let took = first_write(started, || [create(objects.clone())]).await?;
    start(cluster.file(), &leader).await?;
    cluster.server_ready(&leader).await?;
    objects.delete_collection(&DeleteParams::default(), &ListParams::default()).await.context("delete the ConfigMaps")?;
    Ok(took)
}
