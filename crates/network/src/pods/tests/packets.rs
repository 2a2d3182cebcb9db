//! Real packets between pods and hosts.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use socket2::{Domain, Socket, Type};

use super::lab::{DNS, DUAL_STACK, IPV4, IPV6, Lab, Pod, ROUTERS, TIMEOUT, connect, source, udp, words};
use crate::pods::{TUNNEL_PORT, tunnel};
use crate::testing::Netns;

const TRANSFER_BYTES: usize = 50_000_000;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Starts a pod on each host. Each pod and each host must reach every pod in each family, and pods must keep their addresses.
fn assert_all_connected(lab: &Lab) -> Vec<Pod> {
    let pods: Vec<Pod> = lab.hosts.iter().map(|host| host.add_pod()).collect();
    for (number, (client, host)) in pods.iter().zip(&lab.hosts).enumerate() {
        for (server_number, server) in pods.iter().enumerate() {
            assert_eq!(server.addresses.len(), host.config.cluster_ranges.len());
            for (own, &address) in client.addresses.iter().zip(&server.addresses) {
                source(&host.netns, &server.netns, address);
                if number != server_number {
                    assert_eq!(source(&client.netns, &server.netns, address), *own);
                }
            }
        }
    }
    pods
}

fn tunnels(netns: &Netns) -> String {
    words(netns, "ip -brief link show type vxlan | cut -d ' ' -f 1 | sort")
}

#[test]
fn dual_stack_pods_reach_each_other_on_one_link_and_across_routers() {
    let Some(mut lab) = Lab::new(DUAL_STACK, 1500, 1500) else { return };
    lab.add_host(0, "192.0.2.10/24 2001:db8:a::10/64");
    lab.add_host(0, "192.0.2.11/24 2001:db8:a::11/64");
    lab.sync();
    assert_eq!(tunnels(&lab.hosts[0].netns), "");
    lab.add_host(1, "2001:db8:b::12/64 198.51.100.12/24");
    lab.sync();
    let (near, far) = (&lab.hosts[0], &lab.hosts[2]);
    assert_eq!(
        words(&near.netns, "ip route show proto 184"),
        "10.42.1.0/24 via 192.0.2.11 dev eth0 10.42.2.0/24 via 10.42.2.0 dev tricorn-vx4 onlink"
    );
    let pods = assert_all_connected(&lab);

    for (family, &own) in near.config.node_addresses.iter().enumerate() {
        assert_eq!(source(&pods[0].netns, &lab.routers[1], ip(ROUTERS[1][family])), own, "leaving the cluster");
        assert_eq!(source(&pods[0].netns, &far.netns, far.config.node_addresses[1 - family]), own, "to another node");

        // A process that binds the node's address would get its replies outside the tunnel.
        let listener = pods[2].netns.enter(|| TcpListener::bind((pods[2].addresses[family], 0)).unwrap());
        let address = listener.local_addr().unwrap();
        let socket = near.netns.enter(|| Socket::new(Domain::for_address(address), Type::STREAM, None).unwrap());
        socket.bind(&SocketAddr::new(own, 0).into()).unwrap();
        socket.connect_timeout(&address.into(), TIMEOUT).unwrap();
    }
    let server = udp(&near.netns, ip(DNS), 53);
    udp(&pods[0].netns, pods[0].addresses[0], 0).send_to(b"query", (ip(DNS), 53)).unwrap();
    assert_eq!(server.recv(&mut [0; 16]).unwrap(), 5);
    assert_eq!(words(&near.netns, &format!("conntrack -L -p udp --dport {TUNNEL_PORT} 2> /dev/null")), "");
}

#[test]
fn nodes_with_different_masks_or_families_agree_on_a_path() {
    let Some(mut lab) = Lab::new(DUAL_STACK, 1500, 1500) else { return };
    lab.add_host(0, "192.0.2.10/24 2001:db8:a::10/64");
    lab.add_host(0, "192.0.2.11/32 2001:db8:a::11/128");
    lab.add_host(0, "192.0.2.12/24");
    lab.sync();
    assert_all_connected(&lab);
}

#[test]
fn pods_of_either_family_cross_a_tunnel_over_ipv6() {
    for ranges in [IPV6, DUAL_STACK] {
        let Some(mut lab) = Lab::new(ranges, 1500, 1500) else { return };
        lab.add_host(0, "2001:db8:a::10/64");
        lab.add_host(1, "2001:db8:b::11/64");
        lab.sync();
        assert_all_connected(&lab);
        assert_eq!(tunnels(&lab.hosts[0].netns), "tricorn-vx6");
    }
}

#[test]
fn a_pod_starts_without_waiting_for_duplicate_address_detection_and_keeps_its_gateway() {
    let Some(mut lab) = Lab::new(IPV6, 1500, 1500) else { return };
    lab.add_host(0, "2001:db8:a::10/64");
    lab.sync();
    let host = &lab.hosts[0];
    let mac = || words(&host.netns, "ip -brief link show cni0 | grep -o '..:..:..:..:..:..'");
    let (before, pod) = (mac(), host.add_pod());
    assert_eq!(words(&host.netns, "ip -6 address show dev cni0 scope global tentative"), "");
    assert_eq!(words(&pod.netns, "ip -6 address show scope global tentative"), "");
    assert!(words(&pod.netns, "ip link show eth0").contains("mtu 1430"));
    assert_eq!(mac(), before);
}

