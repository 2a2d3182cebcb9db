//! Flattens Services and EndpointSlices to the compiler's input: one entry for each port of each Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};

const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Services with this label belong to another proxy.
const OTHER_PROXY: &str = "service.kubernetes.io/service-proxy-name";
const HEADLESS: &str = "service.kubernetes.io/headless";
/// The limit on a Service's ports times its addresses and endpoints. Each pair is a few rules, and one manifest could ask for millions.
const MAX_PORT_TARGET_PAIRS: usize = 100_000;

/// A transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    fn parse(text: Option<&str>) -> Option<Self> {
        match text.unwrap_or("TCP") {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// The lower-case name that iptables uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// One backend of a Service port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// Its address.
    pub ip: Ipv4Addr,
    /// Its port.
    pub port: u16,
    /// Whether it takes new connections.
    pub ready: bool,
    /// Whether it serves traffic, even if it is terminating.
    pub serving: bool,
    /// Whether it is terminating.
    pub terminating: bool,
    /// Whether it is on this node.
    pub local: bool,
    /// The zones in its topology hints.
    pub for_zones: BTreeSet<String>,
    /// The nodes in its topology hints.
    pub for_nodes: BTreeSet<String>,
}

impl Endpoint {
    /// `IP:PORT`.
    pub fn target(&self) -> String {
        format!("{}:{}", self.ip, self.port)
    }
}

/// One port of one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// `NAMESPACE/NAME` of the Service.
    pub service: String,
    /// `NAMESPACE/NAME:PORT`, without the colon for a port with no name.
    pub name: String,
    /// The protocol.
    pub protocol: Protocol,
    /// The cluster IP.
    pub cluster_ip: Ipv4Addr,
    /// The port on that address.
    pub port: u16,
    /// The port on every node's addresses.
    pub node_port: Option<u16>,
    /// `spec.externalIPs`.
    pub external_ips: Vec<Ipv4Addr>,
    /// Addresses of load balancers that pass packets on unchanged.
    pub load_balancer_ips: Vec<Ipv4Addr>,
    /// `spec.loadBalancerSourceRanges`. Empty allows all sources.
    pub source_ranges: Vec<String>,
    /// Whether `externalTrafficPolicy` is `Local`.
    pub external_local: bool,
    /// Whether `internalTrafficPolicy` is `Local`.
    pub internal_local: bool,
    /// The timeout of `ClientIP` session affinity in seconds, if it is enabled.
    pub affinity: Option<u32>,
    /// Where load balancers ask whether this node has endpoints.
    pub health_check_node_port: Option<u16>,
    /// The endpoints, sorted by address.
    pub endpoints: Vec<Endpoint>,
}

impl ServicePort {
    /// Whether it can be reached from outside the cluster.
    pub fn is_external(&self) -> bool {
        self.node_port.is_some() || !self.external_ips.is_empty() || !self.load_balancer_ips.is_empty()
    }

    /// The endpoints for the `Cluster` traffic policy: the ready ones, filtered by topology hints. If none is ready, the terminating ones
    /// that still serve.
    pub fn cluster_endpoints(&self, node: &str, zone: Option<&str>) -> Vec<&Endpoint> {
        let ready: Vec<&Endpoint> = self.endpoints.iter().filter(|e| e.ready).collect();
        if ready.is_empty() {
            return self.endpoints.iter().filter(|e| e.serving && e.terminating).collect();
        }
        filter_by_hints(ready, node, zone)
    }

    /// The endpoints for the `Local` traffic policy, with the same fallback.
    pub fn local_endpoints(&self) -> Vec<&Endpoint> {
        let ready: Vec<&Endpoint> = self.endpoints.iter().filter(|e| e.local && e.ready).collect();
        if !ready.is_empty() {
            return ready;
        }
        self.endpoints.iter().filter(|e| e.local && e.serving && e.terminating).collect()
    }
}

