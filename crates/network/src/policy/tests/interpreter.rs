//! A model of one node's iptables and IP sets. It panics on a rule that it does not know, and on what the kernel would refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use crate::BRIDGE;
use crate::kernel::ipset::{Entry, SetKind};
use crate::kernel::iptables::{Ruleset, Table};
use crate::policy::rules::OWNER;
use crate::policy::state::{SetChange, Step};

const MAX_MULTIPORT_NUMBERS: usize = 15;
const MAX_SET_NAME_BYTES: usize = 31;

/// The first packet of a unicast connection, as one node sees it.
#[derive(Debug)]
pub struct Packet {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    pub port: u16,
    /// The bridge port at which it arrived, if it came from a local pod.
    pub from_port: Option<String>,
    pub to_bridge: bool,
    pub to_node: bool,
}

enum Match {
    /// What no [`Packet`] is: part of a known connection, ICMPv6 or a broadcast.
    Never,
    FromBridge,
    ToBridge,
    FromPort(String),
    Source(IpNet),
    Destination(IpNet),
    Protocol(u8),
    Ports(Vec<RangeInclusive<u16>>),
    Set {
        name: String,
        sides: String,
    },
    Not(Box<Match>),
}

struct Rule {
    matches: Vec<Match>,
    target: String,
}

struct Set {
    kind: SetKind,
    family: IpFamily,
    entries: BTreeSet<Entry>,
}

#[derive(Default)]
pub struct Interpreter {
    chains: BTreeMap<IpFamily, Vec<(Table, String, Vec<Rule>)>>,
    sets: BTreeMap<String, Set>,
}

fn parse_ports(list: &str) -> Match {
    assert!(list.split([',', ':']).count() <= MAX_MULTIPORT_NUMBERS, "too many ports: {list}");
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        first.parse().unwrap()..=last.parse().unwrap()
    };
    Match::Ports(list.split(',').map(range).collect())
}

/// The first match in `words`, and how many words it has.
fn parse_match(words: &[&str], family: IpFamily) -> (Match, usize) {
    let network = |text: &str| text.parse().ok().filter(|network: &IpNet| IpFamily::of(network.addr()) == family).unwrap();
    match *words {
        ["!", "-s" | "-d", ..] => (Match::Not(Box::new(parse_match(&words[1..], family).0)), 3),
        ["-s", text, ..] => (Match::Source(network(text)), 2),
        ["-d", text, ..] => (Match::Destination(network(text)), 2),
        ["-i", BRIDGE, ..] => (Match::FromBridge, 2),
        ["-o", BRIDGE, ..] => (Match::ToBridge, 2),
        ["-p", "tcp", ..] => (Match::Protocol(6), 2),
        ["-p", "udp", ..] => (Match::Protocol(17), 2),
        ["-p", "sctp", ..] => (Match::Protocol(132), 2),
        ["-p", "ipv6-icmp", "-m", "icmp6", "--icmpv6-type", _, ..] if family == IpFamily::V6 => (Match::Never, 6),
        ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED", ..] | ["-m", "addrtype", "--dst-type", "BROADCAST", ..] => {
            (Match::Never, 4)
        }
        ["-m", "multiport", "--dports", list, ..] => (parse_ports(list), 4),
        ["-m", "physdev", "--physdev-in", port, ..] => (Match::FromPort(port.to_owned()), 4),
        ["-m", "set", "--match-set", name, sides, ..] => (Match::Set { name: name.to_owned(), sides: sides.to_owned() }, 5),
        _ => panic!("unknown match: {}", words.join(" ")),
    }
}

fn parse_rule(text: &str, family: IpFamily) -> Rule {
    let text = match text.split_once("-m comment --comment \"") {
        Some((before, rest)) => format!("{before}{}", rest.split_once('"').unwrap().1),
        None => text.to_owned(),
    };
    let words: Vec<_> = text.split_whitespace().collect();
    let [ref words @ .., "-j", target] = words[..] else { panic!("no target: {text}") };
    let (mut matches, mut at) = (Vec::new(), 0);
    while at < words.len() {
        let (found, length) = parse_match(&words[at..], family);
        matches.push(found);
        at += length;
    }
    Rule { matches, target: target.to_owned() }
}

impl Interpreter {
    pub fn apply(&mut self, step: &Step) {
        match step {
            Step::Sets(changes) => changes.iter().for_each(|change| self.change_set(change)),
            Step::Rules(family, rules) => self.load(*family, rules),
        }
        for (family, name) in self.used_sets() {
            assert_eq!(self.sets.get(name).map(|set| set.family), Some(family), "a rule uses the set {name}");
        }
    }

