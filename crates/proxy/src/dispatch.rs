//! The chains that find a packet's Service by its destination.
//!
//! kube-proxy lists all Services in one chain, which it rewrites for each change and which each new connection walks. Here a chain with
//! too many rules is split into buckets by a digit of the address or port, and so on downwards. A change rewrites one path of short chains.
//! The shape depends only on the current rules, so a restart finds the chains that it would write.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tricorn_client::load_balancers::Protocol;
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::Table;

use crate::claims::{Claims, Name};
use crate::services::{Frontend, protocol_name};

/// The prefix of the chains that kube-proxy does not have.
pub(crate) const OWN_PREFIX: &str = "TRICORN-SVC-";
/// A chain with more rules is split.
const MAX_BUCKET_RULES: usize = 64;
/// The levels for the address, and again for the port. With the chains above and below them, they stay within nftables' 16 nested jumps.
const LEVELS: usize = 3;
const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

/// The new rules of a chain. `None` deletes it.
pub(crate) type ChainUpdate = (Table, String, Option<Vec<String>>);

/// A chain that holds rules of many Services, with its buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tree {
    /// DNAT for cluster IPs, external IPs and load balancer addresses.
    Services,
    /// DNAT for node ports.
    NodePorts,
    /// DNAT for load balancer addresses that are this node's own.
    NodeAddresses,
    /// Cluster IPs without endpoints.
    RejectedServices,
    /// External IPs and load balancer addresses without endpoints.
    RejectedExternal,
    /// Node ports without endpoints.
    RejectedNodePorts,
    /// Load balancer traffic from outside the source ranges.
    Firewall,
    /// Opens health check node ports in the host's firewall.
    HealthChecks,
}

impl Tree {
    pub(crate) const ALL: [Self; 8] = [
        Self::Services,
        Self::NodePorts,
        Self::NodeAddresses,
        Self::RejectedServices,
        Self::RejectedExternal,
        Self::RejectedNodePorts,
        Self::Firewall,
        Self::HealthChecks,
    ];

    pub(crate) const fn table(self) -> Table {
        if matches!(self, Self::Services | Self::NodePorts | Self::NodeAddresses) { Table::Nat } else { Table::Filter }
    }

    pub(crate) const fn root(self) -> &'static str {
        match self {
            Self::Services | Self::RejectedServices => "KUBE-SERVICES",
            Self::NodePorts | Self::HealthChecks => "KUBE-NODEPORTS",
            Self::NodeAddresses => "TRICORN-SVC-NODE",
            Self::RejectedExternal => "KUBE-EXTERNAL-SERVICES",
            Self::RejectedNodePorts => "TRICORN-SVC-NODEPORTS",
            Self::Firewall => "KUBE-PROXY-FIREWALL",
        }
    }

    fn address_levels(self) -> usize {
        if matches!(self, Self::Services | Self::RejectedServices | Self::RejectedExternal | Self::Firewall) { LEVELS } else { 0 }
    }

    fn bucket_name(self, digits: &[u8]) -> String {
        let tag = match self {
            Self::Services | Self::RejectedServices => "IP",
            Self::NodePorts | Self::RejectedNodePorts => "NP",
            Self::NodeAddresses => "LB",
            Self::RejectedExternal => "EX",
            Self::Firewall => "FW",
            Self::HealthChecks => "HC",
        };
        digits.iter().fold(format!("{OWN_PREFIX}{tag}-"), |name, digit| name + &format!("{digit:02X}"))
    }

    /// The match for the packets of a bucket.
    fn bucket_match(self, family: IpFamily, digits: &[u8]) -> String {
        let (address, port) = digits.split_at(self.address_levels().min(digits.len()));
        if let Some(first) = port.first() {
            let protocol = protocol_name(PROTOCOLS[usize::from(first >> 4)]);
            let start = port.iter().zip([12, 8, 4]).fold(0, |start, (digit, shift)| start | (u16::from(digit & 15) << shift));
            return format!("-p {protocol} -m {protocol} --dport {start}:{}", start | (u16::MAX >> (4 * port.len())));
        }
        let low_bits = address.iter().zip([0, 4, 8]).fold(0, |bits, (digit, shift)| bits | (u32::from(digit & 15) << shift));
        let to_address = |top_bit: bool, low_bits: u32| match family {
            IpFamily::V4 => IpAddr::from(Ipv4Addr::from_bits((u32::from(top_bit) << 31) | low_bits)),
            IpFamily::V6 => IpAddr::from(Ipv6Addr::from_bits((u128::from(top_bit) << 127) | u128::from(low_bits))),
        };
        let top_bit = address.first().is_some_and(|digit| *digit > 15);
        format!("-d {}/{}", to_address(top_bit, low_bits), to_address(true, (1 << (4 * address.len())) - 1))
    }
}

/// The place of a frontend in a tree: a digit for each level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path(Tree, [u8; 2 * LEVELS]);

