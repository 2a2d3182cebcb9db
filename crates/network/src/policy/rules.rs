//! The chains, and the rules that do not come from a policy.
//!
//! Allowed traffic returns to the built-in chain, so that Service source ranges and the host's firewall still apply.

use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use super::pod::Endpoint;
use super::spec::Direction;
use crate::BRIDGE;
use crate::kernel::iptables::{Jump, Owner, Position, Ruleset, Table};

/// Checks both ends of forwarded and bridged connections, after Services have translated the destination.
pub const FORWARD: &str = "TRICORN-NP-FORWARD";
/// Checks connections from pods to their node.
pub const INPUT: &str = "TRICORN-NP-INPUT";
/// Drops packets with a forged source. It is in the raw table, so that they cannot pass as part of an established connection.
pub const SOURCE: &str = "TRICORN-NP-SOURCE";

const DROP_INGRESS: &str = "TRICORN-NP-DROP-INGRESS";
const DROP_EGRESS: &str = "TRICORN-NP-DROP-EGRESS";
const DROP_FORGED: &str = "TRICORN-NP-DROP-FORGED";

/// The chains that drop packets. Rewriting a chain resets its counters, so they are chains of their own that never change.
pub const DROP_CHAINS: [(Table, &str, Direction); 3] = [
    (Table::Filter, DROP_INGRESS, Direction::Ingress),
    (Table::Filter, DROP_EGRESS, Direction::Egress),
    (Table::Raw, DROP_FORGED, Direction::Egress),
];

pub const OWNER: Owner = Owner {
    jumps: &[
        Jump { table: Table::Filter, from: "FORWARD", matches: "", to: FORWARD, position: Position::Policy },
        Jump { table: Table::Filter, from: "INPUT", matches: "-i cni0", to: INPUT, position: Position::Policy },
        Jump { table: Table::Raw, from: "PREROUTING", matches: "-i cni0", to: SOURCE, position: Position::Policy },
    ],
    owns: |chain| chain.starts_with("TRICORN-NP"),
};

/// Neighbour solicitations and advertisements, router solicitations, and the multicast listener reports that they depend on.
const NEIGHBOUR_DISCOVERY: [u8; 5] = [135, 136, 133, 131, 143];

/// The chain that returns if a connection is allowed in one direction.
pub fn chain_of(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "TRICORN-NP-INGRESS",
        Direction::Egress => "TRICORN-NP-EGRESS",
    }
}

/// The last rule of that chain.
pub fn drop_rule(direction: Direction) -> String {
    format!("-j {}", if direction == Direction::Ingress { DROP_INGRESS } else { DROP_EGRESS })
}

/// Every chain. Those of the two directions and [`SOURCE`] are empty.
pub fn skeleton(family: IpFamily) -> Ruleset {
    let (mut rules, ingress, egress) = (Ruleset::default(), chain_of(Direction::Ingress), chain_of(Direction::Egress));
    for (chain, on_link) in [(FORWARD, format!("-i {BRIDGE} -o {BRIDGE}")), (INPUT, format!("-i {BRIDGE}"))] {
        rules.rule(Table::Filter, chain, "-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN");
        for kind in NEIGHBOUR_DISCOVERY.iter().filter(|_| family == IpFamily::V6) {
            rules.rule(Table::Filter, chain, format!("{on_link} -p ipv6-icmp -m icmp6 --icmpv6-type {kind} -j RETURN"));
        }
    }
    rules.rule(Table::Filter, FORWARD, format!("-i {BRIDGE} -j {egress}"));
    rules.rule(Table::Filter, FORWARD, format!("-o {BRIDGE} -j {ingress}"));
    rules.rule(Table::Filter, INPUT, format!("-j {egress}"));
    for (table, chain) in [(Table::Filter, ingress), (Table::Filter, egress), (Table::Raw, SOURCE)] {
        rules.chain(table, chain);
    }
    for (table, chain, _) in DROP_CHAINS {
        rules.rule(table, chain, "-j DROP");
    }
    rules
}

/// The rules of [`SOURCE`], which bind each local address to its bridge port. iptables cannot match a bridge port in an IP set.
pub fn source_rules<'a>(family: IpFamily, local: impl Iterator<Item = (IpAddr, &'a Endpoint)>) -> Vec<String> {
    let bind = |(address, endpoint): (IpAddr, &Endpoint)| match &endpoint.bridge_port {
        Some(port) => format!("-s {} -m physdev --physdev-in {port} -j RETURN", IpNet::from(address)),
        None => format!("-s {} -j RETURN", IpNet::from(address)),
    };
    let mut rules: Vec<String> = local.filter(|(address, _)| IpFamily::of(*address) == family).map(bind).collect();
    if family == IpFamily::V6 {
        // Neighbour discovery needs these. No pod set holds them, so they gain nothing in the filter table.
        rules.extend(["-s fe80::/10 -j RETURN", "-s ::/128 -j RETURN"].map(String::from));
    }
    rules.push(format!("-j {DROP_FORGED}"));
    rules
}

/// The address and the bridge port in a rule of [`SOURCE`] that has both.
pub fn parse_source_rule(rule: &str) -> Option<(IpAddr, String)> {
    let value_of = |option: &str| rule.split_whitespace().skip_while(|word| *word != option).nth(1);
    Some((value_of("-s")?.parse::<IpNet>().ok()?.addr(), value_of("--physdev-in")?.to_owned()))
}
