//! The ebtables rules of the bridges: partitions and the ICMP filter.
//!
//! A frame between two hosts of one subnet passes FORWARD. A routed packet passes INPUT on the sender's bridge and OUTPUT on the receiver's.

use std::net::IpAddr;

use super::Cut;
use crate::state::HostRecord;

/// The ICMPv6 types of neighbour solicitations and advertisements, without which IPv6 does not work.
const NEIGHBOUR_DISCOVERY: &str = "135:136";

/// The whole filter table, as `ebtables-restore` reads it.
pub(super) fn table(cuts: &[Cut], hosts: &[HostRecord], filter_icmp: bool) -> String {
    let mut dropped = Vec::new();
    for Cut { host, peer, one_way } in cuts {
        match peer {
            Some(peer) => dropped.extend(between(host, peer, hosts)),
            None => dropped.extend([format!("FORWARD -i {host}"), format!("INPUT -i {host}")]),
        }
        match peer {
            _ if *one_way => {}
            Some(peer) => dropped.extend(between(peer, host, hosts)),
            None => dropped.extend([format!("FORWARD -o {host}"), format!("OUTPUT -o {host}")]),
        }
    }
    let mut rules: Vec<String> = dropped.iter().map(|packets| format!("-A {packets} -j DROP\n")).collect();
    if filter_icmp {
        for chain in ["INPUT", "FORWARD", "OUTPUT"] {
            rules.push(format!("-A {chain} -p IPv4 --ip-proto icmp -j DROP\n"));
            rules.push(format!("-A {chain} -p IPv6 --ip6-proto ipv6-icmp --ip6-icmp-type {NEIGHBOUR_DISCOVERY} -j ACCEPT\n"));
            rules.push(format!("-A {chain} -p IPv6 --ip6-proto ipv6-icmp -j DROP\n"));
        }
    }
    format!("*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n{}", rules.concat())
}

/// The chains and matches for the packets from one host to another. No chain sees both ports of a routed packet, so an address stands in for
/// one of them. Matching at both ends also catches packets from or to a load balancer's address.
fn between(from: &str, to: &str, hosts: &[HostRecord]) -> Vec<String> {
    let find = |name: &str| hosts.iter().find(|host| host.name == name);
    match (find(from), find(to)) {
        (Some(sender), Some(receiver)) if sender.link != receiver.link => {
            let sent = receiver.addresses().into_iter().map(|address| format!("INPUT -i {from} {}", address_match("dst", address)));
            let received = sender.addresses().into_iter().map(|address| format!("OUTPUT -o {to} {}", address_match("src", address)));
            sent.chain(received).collect()
        }
        _ => vec![format!("FORWARD -i {from} -o {to}")],
    }
}

fn address_match(end: &str, address: IpAddr) -> String {
    if address.is_ipv4() { format!("-p IPv4 --ip-{end} {address}") } else { format!("-p IPv6 --ip6-{end} {address}") }
}
