//! Deletes the conntrack entries of UDP flows that do not lead to a serving endpoint. UDP has no close, so they would stay broken.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tricorn_client::load_balancers::{Port, Protocol};
use tricorn_meta::IpFamily;
use tricorn_network::kernel::conntrack;
use tricorn_network::{Error, Result};

use crate::services::Frontend;

const UDP: u8 = 17;

/// The serving endpoints of each Service that has a frontend. A frontend that was removed has no Service.
pub(crate) type UdpFrontends = BTreeMap<Frontend, Vec<Arc<BTreeSet<SocketAddr>>>>;

/// Deletes the stale flows to `frontends`, and returns how many there were.
pub(crate) async fn delete_stale_flows(family: IpFamily, frontends: UdpFrontends) -> Result<usize> {
    let has_node_ports = frontends.keys().any(|frontend| frontend.address.is_none());
    let local = if has_node_ports { local_addresses()? } else { BTreeSet::new() };
    conntrack::delete_where(family, Some(UDP), move |flow| is_stale(&frontends, &local, flow.original.destination, flow.reply.source)).await
}

/// Whether a flow that was sent to `destination`, and is answered by `backend`, must start again.
fn is_stale(frontends: &UdpFrontends, local: &BTreeSet<IpAddr>, destination: SocketAddr, backend: SocketAddr) -> bool {
    let port = Port { protocol: Protocol::Udp, number: destination.port() };
    let at_address = frontends.get(&Frontend { address: Some(destination.ip()), port });
    let node_port = frontends.get(&Frontend { address: None, port }).filter(|_| local.contains(&destination.ip()));
    let Some(services) = at_address.or(node_port) else { return false };
    // A flow without DNAT started before the rules. It is better off only if there is an endpoint now.
    let can_change = backend != destination || services.iter().any(|endpoints| !endpoints.is_empty());
    can_change && !services.iter().any(|endpoints| endpoints.contains(&backend))
}

/// The addresses at which node ports are translated.
fn local_addresses() -> Result<BTreeSet<IpAddr>> {
    let links = nix::ifaddrs::getifaddrs().map_err(|errno| Error::Io { operation: "list addresses".to_owned(), source: errno.into() })?;
    let addresses = links.filter_map(|link| {
        let address = link.address?;
        address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip())).or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
    });
    Ok(addresses.filter(|address| !address.is_loopback()).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_flow_is_stale_if_it_is_for_a_frontend_and_leads_to_no_serving_endpoint() {
        let frontend = |address: &str, number| Frontend { address: address.parse().ok(), port: Port { protocol: Protocol::Udp, number } };
        let serving = vec![Arc::new(BTreeSet::from(["10.42.0.2:53".parse().unwrap()]))];
        let frontends = UdpFrontends::from([
            (frontend("10.43.0.5", 53), serving.clone()),
            (frontend("any", 30053), serving),
            (frontend("10.43.0.6", 53), Vec::new()),
        ]);
        let local = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        for (destination, backend, stale) in [
            ("10.43.0.5:53", "10.42.0.2:53", false),
            ("10.43.0.5:53", "10.42.0.2:54", true),
            ("10.43.0.5:53", "10.43.0.5:53", true),
            ("10.43.0.5:54", "10.42.0.3:54", false),
            ("10.43.0.6:53", "10.42.0.2:53", true),
            ("10.43.0.6:53", "10.43.0.6:53", false),
            ("192.0.2.1:30053", "10.42.0.2:53", false),
            ("192.0.2.1:30053", "192.0.2.1:30053", true),
            ("192.0.2.2:30053", "192.0.2.2:30053", false),
        ] {
            assert_eq!(
                is_stale(&frontends, &local, destination.parse().unwrap(), backend.parse().unwrap()),
                stale,
                "{destination} {backend}"
            );
        }
    }
}
