//! Starts the parts of the node's network that are not disabled, and removes what the disabled ones left in the kernel.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use futures::FutureExt;
use futures::future::BoxFuture;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tricorn_client::Informers;
use tricorn_cluster::join::AgentMembership;
use tricorn_cluster::protocol::Addon;
use tricorn_kubelet::{KubeletConfig, NetworkStatus, NodeNetwork};
use tricorn_meta::IpFamily;
use tricorn_network::load_balancer::{self, LoadBalancerConfig};
use tricorn_network::pods::{self, PodNetworkConfig};
use tricorn_network::policy::{self, Enforcer, PolicyConfig};
use tricorn_network::{Readiness, ReadinessReporter};
use tricorn_proxy::ProxyConfig;

use super::{Config, metrics};
use crate::process::notify::{self, Part};

const PROXY_HEALTH_PORT: u16 = 10256;

/// The running parts, as the kubelet sees them.
pub struct Network {
    readiness: Readiness,
    /// `None` if NetworkPolicies are left to another program.
    enforcer: Option<Enforcer>,
}

/// What the parts share.
pub struct Shared<'a> {
    /// The agent's settings.
    pub config: &'a Config,
    /// The cluster's settings and the node's credentials.
    pub membership: &'a AgentMembership,
    /// The node's addresses, the primary one first.
    pub node_addresses: &'a [IpAddr],
    /// The address at which this node serves cluster DNS, if it does.
    pub dns_address: Option<IpAddr>,
    /// The kubelet's settings, with the CNI directories.
    pub kubelet: &'a KubeletConfig,
    /// The informers of the user `system:kube-proxy`.
    pub informers: &'a Informers,
    /// Stops the parts. Their routes and rules stay.
    pub shutdown: &'a CancellationToken,
}

impl Network {
    /// Adds the parts' loops to `tasks`.
    pub fn start(shared: Shared<'_>, tasks: &mut JoinSet<()>) -> Result<Self> {
        let Shared { config, membership, node_addresses, dns_address, kubelet, informers, shutdown } = shared;
        let is_on = |addon| !membership.disabled.contains(&addon);
        let (name, cluster_ranges) = (&config.join.name, membership.settings.pod_ranges()?);
        let (readiness, mut registry) = (Readiness::default(), Registry::default());
        let cni_dir = kubelet.root_dir.join("cni");

        let mut enforcer = None;
        if is_on(Addon::Network) && is_on(Addon::NetworkPolicy) {
            let settings = PolicyConfig { node_name: name.clone(), cluster_ranges: cluster_ranges.clone(), dns_address };
            let (client, reporter) = (membership.client("proxy")?, readiness.component("NetworkPolicy enforcement"));
            let (handle, enforcing) = policy::start(settings, informers.clone(), client, reporter, &mut registry, shutdown.clone());
            tasks.spawn(enforcing);
            enforcer = Some(handle);
        } else {
            tasks.spawn(clean_up(readiness.component("the removal of NetworkPolicy rules"), policy::cleanup()));
        }

        if is_on(Addon::Network) {
            let settings = PodNetworkConfig {
                node_name: name.clone(),
                node_addresses: node_addresses.to_vec(),
                cluster_ranges: cluster_ranges.clone(),
                cni_conf_dir: kubelet.cni_conf_dir.clone(),
                cni_state_dir: cni_dir.join("state"),
                cni_bin_dir: kubelet.cni_bin_dir.clone(),
                dns_address,
                mtu: config.pod_mtu,
            };
            let (client, reporter) = (membership.client("node")?, readiness.component("the pod network"));
            tasks.spawn(pods::run(settings, informers.clone(), client, reporter, shutdown.clone()));
        } else {
            // Another runtime has read the built-in network's configuration from its own directory.
            let conf_dir = if kubelet.runtime_endpoint.is_some() { kubelet.cni_conf_dir.clone() } else { cni_dir.join("conf") };
            let removal = async move { pods::cleanup(&conf_dir).await };
            tasks.spawn(clean_up(readiness.component("the removal of the built-in pod network"), removal));
        }

        if is_on(Addon::Proxy) {
            let settings = ProxyConfig {
                node_name: name.clone(),
                node_addresses: node_addresses.to_vec(),
                cluster_ranges,
                service_ranges: membership.settings.service_ranges()?,
                dns_address,
                health_port: Some(PROXY_HEALTH_PORT),
            };
            let reporter = readiness.component("the Service proxy");
            tasks.spawn(tricorn_proxy::run(settings, informers.clone(), reporter, &mut registry, shutdown.clone()));
        } else {
            tasks.spawn(clean_up(readiness.component("the removal of Service rules"), tricorn_proxy::cleanup()));
        }

        if is_on(Addon::LoadBalancer) {
            let settings = LoadBalancerConfig { node_name: name.clone(), node_addresses: node_addresses.to_vec() };
            let (client, node_client) = (membership.client("proxy")?, membership.client("node")?);
            tasks.spawn(load_balancer::run(settings, informers.clone(), client, node_client, shutdown.clone()));
        } else {
            tasks.spawn(clean_up(readiness.component("the removal of load balancer addresses"), load_balancer::cleanup()));
            let (name, client, shutdown) = (name.clone(), membership.client("node")?, shutdown.clone());
            tasks.spawn(
                async move { shutdown.run_until_cancelled(load_balancer::withdraw_listening_ports(&name, client)).await.unwrap_or(()) },
            );
        }

        tasks.spawn(metrics::serve(config.metrics_address, is_on(Addon::Proxy), registry, shutdown.clone()));
        Ok(Self { readiness, enforcer })
    }
}

