//! What the load balancer controller and the agents tell each other through Services and Nodes.

mod ports;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use tricorn_meta::IpFamily;

use crate::Key;
pub use ports::{Port, PortRanges, Protocol};

/// The `loadBalancerClass` that selects the built-in implementation. It also serves Services without a class.
pub const CLASS: &str = "tricorn.dev/load-balancer";
/// The condition that records an [`Assignment`], and so marks a Service's addresses as ours.
pub const CONDITION: &str = "tricorn.dev/LoadBalancerAssigned";
/// The annotation of a Node in which its agent reports the ports that the host listens on, as [`PortRanges`].
pub const LISTENING_PORTS: &str = "tricorn.dev/listening-ports";
/// The annotation of a Node that lists those of its ExternalIPs that are on the host's links, separated by commas. Packets for any other
/// ExternalIP, such as one behind NAT, arrive with another destination.
pub const LOCAL_EXTERNAL_IPS: &str = "tricorn.dev/local-external-ips";

const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const REASON_NODES: &str = "NodeAddresses";
const REASON_NO_NODES: &str = "NoNodeAvailable";
const REASON_POOL: &str = "PoolAddress";

/// What a Service has been given. Its status is the only record of that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Assignment {
    /// Ports on the nodes' own addresses. The Service keeps the ports while no node can serve it.
    Nodes {
        /// The addresses of the nodes that serve it.
        addresses: Vec<IpAddr>,
        /// The ports that no other Service may take.
        ports: BTreeSet<Port>,
    },
    /// Addresses from the pool, at most one of each family.
    Pool(Vec<IpAddr>),
    /// Nothing.
    Pending {
        /// The reason of the condition and of the event.
        reason: String,
        /// What is wrong, and what to do.
        message: String,
    },
}

impl Assignment {
    /// Reads the Service's assignment. `None` if it has none, or if another program has changed its addresses since.
    pub fn of(service: &Service) -> Option<Self> {
        let Condition { reason, message, .. } = condition(service)?;
        let words = || message.split([' ', ',']);
        let addresses = words().filter_map(|word| word.parse().ok()).collect();
        let assignment = match reason.as_str() {
            REASON_NODES | REASON_NO_NODES => Self::Nodes { addresses, ports: words().filter_map(Port::parse).collect() },
            REASON_POOL => Self::Pool(addresses),
            _ => Self::Pending { reason: reason.clone(), message: message.clone() },
        };
        let published = ingress(service).iter().map(|ingress| ingress.ip.as_ref()?.parse::<IpAddr>().ok());
        published.eq(assignment.addresses().iter().copied().map(Some)).then_some(assignment)
    }

    /// The addresses in `status.loadBalancer.ingress`.
    pub fn addresses(&self) -> &[IpAddr] {
        match self {
            Self::Nodes { addresses, .. } | Self::Pool(addresses) => addresses,
            Self::Pending { .. } => &[],
        }
    }

    /// The reason and message of its condition. [`Assignment::of`] finds the addresses and ports among the words of the message.
    pub fn describe(&self) -> (&str, String) {
        match self {
            Self::Nodes { addresses, ports } if addresses.is_empty() => (REASON_NO_NODES, format!("No node can serve {}", list(ports))),
            Self::Nodes { addresses, ports } => (REASON_NODES, format!("Serving {} at {}", list(ports), list(addresses))),
            Self::Pool(addresses) => (REASON_POOL, format!("Assigned {} from the pool", list(addresses))),
            Self::Pending { reason, message } => (reason, message.clone()),
        }
    }

    /// Writes the addresses and the condition into the Service's status. Other conditions stay.
    pub fn write(&self, service: &mut Service, now: Time) {
        let ((reason, message), status) = (self.describe(), if self.addresses().is_empty() { "False" } else { "True" });
        let unchanged = condition(service).filter(|old| old.status == status);
        let new = Condition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            last_transition_time: unchanged.map_or(now, |old| old.last_transition_time.clone()),
            observed_generation: None,
        };
        let ingress = |ip: &IpAddr| LoadBalancerIngress { ip: Some(ip.to_string()), ip_mode: Some("VIP".to_owned()), ..Default::default() };
        let status = service.status.get_or_insert_default();
        status.load_balancer.get_or_insert_default().ingress = Some(self.addresses().iter().map(ingress).collect());
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != CONDITION);
        conditions.push(new);
    }

    /// Removes the condition from the Service's status, and the addresses if they are ours.
    pub fn remove(service: &mut Service) {
        let is_ours = Self::of(service).is_some();
        let status = service.status.get_or_insert_default();
        status.conditions.get_or_insert_default().retain(|condition| condition.type_ != CONDITION);
        if is_ours {
            status.load_balancer.get_or_insert_default().ingress = None;
        }
    }
}

fn list(items: impl IntoIterator<Item: Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The Service's [`CONDITION`].
pub fn condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == CONDITION)
}

/// The Service's `status.loadBalancer.ingress`, also if another controller wrote it.
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

/// The ports of a Service.
pub fn service_ports(service: &Service) -> BTreeSet<Port> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Port::from_api(port.protocol.as_deref(), port.port)).collect()
}

/// Whether the Service has `externalTrafficPolicy: Local`.
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

/// The Service that a slice belongs to.
pub fn service_of(slice: &EndpointSlice) -> Option<Key> {
    Some(Key::new(slice.namespace()?, slice.labels().get(SERVICE_NAME_LABEL)?))
}

/// An index function that finds slices by the key of their Service.
pub fn by_service(slice: &EndpointSlice) -> Vec<String> {
    service_of(slice).iter().map(Key::to_string).collect()
}

/// The nodes that have a ready endpoint of `family` in `slices`.
pub fn nodes_with_endpoints(slices: &[Arc<EndpointSlice>], family: IpFamily) -> BTreeSet<&str> {
    let endpoints = slices.iter().filter(|slice| slice.address_type == family.as_str()).flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false));
    ready.filter_map(|endpoint| endpoint.node_name.as_deref()).collect()
}

/// Whether the node is labelled to take no load balancer traffic.
pub fn is_excluded(node: &Node) -> bool {
    node.labels().contains_key(EXCLUDE_LABEL)
}

/// Whether the node's Ready condition is true.
pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The node's addresses, each with its type, such as `InternalIP`.
pub fn node_addresses(node: &Node) -> impl Iterator<Item = (&str, IpAddr)> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|address| Some((address.type_.as_str(), address.address.parse().ok()?)))
}
