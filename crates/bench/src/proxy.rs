//! `tricorn bench proxy`: what a change costs on a node, beside kube-proxy. The caller provides the cluster and its network namespaces.

mod endpoints;
mod host;
mod policies;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde::Serialize;
use serde_json::{from_value, json};
use tokio::time::Instant;

pub use self::endpoints::KUBE_PROXY_FLAGS;
pub use self::host::Host;
use crate::measure::percentile;
use crate::process::{reaped_children_cpu, usage, wait_until_idle};
use crate::services::REMOTE_NODE;
use crate::{ProgressFn, services};

/// The numbers of Services that are measured by default.
pub const SERVICES: [u16; 3] = [10, 2_000, 10_000];
/// The numbers of NetworkPolicies that are measured by default.
pub const POLICIES: [u16; 2] = [10, 1_000];
/// The node that kube-proxy runs as. It has no kubelet.
const OUTSIDE_NODE: &str = "bench-outside";
/// How long a process may take to write all rules, and any other step of the set-up.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const CHANGES_PER_ROUND: usize = 16;
/// A round with slow changes ends early.
const ROUND_TIME: Duration = Duration::from_secs(8);
/// The pause after each change, which keeps it from being batched with the next or delayed by a rate limit.
const PAUSE: Duration = Duration::from_millis(150);

/// The flags of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct ProxyArgs {
    /// Path of the kube-proxy to compare with; without it, only Tricorn is measured
    #[arg(long)]
    pub kube_proxy: Option<PathBuf>,
    /// Numbers of Services to measure with
    #[arg(long, value_delimiter = ',', default_values_t = SERVICES, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    pub services: Vec<u16>,
    /// Numbers of NetworkPolicies to measure with; 0 skips them
    #[arg(long, value_delimiter = ',', default_values_t = POLICIES, value_parser = clap::value_parser!(u16).range(0..=10_000))]
    pub policies: Vec<u16>,
    /// Number of rounds; results cover all rounds
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
}

/// The cluster to measure. It must be new, and use IPv4. Its hosts share a link.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// An administrator's kubeconfig, which works here and on `outside`.
    pub kubeconfig: PathBuf,
    /// The name of the worker's Node.
    pub node_name: String,
    /// The process ID of the worker's agent.
    pub agent_pid: u32,
    /// The image with busybox that the worker has.
    pub image: String,
    /// The host of the agent.
    pub worker: Host,
    /// A host without an agent, for kube-proxy and for the pod that comes and goes.
    pub outside: Host,
    /// A third host, for the endpoints.
    pub backend: Host,
}

/// The cost of one kind of change to one program.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cost {
    /// The number of changes that were measured.
    pub changes: usize,
    /// The median time from sending the write until a connection showed the change, in milliseconds. Measured for endpoints only.
    pub p50_ms: Option<f64>,
    /// The longest of those times.
    pub max_ms: Option<f64>,
    /// CPU time for each change in milliseconds, with that of the programs that it ran, such as iptables-restore.
    pub cpu_ms: f64,
    /// The same without those programs.
    pub own_cpu_ms: f64,
}

/// The results for one number of objects.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The number of Services or NetworkPolicies.
    pub objects: usize,
    /// The agent's cost.
    pub ours: Cost,
    /// kube-proxy's cost.
    pub peer: Option<Cost>,
    /// Whether kube-proxy was left out because it did not write its first rules in time.
    pub peer_timed_out: bool,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct ProxyResults {
    /// An endpoint changes, by number of Services.
    pub endpoints: Vec<Row>,
    /// A pod of another node comes or goes, by number of NetworkPolicies.
    pub pods: Vec<Row>,
}

impl ProxyResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        let mut line = |change: &str, side: &str, [a, b, c, d]: [String; 4], count: &str| {
            let _ = writeln!(text, "{}", format!("{change:<28} {side:>10} {a:>10} {b:>10} {c:>10} {d:>10} {count:>8}").trim_end());
        };
        line("change", "side", ["p50 ms", "max ms", "cpu ms", "own cpu ms"].map(String::from), "changes");
        let figures = |cost: &Cost| [cost.p50_ms, cost.max_ms, Some(cost.cpu_ms), Some(cost.own_cpu_ms)];
        let format = |figure: Option<f64>| figure.map_or("-".to_owned(), |figure| format!("{figure:.2}"));
        for (what, unit, rows) in [("endpoint", "Services", &self.endpoints), ("pod", "policies", &self.pods)] {
            for Row { objects, ours, peer, .. } in rows {
                line(&format!("{what}, {objects} {unit}"), "ours", figures(ours).map(format), &ours.changes.to_string());
                let Some(peer) = peer else { continue };
                line("", "kube-proxy", figures(peer).map(format), &peer.changes.to_string());
                let ratio = |index: usize| Some(figures(ours)[index]? / figures(peer)[index].filter(|peer| *peer > 0.0)?);
                line("", "ratio", [0, 1, 2, 3].map(|index| format(ratio(index))), "");
            }
        }
        text.push_str("cpu includes the programs that a side runs, and own cpu does not; ratio = ours / kube-proxy\n");
        for row in self.endpoints.iter().filter(|row| row.peer_timed_out) {
            let _ = writeln!(text, "kube-proxy did not write the rules of {} Services within {} s", row.objects, READY_TIMEOUT.as_secs());
        }
        if self.endpoints.iter().all(|row| row.peer.is_none() && !row.peer_timed_out) {
            text.push_str("kube-proxy was not measured: pass its path as --kube-proxy\n");
        }
        text
    }
}

