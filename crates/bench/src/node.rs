//! `tricorn bench node`: how fast pods start and what idle pods cost, beside upstream's kubelet on the same containerd.

mod kubelet;
mod pods;

use std::fmt::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::process::Command;

use self::kubelet::Kubelet;
pub use self::kubelet::{SYSCTL_GUARD, test_host_config};
use self::pods::Pods;
use crate::ProgressFn;
use crate::measure::percentile;
use crate::process::{Stopped, usage, wait_until_idle};

const SINGLE_STARTS_PER_ROUND: usize = 3;

/// The flags of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct NodeArgs {
    /// Path of the kubelet to compare with; without it, only Tricorn is measured
    #[arg(long)]
    pub kubelet: Option<PathBuf>,
    /// Number of pods that start at once
    #[arg(long, default_value_t = Self::DEFAULT.burst, value_parser = clap::value_parser!(u8).range(1..=110))]
    pub burst: u8,
    /// Number of idle pods, each with a readiness and a liveness probe
    #[arg(long, default_value_t = Self::DEFAULT.idle, value_parser = clap::value_parser!(u8).range(1..=110))]
    pub idle: u8,
    /// How long the idle pods are measured, in seconds
    #[arg(long, default_value_t = Self::DEFAULT.idle_seconds, value_parser = clap::value_parser!(u16).range(1..))]
    pub idle_seconds: u16,
    /// Number of rounds of starts; results are medians
    #[arg(long, default_value_t = Self::DEFAULT.rounds)]
    pub rounds: usize,
}

impl NodeArgs {
    /// The values of the flags that are not given.
    pub const DEFAULT: Self = Self { kubelet: None, burst: 50, idle: 100, idle_seconds: 60, rounds: 3 };
}

/// The cluster to measure. It must be new, and have one worker.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// An administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    /// The URL at which the worker reaches the API.
    pub server: String,
    /// The name of the worker's Node.
    pub node_name: String,
    /// The worker's address.
    pub node_address: IpAddr,
    /// The process ID of the worker's agent.
    pub agent_pid: u32,
    /// The socket of the worker's containerd.
    pub runtime_socket: PathBuf,
    /// The parent cgroup of the worker's pods.
    pub cgroup_root: String,
    /// The image with busybox that the worker has.
    pub image: String,
}

/// The results of one kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// The time from creating a bound pod until a watch shows it Ready, in milliseconds.
    pub one_pod_ms: f64,
    /// The same until the last pod of a burst is Ready.
    pub burst_ms: f64,
    /// CPU time with idle pods, in milliseconds per second.
    pub idle_cpu_ms_per_second: f64,
    /// Resident memory with idle pods, in MiB.
    pub idle_rss_mib: f64,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct NodeResults {
    /// The number of pods in a burst.
    pub burst: u8,
    /// The number of idle pods.
    pub idle: u8,
    /// The agent, which also runs the network, the proxy and DNS.
    pub ours: Figures,
    /// Upstream's kubelet.
    pub peer: Option<Figures>,
}

impl NodeResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let names = [
            "one pod until Ready, ms".to_owned(),
            format!("{} pods until Ready, ms", self.burst),
            format!("{} idle pods, CPU ms/s", self.idle),
            format!("{} idle pods, memory MiB", self.idle),
        ];
        let list = |figures: Figures| [figures.one_pod_ms, figures.burst_ms, figures.idle_cpu_ms_per_second, figures.idle_rss_mib];
        let mut text = format!("{:<28} {:>10} {:>10} {:>6}\n", "", "ours", "kubelet", "ratio");
        for (index, (name, ours)) in names.iter().zip(list(self.ours)).enumerate() {
            let peer = self.peer.map(|peer| list(peer)[index]);
            let [peer, ratio] = peer.map_or_else(|| ["-".into(), "-".into()], |peer| [format!("{peer:.1}"), format!("{:.2}", ours / peer)]);
            let _ = writeln!(text, "{name:<28} {ours:>10.1} {peer:>10} {ratio:>6}");
        }
        if self.peer.is_none() {
            text.push_str("the kubelet was not measured: pass its path as --kubelet\n");
        }
        text
    }
}

/// Measures the agent, then pauses it and measures the kubelet in its place. `on_worker` runs its further arguments on the worker. The
/// kubelet's files go into `dir`.
pub async fn run(args: &NodeArgs, cluster: &Cluster, on_worker: Command, dir: &Path, progress: ProgressFn<'_>) -> Result<NodeResults> {
    let client: kube::Client = crate::api::config(&cluster.kubeconfig).await?.try_into()?;
    let pods = Pods::new(&client, cluster).await?;
    let ours = measure(args, &pods, "agent", cluster.agent_pid, progress).await?;
    let mut peer = None;
    if let Some(program) = &args.kubelet {
        progress("starting the kubelet");
        let _log = kubelet::discard_runtime_log(&cluster.runtime_socket).await.context("read containerd's log in place of the agent")?;
        let _paused = Stopped::new(cluster.agent_pid)?;
        let kubelet = Kubelet::start(program, cluster, on_worker, &client, &dir.join("kubelet")).await?;
        peer = Some(measure(args, &pods, "kubelet", kubelet.pid(), progress).await?);
    }
    Ok(NodeResults { burst: args.burst, idle: args.idle, ours, peer })
}

async fn measure(args: &NodeArgs, pods: &Pods, side: &str, pid: u32, progress: ProgressFn<'_>) -> Result<Figures> {
    let median_start = async |count: u8, times: usize| -> Result<f64> {
        progress(&format!("{side}: starting {count} at a time"));
        let mut samples = Vec::new();
        for _ in 0..times {
            wait_until_idle(&[pid]).await;
            samples.push(pods.start(count, false).await?);
            pods.delete_all().await?;
        }
        samples.sort_unstable();
        Ok(percentile(&samples, 0.5).unwrap_or_default().as_secs_f64() * 1000.0)
    };
    let rounds = args.rounds.max(1);
    let one_pod_ms = median_start(1, rounds * SINGLE_STARTS_PER_ROUND).await?;
    let burst_ms = median_start(args.burst, rounds).await?;

    progress(&format!("{side}: {} idle pods", args.idle));
    pods.start(args.idle, true).await?;
    let unreadable = || format!("read the usage of process {pid}");
    let (before, _) = wait_until_idle(&[pid]).await.with_context(unreadable)?;
    tokio::time::sleep(Duration::from_secs(args.idle_seconds.into())).await;
    let after = usage(&[pid]).with_context(unreadable)?;
    pods.delete_all().await?;
    Ok(Figures {
        one_pod_ms,
        burst_ms,
        idle_cpu_ms_per_second: after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1000.0 / f64::from(args.idle_seconds),
        idle_rss_mib: after.rss_bytes as f64 / f64::from(1 << 20),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_tricorn_over_the_kubelet() {
        let figures = |scale: f64| Figures { one_pod_ms: scale, burst_ms: 2.0, idle_cpu_ms_per_second: 1.0, idle_rss_mib: 30.0 * scale };
        let text = NodeResults { burst: 50, idle: 100, ours: figures(1.0), peer: Some(figures(4.0)) }.to_text();
        let ratios: Vec<_> = text.lines().filter_map(|line| line.split(' ').next_back()).collect();
        assert_eq!(ratios, ["ratio", "0.25", "1.00", "1.00", "0.25"]);
    }
}
