//! What the proxy reads from a Service, for one IP family.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::ResourceExt;
use tricorn_client::load_balancers::{Port, Protocol, ingress};
use tricorn_meta::IpFamily;

/// Services with this label belong to another proxy.
const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The older form of `spec.loadBalancerSourceRanges`, which counts if that is empty.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
/// Bounds a Service's ports times its endpoints, and times each of its lists of addresses. Each pair takes a rule, and one manifest could
/// ask for a billion.
const MAX_PAIRS: usize = 100_000;

/// Where clients send traffic for a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frontend {
    /// `None` for a node port, which is on every address of the node.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: Port,
}

/// The name of a protocol in rules and chain names.
pub(crate) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

#[derive(Debug)]
pub(crate) struct ServicePort<'a> {
    /// Empty for a port without a name.
    pub(crate) name: &'a str,
    pub(crate) port: Port,
    pub(crate) node_port: Option<Port>,
}

/// A Service that this proxy serves.
#[derive(Debug)]
pub(crate) struct ServiceInfo<'a> {
    pub(crate) cluster_ip: IpAddr,
    pub(crate) ports: Vec<ServicePort<'a>>,
    pub(crate) external_ips: Vec<IpAddr>,
    /// Addresses of load balancers that pass packets on unchanged.
    pub(crate) load_balancer_ips: Vec<IpAddr>,
    /// The sources that may use the load balancer. `None` allows all, and an empty list none.
    pub(crate) source_ranges: Option<Vec<IpNet>>,
    /// Whether `externalTrafficPolicy` is `Local`.
    pub(crate) external_local: bool,
    /// Whether `internalTrafficPolicy` is `Local`.
    pub(crate) internal_local: bool,
    /// The timeout of `ClientIP` session affinity, if that is on.
    pub(crate) affinity_seconds: Option<u32>,
    pub(crate) health_check_port: Option<Port>,
}

impl<'a> ServiceInfo<'a> {
    /// `None` if the Service has no cluster IP of `family`, or belongs to another proxy.
    pub(crate) fn parse(service: &'a Service, family: IpFamily) -> Option<Self> {
        if [OTHER_PROXY_LABEL, HEADLESS_LABEL].iter().any(|label| service.labels().contains_key(*label)) {
            return None;
        }
        let (spec, cluster_ip) = (service.spec.as_ref()?, cluster_ip(service, family)?);
        let is_load_balancer = spec.type_.as_deref() == Some("LoadBalancer");
        let has_node_ports = is_load_balancer || spec.type_.as_deref() == Some("NodePort");
        let ports = spec.ports.iter().flatten().filter_map(|port| {
            let parse = |number| Port::from_api(port.protocol.as_deref(), number);
            let node_port = port.node_port.filter(|_| has_node_ports).and_then(parse);
            Some(ServicePort { name: port.name.as_deref().unwrap_or_default(), port: parse(port.port)?, node_port })
        });
        let direct = ingress(service).iter().filter(|ingress| is_load_balancer && ingress.ip_mode.as_deref() != Some("Proxy"));
        let load_balancer_ips = addresses(direct.filter_map(|ingress| ingress.ip.as_ref()), family);
        // As an external IP, a load balancer's address would escape the source ranges.
        let external_ips = &addresses(spec.external_ips.iter().flatten(), family) - &load_balancer_ips;
        let external_local = spec.external_traffic_policy.as_deref() == Some("Local");
        let health_check_port = spec.health_check_node_port.filter(|_| is_load_balancer && external_local);
        Some(Self {
            cluster_ip,
            ports: ports.collect(),
            external_ips: external_ips.into_iter().collect(),
            load_balancer_ips: load_balancer_ips.into_iter().collect(),
            source_ranges: source_ranges(service, spec, family),
            external_local,
            internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            affinity_seconds: affinity_seconds(spec),
            health_check_port: health_check_port.and_then(|number| Port::from_api(None, number)),
        })
    }

    /// How many endpoints each port may use, and how long each list of addresses may be.
    pub(crate) fn limit_per_port(&self) -> usize {
        (MAX_PAIRS / self.ports.len().max(1)).max(1)
    }

    /// Cuts the lists of addresses to their limit, which admits less traffic and never more. Returns whether one was too long.
    pub(crate) fn truncate(&mut self) -> bool {
        let limit = self.limit_per_port();
        let lengths = [self.external_ips.len(), self.load_balancer_ips.len(), self.source_ranges.as_ref().map_or(0, Vec::len)];
        self.external_ips.truncate(limit);
        self.load_balancer_ips.truncate(limit);
        if let Some(ranges) = &mut self.source_ranges {
            ranges.truncate(limit);
        }
        lengths.into_iter().any(|length| length > limit)
    }
}

/// The Service's cluster IP of `family`.
pub(crate) fn cluster_ip(service: &Service, family: IpFamily) -> Option<IpAddr> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
    addresses(spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip), family).pop_first()
}

/// The API accepts any address in a load balancer's status, but a rule for loopback would capture the host's own services.
fn addresses<'a>(texts: impl Iterator<Item = &'a String>, family: IpFamily) -> BTreeSet<IpAddr> {
    let is_usable = |ip: &IpAddr| IpFamily::of(*ip) == family && !ip.is_loopback() && !ip.is_unspecified();
    texts.filter_map(|text| text.parse().ok()).filter(is_usable).collect()
}

fn source_ranges(service: &Service, spec: &ServiceSpec, family: IpFamily) -> Option<Vec<IpNet>> {
    let mut texts: Vec<&str> = spec.load_balancer_source_ranges.iter().flatten().map(String::as_str).collect();
    if texts.is_empty() {
        texts = service.annotations().get(SOURCE_RANGES_ANNOTATION).filter(|list| !list.trim().is_empty())?.split(',').collect();
    }
    let ranges = texts.into_iter().filter_map(|text| text.trim().parse::<IpNet>().ok());
    Some(ranges.filter(|range| IpFamily::of(range.addr()) == family).map(|range| range.trunc()).collect())
}

fn affinity_seconds(spec: &ServiceSpec) -> Option<u32> {
    let seconds = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let seconds = u32::try_from(seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS)).ok();
    seconds.filter(|seconds| *seconds > 0 && spec.session_affinity.as_deref() == Some("ClientIP"))
}
