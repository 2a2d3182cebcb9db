//! What NetworkPolicies say about one connection, read straight from the API objects.
//!
//! The compiler is tested against this evaluator, so the two must not share a decision, and this one must stay plain.

use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, ContainerPort, Namespace, Pod, PodSpec};
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use serde::Serialize;

use super::query::Protocol;

pub(super) const DNS_NAMESPACE: &str = "kube-system";
const DNS_PORT: u16 = 53;

/// The built-in DNS server is not a pod, but egress rules see it as the pod of CoreDNS that they were written for.
static DNS_POD: LazyLock<Pod> = LazyLock::new(|| {
    let ports = [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)].map(|(name, protocol)| ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_string()),
        container_port: DNS_PORT.into(),
        ..ContainerPort::default()
    });
    let labels = [("k8s-app".to_owned(), "kube-dns".to_owned())];
    Pod {
        metadata: ObjectMeta { namespace: Some(DNS_NAMESPACE.to_owned()), labels: Some(labels.into()), ..ObjectMeta::default() },
        spec: Some(PodSpec { containers: vec![Container { ports: Some(ports.into()), ..Container::default() }], ..PodSpec::default() }),
        status: None,
    }
});

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint<'a> {
    /// The address in the packets.
    pub address: IpAddr,
    /// The pod that has this address, if any.
    pub pod: Option<&'a Pod>,
}

/// A new connection, after a Service's address has been translated to a pod's.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The end that connects.
    pub source: Endpoint<'a>,
    /// The end that listens.
    pub destination: Endpoint<'a>,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The destination port.
    pub port: u16,
}

/// What a verdict depends on, besides the connection.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// At least the namespaces of both ends, and `kube-system` if the destination is `dns_address`.
    pub namespaces: Vec<Namespace>,
    /// At least the policies in the namespaces of both ends.
    pub policies: Vec<NetworkPolicy>,
    /// The address of the built-in DNS server, if it is on.
    pub dns_address: Option<IpAddr>,
}

/// A direction, as seen from the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Out of the source.
    Egress,
    /// Into the destination.
    Ingress,
}

/// The verdict on one direction of a connection. A connection needs both directions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "reason")]
pub enum Verdict {
    /// This end is an address that no pod has.
    NotAPod,
    /// This end is a pod in its node's network, which policies do not apply to.
    HostNetwork,
    /// No policy selects the pod for this direction.
    NotIsolated,
    /// A pod can always reach itself.
    SamePod,
    /// A node can always reach its pods.
    OwnNode,
    /// The pod is isolated, and these rules allow the connection.
    Allowed {
        /// Every rule that matches.
        rules: Vec<RuleRef>,
    },
    /// The pod is isolated, and no rule allows the connection.
    Denied {
        /// The policies that isolate the pod, as `NAMESPACE/NAME`.
        policies: Vec<String>,
    },
}

/// A rule of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RuleRef {
    /// The policy, as `NAMESPACE/NAME`.
    pub policy: String,
    /// The index in its `spec.egress` or `spec.ingress`.
    pub rule: usize,
}

impl Verdict {
    /// Whether the connection passes in this direction.
    pub fn allows(&self) -> bool {
        !matches!(self, Self::Denied { .. })
    }
}

/// Decides one direction of a connection.
pub fn evaluate(connection: &Connection<'_>, direction: Direction, cluster: &Cluster) -> Verdict {
    let mut connection = *connection;
    let is_dns =
        cluster.dns_address == Some(connection.destination.address) && connection.port == DNS_PORT && connection.protocol != Protocol::Sctp;
    if is_dns && direction == Direction::Egress {
        connection.destination.pod = Some(&DNS_POD);
    }
    let (subject, peer) = match direction {
        Direction::Egress => (connection.source, connection.destination),
        Direction::Ingress => (connection.destination, connection.source),
    };
    let Some(pod) = subject.pod else { return Verdict::NotAPod };
    if is_host_network(pod) {
        return Verdict::HostNetwork;
    }
    let isolating: Vec<_> = cluster.policies.iter().filter(|policy| isolates(policy, pod, direction)).collect();
    if isolating.is_empty() {
        return Verdict::NotIsolated;
    }
    if subject.address == peer.address {
        return Verdict::SamePod;
    }
    if direction == Direction::Ingress && node_addresses(pod).contains(&peer.address) {
        return Verdict::OwnNode;
    }
    let mut rules = Vec::new();
    for policy in &isolating {
        for (rule, (peers, ports)) in rules_of(policy, direction).into_iter().enumerate() {
            let has_peer = peers.is_empty() || peers.iter().any(|wanted| matches_peer(wanted, peer, policy, &cluster.namespaces));
            let has_port = ports.is_empty() || ports.iter().any(|wanted| matches_port(wanted, &connection));
            if has_peer && has_port {
                rules.push(RuleRef { policy: full_name(*policy), rule });
            }
        }
    }
    if rules.is_empty() { Verdict::Denied { policies: isolating.into_iter().map(full_name).collect() } } else { Verdict::Allowed { rules } }
}

