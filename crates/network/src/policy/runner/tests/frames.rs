//! Frames that iptables does not see, sent from a packet socket.

use std::io::Read;

use nix::libc;
use socket2::{Domain, Socket, Type};

use super::*;
use crate::load_balancer::socket::link_address;

const BROADCAST: [u8; 6] = [0xff; 6];
const SENDER: [u8; 6] = [2, 0, 0, 0, 0, 4];
const IPV4: [u8; 2] = [0x08, 0];
const VLAN_0: [u8; 4] = [0x81, 0, 0, 0];
/// An IPv4 header and an empty UDP datagram, from 10.42.0.4 to port 9 of 10.42.0.255.
const DATAGRAM: [u8; 28] = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x65, 0x7b, 10, 42, 0, 4, 10, 42, 0, 255, 0, 9, 0, 9, 0, 8, 0, 0];

fn packet_socket(netns: &Netns, link: &str) -> Socket {
    netns.enter(|| {
        let socket = Socket::new(Domain::PACKET, Type::RAW, None).unwrap();
        socket.bind(&link_address(nix::net::if_::if_nametoindex(link).unwrap(), libc::ETH_P_ALL as u16)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        socket
    })
}

/// Whether a broadcast with this content after its MAC addresses arrives at each of the links.
fn crosses(from: &Netns, content: &[u8], links: [(&Netns, &str); 2]) -> [bool; 2] {
    let receivers = links.map(|(netns, link)| packet_socket(netns, link));
    packet_socket(from, "eth0").send(&[&BROADCAST[..], &SENDER, content].concat()).unwrap();
    receivers.map(|mut receiver| {
        let mut frame = [0; 12];
        std::iter::from_fn(|| receiver.read(&mut frame).ok().map(|_| frame[6..] == SENDER)).any(|is_ours| is_ours)
    })
}

fn arp_request(sender: u8) -> Vec<u8> {
    [&[0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1][..], &SENDER, &[10, 42, 0, sender], &[0; 6], &[10, 42, 0, 99]].concat()
}

#[test]
fn the_bridge_passes_only_untagged_ip_and_honest_arp_while_there_is_a_policy() {
    let Some(node) = node() else { return };
    let (web, stranger) = (Sandbox::new(&node, 2), Sandbox::new(&node, 4));
    let (left, right) = (Netns::new().unwrap(), Netns::new().unwrap());
    node.connect("left", &left, "eth0");
    node.connect("right", &right, "eth0");
    node.sh("ip link add other up type bridge; ip link set left master other; ip link set right master other");
    let forbidden = [
        [&VLAN_0[..], &IPV4, &DATAGRAM].concat(),
        [&VLAN_0[..], &VLAN_0, &IPV4, &DATAGRAM].concat(),
        [&[0x88, 0xa8, 0, 7][..], &IPV4, &DATAGRAM].concat(),
        [&VLAN_0[..], &arp_request(4)].concat(),
        [&[0x88, 0xb5][..], &DATAGRAM].concat(),
        arp_request(1),
        arp_request(2),
    ];
    let passes = |content: &[u8]| crosses(&stranger.netns, content, [(&web.netns, "eth0"), (&node, "cni0")]);
    let all_pass = |expected: bool| forbidden.iter().for_each(|content| assert_eq!(passes(content), [expected; 2], "{content:x?}"));
    let reaches_host_on_port = || {
        let receiver = node.enter(|| UdpSocket::bind("0.0.0.0:9")).unwrap();
        let sender = packet_socket(&stranger.netns, "eth0");
        for group in 0..16 {
            sender.send(&[&[0x01, 0x80, 0xc2, 0, 0, group][..], &SENDER, &IPV4, &DATAGRAM].concat()).unwrap();
        }
        has_received(&receiver)
    };
    let kernel = || node.sh("ebtables-nft-save | grep TRICORN || true");
    node.sh("for link in all veth4; do echo 0 > /proc/sys/net/ipv4/conf/$link/rp_filter; done");
    node.block_on(async {
        all_pass(true);
        assert!(reaches_host_on_port());

        let deny = policy("shop", "p", 1, json!({"podSelector": {"matchLabels": {"app": "web"}}}));
        let pods = [pod("web", NODE, &["10.42.0.2", "fd42::2"]), pod("stranger", NODE, &["10.42.0.4", "fd42::4"])];
        let start = || Agent::start(DUAL_STACK, &lists(&[&deny]), &[&deny], &pods);
        start().attach("stranger", &stranger).await.unwrap();
        all_pass(false);
        assert!(!reaches_host_on_port());
        assert_eq!(passes(&arp_request(4)), [true; 2]);
        assert_eq!(web.reaches(&stranger), [true; 2]);
        assert_eq!(crosses(&left, &forbidden[0], [(&right, "eth0"), (&node, "other")]), [true; 2], "other bridges are left alone");

        let (before, agent) = (kernel(), start());
        agent.settle().await;
        assert_eq!(kernel(), before, "a restart changes nothing");

        node.sh("ebtables-nft -F");
        tokio::time::pause();
        tokio::time::advance(VERIFY_INTERVAL).await;
        tokio::time::resume();
        until(|| kernel() == before).await;

        agent.policies.remove(deny.clone());
        agent.settle().await;
        assert_eq!(kernel(), "");

        node.sh("ip link add odd+ master cni0 type veth peer name peer");
        agent.policies.apply(deny.clone());
        until(|| agent.readiness.problem().is_some_and(|problem| problem.contains("odd+"))).await;
        node.sh("ip link delete odd+");
        agent.settle().await;
        all_pass(false);

        drop(agent);
        crate::policy::cleanup().await.unwrap();
        assert_eq!(kernel(), "");
    });
}
