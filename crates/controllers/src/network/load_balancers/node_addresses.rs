//! Gives Services ports on the nodes' own addresses, without taking a port from a host or from another Service.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tricorn_client::Key;
use tricorn_client::load_balancers::{
    Assignment, LISTENING_PORTS, LOCAL_EXTERNAL_IPS, Port, PortRanges, Protocol, is_excluded, is_ready, node_addresses,
};
use tricorn_meta::IpFamily;

use super::plan::{Outcome, Problem};
use super::pool::is_usable;
use super::request::Request;

/// Each address costs rules on every node.
pub(super) const MAX_ADDRESSES_PER_FAMILY: usize = 16;

/// A node that can take load balancer traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    pub(super) name: String,
    /// At most one of each family.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) listening: PortRanges,
    /// The pods that have host ports on it.
    pub(super) host_ports: HashMap<Port, Key>,
}

impl Host {
    /// `None` if the node is not Ready, is excluded, or has not reported its listening ports.
    pub(super) fn of(node: &Node) -> Option<Self> {
        if !is_ready(node) || is_excluded(node) {
            return None;
        }
        let external =
            node.annotations().get(LOCAL_EXTERNAL_IPS).into_iter().flat_map(|text| text.split(',')).filter_map(|ip| ip.parse().ok());
        let internal = node_addresses(node).filter(|(kind, _)| *kind == "InternalIP").map(|(_, address)| address);
        let usable: Vec<IpAddr> = external.chain(internal).filter(|address| is_usable(*address)).collect();
        let first = |family| usable.iter().copied().find(|address| IpFamily::of(*address) == family);
        Some(Self {
            name: node.name_any(),
            addresses: IpFamily::ALL.into_iter().filter_map(first).collect(),
            listening: PortRanges::parse(node.annotations().get(LISTENING_PORTS)?)?,
            host_ports: HashMap::new(),
        })
    }

    /// Says what uses `port` on this node.
    fn conflict(&self, port: Port) -> Option<String> {
        let user = match self.host_ports.get(&port) {
            Some(pod) => format!("a host port of the pod {pod}"),
            None if self.listening.contains(port) => "in use by a program".to_owned(),
            None => format!("reserved for {}", reserved_for(port)?),
        };
        Some(format!("port {port} is {user} on node {}", self.name))
    }
}

/// These ports are not free even while nothing listens, as when a host boots or a server restarts.
fn reserved_for(port: Port) -> Option<&'static str> {
    match (port.protocol, port.number) {
        (Protocol::Tcp, 22) => Some("SSH"),
        (Protocol::Tcp, 6443) => Some("the Kubernetes API"),
        (Protocol::Tcp, 2379 | 2380) => Some("the store"),
        (Protocol::Tcp, 10250) => Some("the kubelet"),
        (Protocol::Tcp, 10256) => Some("the proxy's health check"),
        (Protocol::Udp, 4789 | 8472) => Some("VXLAN"),
        (_, 30000..=32767) => Some("node ports"),
        _ => None,
    }
}

/// Allocates during one plan.
pub(super) struct Allocator<'a> {
    hosts: &'a [Host],
    /// Which Service has each port.
    owners: HashMap<(IpFamily, Port), Key>,
}

