//! Compiles the active policies to rules, and to the definitions of the sets that the rules refer to. No pod appears in the result.
//!
//! Each direction has one chain. It returns for pods that no policy isolates, then for whatever a policy allows, and drops the rest.
//! An address that belongs to no known pod is in no set, so it is dropped too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use super::PolicyConfig;
use super::pod::{Endpoint, Labels, PodInfo, Protocol};
use super::rules::{chain_of, drop_rule, skeleton};
use super::sets::{Contents, Definition, Pods};
use super::spec::{Direction, Peers, Policy, Ports, Rule, Selector};
use crate::kernel::iptables::{Ruleset, Table, comment};

/// Where other distributions run their DNS pods.
pub const DNS_NAMESPACE: &str = "kube-system";
const DNS_PORT: u16 = 53;
/// A multiport match takes 15 numbers, and a range is two.
const RANGES_PER_RULE: usize = 7;

/// The rules of each family, and the sets by name.
#[derive(Default)]
pub struct Compiled {
    pub rules: BTreeMap<IpFamily, Ruleset>,
    pub sets: BTreeMap<String, Definition>,
}

pub fn compile(config: &PolicyConfig, active: &[&Policy], dns_namespace_labels: Option<Arc<Labels>>) -> Compiled {
    let (mut compiled, dns_pod) = (Compiled::default(), dns_pod(dns_namespace_labels));
    for family in IpFamily::ALL {
        let range = config.range(family);
        if range.is_none() && active.is_empty() {
            compiled.rules.insert(family, Ruleset::default());
            continue;
        }
        let dns_address = config.dns_address.filter(|address| IpFamily::of(*address) == family);
        let mut rules = skeleton(family);
        for direction in [Direction::Ingress, Direction::Egress] {
            let isolating: Vec<&Policy> = active.iter().copied().filter(|policy| policy.rules.contains_key(&direction)).collect();
            let mut chain = Chain { family, direction, rules: rules.chain(Table::Filter, chain_of(direction)), sets: &mut compiled.sets };
            match range {
                Some(range) => chain.fill(range, &isolating, dns_address.map(|address| (address, &dns_pod))),
                // Pods have no address of this family, but they can reach each other by link-local addresses and broadcasts.
                None => chain.rules.extend((!isolating.is_empty()).then(|| drop_rule(direction))),
            }
        }
        compiled.rules.insert(family, rules);
    }
    compiled
}

/// The pod that policies written for CoreDNS expect. The agent's DNS server stands in for it.
fn dns_pod(namespace_labels: Option<Arc<Labels>>) -> Endpoint {
    let pod = PodInfo {
        namespace: DNS_NAMESPACE.to_owned(),
        labels: Labels::from([("k8s-app".to_owned(), "kube-dns".to_owned())]),
        ports: vec![((Protocol::Udp, "dns".to_owned()), DNS_PORT), ((Protocol::Tcp, "dns-tcp".to_owned()), DNS_PORT)],
        ..PodInfo::default()
    };
    Endpoint { pod: Arc::new(pod), namespace_labels, is_local: false, bridge_port: None }
}

/// The protocols with which an egress rule would allow port 53 of that pod.
fn dns_protocols(rule: &Rule, address: IpAddr, dns: &Endpoint) -> Vec<Protocol> {
    let include = |peers: &Peers| {
        peers.selectors.iter().any(|selector| selector.matches(dns)) || peers.networks.iter().any(|network| network.contains(&address))
    };
    if !rule.peers.as_ref().is_none_or(include) {
        return Vec::new();
    }
    let allowed = dns.pod.ports.iter().filter(|(name, port)| {
        rule.ports.as_ref().is_none_or(|ports| {
            ports.names.contains(name)
                || ports.ranges.get(&name.0).into_iter().flatten().any(|(first, last)| (first..=last).contains(&port))
        })
    });
    allowed.map(|((protocol, _), _)| *protocol).collect()
}

/// The chain of one family and direction, while it is written.
struct Chain<'a> {
    family: IpFamily,
    direction: Direction,
    rules: &'a mut Vec<String>,
    sets: &'a mut BTreeMap<String, Definition>,
}

