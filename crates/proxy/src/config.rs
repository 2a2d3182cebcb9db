//! The settings of one node's proxy.

use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

/// The settings of one node's proxy. Each list has at most one entry of each IP family.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// This node's name.
    pub node_name: String,
    /// This node's addresses.
    pub node_addresses: Vec<IpAddr>,
    /// The ranges of all pods.
    pub cluster_ranges: Vec<IpNet>,
    /// The ranges of cluster IPs. The proxy serves their families.
    pub service_ranges: Vec<IpNet>,
    /// The address at which the node itself serves cluster DNS, if it does.
    pub dns_address: Option<IpAddr>,
    /// The port of /healthz and /livez, if they are served.
    pub health_port: Option<u16>,
}

/// The settings of one IP family.
#[derive(Clone, Debug)]
pub(crate) struct FamilyConfig {
    pub(crate) family: IpFamily,
    pub(crate) node_name: String,
    pub(crate) node_address: Option<IpAddr>,
    pub(crate) pod_range: Option<IpNet>,
    pub(crate) dns_address: Option<IpAddr>,
}

impl ProxyConfig {
    pub(crate) fn families(&self) -> impl Iterator<Item = IpFamily> {
        self.service_ranges.iter().map(|range| IpFamily::of(range.addr()))
    }

    pub(crate) fn of_family(&self, family: IpFamily) -> FamilyConfig {
        let matches = |address: &IpAddr| IpFamily::of(*address) == family;
        FamilyConfig {
            family,
            node_name: self.node_name.clone(),
            node_address: self.node_addresses.iter().copied().find(matches),
            pod_range: self.cluster_ranges.iter().copied().find(|range| matches(&range.addr())),
            dns_address: self.dns_address.filter(matches),
        }
    }
}
