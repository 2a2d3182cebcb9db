//! Simulated nodes: Node objects with Leases, and one task that acts as all of their kubelets. They run no containers and work against any
//! Kubernetes API. Failed requests are retried for as long as the nodes live.
//!
//! - A pod that is bound to one of them becomes Running and Ready.
//! - If its `restartPolicy` is not `Always`, it then finishes: see [`FAIL_ANNOTATION`] and [`RUN_SECONDS_ANNOTATION`].
//! - A terminating pod gets a final phase, and is then deleted.
//!
//! The Nodes have no addresses, so nothing connects or routes to them.

mod heartbeat;
mod kubelet;
mod manifests;
mod pod_status;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

pub use super::client::ApiClient;
use super::resource::{LEASES, NODES};
use super::wire::Pod;

/// With the value `true`, a pod that finishes ends as Failed instead of Succeeded.
pub const FAIL_ANNOTATION: &str = "tricorn-bench-fail";
/// The whole seconds for which a pod runs before it finishes. The default is 0.
pub const RUN_SECONDS_ANNOTATION: &str = "tricorn-bench-run-seconds";
/// The label that holds [`NodesConfig::name`] on Nodes and Leases, and the key of the taint of [dedicated](NodesConfig::dedicated) nodes.
pub const OWNER_LABEL: &str = "tricorn-bench-run";
/// The label that holds a node's number.
pub const NUMBER_LABEL: &str = "tricorn-bench-node";

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Registrations, and later heartbeats, that are in flight at once.
const CONCURRENT_NODE_REQUESTS: usize = 256;

/// What nodes to simulate.
#[derive(Clone, Debug)]
pub struct NodesConfig {
    /// The nodes are called `NAME-0`, `NAME-1` and so on.
    pub name: String,
    /// The number of nodes.
    pub count: usize,
    /// The number of zones, which the nodes take in turn.
    pub zones: usize,
    /// Each node's allocatable CPUs.
    pub cpus: u32,
    /// Each node's allocatable memory in GiB.
    pub memory_gib: u32,
    /// The most pods that fit on a node.
    pub max_pods: u32,
    /// The time between two renewals of a node's Lease.
    pub heartbeat_interval: Duration,
    /// Taints the nodes with `OWNER_LABEL=NAME:NoSchedule`, and ignores pods without that label. For clusters that have real nodes too.
    pub dedicated: bool,
}

impl NodesConfig {
    /// Untainted nodes in three zones, each with 32 CPUs, 128 GiB and 110 pods, and a heartbeat every ten seconds.
    pub fn new(name: &str, count: usize) -> Self {
        let heartbeat_interval = Duration::from_secs(10);
        Self { name: name.to_owned(), count, zones: 3, cpus: 32, memory_gib: 128, max_pods: 110, heartbeat_interval, dedicated: false }
    }

    /// The name of a node.
    pub fn node_name(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// The number of the node with this name, if it is one of these nodes.
    pub fn node_number(&self, name: &str) -> Option<usize> {
        let number = name.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()?;
        (number < self.count && self.node_name(number) == name).then_some(number)
    }

    /// The label selector of the Nodes and Leases.
    pub fn selector(&self) -> String {
        format!("{OWNER_LABEL}={}", self.name)
    }

    /// Deletes the Nodes and their Leases. Drop the [`SimulatedNodes`] first.
    pub async fn delete_nodes(&self, client: &ApiClient) -> Result<()> {
        client.delete(NODES.selection("", &self.selector())).await?;
        client.delete(LEASES.selection(LEASE_NAMESPACE, &self.selector())).await
    }
}

/// What the pod watch has seen.
pub(super) enum PodEvent<'a> {
    /// A list begins. Pods that it does not contain are gone.
    ListStarted,
    ListEnded,
    Applied(&'a Pod),
    Deleted(&'a Pod),
}

type Observer = Box<dyn Fn(PodEvent<'_>) + Send + Sync>;

/// The state that the nodes' tasks share.
struct Fleet {
    config: NodesConfig,
    client: ApiClient,
    /// Whether each node is running.
    running: Vec<watch::Sender<bool>>,
    heartbeat_permits: Semaphore,
    heartbeat_writes: AtomicU64,
    first_error: Mutex<Option<String>>,
}

impl Fleet {
    async fn wait_until_running(&self, node: usize) {
        // The sender is in `self`, so the wait cannot fail.
        let _ = self.running[node].subscribe().wait_for(|running| *running).await;
    }

    fn record(&self, error: &anyhow::Error) {
        self.first_error.lock().get_or_insert_with(|| format!("{error:#}"));
    }
}

/// Running simulated nodes. Dropping this stops them and leaves their objects.
pub struct SimulatedNodes {
    fleet: Arc<Fleet>,
    _tasks: JoinSet<()>,
}

impl SimulatedNodes {
    /// Registers the nodes, or adopts those that exist, and starts their heartbeats and kubelets. The cluster's controllers remove the
    /// `not-ready` taint a little later.
    pub async fn start(client: ApiClient, config: NodesConfig) -> Result<Self> {
        Self::start_observed(client, config, Box::new(|_| {})).await
    }

    /// Like [`Self::start`], and shows the pod watch to `observer`.
    pub(super) async fn start_observed(client: ApiClient, config: NodesConfig, observer: Observer) -> Result<Self> {
        let fleet = Arc::new(Fleet {
            running: (0..config.count).map(|_| watch::Sender::new(true)).collect(),
            config,
            client,
            heartbeat_permits: Semaphore::new(CONCURRENT_NODE_REQUESTS),
            heartbeat_writes: AtomicU64::new(0),
            first_error: Mutex::new(None),
        });
        let (mut tasks, shared) = (JoinSet::new(), fleet.clone());
        let registrations = stream::iter(0..fleet.config.count).map(move |number| heartbeat::Node::register(shared.clone(), number));
        let mut registrations = registrations.buffer_unordered(CONCURRENT_NODE_REQUESTS).boxed();
        while let Some(node) = registrations.try_next().await.context("register a simulated node")? {
            tasks.spawn(node.run());
        }
        tasks.spawn(kubelet::run(fleet.clone(), observer));
        Ok(Self { fleet, _tasks: tasks })
    }

    /// The configuration, which also gives the nodes' names.
    pub fn config(&self) -> &NodesConfig {
        &self.fleet.config
    }

    /// Stops a node, as if it were cut off: it sends no heartbeats and does nothing for its pods.
    ///
    /// # Panics
    /// If there is no node with this number.
    pub fn stop(&self, node: usize) {
        self.fleet.running[node].send_replace(false);
    }

    /// Resumes a stopped node. It reports that it is Ready, and catches up with its pods.
    ///
    /// # Panics
    /// If there is no node with this number.
    pub fn resume(&self, node: usize) {
        self.fleet.running[node].send_replace(true);
    }

    /// The first request that was rejected, or that no server could serve for minutes. The nodes keep trying regardless.
    pub fn first_error(&self) -> Option<String> {
        self.fleet.first_error.lock().clone()
    }

    /// The number of Lease renewals and Node status reports so far.
    pub fn heartbeat_writes(&self) -> u64 {
        self.fleet.heartbeat_writes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_simulated_nodes_have_a_number() {
        let config = NodesConfig::new("sim", 10);
        let numbers = ["sim-0", "sim-9", "sim-10", "sim-01", "sim1", "other-1", ""].map(|name| config.node_number(name));
        assert_eq!(numbers, [Some(0), Some(9), None, None, None, None, None]);
    }
}
