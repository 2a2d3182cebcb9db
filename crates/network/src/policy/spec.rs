//! A NetworkPolicy, parsed. What cannot be parsed allows nothing.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tricorn_client::Key;
use tricorn_meta::label_selector::LabelSelector;

use super::pod::{Endpoint, PortName, Protocol};

/// The direction of a connection, as seen from the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
}

/// Selects pods by their namespace and their labels.
#[derive(Clone, Debug, PartialEq)]
pub struct Selector {
    pub namespaces: Namespaces,
    pub pods: LabelSelector,
}

/// The namespaces that a [`Selector`] looks in.
#[derive(Clone, Debug, PartialEq)]
pub enum Namespaces {
    Named(String),
    Matching(LabelSelector),
}

impl Selector {
    /// Every pod of the cluster.
    pub fn everything() -> Self {
        Self { namespaces: Namespaces::Matching(LabelSelector::everything()), pods: LabelSelector::everything() }
    }

    /// A text that only equal selectors share.
    pub fn id(&self) -> String {
        format!("{self:?}")
    }

    /// Whether it selects the pod. An unknown namespace may have any label, so it does not even satisfy `NotIn`.
    pub fn matches(&self, endpoint: &Endpoint) -> bool {
        let in_namespace = match &self.namespaces {
            Namespaces::Named(name) => *name == endpoint.pod.namespace,
            Namespaces::Matching(selector) => {
                selector.is_everything() || endpoint.namespace_labels.as_ref().is_some_and(|labels| selector.matches(labels))
            }
        };
        in_namespace && self.pods.matches(&endpoint.pod.labels)
    }
}

/// The pods that a policy selects, and what it allows them.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    pub key: Key,
    pub target: Selector,
    /// Has an entry for each direction in which the policy isolates its pods.
    pub rules: BTreeMap<Direction, Vec<Rule>>,
}

/// One ingress or egress rule. `None` matches everything.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    pub peers: Option<Peers>,
    pub ports: Option<Ports>,
}

/// The `from` or `to` list of a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Peers {
    pub selectors: Vec<Selector>,
    /// The IP blocks without their exceptions.
    pub networks: BTreeSet<IpNet>,
}

/// The `ports` list of a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ports {
    /// The first and last port of each range.
    pub ranges: BTreeMap<Protocol, BTreeSet<(u16, u16)>>,
    pub names: BTreeSet<PortName>,
}

impl From<&NetworkPolicy> for Policy {
    fn from(policy: &NetworkPolicy) -> Self {
        let (key, spec) = (Key::of(policy), policy.spec.clone().unwrap_or_default());
        let rule = |peers: Option<Vec<NetworkPolicyPeer>>, ports: Option<Vec<NetworkPolicyPort>>| Rule {
            peers: peers.filter(|peers| !peers.is_empty()).map(|peers| parse_peers(&key.namespace, &peers)),
            ports: ports.filter(|ports| !ports.is_empty()).map(parse_ports),
        };
        let ingress: Vec<Rule> = spec.ingress.into_iter().flatten().map(|ingress| rule(ingress.from, ingress.ports)).collect();
        let egress: Vec<Rule> = spec.egress.into_iter().flatten().map(|egress| rule(egress.to, egress.ports)).collect();
        let types = spec.policy_types.unwrap_or_default();
        let isolates = |name: &str, by_default: bool| if types.is_empty() { by_default } else { types.iter().any(|listed| listed == name) };
        let mut rules = BTreeMap::new();
        if isolates("Ingress", true) {
            rules.insert(Direction::Ingress, ingress);
        }
        if isolates("Egress", !egress.is_empty()) {
            rules.insert(Direction::Egress, egress);
        }
        let pods = parse_selector(spec.pod_selector.as_ref()).unwrap_or_else(|| {
            rules.values_mut().for_each(Vec::clear);
            LabelSelector::everything()
        });
        Self { target: Selector { namespaces: Namespaces::Named(key.namespace.clone()), pods }, key, rules }
    }
}

impl Policy {
    /// Whether its rules depend on namespaces or on the pods of other nodes.
    pub fn needs_peers(&self) -> bool {
        let selects = |rule: &Rule| rule.peers.as_ref().is_some_and(|peers| !peers.selectors.is_empty());
        let names_ports = |rule: &Rule| rule.ports.as_ref().is_some_and(|ports| !ports.names.is_empty());
        self.rules.values().flatten().any(selects) || self.rules.get(&Direction::Egress).into_iter().flatten().any(names_ports)
    }
}

