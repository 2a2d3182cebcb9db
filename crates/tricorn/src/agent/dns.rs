//! The settings of the agent's DNS server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use ipnet::IpNet;
use tricorn_cluster::protocol::NetworkSettings;
use tricorn_dns::DnsConfig;
use tricorn_kubelet::ResolvConf;

use super::Config;
use crate::process::open_files;

const PORT: u16 = 53;
/// The most TCP connections, and the most forwarded queries in flight, where the limit on open files allows it.
const CAPACITY: usize = 1024;
/// A cluster created by a release without built-in DNS has this address whatever its Service range is.
const FIXED_DEFAULT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));

/// The settings of the DNS server. None if the cluster DNS address is that of a DNS server outside the cluster.
pub fn config(agent: &Config, settings: &NetworkSettings, node_addresses: &[IpAddr]) -> Result<Option<DnsConfig>> {
    let address: IpAddr = settings.cluster_dns.parse().context("read the cluster DNS address")?;
    let (pods, services) = (settings.pod_ranges()?, settings.service_ranges()?);
    if !may_claim(address, &pods, &services) {
        tracing::info!(%address, "the cluster DNS address is outside the Service range: the built-in DNS server is off");
        return Ok(None);
    }
    // This server runs in the host's network, so it can use a local stub such as systemd-resolved's, which pods cannot.
    let path = agent.resolv_conf.clone().unwrap_or_else(|| PathBuf::from("/etc/resolv.conf"));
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
        checkpoint: agent.join.data_dir.join("dns.json"),
        capacity: open_files::connection_limit(CAPACITY, 2),
    }))
}

/// Whether the node may assign `address` to itself. Doing so would cut it off from an outside machine with that address.
fn may_claim(address: IpAddr, pods: &[IpNet], services: &[IpNet]) -> bool {
    let is_in = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&address));
    is_in(services) || (address == FIXED_DEFAULT_ADDRESS && !is_in(pods))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_an_outside_server_is_never_claimed() {
        for (address, pods, services, expected) in [
            ("10.96.0.10", "10.42.0.0/16", "10.96.0.0/16", true),
            ("10.43.0.10", "10.42.0.0/16", "10.96.0.0/16", true),
            ("10.43.0.10", "10.43.0.0/16", "10.96.0.0/16", false),
            ("192.168.1.1", "10.42.0.0/16", "10.43.0.0/16", false),
            ("fd00::53", "10.42.0.0/16", "10.43.0.0/16", false),
        ] {
            assert_eq!(
                may_claim(address.parse().unwrap(), &[pods.parse().unwrap()], &[services.parse().unwrap()]),
                expected,
                "{address} {pods}"
            );
        }
    }
}