/// Measures with each number of NetworkPolicies, and then with each number of Services. kube-proxy's log goes into `dir`.
pub async fn run(args: &ProxyArgs, cluster: &Cluster, dir: &Path, progress: ProgressFn<'_>) -> Result<ProxyResults> {
    let client: kube::Client = crate::api::config(&cluster.kubeconfig).await?.try_into()?;
    let ascending = |counts: &[u16]| counts.iter().map(|count| usize::from(*count)).filter(|count| *count > 0).collect::<BTreeSet<_>>();
    let rounds = args.rounds.max(1);
    create_node(&client, OUTSIDE_NODE, &cluster.outside).await?;
    create_node(&client, REMOTE_NODE, &cluster.backend).await?;
    let pods = policies::measure(&client, cluster, &ascending(&args.policies), rounds, progress).await?;
    let (mut endpoints, mut created) = (Vec::new(), 0);
    for count in ascending(&args.services) {
        // One of them is the Service that changes.
        progress(&format!("creating {count} Services"));
        services::create(&cluster.kubeconfig, created..count - 1).await?;
        created = count;
        progress(&format!("endpoint changes with {count} Services"));
        let kube_proxy = args.kube_proxy.as_ref().map(|program| endpoints::KubeProxy::start(program, cluster, dir)).transpose()?;
        endpoints.push(endpoints::measure(&client, cluster, kube_proxy, count, rounds).await?);
    }
    Ok(ProxyResults { endpoints, pods })
}

async fn create_node(client: &kube::Client, name: &str, host: &Host) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    nodes.create(&PostParams::default(), &from_value(json!({"metadata": {"name": name}}))?).await.context("create a Node")?;
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": host.address}]}});
    nodes.patch_status(name, &PatchParams::default(), &Patch::Merge(status)).await.context("set the address of a Node")?;
    Ok(())
}

/// What one process has spent over all rounds.
#[derive(Debug, Default)]
struct Total {
    changes: usize,
    latencies: Vec<Duration>,
    own_cpu: Duration,
    children_cpu: Duration,
}

impl Total {
    /// Makes one round of changes, and adds what they cost the process `pid`. A change may return how long it took to take effect.
    async fn add_round(&mut self, pid: u32, mut change: impl AsyncFnMut() -> Result<Option<Duration>>) -> Result<()> {
        let idle_cpu = async || {
            wait_until_idle(&[pid]).await;
            let cpu = usage(&[pid]).map(|usage| usage.cpu).zip(reaped_children_cpu(pid));
            cpu.with_context(|| format!("read the CPU time of process {pid}"))
        };
        let before = idle_cpu().await?;
        let started = Instant::now();
        for _ in (0..CHANGES_PER_ROUND).take_while(|_| started.elapsed() < ROUND_TIME) {
            self.latencies.extend(change().await?);
            self.changes += 1;
            tokio::time::sleep(PAUSE).await;
        }
        let after = idle_cpu().await?;
        self.own_cpu += after.0.saturating_sub(before.0);
        self.children_cpu += after.1.saturating_sub(before.1);
        Ok(())
    }

    fn cost(mut self) -> Cost {
        self.latencies.sort_unstable();
        let millis = |time: Duration| time.as_secs_f64() * 1000.0;
        let each = |cpu: Duration| millis(cpu) / self.changes.max(1) as f64;
        Cost {
            changes: self.changes,
            p50_ms: percentile(&self.latencies, 0.5).map(millis),
            max_ms: percentile(&self.latencies, 1.0).map(millis),
            cpu_ms: each(self.own_cpu + self.children_cpu),
            own_cpu_ms: each(self.own_cpu),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_for_each_change_and_ratios_are_tricorn_over_kube_proxy() {
        let cost = |scale: u64| {
            let [own_cpu, children_cpu, fast, slow] = [4, 16, 10, 30].map(|millis| Duration::from_millis(millis * scale));
            Total { changes: 2, latencies: vec![slow, fast], own_cpu, children_cpu }.cost()
        };
        assert_eq!(cost(1), Cost { changes: 2, p50_ms: Some(10.0), max_ms: Some(30.0), cpu_ms: 10.0, own_cpu_ms: 2.0 });
        let row = |objects, peer: Option<Cost>| Row { objects, ours: cost(1), peer_timed_out: peer.is_none(), peer };
        let results = ProxyResults { endpoints: vec![row(10, Some(cost(4))), row(10_000, None)], pods: Vec::new() };
        let text = results.to_text();
        assert!(text.ends_with("kube-proxy did not write the rules of 10000 Services within 300 s\n"), "{text}");
        assert!(text.lines().any(|line| line.split_whitespace().eq(["ratio", "0.25", "0.25", "0.25", "0.25"])), "{text}");
    }
}