/// Leftover rules would filter or redirect the traffic of the program that takes over, so the node is not Ready while they are there.
async fn clean_up(readiness: ReadinessReporter, removal: impl Future<Output = tricorn_network::Result<()>>) {
    match removal.await {
        Ok(()) => readiness.ready(),
        Err(error) => readiness.failed(format_args!("{error}; restart the agent to try again")),
    }
}

impl NodeNetwork for Network {
    fn status(&self) -> NetworkStatus {
        // The kubelet asks only once its runtime is up, so this stands for the whole node.
        notify::report(Part::Node, self.readiness.problem());
        match self.readiness.problem() {
            None => NetworkStatus::Ready,
            Some(problem) if self.readiness.has_failed() => NetworkStatus::Failed(problem),
            Some(problem) => NetworkStatus::Starting(problem),
        }
    }

    fn attach<'a>(&'a self, pod: &'a Pod, addresses: &'a [IpAddr], netns: Option<&'a Path>) -> BoxFuture<'a, Result<(), String>> {
        async move {
            let Some(enforcer) = &self.enforcer else { return Ok(()) };
            enforcer.attach(pod, addresses, netns).await.map_err(|error| error.to_string())
        }
        .boxed()
    }

    fn detach(&self, pod_uid: &str) {
        if let Some(enforcer) = &self.enforcer {
            enforcer.detach(pod_uid);
        }
    }
}

/// The addresses of a node: those that it joined with, and the `detected` address of each further family that pods have.
pub fn node_addresses(joined: &[IpAddr], pod_ranges: &[IpNet], detected: impl Fn(IpFamily) -> Option<IpAddr>) -> Vec<IpAddr> {
    let families = pod_ranges.iter().map(|range| IpFamily::of(range.addr()));
    let missing = families.filter(|family| joined.iter().all(|address| IpFamily::of(*address) != *family));
    joined.iter().copied().chain(missing.filter_map(detected)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_an_address_of_each_family_that_pods_have() {
        let [v4, v6]: [IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|address| address.parse().unwrap());
        let ranges: [IpNet; 2] = ["10.42.0.0/16", "fd42::/48"].map(|range| range.parse().unwrap());
        let detected = |family| Some(if family == IpFamily::V4 { v4 } else { v6 });
        assert_eq!(node_addresses(&[v4], &ranges[..1], detected), [v4]);
        assert_eq!(node_addresses(&[v4], &ranges, detected), [v4, v6]);
        assert_eq!(node_addresses(&[v6], &ranges, detected), [v6, v4]);
        assert_eq!(node_addresses(&[v4], &ranges, |_| None), [v4]);
    }
}