    fn load(&mut self, family: IpFamily, rules: &Ruleset) {
        let parse = |rules: &[String]| rules.iter().map(|rule| parse_rule(rule, family)).collect();
        self.chains.insert(family, rules.chains().map(|(table, name, rules)| (table, name.to_owned(), parse(rules))).collect());
    }

    fn change_set(&mut self, change: &SetChange) {
        match change {
            SetChange::Create { name, kind, family, entries } => {
                assert!(name.len() <= MAX_SET_NAME_BYTES, "{name}");
                self.sets.insert(name.clone(), Set { kind: *kind, family: *family, entries: BTreeSet::new() });
                entries.iter().for_each(|entry| self.add(name, entry));
            }
            SetChange::Add(name, entry) => self.add(name, entry),
            SetChange::Delete(name, entry) => _ = self.sets.get_mut(name).unwrap().entries.remove(entry),
            SetChange::Remove(name) => assert!(self.sets.remove(name).is_some(), "{name} does not exist"),
        }
    }

    fn add(&mut self, name: &str, entry: &Entry) {
        let set = self.sets.get_mut(name).unwrap();
        let address = match (set.kind, entry) {
            (SetKind::Address, Entry::Address(address)) | (SetKind::AddressPort, Entry::AddressPort(address, ..)) => *address,
            (SetKind::Network, Entry::Network(network)) => network.addr(),
            _ => panic!("{name} cannot hold {entry:?}"),
        };
        assert_eq!(IpFamily::of(address), set.family, "{name} cannot hold {entry:?}");
        set.entries.insert(entry.clone());
    }

    fn used_sets(&self) -> BTreeSet<(IpFamily, &str)> {
        let mut used = BTreeSet::new();
        for (family, chains) in &self.chains {
            for found in chains.iter().flat_map(|(_, _, rules)| rules).flat_map(|rule| &rule.matches) {
                if let Match::Set { name, .. } = found {
                    used.insert((*family, name.as_str()));
                }
            }
        }
        used
    }

    pub fn has_unused_sets(&self) -> bool {
        self.sets.len() > self.used_sets().len()
    }

    /// Whether the packet gets through the hooks on its way.
    pub fn passes(&self, packet: &Packet) -> bool {
        let family = IpFamily::of(packet.source);
        let Some(chains) = self.chains.get(&family).filter(|chains| !chains.is_empty()) else { return true };
        let hooks = ["PREROUTING", if packet.to_node { "INPUT" } else { "FORWARD" }];
        OWNER.jumps.iter().filter(|jump| hooks.contains(&jump.from)).all(|jump| {
            let rule = parse_rule(&format!("{} -j {}", jump.matches, jump.to), family);
            self.returns(chains, jump.table, &[rule], packet)
        })
    }

    /// Whether the packet comes back from `rules` without being dropped.
    fn returns(&self, chains: &[(Table, String, Vec<Rule>)], table: Table, rules: &[Rule], packet: &Packet) -> bool {
        for rule in rules.iter().filter(|rule| rule.matches.iter().all(|found| self.matches(found, packet))) {
            match rule.target.as_str() {
                "RETURN" => return true,
                "DROP" => return false,
                target => {
                    let chain = chains.iter().find(|chain| chain.0 == table && chain.1 == target);
                    if !self.returns(chains, table, &chain.unwrap_or_else(|| panic!("unknown target: {target}")).2, packet) {
                        return false;
                    }
                }
            }
        }
        true
    }

    fn matches(&self, found: &Match, packet: &Packet) -> bool {
        match found {
            Match::Never => false,
            Match::FromBridge => packet.from_port.is_some(),
            Match::ToBridge => packet.to_bridge,
            Match::FromPort(port) => packet.from_port.as_ref() == Some(port),
            Match::Source(network) => network.contains(&packet.source),
            Match::Destination(network) => network.contains(&packet.destination),
            Match::Protocol(number) => packet.protocol == *number,
            Match::Ports(ranges) => ranges.iter().any(|range| range.contains(&packet.port)),
            Match::Not(inner) => !self.matches(inner, packet),
            Match::Set { name, sides } => {
                let set = &self.sets[name];
                let address = if sides == "src" { packet.source } else { packet.destination };
                match (set.kind, sides.as_str()) {
                    (SetKind::Address, "src" | "dst") => set.entries.contains(&Entry::Address(address)),
                    (SetKind::Network, "src" | "dst") => {
                        set.entries.iter().any(|entry| matches!(entry, Entry::Network(network) if network.contains(&address)))
                    }
                    (SetKind::AddressPort, "dst,dst") => set.entries.contains(&Entry::AddressPort(address, packet.protocol, packet.port)),
                    _ => panic!("{name} cannot be matched by {sides}"),
                }
            }
        }
    }
}
