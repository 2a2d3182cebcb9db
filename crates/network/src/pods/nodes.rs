//! What the pod network reads from Node objects, and which of their pod CIDRs it trusts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use tricorn_meta::IpFamily;

/// The prefixes that a node reaches without a router, separated by commas. Each node writes its own.
pub(super) const ON_LINK_ANNOTATION: &str = "tricorn.dev/on-link";
/// With the value `true`, all pod traffic to and from the node goes through the tunnel.
pub(super) const ALWAYS_TUNNEL_LABEL: &str = "tricorn.dev/always-tunnel";
/// How many on-link prefixes of each of a node's addresses count.
pub(super) const MAX_ON_LINK_PREFIXES: usize = 16;

/// The fields of a Node that routes depend on. A heartbeat changes none of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) created: Option<Time>,
    /// At most one of each family.
    pub(super) pod_cidrs: Vec<IpNet>,
    /// The first InternalIP of each family.
    pub(super) addresses: Vec<IpAddr>,
    /// `None` if the node has not published them, as one of an earlier release does not.
    pub(super) on_link: Option<Vec<IpNet>>,
    pub(super) always_tunnel: bool,
}

impl Member {
    pub(super) fn of(node: &Node) -> Self {
        let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let cidrs = cidrs.filter_map(|cidr| cidr.parse::<IpNet>().ok()).map(|cidr| cidr.trunc());
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.filter(|address| address.type_ == "InternalIP").filter_map(|address| address.address.parse().ok());
        let on_link = node.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ON_LINK_ANNOTATION));
        let always_tunnel = node.metadata.labels.as_ref().and_then(|labels| labels.get(ALWAYS_TUNNEL_LABEL));
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            created: node.metadata.creation_timestamp.clone(),
            pod_cidrs: first_of_each_family(cidrs, IpNet::addr),
            addresses: first_of_each_family(addresses, |address| *address),
            on_link: on_link.map(|list| list.split(',').take(2 * MAX_ON_LINK_PREFIXES).filter_map(|prefix| prefix.parse().ok()).collect()),
            always_tunnel: always_tunnel.is_some_and(|value| value == "true"),
        }
    }
}

fn first_of_each_family<T>(items: impl Iterator<Item = T>, address: impl Fn(&T) -> IpAddr) -> Vec<T> {
    let mut first: Vec<T> = Vec::new();
    for item in items {
        if first.iter().all(|other| IpFamily::of(address(other)) != IpFamily::of(address(&item))) {
            first.push(item);
        }
    }
    first
}

/// The pod CIDRs that are taken. A node can set its own, so one counts only if it is in the cluster's range and overlaps no older one.
pub(super) struct Claims<'a> {
    cluster_ranges: &'a [IpNet],
    /// Disjoint CIDRs and their nodes, by first address.
    taken: BTreeMap<IpAddr, (IpNet, &'a str)>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(cluster_ranges: &'a [IpNet]) -> Self {
        Self { cluster_ranges, taken: BTreeMap::new() }
    }

    /// Gives `cidr` to `node`, or says why not.
    pub(super) fn claim(&mut self, cidr: IpNet, node: &'a str) -> Result<(), String> {
        if !self.cluster_ranges.iter().any(|range| range.contains(&cidr)) {
            return Err(format!("its pod CIDR {cidr} is outside the cluster's pod range"));
        }
        if cidr.prefix_len() + 2 > cidr.max_prefix_len() {
            return Err(format!("its pod CIDR {cidr} is too small for a gateway and a pod"));
        }
        // Of disjoint ranges, only the last one that starts before the end of `cidr` can reach into it.
        if let Some((_, (other, owner))) = self.taken.range(..=cidr.broadcast()).next_back()
            && other.broadcast() >= cidr.network()
        {
            return Err(format!("its pod CIDR {cidr} overlaps {other} of the older node {owner}"));
        }
        self.taken.insert(cidr.network(), (cidr, node));
        Ok(())
    }
}

/// The node's own address among its pods: the first after the network address, which `host-local` gives to the bridge.
pub(super) fn gateway(cidr: IpNet) -> IpAddr {
    match cidr.network() {
        IpAddr::V4(network) => IpAddr::V4((network.to_bits() | 1).into()),
        IpAddr::V6(network) => IpAddr::V6((network.to_bits() | 1).into()),
    }
}
