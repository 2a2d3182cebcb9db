//! The settings of the agent's DNS server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use ipnet::IpNet;
use tricorn_cluster::protocol::NetworkSettings;
use tricorn_dns::DnsConfig;
use tricorn_kubelet::ResolvConf;

use super::Config;
use crate::process::open_files;

const PORT: u16 = 53;
/// The most TCP connections, and the most forwarded queries in flight, where the limit on open files allows it.
const CAPACITY: usize = 1024;

/// The settings of the DNS server. None if the cluster DNS address is that of a DNS server outside the cluster.
pub fn config(agent: &Config, settings: &NetworkSettings, node_addresses: &[IpAddr]) -> Result<Option<DnsConfig>> {
    let Some(address) = settings.built_in_dns_address()? else {
        tracing::info!(
            address = settings.cluster_dns,
            "the cluster DNS address is outside the Service range: the built-in DNS server is off"
        );
        return Ok(None);
    };
    let (pods, services) = (settings.pod_ranges()?, settings.service_ranges()?);
    // This server runs in the host's network, so it can use a local stub such as systemd-resolved's, which pods cannot.
    let path = agent.kubelet.resolv_conf.clone().unwrap_or_else(|| PathBuf::from("/etc/resolv.conf"));
    let nameservers = move || {
        let listed = ResolvConf::read(&path).map_err(std::io::Error::other)?.nameservers;
        Ok(listed.iter().filter_map(|server| Some(SocketAddr::new(server.parse().ok()?, PORT))).collect())
    };
    // A process on this node that does not choose its source address sends from the DNS address.
    let own = [address, Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    Ok(Some(DnsConfig {
        address: SocketAddr::new(address, PORT),
        domain: settings.cluster_domain.clone(),
        cluster_ranges: [pods.as_slice(), &services].concat(),
        clients: pods.iter().copied().chain(node_addresses.iter().chain(&own).map(|address| IpNet::from(*address))).collect(),
        nameservers: Arc::new(nameservers),
        checkpoint: agent.data_dir.join("dns.json"),
        capacity: open_files::connection_limit(CAPACITY, 2),
    }))
}