impl Path {
    /// Addresses differ most in their low bits, so their digits go upwards. Ports can be matched only by range, so theirs go downwards.
    pub(crate) fn of(tree: Tree, frontend: Frontend) -> Self {
        let (first, low_bits) = match frontend.address {
            Some(IpAddr::V4(address)) => (address.octets()[0], address.to_bits() as u16),
            Some(IpAddr::V6(address)) => (address.octets()[0], address.to_bits() as u16),
            None => (0, 0),
        };
        let digit = |bits: u16, shift: u8| ((bits >> shift) & 15) as u8;
        // The first digit includes the top bit, since some releases of iptables-nft take a mask that starts with a zero byte for /0.
        let address = [((first >> 7) << 4) | digit(low_bits, 0), digit(low_bits, 4), digit(low_bits, 8)];
        let protocol = PROTOCOLS.iter().position(|protocol| *protocol == frontend.port.protocol).unwrap_or_default() as u8;
        let number = frontend.port.number;
        let port = [(protocol << 4) | digit(number, 12), digit(number, 8), digit(number, 4)];
        Self::first(tree, &[&address[..tree.address_levels()], &port[..]].concat())
    }

    /// The lowest path in a bucket.
    fn first(tree: Tree, bucket: &[u8]) -> Self {
        Self(tree, std::array::from_fn(|level| bucket.get(level).copied().unwrap_or_default()))
    }

    fn is_in(&self, tree: Tree, bucket: &[u8]) -> bool {
        self.0 == tree && self.1.starts_with(bucket)
    }
}

/// The trees of one IP family.
#[derive(Debug)]
pub(crate) struct Dispatch {
    family: IpFamily,
    rules: Claims<Path, Vec<String>>,
    /// The last digits of the buckets below each chain that has been written.
    children: BTreeMap<(Tree, Vec<u8>), Vec<u8>>,
}

impl Dispatch {
    pub(crate) fn new(family: IpFamily) -> Self {
        Self { family, rules: Claims::default(), children: BTreeMap::new() }
    }

    /// Replaces the rules of one Service.
    pub(crate) fn set(&mut self, service: &Name, rules: BTreeMap<Path, Vec<String>>) {
        self.rules.set(service, rules);
    }

    /// Adds the buckets that changed to `updates`, and returns the rules of each root.
    pub(crate) fn flush(&mut self, updates: &mut Vec<ChainUpdate>) -> [(Tree, Vec<String>); 8] {
        let changed = self.rules.take_changed();
        Tree::ALL.map(|tree| (tree, self.render(tree, &[], &changed, updates)))
    }

    /// Returns the rules of one chain, and updates the buckets below it.
    fn render(&mut self, tree: Tree, bucket: &[u8], changed: &BTreeSet<Path>, updates: &mut Vec<ChainUpdate>) -> Vec<String> {
        let is_split = bucket.len() < tree.address_levels() + LEVELS && self.rules_in(tree, bucket).nth(MAX_BUCKET_RULES).is_some();
        let children = if is_split { self.next_digits(tree, bucket) } else { Vec::new() };
        let before = self.children.insert((tree, bucket.to_vec()), children.clone()).unwrap_or_default();
        for digit in before.iter().filter(|digit| !children.contains(digit)) {
            self.remove(tree, child(bucket, *digit), updates);
        }
        if !is_split {
            return self.rules_in(tree, bucket).cloned().collect();
        }
        let mut jumps = Vec::new();
        for digit in children {
            let child = child(bucket, digit);
            if !before.contains(&digit) || changed.range(Path::first(tree, &child)..).next().is_some_and(|path| path.is_in(tree, &child)) {
                let rules = self.render(tree, &child, changed, updates);
                updates.push((tree.table(), tree.bucket_name(&child), Some(rules)));
            }
            jumps.push(format!("{} -j {}", tree.bucket_match(self.family, &child), tree.bucket_name(&child)));
        }
        jumps
    }

    fn remove(&mut self, tree: Tree, bucket: Vec<u8>, updates: &mut Vec<ChainUpdate>) {
        updates.push((tree.table(), tree.bucket_name(&bucket), None));
        for digit in self.children.remove(&(tree, bucket.clone())).unwrap_or_default() {
            self.remove(tree, child(&bucket, digit), updates);
        }
    }

    fn rules_in(&self, tree: Tree, bucket: &[u8]) -> impl Iterator<Item = &String> {
        let claims = self.rules.starting_at(Path::first(tree, bucket));
        claims.take_while(move |(path, ..)| path.is_in(tree, bucket)).flat_map(|(.., rules)| rules)
    }

    /// The digits that follow `bucket` in the paths of rules, found without a visit to each rule.
    fn next_digits(&self, tree: Tree, bucket: &[u8]) -> Vec<u8> {
        let at_least = |digit: u8| {
            let (path, ..) = self.rules.starting_at(Path::first(tree, &child(bucket, digit))).next()?;
            path.is_in(tree, bucket).then(|| path.1[bucket.len()])
        };
        std::iter::successors(at_least(0), |digit| at_least(digit + 1)).collect()
    }
}

fn child(bucket: &[u8], digit: u8) -> Vec<u8> {
    bucket.iter().copied().chain([digit]).collect()
}
