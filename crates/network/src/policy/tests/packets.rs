//! Sends a sample of the drawn connections through real rules: one node with its pods on a bridge, and one namespace for all other hosts.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use socket2::{Domain, SockAddr, Socket, Type};
use tricorn_meta::IpFamily::{self, V4, V6};

use super::advance;
use super::draw::PORTS;
use super::world::{Host, Probe, SLOTS, World};
use crate::BRIDGE;
use crate::kernel::iptables::Backend;
use crate::policy::explain::Protocol;
use crate::policy::writer::Writer;
use crate::testing::Netns;

const NODE: usize = 0;
const ROUNDS: usize = 3;
const PROBES_PER_ROUND: usize = 150;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Each probe has a source port of its own, which names it and keeps it out of the tracked connections of the others.
const FIRST_SOURCE_PORT: u16 = 10_000;
const SCTP: i32 = 132;

struct Testbed {
    /// The pods, the node, and the other hosts.
    namespaces: Vec<Netns>,
    _listeners: Vec<Socket>,
    receivers: Vec<Socket>,
    /// The source ports of the probes that have arrived.
    arrived: BTreeSet<u16>,
    next_port: u16,
}

fn namespace_of(host: Host) -> usize {
    match host {
        Host::Pod { node: NODE, slot } => slot,
        Host::Node(NODE) | Host::Dns => SLOTS,
        _ => SLOTS + 1,
    }
}

fn socket(family: IpFamily, protocol: Protocol) -> Socket {
    let domain = if family == V4 { Domain::IPV4 } else { Domain::IPV6 };
    let socket = match protocol {
        Protocol::Tcp => Socket::new(domain, Type::STREAM, None),
        Protocol::Udp => Socket::new(domain, Type::DGRAM, None),
        // Not every kernel has SCTP sockets.
        Protocol::Sctp => Socket::new(domain, Type::RAW, Some(SCTP.into())),
    };
    let socket = socket.unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

/// A socket on `port` of all addresses of both families.
fn bound(protocol: Protocol, port: u16) -> Socket {
    let socket = socket(V6, protocol);
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into()).unwrap();
    socket
}

fn send(probe: &Probe, source_port: u16) -> Socket {
    let socket = socket(probe.family, probe.protocol);
    let is_raw = probe.protocol == Protocol::Sctp;
    let end = |host: Host, port: u16| SockAddr::from(SocketAddr::new(host.address(probe.family), if is_raw { 0 } else { port }));
    socket.bind(&end(probe.from, source_port)).unwrap();
    if probe.protocol == Protocol::Tcp {
        // The handshake goes on in the background.
        let _ = socket.connect(&end(probe.to, probe.port));
    } else {
        // The common header of SCTP. The last field repeats the source port, for the receiver.
        let packet = [source_port, probe.port, 0, 0, 0, source_port].map(u16::to_be_bytes);
        socket.send_to(packet.as_flattened(), &end(probe.to, probe.port)).unwrap();
    }
    socket
}

