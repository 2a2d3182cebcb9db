//! No two Services have the same cluster IP or node port, and no two nodes have overlapping pod CIDRs.

use super::object::items;
use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object, State};
use ipnet::IpNet;
use std::collections::HashSet;
use std::fmt;
use std::net::IpAddr;

#[derive(Default)]
pub(super) struct Addresses {
    /// Everything that was ever allocated.
    used: HashSet<Allocation>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Allocation {
    ClusterIp(IpAddr),
    NodePort(u64),
    PodCidr(IpNet),
}

impl Allocation {
    fn overlaps(self, other: Self) -> bool {
        match (self, other) {
            (Self::PodCidr(one), Self::PodCidr(other)) => one.contains(&other) || other.contains(&one),
            _ => self == other,
        }
    }
}

impl fmt::Display for Allocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClusterIp(address) => write!(f, "the cluster IP {address}"),
            Self::NodePort(port) => write!(f, "the node port {port}"),
            Self::PodCidr(range) => write!(f, "the pod CIDR {range}"),
        }
    }
}

fn allocations(object: &Object) -> Vec<Allocation> {
    let addresses = items(&object.spec["clusterIPs"]).filter_map(|address| address.as_str()?.parse().ok()).map(Allocation::ClusterIp);
    let ports = items(&object.spec["ports"]).filter_map(|port| port["nodePort"].as_u64()).map(Allocation::NodePort);
    let ranges = items(&object.spec["podCIDRs"]).filter_map(|range| range.as_str()?.parse().ok()).map(Allocation::PodCidr);
    addresses.chain(ports).chain(ranges).collect()
}

impl Invariant for Addresses {
    fn required(&self) -> &'static [&'static str] {
        &["reused-cluster-ips", "reused-node-ports", "pod-cidrs"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let (object, before) = (step.object, step.before.map(allocations).unwrap_or_default());
        for new in allocations(object).into_iter().filter(|allocation| !before.contains(allocation)) {
            findings.count(match (new, self.used.insert(new)) {
                (Allocation::ClusterIp(_), true) => "cluster-ips",
                (Allocation::ClusterIp(_), false) => "reused-cluster-ips",
                (Allocation::NodePort(_), true) => "node-ports",
                (Allocation::NodePort(_), false) => "reused-node-ports",
                (Allocation::PodCidr(_), _) => "pod-cidrs",
            });
            let others = step.state.of(object.kind).filter(|other| other.uid() != object.uid());
            for other in others.filter(|other| allocations(other).into_iter().any(|held| held.overlaps(new))) {
                findings.anomaly(format!("{object} shares {new} with {other}"));
            }
        }
    }

    fn unfinished(&self, state: &State) -> Vec<String> {
        state.of(Kind::Node).filter(|node| allocations(node).is_empty()).map(|node| format!("{node} has no pod CIDR")).collect()
    }
}
