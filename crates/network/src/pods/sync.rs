//! One pass that makes the kernel and the CNI configuration agree with the Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use ipnet::IpNet;
use rtnetlink::Handle;
use tricorn_meta::IpFamily;

use super::host::Host;
use super::nodes::Member;
use super::plan::{Plan, Uplink, pod_mtu};
use super::rules::Rules;
use super::{PodNetworkConfig, bridge, cni, routes, tunnel};
use crate::kernel::{netlink, sysctl};
use crate::{Error, Result};

/// The result of a pass that installed all routes and rules.
#[derive(Debug)]
pub(super) struct Synced {
    /// The prefixes that this node reaches without a router, for its peers to read.
    pub(super) on_link: Vec<IpNet>,
    /// Why pods cannot start here nonetheless.
    pub(super) cidr_problem: Option<String>,
}

pub(super) struct Syncer {
    config: PodNetworkConfig,
    rules: Rules,
    /// The warnings of the last pass, so that each is logged once: a node's name or address, and its problem.
    warnings: BTreeMap<String, String>,
    is_bridge_filtering_due: bool,
    has_bridge_filtering_failed: bool,
}

impl Syncer {
    pub(super) fn new(config: PodNetworkConfig) -> Self {
        let rules = Rules::new(&config);
        Self { config, rules, warnings: BTreeMap::new(), is_bridge_filtering_due: true, has_bridge_filtering_failed: false }
    }

    /// Makes the next pass repair what another program has changed. Routes and links are compared with the kernel in every pass.
    pub(super) async fn verify(&mut self) {
        self.is_bridge_filtering_due = true;
        if let Err(error) = self.rules.verify().await {
            tracing::warn!(%error, "failed to verify the pod network's iptables rules");
        }
    }

    pub(super) async fn sync(&mut self, members: &[Member]) -> Result<Synced> {
        if std::mem::take(&mut self.is_bridge_filtering_due) {
            self.enable_bridge_filtering().await;
        }
        let config = &self.config;
        let host = netlink::with_route_socket(async |handle: &Handle| Host::read(handle).await).await?;
        let uplinks: Vec<Uplink> = config.node_addresses.iter().map(|address| host.uplink(*address)).collect();
        let mtu = pod_mtu(config.mtu, &uplinks, &config.cluster_ranges).map_err(|cause| invalid("choose the pods' MTU", cause))?;
        let plan = Plan::new(members, &config.node_name, &uplinks, &config.cluster_ranges);

        // The tunnel's port is guarded before its device is created, and until the pass after its deletion.
        let is_open = |family: &IpFamily| plan.tunnel_peers(*family).next().is_some() || host.link(tunnel::name(*family)).is_some();
        let open: BTreeSet<IpFamily> = IpFamily::ALL.into_iter().filter(is_open).collect();
        let rules = self.rules.sync(config, &plan.node_addresses, mtu, &open).await;
        let links = Links { config, host: &host, plan: &plan, mtu, is_port_guarded: rules.is_ok() };
        let refused = netlink::with_route_socket(async |handle: &Handle| links.sync(handle).await).await;
        rules?;
        let mut warnings = refused?;
        for range in &config.cluster_ranges {
            sysctl::enable_forwarding(IpFamily::of(range.addr()))?;
        }

        let cidr_problem = cidr_problem(config, &plan);
        if cidr_problem.is_none() {
            cni::write(config, &plan.own_cidrs, mtu)?;
        }
        warnings.extend(plan.rejected.into_iter().filter(|(node, _)| *node != config.node_name));
        for (node, reason) in warnings.iter().filter(|(node, reason)| self.warnings.get(*node) != Some(*reason)) {
            tracing::warn!(node, reason, "another node's pods are unreachable");
        }
        self.warnings = warnings;
        Ok(Synced { on_link: uplinks.into_iter().flat_map(|uplink| uplink.on_link).collect(), cidr_problem })
    }

    /// Routing works without bridge filtering, so a failure does not make the node NotReady.
    async fn enable_bridge_filtering(&mut self) {
        for range in &self.config.cluster_ranges {
            if let Err(error) = sysctl::enable_bridge_filtering(IpFamily::of(range.addr())).await
                && !std::mem::replace(&mut self.has_bridge_filtering_failed, true)
            {
                tracing::warn!(%error, "failed to enable bridge filtering: pods cannot reach pods on the same node through a Service");
            }
        }
    }
}

/// The part of a pass that changes links and routes.
struct Links<'a> {
    config: &'a PodNetworkConfig,
    host: &'a Host,
    plan: &'a Plan,
    mtu: u32,
    is_port_guarded: bool,
}

impl Links<'_> {
    /// Direct routes are installed also if a tunnel fails. Returns the problems of other nodes, by address.
    async fn sync(&self, handle: &Handle) -> Result<BTreeMap<String, String>> {
        let Self { config, host, plan, mtu, is_port_guarded } = *self;
        let is_needed = |family| plan.tunnel_peers(family).next().is_some();
        let (mut tunnels, mut result) = (BTreeMap::new(), Ok(()));
        for &local in &config.node_addresses {
            let family = IpFamily::of(local);
            if !is_port_guarded || !is_needed(family) {
                continue;
            }
            let index = if host.has_address(local) {
                tunnel::sync(handle, host, plan, local, mtu, &config.cluster_ranges).await
            } else {
                Err(invalid("create the VXLAN device", format!("no link has the node address {local}: correct --node-ip")))
            };
            result = result.and(index.map(|index| tunnels.extend([(family, index)])));
        }
        let refused = routes::sync(handle, host, &plan.routes, &tunnels).await;
        result.and(bridge::sync(handle, host, &plan.own_cidrs, &config.cluster_ranges).await)?;
        let refused = refused?;
        for family in IpFamily::ALL {
            if !is_needed(family) {
                tunnel::remove(handle, host, family).await?;
            }
        }
        Ok(refused.iter().map(|address| (address.to_string(), "the kernel refuses its InternalIP as a gateway".to_owned())).collect())
    }
}

/// Why this node lacks a usable pod CIDR of one of the cluster's families.
fn cidr_problem(config: &PodNetworkConfig, plan: &Plan) -> Option<String> {
    let lacking = config.cluster_ranges.iter().find(|range| !plan.own_cidrs.iter().any(|cidr| range.contains(cidr)))?;
    let (name, family) = (&config.node_name, IpFamily::of(lacking.addr()));
    Some(match plan.rejected.get(name) {
        Some(reason) => format!("Node {name} cannot run pods: {reason}; delete the Node, so that it registers again"),
        None if plan.own_cidrs.is_empty() => format!("Node {name} has no pod CIDR yet; if this lasts, check whether {lacking} is used up"),
        None => format!("Node {name} has no {family} pod CIDR; delete the Node, so that it registers again"),
    })
}

fn invalid(operation: &str, cause: String) -> Error {
    Error::Io { operation: operation.to_owned(), source: io::Error::other(cause) }
}