fn isolates(policy: &NetworkPolicy, pod: &Pod, direction: Direction) -> bool {
    let Some(spec) = &policy.spec else { return false };
    policy.metadata.namespace == pod.metadata.namespace
        && has_type(spec, direction)
        && spec.pod_selector.as_ref().is_none_or(|selector| selects(selector, &pod.metadata))
}

fn has_type(spec: &NetworkPolicySpec, direction: Direction) -> bool {
    match (items(&spec.policy_types), direction) {
        ([], Direction::Ingress) => true,
        ([], Direction::Egress) => !items(&spec.egress).is_empty(),
        (types, Direction::Ingress) => types.iter().any(|name| name == "Ingress"),
        (types, Direction::Egress) => types.iter().any(|name| name == "Egress"),
    }
}

/// The peers and the ports of each rule.
fn rules_of(policy: &NetworkPolicy, direction: Direction) -> Vec<(&[NetworkPolicyPeer], &[NetworkPolicyPort])> {
    let Some(spec) = &policy.spec else { return Vec::new() };
    match direction {
        Direction::Egress => items(&spec.egress).iter().map(|rule| (items(&rule.to), items(&rule.ports))).collect(),
        Direction::Ingress => items(&spec.ingress).iter().map(|rule| (items(&rule.from), items(&rule.ports))).collect(),
    }
}

fn matches_peer(wanted: &NetworkPolicyPeer, peer: Endpoint<'_>, policy: &NetworkPolicy, namespaces: &[Namespace]) -> bool {
    if let Some(block) = &wanted.ip_block {
        return is_in_block(block, peer.address);
    }
    let Some(pod) = selectable_pod(peer) else { return false };
    let in_namespace = match &wanted.namespace_selector {
        Some(selector) => {
            namespaces.iter().any(|namespace| namespace.metadata.name == pod.metadata.namespace && selects(selector, &namespace.metadata))
        }
        None => wanted.pod_selector.is_some() && pod.metadata.namespace == policy.metadata.namespace,
    };
    in_namespace && wanted.pod_selector.as_ref().is_none_or(|selector| selects(selector, &pod.metadata))
}

/// A block with a range that cannot be parsed matches nothing.
fn is_in_block(block: &IPBlock, address: IpAddr) -> bool {
    let contains = |range: &str| range.parse::<IpNet>().ok().map(|range| range.contains(&address));
    contains(&block.cidr) == Some(true) && items(&block.except).iter().all(|range| contains(range) == Some(false))
}

fn matches_port(wanted: &NetworkPolicyPort, connection: &Connection<'_>) -> bool {
    let (protocol, port) = (connection.protocol, i32::from(connection.port));
    protocol.is(wanted.protocol.as_deref())
        && match &wanted.port {
            None => true,
            Some(IntOrString::Int(first)) => (*first..=wanted.end_port.unwrap_or(*first)).contains(&port),
            Some(IntOrString::String(name)) => selectable_pod(connection.destination)
                .into_iter()
                .flat_map(container_ports)
                .any(|found| found.name.as_ref() == Some(name) && protocol.is(found.protocol.as_deref()) && found.container_port == port),
        }
}

/// A pod in its node's network shares its address with the whole node, so neither a selector nor a port name can stand for it.
fn selectable_pod(end: Endpoint<'_>) -> Option<&Pod> {
    end.pod.filter(|pod| !is_host_network(pod))
}

fn selects(selector: &LabelSelector, object: &ObjectMeta) -> bool {
    let selector = serde_json::to_value(selector).ok().and_then(|json| tricorn_meta::LabelSelector::from_json(&json).ok());
    selector.is_some_and(|selector| selector.matches_by(|key| object.labels.as_ref()?.get(key).map(String::as_str)))
}

fn items<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

pub(super) fn full_name(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

pub(super) fn is_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
}

/// The ports of the containers and the sidecars.
pub(super) fn container_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    pod.spec.iter().flat_map(|spec| {
        let sidecars = items(&spec.init_containers).iter().filter(|container| container.restart_policy.as_deref() == Some("Always"));
        spec.containers.iter().chain(sidecars).flat_map(|container| items(&container.ports))
    })
}

/// The addresses that a pod has now. One that has ended still lists addresses, which may belong to another pod by now.
pub(super) fn pod_addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = pod.status.as_ref().filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))) else {
        return Vec::new();
    };
    parse_addresses(status.pod_ip.iter().chain(items(&status.pod_ips).iter().map(|entry| &entry.ip)))
}

fn node_addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = &pod.status else { return Vec::new() };
    parse_addresses(status.host_ip.iter().chain(items(&status.host_ips).iter().map(|entry| &entry.ip)))
}

fn parse_addresses<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<IpAddr> {
    let mut addresses: Vec<_> = texts.filter_map(|text| text.parse().ok()).collect();
    // The list repeats the primary address.
    addresses.dedup();
    addresses
}
