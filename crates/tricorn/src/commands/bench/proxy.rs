//! `tricorn bench proxy`: starts the cluster on which the agent is compared with kube-proxy.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use tricorn_bench::ProgressFn;
use tricorn_bench::proxy::{self, Host, ProxyArgs, ProxyResults};
use tricorn_testbed::{CLIENT, Cluster, ClusterConfig, HostRecord, Network, Silent, is_root};

use super::current_exe;

/// Starts one server and one worker, and measures. kube-proxy runs on the client outside the cluster.
pub async fn run(args: &ProxyArgs, dir: &Path, progress: ProgressFn<'_>) -> Result<ProxyResults> {
    ensure!(is_root(), "the proxy benchmark needs root, because its hosts are network namespaces: run it with sudo");
    if let Some(program) = &args.kube_proxy {
        ensure!(program.is_file(), "--kube-proxy {}: no such file; deploy/upstream prints a folder that has it", program.display());
    }
    progress("starting a server and a worker");
    let defaults = ClusterConfig::new(dir.join("proxy"), current_exe()?);
    let cluster = Cluster::start(ClusterConfig { servers: 1, workers: 1, api_port: 0, ..defaults }, &Silent).await?;
    let measured = Box::pin(measure(args, &cluster, dir, progress)).await;
    cluster.down().await?;
    measured
}

async fn measure(args: &ProxyArgs, cluster: &Cluster, dir: &Path, progress: ProgressFn<'_>) -> Result<ProxyResults> {
    let (state, network) = (cluster.file().read()?, cluster.network());
    let (server, worker) = (state.host("s1")?, state.host("w1")?);
    let host = |record: &HostRecord| Host { netns: Network::netns_path(&record.netns), address: record.address };
    let target = proxy::Cluster {
        kubeconfig: cluster.kubeconfig(),
        node_name: worker.name.clone(),
        agent_pid: worker.main.context("the agent is not running")?.pid.try_into()?,
        image: "tricorn.local/busybox:1".into(),
        worker: host(worker),
        outside: Host { netns: Network::netns_path(&network.netns(CLIENT)), address: network.client_address() },
        backend: host(server),
    };
    proxy::run(args, &target, dir, progress).await
}
