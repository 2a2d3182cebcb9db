//! NetworkPolicy: a pure compiler to iptables rules and IP sets, and the loop that keeps them in the kernel.
//!
//! Watches and the kubelet feed `state`, which yields ordered writes. Policies become rules (`compile`), and pods become entries of sets
//! (`sets`). Only the policies that select a pod of this node are in the kernel.

mod addresses;
mod attach;
mod bridge_port;
mod compile;
pub mod explain;
#[cfg(test)]
mod fixtures;
mod frames;
mod index;
mod metrics;
mod pod;
mod rules;
mod runner;
mod sets;
mod spec;
mod state;
mod targets;
#[cfg(test)]
mod tests;
mod watches;
mod writer;

use std::net::IpAddr;

use futures::future::BoxFuture;
use ipnet::IpNet;
use kube::Api;
use kube::runtime::watcher;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informer, Informers};
use tricorn_meta::IpFamily;

pub use attach::Enforcer;

use crate::kernel::{ipset, iptables};
use crate::{ReadinessReporter, Result};

/// The settings of NetworkPolicy enforcement on one node.
#[derive(Clone, Debug)]
pub struct PolicyConfig {
    /// The name of this node.
    pub node_name: String,
    /// The range of all pods, for each IP family of the cluster.
    pub cluster_ranges: Vec<IpNet>,
    /// The address at which the agent serves DNS, if it does.
    pub dns_address: Option<IpAddr>,
}

impl PolicyConfig {
    fn range(&self, family: IpFamily) -> Option<IpNet> {
        self.cluster_ranges.iter().map(IpNet::trunc).find(|range| IpFamily::of(range.addr()) == family)
    }
}

/// Returns the kubelet's handle, and a future that enforces policies until `shutdown`. The rules stay in force after that.
pub fn start(
    config: PolicyConfig,
    informers: Informers,
    client: kube::Client,
    readiness: ReadinessReporter,
    registry: &mut Registry,
    shutdown: CancellationToken,
) -> (Enforcer, BoxFuture<'static, ()>) {
    let local_pods = Informer::new();
    let on_this_node = watcher::Config::default().fields(&format!("spec.nodeName={}", config.node_name));
    let watching = local_pods.clone().run(Api::all(client.clone()), on_this_node, shutdown.clone());
    let (enforcer, enforcing) = runner::start(config, informers.of(), local_pods, client, readiness, registry, shutdown);
    let running = async {
        tokio::join!(watching, enforcing);
    };
    (enforcer, Box::pin(running))
}

/// Removes all rules and sets of NetworkPolicy from the kernel.
pub async fn cleanup() -> Result<()> {
    for family in IpFamily::ALL {
        iptables::cleanup(family, &rules::OWNER).await?;
    }
    frames::cleanup().await?;
    ipset::cleanup(sets::SET_PREFIX).await
}
