//! Reports the ports that the host listens on in an annotation of its Node, so that no Service is given one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use serde_json::json;
use tricorn_client::load_balancers::{LISTENING_PORTS, LOCAL_EXTERNAL_IPS, Port, PortRanges, Protocol, node_addresses};
use tricorn_client::{Informer, Objects};

use super::LoadBalancerConfig;
use crate::kernel::{sockets, sysctl};

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// An unconnected UDP socket on an ephemeral port is a client's, unless it stays for this long, as WireGuard's on 51820 does.
const EPHEMERAL_UDP_AGE: Duration = Duration::from_secs(60);
const DEFAULT_EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

/// Keeps the annotation current. It never returns.
pub(super) async fn report(config: &LoadBalancerConfig, nodes: &Informer<Node>, objects: &Objects) {
    let (mut ages, mut is_failing) = (Ages::default(), false);
    loop {
        if let Some(node) = nodes.named(&config.node_name) {
            let result = report_once(config, &node, objects, &mut ages).await;
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(error, "failed to report the listening ports; retrying");
            }
            is_failing = result.is_err();
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

pub(super) async fn withdraw(node_name: &str, objects: &Objects) {
    let patch = json!({"metadata": {"annotations": {LISTENING_PORTS: null, LOCAL_EXTERNAL_IPS: null}}});
    while objects.merge::<Node>(None, node_name, patch.clone()).await.is_err_and(|error| !error.is_not_found()) {
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

async fn report_once(config: &LoadBalancerConfig, node: &Node, objects: &Objects, ages: &mut Ages) -> Result<(), String> {
    let addresses: Vec<IpAddr> = node_addresses(node).map(|(_, address)| address).chain(config.node_addresses.iter().copied()).collect();
    let scanned = tokio::task::spawn_blocking(move || scan(&addresses).map(|open| (open, ephemeral_ports()))).await;
    let (open, ephemeral) = scanned
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| format!("list the sockets, which needs the kernel modules tcp_diag and udp_diag: {error}"))?;
    let reported = node.annotations().get(LISTENING_PORTS).and_then(|text| PortRanges::parse(text));
    let ports = PortRanges::covering(&ages.listeners(open, &ephemeral, reported.as_ref(), Instant::now()));
    let external = local_external_ips(node).map_err(|error| format!("list the host's addresses: {error}"))?;
    if reported.as_ref() != Some(&ports) || node.annotations().get(LOCAL_EXTERNAL_IPS) != external.as_ref() {
        let patch = json!({"metadata": {"annotations": {LISTENING_PORTS: ports.to_string(), LOCAL_EXTERNAL_IPS: external}}});
        objects.merge::<Node>(None, &config.node_name, patch).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The value of [`LOCAL_EXTERNAL_IPS`].
fn local_external_ips(node: &Node) -> nix::Result<Option<String>> {
    let mut local = Vec::new();
    for (_, external) in node_addresses(node).filter(|(kind, _)| *kind == "ExternalIP") {
        let ip = |address: SockaddrStorage| {
            address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip())).or(address.as_sockaddr_in6().map(|v6| v6.ip().into()))
        };
        if getifaddrs()?.any(|entry| entry.address.and_then(ip) == Some(external)) {
            local.push(external.to_string());
        }
    }
    Ok((!local.is_empty()).then(|| local.join(",")))
}

/// Since when each ephemeral UDP port has been open.
#[derive(Default)]
struct Ages(BTreeMap<Port, Instant>);

impl Ages {
    /// Removes clients' ports from `open`. One that is `reported` has proved itself before, perhaps to an earlier process.
    fn listeners(
        &mut self,
        mut open: BTreeSet<Port>,
        ephemeral: &RangeInclusive<u16>,
        reported: Option<&PortRanges>,
        now: Instant,
    ) -> BTreeSet<Port> {
        self.0.retain(|port, _| open.contains(port));
        open.retain(|&port| {
            let may_be_client = port.protocol == Protocol::Udp && ephemeral.contains(&port.number);
            !may_be_client
                || reported.is_some_and(|ports| ports.contains(port))
                || now - *self.0.entry(port).or_insert(now) >= EPHEMERAL_UDP_AGE
        });
        open
    }
}

fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = sysctl::read("net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    numbers.next().zip(numbers.next()).map_or(DEFAULT_EPHEMERAL_PORTS, |(first, last)| first..=last)
}

/// The ports on which a socket accepts packets to one of `addresses`. A socket on any other address, such as loopback or the cluster
/// DNS address, loses nothing to a Service.
fn scan(addresses: &[IpAddr]) -> io::Result<BTreeSet<Port>> {
    let mut open = Vec::new();
    for (protocol, listeners) in [(Protocol::Tcp, sockets::tcp_listeners()?), (Protocol::Udp, sockets::udp_listeners()?)] {
        open.extend(listeners.iter().map(|local| (local.ip(), Port { protocol, number: local.port() })));
    }
    match std::fs::read_to_string("/proc/thread-self/net/sctp/eps") {
        // The kernel has no SCTP.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        table => open.extend(table?.lines().filter_map(parse_sctp_endpoint).flatten()),
    }
    let is_exposed = |address: IpAddr| address.is_unspecified() || addresses.contains(&address);
    Ok(open.into_iter().filter(|(address, _)| is_exposed(address.to_canonical())).map(|(_, port)| port).collect())
}

/// The columns are `ENDPT SOCK STY SST HBKT LPORT UID INODE LADDRS`, and state 10 is listening.
fn parse_sctp_endpoint(line: &str) -> Option<Vec<(IpAddr, Port)>> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, _, _, "10", _, port, _, _, addresses @ ..] = columns.as_slice() else { return None };
    let port = Port { protocol: Protocol::Sctp, number: port.parse().ok()? };
    Some(addresses.iter().filter_map(|address| Some((address.parse().ok()?, port))).collect())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::testing::Netns;

    fn ports(text: &str) -> BTreeSet<Port> {
        text.split(' ').map(|port| Port::parse(port).unwrap()).collect()
    }

    #[test]
    fn only_listeners_on_the_nodes_addresses_are_found() {
        let Some(host) = Netns::new() else { return };
        host.sh("ip addr add 10.0.0.1/32 dev lo && ip addr add 10.43.0.10/32 dev lo && ip addr add fd00::1/128 dev lo nodad");
        let found = host.enter(|| {
            let tcp = ["0.0.0.0:22", "[::]:80", "10.0.0.1:81", "[fd00::1]:82", "[::ffff:10.0.0.1]:83", "127.0.0.1:84", "10.43.0.10:53"];
            let _listeners = tcp.map(|address| TcpListener::bind(address).unwrap());
            let _connection = TcpStream::connect("10.0.0.1:81").unwrap();
            let udp = ["0.0.0.0:123", "[fd00::1]:124", "10.43.0.10:53", "10.0.0.1:125"].map(|address| UdpSocket::bind(address).unwrap());
            udp[3].connect("10.0.0.1:123").unwrap();
            scan(&["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()]).unwrap()
        });
        assert_eq!(PortRanges::covering(&found).to_string(), "22/TCP,80-83/TCP,123-124/UDP");
    }

    #[test]
    fn an_external_address_counts_only_if_the_host_has_it() {
        let Some(host) = Netns::new() else { return };
        let addresses = ["198.51.100.1", "198.51.100.2", "2001:db8::1"].map(|address| json!({"type": "ExternalIP", "address": address}));
        let node: Node = serde_json::from_value(json!({"status": {"addresses": addresses}})).unwrap();
        assert_eq!(host.enter(|| local_external_ips(&node)), Ok(None));
        host.sh("ip addr add 198.51.100.2/32 dev lo; ip addr add 2001:db8::1/128 dev lo");
        assert_eq!(host.enter(|| local_external_ips(&node)).unwrap().unwrap(), "198.51.100.2,2001:db8::1");
    }

    #[test]
    fn an_ephemeral_udp_port_is_reported_only_if_it_stays_open() {
        let (start, range, mut ages) = (Instant::now(), DEFAULT_EPHEMERAL_PORTS, Ages::default());
        assert_eq!(ages.listeners(ports("53/UDP 40000/TCP 40000/UDP 51820/UDP"), &range, None, start), ports("53/UDP 40000/TCP"));
        assert_eq!(ages.listeners(ports("40001/UDP 51820/UDP"), &range, None, start + EPHEMERAL_UDP_AGE), ports("51820/UDP"));
        let reported = PortRanges::parse("51820/UDP");
        assert_eq!(Ages::default().listeners(ports("40001/UDP 51820/UDP"), &range, reported.as_ref(), start), ports("51820/UDP"));
    }

    #[test]
    fn the_annotation_stays_short_and_loses_no_port() {
        let open: BTreeSet<Port> = (1..=u16::MAX).step_by(2).map(|number| Port { protocol: Protocol::Udp, number }).collect();
        let text = PortRanges::covering(&open).to_string();
        let parsed = PortRanges::parse(&text).unwrap();
        assert!(text.len() < 10_000 && open.iter().step_by(97).chain(open.last()).all(|port| parsed.contains(*port)));
        assert!(!parsed.contains(Port::parse("2/UDP").unwrap()) && !parsed.contains(Port::parse("1/TCP").unwrap()));
        assert_eq!(PortRanges::parse(""), Some(PortRanges::default()));
    }

    #[test]
    fn sctp_endpoints_are_parsed() {
        let port = Port::parse("3868/SCTP").unwrap();
        let found = parse_sctp_endpoint("ffff88017e0a0200 ffff880299f7fa00 2   10  29   3868     0 223364 10.0.0.1 10.0.0.2 ");
        assert_eq!(found, Some(vec![("10.0.0.1".parse().unwrap(), port), ("10.0.0.2".parse().unwrap(), port)]));
        assert_eq!(parse_sctp_endpoint(" ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS"), None);
    }
}