/// Sends 50 MB between two pods across the tunnel while all ICMP errors are dropped, and returns how many packets arrived in fragments.
fn transfer(lab: &mut Lab, pod_mtu: Option<u32>) -> u64 {
    lab.sync();
    let start = |number: usize| lab.hosts[number].add_pod_with(|plugin| plugin["mtu"] = pod_mtu.map_or(plugin["mtu"].clone(), Into::into));
    let pods = [start(0), start(1)];
    for netns in lab.routers.iter().chain(lab.hosts.iter().map(|host| &host.netns)) {
        netns.sh("for chain in PREROUTING OUTPUT; do
                    iptables -w -t raw -I $chain -p icmp -j DROP; ip6tables -w -t raw -I $chain -p ipv6-icmp --icmpv6-type 2 -j DROP
                  done");
    }
    let (mut sender, mut receiver) = connect(&pods[0].netns, &pods[1].netns, pods[1].addresses[0]);
    sender.set_write_timeout(Some(TIMEOUT)).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (sent, mut received) = ((0..=250).collect::<Vec<u8>>().repeat(TRANSFER_BYTES.div_ceil(251)), Vec::new());
    std::thread::scope(|scope| {
        let sent = &sent;
        scope.spawn(move || sender.write_all(sent).unwrap());
        receiver.read_to_end(&mut received).unwrap();
    });
    assert!(received == sent, "received {} bytes", received.len());
    let counters = words(&lab.hosts[1].netns, "nstat -asz IpReasmOKs Ip6ReasmOKs | tail -n 2 | tr -s ' ' | cut -d ' ' -f 2");
    counters.split(' ').map(|count| count.parse::<u64>().unwrap()).sum()
}

fn two_subnets(ranges: &str, link_mtu: u32, transit_mtu: u32) -> Option<Lab> {
    let mut lab = Lab::new(ranges, link_mtu, transit_mtu)?;
    lab.add_host(0, "192.0.2.10/24");
    lab.add_host(1, "198.51.100.11/24");
    Some(lab)
}

#[test]
fn a_transfer_without_icmp_fits_links_of_1400_bytes() {
    let Some(mut lab) = two_subnets(IPV4, 1400, 1400) else { return };
    assert_eq!(transfer(&mut lab, None), 0);
}

#[test]
fn a_transfer_without_icmp_fits_a_tunnel_over_ipv6() {
    let Some(mut lab) = Lab::new(IPV6, 1400, 1400) else { return };
    lab.add_host(0, "2001:db8:a::10/64");
    lab.add_host(1, "2001:db8:b::11/64");
    assert_eq!(transfer(&mut lab, None), 0);
}

#[test]
fn a_transfer_without_icmp_is_fragmented_by_a_router_with_a_smaller_mtu() {
    let Some(mut lab) = two_subnets(IPV4, 1500, 1400) else { return };
    assert!(transfer(&mut lab, None) > (TRANSFER_BYTES / 1500) as u64);
}

#[test]
fn a_transfer_without_icmp_works_between_pods_that_started_with_a_larger_mtu() {
    for ranges in [IPV4, IPV6] {
        let Some(mut lab) = two_subnets(ranges, 1400, 1400) else { return };
        assert_eq!(transfer(&mut lab, Some(1500)), 0);
    }
}

/// The payload of a VXLAN packet for the node at `node`, with a UDP datagram of one byte to port 9 of `pod`.
fn vxlan_packet(node: IpAddr, from: Ipv4Addr, pod: Ipv4Addr, byte: u8) -> Vec<u8> {
    let mut header = [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..], &from.octets(), &pod.octets()].concat();
    let sum: u32 = header.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    header[10..12].copy_from_slice(&(!((sum + (sum >> 16)) as u16)).to_be_bytes());
    [&[8, 0, 0, 0, 0, 0, 184, 0][..], &tunnel::mac(node), &[2, 0, 0, 0, 0, 1, 8, 0], &header, &[0, 9, 0, 9, 0, 9, 0, 0, byte]].concat()
}

#[test]
fn only_nodes_send_to_the_tunnel() {
    let Some(mut lab) = two_subnets(IPV4, 1500, 1500) else { return };
    lab.sync();
    let pods = assert_all_connected(&lab);
    let (near, far, IpAddr::V4(target)) = (&lab.hosts[0], &lab.hosts[1], pods[1].addresses[0]) else { unreachable!() };
    let (node, receiver) = (far.config.node_addresses[0], udp(&pods[1].netns, target.into(), 9));
    // The guard must hold on a host without a firewall, and against a node port whose endpoint is the tunnel.
    far.netns.sh(&format!(
        "iptables -w -I INPUT -j ACCEPT
         iptables -w -t nat -A PREROUTING -p udp --dport 30000 -j DNAT --to-destination {node}:{TUNNEL_PORT}"
    ));
    let send = |netns: &Netns, to: IpAddr, port: u16, byte: u8| {
        let packet = vxlan_packet(node, Ipv4Addr::new(10, 42, 0, 77), target, byte);
        udp(netns, Ipv4Addr::UNSPECIFIED.into(), 0).send_to(&packet, (to, port)).unwrap();
    };
    send(&pods[0].netns, node, TUNNEL_PORT, 1);
    send(&pods[0].netns, node, 30000, 2);
    send(&pods[0].netns, ip("10.42.1.1"), TUNNEL_PORT, 3);
    send(&pods[1].netns, node, TUNNEL_PORT, 4);
    send(&lab.routers[1], node, TUNNEL_PORT, 5);
    send(&near.netns, node, TUNNEL_PORT, 6);
    let mut byte = [0];
    receiver.recv(&mut byte).unwrap();
    assert_eq!(byte, [6]);
    let dropped = |netns| words(netns, "iptables-save -c -t mangle | grep 'only nodes' | grep -v '^.0:' | cut -d : -f 1");
    assert_eq!((dropped(&near.netns).as_str(), dropped(&far.netns).as_str()), ("[1", "[4"));
}