impl<'a> Allocator<'a> {
    /// If two of `requests` have the same port, the first keeps it.
    pub(super) fn new<'r>(hosts: &'a [Host], requests: impl Iterator<Item = &'r Request>) -> Self {
        let mut owners = HashMap::new();
        for request in requests {
            let Some(Assignment::Nodes { addresses, ports }) = &request.current else { continue };
            // A Service that has just gained a family does not have its ports in that family yet.
            let has = |family: &IpFamily| addresses.is_empty() || addresses.iter().any(|address| IpFamily::of(*address) == *family);
            for claim in claims(request.families.iter().copied().filter(has), ports) {
                owners.entry(claim).or_insert_with(|| request.key.clone());
            }
        }
        Self { hosts, owners }
    }

    pub(super) fn assign(&mut self, request: &Request) -> Outcome {
        let wanted = || claims(request.families.iter().copied(), &request.ports);
        let rival = wanted().find_map(|claim| Some((claim.1, self.owners.get(&claim).filter(|owner| **owner != request.key)?)));
        if let Some((port, owner)) = rival {
            return Outcome::pending(port_in_use(&format!("port {port} is in use by the Service {owner} on the nodes' addresses")));
        }
        let (mut addresses, mut conflict) = (Vec::new(), None);
        for &family in &request.families {
            let mut free = Vec::new();
            for (host, address) in self.candidates(request, family) {
                match request.ports.iter().find_map(|port| host.conflict(*port)) {
                    Some(found) => conflict = conflict.or(Some(found)),
                    None => free.push(address),
                }
            }
            addresses.extend(limit(free, request.current.as_ref().map_or(&[], Assignment::addresses)));
        }
        // A conflict keeps a new Service pending, but costs one that has its ports only that node.
        let has_ports = matches!(&request.current, Some(Assignment::Nodes { .. }));
        let problem = match conflict {
            Some(conflict) if !has_ports || addresses.is_empty() => return Outcome::pending(port_in_use(&conflict)),
            Some(conflict) => Some(port_in_use(&format!("{conflict}, so that node does not serve the Service"))),
            None if addresses.is_empty() => {
                if let Some(conflict) = self.conflict_on_any_host(request).filter(|_| !has_ports) {
                    return Outcome::pending(port_in_use(&conflict));
                }
                Some(no_node(request))
            }
            None => None,
        };
        self.owners.extend(wanted().map(|claim| (claim, request.key.clone())));
        Outcome { assignment: Assignment::Nodes { addresses, ports: request.ports.clone() }, problem }
    }

    /// Until a new Service has candidates, any node may become one.
    fn conflict_on_any_host(&self, request: &Request) -> Option<String> {
        self.hosts.iter().find_map(|host| request.ports.iter().find_map(|port| host.conflict(*port)))
    }

    /// The nodes that would serve the Service in `family` if its ports were free, each with its address.
    fn candidates(&self, request: &Request, family: IpFamily) -> Vec<(&'a Host, IpAddr)> {
        let requested = request.requested(family);
        let has_endpoints = |host: &&Host| request.local_nodes.as_ref().is_none_or(|nodes| nodes.contains(&(family, host.name.clone())));
        let addresses = self.hosts.iter().filter(has_endpoints).flat_map(|host| host.addresses.iter().map(move |address| (host, *address)));
        addresses.filter(|(_, address)| IpFamily::of(*address) == family && (requested.is_empty() || requested.contains(address))).collect()
    }
}

fn claims(families: impl Iterator<Item = IpFamily>, ports: &BTreeSet<Port>) -> impl Iterator<Item = (IpFamily, Port)> {
    families.flat_map(move |family| ports.iter().map(move |port| (family, *port)))
}

/// Bounds and sorts `free`. Addresses that clients already know are kept first.
fn limit(mut free: Vec<IpAddr>, current: &[IpAddr]) -> Vec<IpAddr> {
    free.sort_by_cached_key(|address| (!current.contains(address), *address));
    free.dedup();
    free.truncate(MAX_ADDRESSES_PER_FAMILY);
    free.sort_unstable();
    free
}

fn port_in_use(conflict: &str) -> Problem {
    Problem { reason: "PortInUse", message: format!("{conflict}; choose another port, or use an address pool") }
}

fn no_node(request: &Request) -> Problem {
    let lacking = if request.options.as_ref().is_ok_and(|options| !options.addresses.is_empty()) {
        "the requested address; any other address needs a pool"
    } else if request.local_nodes.is_some() {
        "a ready endpoint of the Service, which externalTrafficPolicy Local needs"
    } else {
        "an address of the Service's IP families"
    };
    Problem { reason: "NoNodeAvailable", message: format!("no node that is Ready and takes load balancer traffic has {lacking}") }
}