impl Testbed {
    fn new(backend: Backend) -> Option<Self> {
        let create = |index| if index == SLOTS { Netns::with_backend(backend) } else { Netns::new() };
        let namespaces: Vec<_> = (0..SLOTS + 2).map(create).collect::<Option<_>>()?;
        let (node, others) = (&namespaces[SLOTS], &namespaces[SLOTS + 1]);
        let join = |netns: &Netns, link: &str, [v4, v6]: [&str; 2], [gateway_v4, gateway_v6]: [&str; 2]| {
            netns.sh(&format!(
                "ip address add {v4}/24 dev {link}; ip address add {v6}/64 dev {link}
                 ip route add default via {gateway_v4}; ip route add default via {gateway_v6}"
            ));
        };
        node.sh(&format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
             ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge; ip link set {BRIDGE} up
             ip address add 10.42.0.1/24 dev {BRIDGE}; ip address add fd42::1/64 dev {BRIDGE}"
        ));
        node.connect("uplink", others, "eth0");
        let (near, far) = (["198.51.100.1", "fd51::1"], ["198.51.100.2", "fd51::2"]);
        join(node, "uplink", near, far);
        join(others, "eth0", far, near);
        for host in Host::all() {
            let (netns, [v4, v6]) = (&namespaces[namespace_of(host)], [V4, V6].map(|family| host.address(family).to_string()));
            if let Some(port) = host.bridge_port(NODE) {
                node.connect(&port, netns, "eth0");
                node.sh(&format!("ip link set {port} master {BRIDGE}"));
                join(netns, "eth0", [&v4, &v6], ["10.42.0.1", "fd42::1"]);
            } else {
                netns.sh(&format!("ip address add {v4} dev lo; ip address add {v6} dev lo"));
            }
        }
        let (mut listeners, mut receivers) = (Vec::new(), Vec::new());
        for netns in &namespaces {
            netns.enter(|| {
                listeners.extend(PORTS.map(|port| bound(Protocol::Tcp, port)));
                receivers.extend(PORTS.map(|port| bound(Protocol::Udp, port)));
                receivers.extend([V4, V6].map(|family| socket(family, Protocol::Sctp)));
            });
        }
        listeners.iter().for_each(|listener| listener.listen(1024).unwrap());
        Some(Self { namespaces, _listeners: listeners, receivers, arrived: BTreeSet::new(), next_port: FIRST_SOURCE_PORT })
    }

    /// Sends the probes, and returns which have arrived once all that are `expected` have.
    fn exchange(&mut self, probes: &[Probe], expected: &[bool]) -> Vec<bool> {
        let ports = self.next_port..self.next_port + u16::try_from(probes.len()).unwrap();
        self.next_port = ports.end;
        // Those that must be dropped go first, so that they have had the most time when the others have arrived.
        let mut senders = Vec::new();
        for (is_expected, (index, netns)) in
            [false, true].into_iter().flat_map(|turn| std::iter::repeat(turn).zip(self.namespaces.iter().enumerate()))
        {
            let all = probes.iter().zip(expected).zip(ports.clone());
            let own = all.filter(|((probe, expected), _)| namespace_of(probe.from) == index && **expected == is_expected);
            netns.enter(|| senders.extend(own.map(|((probe, _), port)| (port, send(probe, port)))));
        }
        let started = Instant::now();
        loop {
            // Only a TCP socket that has completed its handshake has a peer.
            self.arrived.extend(senders.iter().filter(|(_, socket)| socket.peer_addr().is_ok()).map(|(port, _)| *port));
            for mut receiver in &self.receivers {
                let mut packet = [0; 64];
                while let Ok(length) = receiver.read(&mut packet) {
                    self.arrived.insert(u16::from_be_bytes([packet[length - 2], packet[length - 1]]));
                }
            }
            let arrived: Vec<bool> = ports.clone().map(|port| self.arrived.contains(&port)).collect();
            if arrived.iter().zip(expected).all(|(arrived, expected)| *arrived || !expected) || started.elapsed() > TIMEOUT {
                return arrived;
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
}

fn assert_agreement(backend: Backend, seeds: Range<u64>) {
    let Some(mut testbed) = Testbed::new(backend) else { return };
    let mut seen = BTreeSet::new();
    for seed in seeds {
        // Each cluster takes over the rules and sets of the one before.
        let (mut world, mut writer) = (World::new(seed, &[V4, V6]), Writer::default());
        for round in 0..ROUNDS {
            if advance(&mut world) {
                writer = Writer::default();
            }
            testbed.namespaces[SLOTS].block_on(writer.write(world.compilers[NODE].take_steps())).unwrap();
            let touches_node = |probe: &Probe| probe.from.bridge_port(NODE).or(probe.to.bridge_port(NODE)).is_some();
            let mut probes: Vec<_> = std::iter::repeat_with(|| world.probe()).filter(touches_node).take(PROBES_PER_ROUND).collect();
            // The node reaches a closed address, but the answer is dropped as forged.
            probes.retain(|probe| probe.from != Host::Node(NODE) || world.pods.contains_key(&probe.to));
            let expected: Vec<_> = probes.iter().map(|probe| world.must_pass(NODE, probe, &world.evaluate(probe))).collect();
            for ((probe, expected), arrived) in probes.iter().zip(&expected).zip(testbed.exchange(&probes, &expected)) {
                assert_eq!(arrived, *expected, "seed {seed}, round {round}: {}{}", world.evaluate(probe), world.describe(probe));
                seen.insert((probe.family, probe.protocol.as_str(), arrived));
            }
        }
    }
    assert_eq!(seen.len(), 12, "each family and protocol must both pass and be dropped: {seen:?}");
    assert!(testbed.namespaces[SLOTS].sh(&format!("iptables-{backend}-save")).contains("TRICORN-NP"));
}

#[test]
fn real_packets_agree_with_the_evaluator_on_nft() {
    assert_agreement(Backend::Nft, 0..4);
}

#[test]
fn real_packets_agree_with_the_evaluator_on_legacy() {
    assert_agreement(Backend::Legacy, 4..8);
}