/// Applies topology hints, but only if every endpoint has them and some match this node.
fn filter_by_hints<'a>(ready: Vec<&'a Endpoint>, node: &str, zone: Option<&str>) -> Vec<&'a Endpoint> {
    if ready.iter().all(|e| !e.for_nodes.is_empty()) {
        let hinted: Vec<_> = ready.iter().copied().filter(|e| e.for_nodes.contains(node)).collect();
        if !hinted.is_empty() {
            return hinted;
        }
    }
    if let (Some(zone), true) = (zone, ready.iter().all(|e| !e.for_zones.is_empty())) {
        let hinted: Vec<_> = ready.iter().copied().filter(|e| e.for_zones.contains(zone)).collect();
        if !hinted.is_empty() {
            return hinted;
        }
    }
    ready
}

/// All Service ports with their endpoints as node `node` sees them, in order of name. IPv4 only.
pub fn service_ports(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], node: &str) -> Vec<ServicePort> {
    let mut of_service: BTreeMap<String, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in slices.iter().filter(|s| s.address_type == "IPv4") {
        let labels = slice.metadata.labels.as_ref();
        if let (Some(namespace), Some(service)) = (&slice.metadata.namespace, labels.and_then(|l| l.get(SERVICE_NAME))) {
            of_service.entry(format!("{namespace}/{service}")).or_default().push(slice);
        }
    }
    let mut ports = Vec::new();
    for service in services {
        let (Some(namespace), Some(name)) = (&service.metadata.namespace, &service.metadata.name) else { continue };
        let key = format!("{namespace}/{name}");
        let slices = of_service.get(&key).map_or(&[][..], Vec::as_slice);
        ports.extend(ports_of(service, &key, slices, node));
    }
    // Otherwise anyone who can create a Service could hijack the cluster IP of another.
    let taken: BTreeSet<Ipv4Addr> = ports.iter().map(|port| port.cluster_ip).collect();
    for port in &mut ports {
        port.external_ips.retain(|ip| !taken.contains(ip));
        port.load_balancer_ips.retain(|ip| !taken.contains(ip));
    }
    ports.sort_by(|a, b| (&a.name, a.protocol).cmp(&(&b.name, b.protocol)));
    ports
}

fn ports_of(service: &Service, key: &str, slices: &[&EndpointSlice], node: &str) -> Vec<ServicePort> {
    let labels = service.metadata.labels.clone().unwrap_or_default();
    if labels.contains_key(OTHER_PROXY) || labels.contains_key(HEADLESS) {
        return Vec::new();
    }
    let Some(spec) = &service.spec else { return Vec::new() };
    let Some(cluster_ip) = cluster_ip(spec) else { return Vec::new() };
    let is_load_balancer = spec.type_.as_deref() == Some("LoadBalancer");
    let has_node_ports = is_load_balancer || spec.type_.as_deref() == Some("NodePort");
    let has_external = has_node_ports || spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty());
    let targets = slices.iter().map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).sum::<usize>();
    let (load_balancer_ips, source_ranges) =
        (if is_load_balancer { load_balancer_ips(service) } else { Vec::new() }, source_ranges(spec, is_load_balancer));
    let external_ips = v4(spec.external_ips.iter().flatten());
    let pairs_per_port = 1 + targets + external_ips.len() + load_balancer_ips.len() * (1 + source_ranges.len()) + source_ranges.len();
    if spec.ports.as_ref().map_or(0, Vec::len) * pairs_per_port > MAX_PORT_TARGET_PAIRS {
        tracing::warn!(
            service = key,
            limit = MAX_PORT_TARGET_PAIRS,
            "skipping a Service: its ports times its addresses and endpoints exceed the limit"
        );
        return Vec::new();
    }
    let ports = spec.ports.iter().flatten().filter_map(|port| {
        let protocol = Protocol::parse(port.protocol.as_deref())?;
        let port_name = port.name.clone().unwrap_or_default();
        let name = if port_name.is_empty() { key.to_owned() } else { format!("{key}:{port_name}") };
        Some(ServicePort {
            service: key.to_owned(),
            name,
            protocol,
            cluster_ip,
            port: u16::try_from(port.port).ok()?,
            node_port: port.node_port.filter(|p| has_node_ports && *p > 0).and_then(|p| u16::try_from(p).ok()),
            external_ips: external_ips.clone(),
            load_balancer_ips: load_balancer_ips.clone(),
            source_ranges: source_ranges.clone(),
            external_local: has_external && spec.external_traffic_policy.as_deref() == Some("Local"),
            internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            affinity: affinity(spec),
            health_check_node_port: spec.health_check_node_port.filter(|p| is_load_balancer && *p > 0).and_then(|p| u16::try_from(p).ok()),
            endpoints: endpoints(slices, &port_name, protocol, node),
        })
    });
    ports.collect()
}

