//! `tricorn bench node`: starts the cluster on which the agent is compared with upstream's kubelet.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use tricorn_bench::ProgressFn;
use tricorn_bench::node::{self, NodeArgs, NodeResults};
use tricorn_testbed::{Cluster, ClusterConfig, Silent, exec_command, is_root};

use super::current_exe;

/// Starts one server and one worker, and measures.
pub async fn run(args: &NodeArgs, dir: &Path, progress: ProgressFn<'_>) -> Result<NodeResults> {
    ensure!(is_root(), "the node benchmark needs root, because it runs pods: run it with sudo");
    if let Some(program) = &args.kubelet {
        ensure!(
            program.is_file(),
            "--kubelet {}: no such file; `deploy/conda kubernetes-node` prints a folder that has it",
            program.display()
        );
    }
    progress("starting a server and a worker");
    let defaults = ClusterConfig::new(dir.join("node"), current_exe()?);
    let cluster = Cluster::start(ClusterConfig { servers: 1, workers: 1, api_port: 0, ..defaults }, &Silent).await?;
    let measured = Box::pin(measure(args, &cluster, dir, progress)).await;
    cluster.down().await?;
    measured
}

async fn measure(args: &NodeArgs, cluster: &Cluster, dir: &Path, progress: ProgressFn<'_>) -> Result<NodeResults> {
    let state = cluster.file().read()?;
    let worker = state.host("w1")?;
    let cgroup_root = worker.env.iter().find(|(name, _)| name == "TRICORN_CGROUP_ROOT").context("the worker has no cgroup")?;
    let target = node::Cluster {
        kubeconfig: cluster.kubeconfig(),
        server: format!("https://{}:6443", state.host("s1")?.address),
        node_name: worker.name.clone(),
        node_address: worker.address,
        agent_pid: worker.main.context("the agent is not running")?.pid.try_into()?,
        runtime_socket: cluster.dir().join("w1/agent/containerd/c.sock"),
        cgroup_root: cgroup_root.1.clone(),
        image: "tricorn.local/busybox:1".into(),
    };
    let on_worker = exec_command(cluster.file(), "w1", &["env".into()])?;
    node::run(args, &target, on_worker, dir, progress).await
}
