//! Decides how this node reaches the pods of each other node, and the pods' MTU. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use super::nodes::{Claims, Member};

/// The smallest MTU of a link that carries IPv6.
const MIN_IPV6_MTU_BYTES: u32 = 1280;
/// The datagram size that every IPv4 host accepts.
const MIN_IPV4_MTU_BYTES: u32 = 576;
/// The largest packet that fits into a VXLAN packet over either family.
const MAX_MTU_BYTES: u32 = 65_535 - 70;

/// One of this node's addresses, and the link that its traffic takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Uplink {
    pub(super) address: IpAddr,
    /// The link's index, if there is such a link.
    pub(super) link: Option<u32>,
    pub(super) mtu: u32,
    /// The prefixes that the link reaches without a router.
    pub(super) on_link: Vec<IpNet>,
}

/// The way to another node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    /// Through the node's address as the gateway, on the link with this index.
    Direct { gateway: IpAddr, link: u32 },
    /// In VXLAN packets to this address of the node.
    Tunnel(IpAddr),
}

/// The wanted state of this node's pod network.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// This node's valid pod CIDRs, in the order of the cluster's ranges.
    pub(super) own_cidrs: Vec<IpNet>,
    pub(super) routes: BTreeMap<IpNet, Path>,
    /// The addresses of all nodes.
    pub(super) node_addresses: BTreeSet<IpAddr>,
    /// Why a pod CIDR is not used, by the name of its node, which may be this one.
    pub(super) rejected: BTreeMap<String, String>,
}

impl Plan {
    pub(super) fn new(members: &[Member], own_name: &str, uplinks: &[Uplink], cluster_ranges: &[IpNet]) -> Self {
        let mut plan = Self { node_addresses: uplinks.iter().map(|uplink| uplink.address).collect(), ..Self::default() };
        let always_tunnel = members.iter().any(|member| member.name == own_name && member.always_tunnel);
        let mut members: Vec<&Member> = members.iter().collect();
        members.sort_by_key(|member| (&member.created, &member.name));
        let mut claims = Claims::new(cluster_ranges);
        for member in members {
            let addresses: Vec<IpAddr> =
                member.addresses.iter().copied().filter(|address| is_peer_address(*address, uplinks, cluster_ranges)).collect();
            plan.node_addresses.extend(&addresses);
            for &cidr in &member.pod_cidrs {
                if let Err(reason) = claims.claim(cidr, &member.name) {
                    plan.rejected.insert(member.name.clone(), reason);
                } else if member.name == own_name {
                    plan.own_cidrs.push(cidr);
                } else if let Some(path) = choose_path(IpFamily::of(cidr.addr()), member, &addresses, uplinks, always_tunnel) {
                    plan.routes.insert(cidr, path);
                } else if !member.addresses.is_empty() {
                    plan.rejected.insert(member.name.clone(), "it has no usable InternalIP of a family that this node has".to_owned());
                }
            }
        }
        plan.own_cidrs.sort_by_key(|cidr| cluster_ranges.iter().position(|range| range.contains(cidr)));
        plan
    }

    /// The pod CIDRs behind the tunnel whose outer packets are of `family`, each with its node's address.
    pub(super) fn tunnel_peers(&self, family: IpFamily) -> impl Iterator<Item = (IpNet, IpAddr)> {
        self.routes.iter().filter_map(move |(cidr, path)| match path {
            Path::Tunnel(address) if IpFamily::of(*address) == family => Some((*cidr, *address)),
            _ => None,
        })
    }
}

/// Whether another node can have this address.
fn is_peer_address(address: IpAddr, uplinks: &[Uplink], cluster_ranges: &[IpNet]) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_broadcast() || address.octets()[0] == 0,
        IpAddr::V6(address) => address.is_unspecified() || address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    let is_taken = uplinks.iter().any(|uplink| uplink.address == address) || cluster_ranges.iter().any(|range| range.contains(&address));
    !(is_special || is_taken || address.is_loopback() || address.is_multicast())
}

/// The peer makes the same choice from the same facts. Otherwise replies would take another link, and strict reverse path filtering would
/// drop them.
fn choose_path(family: IpFamily, peer: &Member, addresses: &[IpAddr], uplinks: &[Uplink], always_tunnel: bool) -> Option<Path> {
    let ends = |family: IpFamily| {
        let uplink = uplinks.iter().find(|uplink| IpFamily::of(uplink.address) == family)?;
        Some((uplink, *addresses.iter().find(|address| IpFamily::of(**address) == family)?))
    };
    let reaches = |prefixes: &[IpNet], address: IpAddr| prefixes.iter().any(|prefix| prefix.contains(&address));
    if let Some((uplink, gateway)) = ends(family)
        && let Some(link) = uplink.link
        && !(always_tunnel || peer.always_tunnel)
        && reaches(&uplink.on_link, gateway)
        && peer.on_link.as_ref().is_none_or(|prefixes| reaches(prefixes, uplink.address))
    {
        return Some(Path::Direct { gateway, link });
    }
    // IPv4 first: its header is smaller, and routers fragment it.
    ends(IpFamily::V4).or_else(|| ends(IpFamily::V6)).map(|(_, address)| Path::Tunnel(address))
}

/// The MTU of pods and tunnels. The VXLAN overhead is subtracted even without a tunnel, since a running pod's MTU cannot change.
pub(super) fn pod_mtu(configured: Option<u32>, uplinks: &[Uplink], cluster_ranges: &[IpNet]) -> Result<u32, String> {
    let minimum = if cluster_ranges.iter().any(|range| range.addr().is_ipv6()) { MIN_IPV6_MTU_BYTES } else { MIN_IPV4_MTU_BYTES };
    // The outer IP header, then UDP (8), VXLAN (8) and the inner Ethernet header (14).
    let overhead = |uplink: &Uplink| if uplink.address.is_ipv4() { 20 + 30 } else { 40 + 30 };
    match configured {
        Some(mtu) if (minimum..=MAX_MTU_BYTES).contains(&mtu) => Ok(mtu),
        Some(mtu) => Err(format!("--pod-mtu is {mtu}, and must be from {minimum} to {MAX_MTU_BYTES}")),
        None => {
            let smallest = uplinks.iter().map(|uplink| uplink.mtu.saturating_sub(overhead(uplink))).min();
            smallest.map(|mtu| mtu.clamp(minimum, MAX_MTU_BYTES)).ok_or_else(|| "this node has no address: set --node-ip".to_owned())
        }
    }
}