fn cluster_ip(spec: &ServiceSpec) -> Option<Ipv4Addr> {
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let all = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    all.filter_map(|ip| ip.parse().ok()).next()
}

fn v4<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<Ipv4Addr> {
    texts.filter_map(|ip| ip.parse().ok()).collect()
}

fn load_balancer_ips(service: &Service) -> Vec<Ipv4Addr> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.and_then(|s| s.ingress.as_ref()).into_iter().flatten();
    let direct = ingress.filter(|i| i.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|i| i.ip.as_ref()?.parse().ok()).collect()
}

fn source_ranges(spec: &ServiceSpec, is_load_balancer: bool) -> Vec<String> {
    let ranges = spec.load_balancer_source_ranges.iter().flatten().filter(|_| is_load_balancer);
    // These values go into the text of rules, so only valid IPv4 CIDRs may pass.
    let parse_cidr = |range: &str| {
        let (ip, bits) = range.split_once('/')?;
        let (ip, bits) = (ip.parse::<Ipv4Addr>().ok()?, bits.parse::<u8>().ok().filter(|b| *b <= 32)?);
        Some(format!("{ip}/{bits}"))
    };
    ranges.filter_map(|range| parse_cidr(range.trim())).collect()
}

fn affinity(spec: &ServiceSpec) -> Option<u32> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
    let seconds = config.and_then(|c| c.timeout_seconds).unwrap_or(10800);
    u32::try_from(seconds).ok()
}

fn endpoints(slices: &[&EndpointSlice], port_name: &str, protocol: Protocol, node: &str) -> Vec<Endpoint> {
    let mut found: BTreeMap<(Ipv4Addr, u16), Endpoint> = BTreeMap::new();
    for slice in slices {
        let ports =
            slice.ports.iter().flatten().filter(|port| {
                port.name.as_deref().unwrap_or("") == port_name && Protocol::parse(port.protocol.as_deref()) == Some(protocol)
            });
        // The API does not validate the port number of a slice.
        for number in ports.filter_map(|port| u16::try_from(port.port?).ok()).filter(|number| *number > 0) {
            for endpoint in slice.endpoints.iter().flatten().filter_map(|e| parse_endpoint(e, number, node)) {
                let known = found.entry((endpoint.ip, endpoint.port)).or_insert_with(|| endpoint.clone());
                // An address can briefly be in two slices. The ready entry wins.
                if endpoint.ready && !known.ready {
                    *known = endpoint;
                }
            }
        }
    }
    found.into_values().collect()
}

fn parse_endpoint(endpoint: &SliceEndpoint, port: u16, node: &str) -> Option<Endpoint> {
    let ip = endpoint.addresses.first()?.parse().ok()?;
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let ready = conditions.ready.unwrap_or(true);
    let hints = endpoint.hints.clone().unwrap_or_default();
    Some(Endpoint {
        ip,
        port,
        ready,
        serving: conditions.serving.unwrap_or(ready),
        terminating: conditions.terminating.unwrap_or(false),
        local: endpoint.node_name.as_deref() == Some(node),
        for_zones: hints.for_zones.into_iter().flatten().map(|z| z.name).collect(),
        for_nodes: hints.for_nodes.into_iter().flatten().map(|n| n.name).collect(),
    })
}