impl Chain<'_> {
    fn fill(&mut self, range: IpNet, isolating: &[&Policy], dns: Option<(IpAddr, &Endpoint)>) {
        let is_ingress = self.direction == Direction::Ingress;
        let (own_side, peer_side) = if is_ingress { ("dst", "src") } else { ("src", "dst") };
        let mut targets: Vec<Selector> = isolating.iter().map(|policy| policy.target.clone()).collect();
        targets.dedup();
        let not_isolated = self.match_set(Contents::Addresses(Pods::LocalExcept(targets)), own_side);
        self.allow(&[&not_isolated]);
        // A link-local, multicast or broadcast address could be any pod's, so it passes only while none is isolated.
        if isolating.is_empty() {
            self.allow(&[&format!("! {} {range}", if is_ingress { "-d" } else { "-s" })]);
            if is_ingress && self.family == IpFamily::V4 {
                self.allow(&["-m addrtype --dst-type BROADCAST"]);
            }
        }
        for policy in isolating {
            let name = comment(&policy.key.to_string());
            for rule in policy.rules.get(&self.direction).into_iter().flatten() {
                let target = self.match_set(Contents::Addresses(Pods::Local(policy.target.clone())), own_side);
                let ports = self.port_matches(policy, rule);
                for peer in self.peer_matches(rule, peer_side) {
                    ports.iter().for_each(|port| self.allow(&[port, &target, &peer, &name]));
                }
                if !is_ingress && let Some((address, pod)) = dns {
                    for protocol in dns_protocols(rule, address, pod) {
                        let port = match_ports(protocol, &[(DNS_PORT, DNS_PORT)]);
                        self.allow(&[&format!("-d {}", IpNet::from(address)), &port, &target, &name]);
                    }
                }
            }
        }
        self.rules.push(drop_rule(self.direction));
    }

    /// Alternative matches for the rule's peers.
    fn peer_matches(&mut self, rule: &Rule, side: &str) -> Vec<String> {
        let Some(peers) = &rule.peers else { return vec![String::new()] };
        let mut matches = Vec::new();
        if !peers.selectors.is_empty() {
            matches.push(self.match_set(Contents::Addresses(Pods::Anywhere(peers.selectors.clone())), side));
        }
        let networks: Vec<IpNet> = peers.networks.iter().filter(|network| IpFamily::of(network.addr()) == self.family).copied().collect();
        if !networks.is_empty() {
            matches.push(self.match_set(Contents::Networks(networks), side));
        }
        matches
    }

    /// Alternative matches for the rule's ports.
    fn port_matches(&mut self, policy: &Policy, rule: &Rule) -> Vec<String> {
        let Some(Ports { ranges, names }) = &rule.ports else { return vec![String::new()] };
        let mut matches = Vec::new();
        for (protocol, ranges) in ranges {
            let ranges: Vec<(u16, u16)> = ranges.iter().copied().collect();
            matches.extend(ranges.chunks(RANGES_PER_RULE).map(|ranges| match_ports(*protocol, ranges)));
        }
        if !names.is_empty() {
            let destinations = match (self.direction, &rule.peers) {
                (Direction::Ingress, _) => Pods::Local(policy.target.clone()),
                (Direction::Egress, Some(peers)) if peers.networks.is_empty() => Pods::Anywhere(peers.selectors.clone()),
                (Direction::Egress, _) => Pods::Anywhere(vec![Selector::everything()]),
            };
            matches.push(self.match_set(Contents::NamedPorts(destinations, names.clone()), "dst,dst"));
        }
        matches
    }

    fn match_set(&mut self, contents: Contents, side: &str) -> String {
        let definition = Definition { family: self.family, contents };
        let name = definition.name();
        let matching = format!("-m set --match-set {name} {side}");
        self.sets.insert(name, definition);
        matching
    }

    fn allow(&mut self, matches: &[&str]) {
        let words: Vec<&str> = matches.iter().copied().filter(|text| !text.is_empty()).chain(["-j RETURN"]).collect();
        self.rules.push(words.join(" "));
    }
}

fn match_ports(protocol: Protocol, ranges: &[(u16, u16)]) -> String {
    let text = |(first, last): &(u16, u16)| if first == last { first.to_string() } else { format!("{first}:{last}") };
    format!("-p {} -m multiport --dports {}", protocol.as_str(), ranges.iter().map(text).collect::<Vec<_>>().join(","))
}