/// An absent selector matches everything. `None` if the selector is invalid.
fn parse_selector(selector: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    let Some(selector) = selector else { return Some(LabelSelector::everything()) };
    LabelSelector::from_json(&serde_json::to_value(selector).ok()?).ok()
}

fn parse_peers(namespace: &str, peers: &[NetworkPolicyPeer]) -> Peers {
    let selector = |peer: &NetworkPolicyPeer| {
        let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
            (None, None) => return None,
            (None, Some(_)) => Namespaces::Named(namespace.to_owned()),
            (Some(namespaces), _) => Namespaces::Matching(parse_selector(Some(namespaces))?),
        };
        Some(Selector { namespaces, pods: parse_selector(peer.pod_selector.as_ref())? })
    };
    Peers {
        selectors: peers.iter().filter_map(selector).collect(),
        networks: peers.iter().filter_map(|peer| parse_block(peer.ip_block.as_ref()?)).flatten().collect(),
    }
}

fn parse_block(block: &IPBlock) -> Option<Vec<IpNet>> {
    let parse = |cidr: &String| cidr.parse::<IpNet>().ok().map(|network| network.trunc());
    let exceptions: Vec<IpNet> = block.except.iter().flatten().map(parse).collect::<Option<_>>()?;
    let mut networks = Vec::new();
    subtract(parse(&block.cidr)?, &exceptions, &mut networks);
    Some(networks)
}

/// Covers `network` without `exceptions` by smaller networks. Unlike `nomatch` entries, these can share a set with an overlapping block.
fn subtract(network: IpNet, exceptions: &[IpNet], rest: &mut Vec<IpNet>) {
    if exceptions.iter().any(|exception| exception.contains(&network)) {
        return;
    }
    let inside: Vec<IpNet> = exceptions.iter().filter(|exception| network.contains(*exception)).copied().collect();
    if inside.is_empty() {
        rest.push(network);
        return;
    }
    for half in network.subnets(network.prefix_len() + 1).into_iter().flatten() {
        subtract(half, &inside, rest);
    }
}

fn parse_ports(ports: Vec<NetworkPolicyPort>) -> Ports {
    let mut parsed = Ports::default();
    for port in ports {
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
        let (first, last) = match port.port {
            None => (0, i32::from(u16::MAX)),
            Some(IntOrString::Int(first)) => (first, port.end_port.unwrap_or(first)),
            Some(IntOrString::String(name)) => {
                parsed.names.insert((protocol, name));
                continue;
            }
        };
        if let (Ok(first), Ok(last)) = (u16::try_from(first), u16::try_from(last))
            && first <= last
        {
            parsed.ranges.entry(protocol).or_default().insert((first, last));
        }
    }
    parsed
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::policy::fixtures::policy;
    use serde_json::json;

    #[test]
    fn exceptions_are_subtracted_from_a_block() {
        let block = |cidr: &str, except: &[&str]| {
            let block = IPBlock { cidr: cidr.to_owned(), except: Some(except.iter().map(|cidr| (*cidr).to_owned()).collect()) };
            parse_block(&block).map(|networks| networks.iter().map(IpNet::to_string).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(block("10.0.0.9/24", &["10.0.0.64/26", "10.0.0.65/32"]).unwrap(), "10.0.0.0/26 10.0.0.128/25");
        assert_eq!(block("::/0", &[]).unwrap(), "::/0");
        assert_eq!(block("0.0.0.0/0", &["128.0.0.0/1"]).unwrap(), "0.0.0.0/1");
        assert_eq!(block("10.0.0.0/8", &["nonsense"]), None);
    }

    #[test]
    fn a_policy_with_an_invalid_selector_isolates_its_namespace() {
        let selector = json!({"matchExpressions": [{"key": "a", "operator": "Near"}]});
        let parsed = Policy::from(&policy("a", "p", 1, json!({"podSelector": selector, "ingress": [{}]})));
        assert!(parsed.target.pods.is_everything());
        assert_eq!(parsed.rules, BTreeMap::from([(Direction::Ingress, Vec::new())]));
    }
}
