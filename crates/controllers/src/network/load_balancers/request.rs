//! What one Service asks for, and what it has.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use tricorn_client::Key;
use tricorn_client::load_balancers::{Assignment, CLASS, Port, ingress, service_ports};
use tricorn_meta::IpFamily;

use crate::network::backends;

/// The annotation that asks for particular addresses, separated by commas.
pub(super) const ADDRESSES: &str = "tricorn.dev/load-balancer-ips";
/// The annotation that chooses a [`Mode`].
pub(super) const MODE: &str = "tricorn.dev/load-balancer-mode";

/// Where a Service's addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Nodes,
    Pool,
}

/// The settings that a user may have mistyped.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) mode: Option<Mode>,
    pub(super) addresses: Vec<IpAddr>,
}

/// A LoadBalancer Service that this controller is responsible for.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) key: Key,
    /// Primary first.
    pub(super) families: Vec<IpFamily>,
    /// Whether an address of one family is enough for a Service that has two.
    pub(super) prefers_dual_stack: bool,
    pub(super) ports: BTreeSet<Port>,
    pub(super) options: Result<Options, String>,
    /// With `externalTrafficPolicy: Local`, the nodes that have ready endpoints.
    pub(super) local_nodes: Option<BTreeSet<(IpFamily, String)>>,
    pub(super) current: Option<Assignment>,
}

impl Request {
    /// `None` if the Service is of another type or class, or another implementation has given it an address.
    pub(super) fn of(service: &Service) -> Option<Self> {
        let (spec, current) = (service.spec.as_ref()?, Assignment::of(service));
        let is_ours = is_load_balancer(service) && spec.load_balancer_class.as_ref().is_none_or(|class| class == CLASS);
        if !is_ours || (current.is_none() && !ingress(service).is_empty()) {
            return None;
        }
        let families = backends::families(service);
        Some(Self {
            key: Key::of(service),
            prefers_dual_stack: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
            ports: service_ports(service),
            options: options(service, spec.load_balancer_ip.as_deref(), &families),
            families,
            local_nodes: None,
            current,
        })
    }

    /// The addresses of `family` that the Service asks for.
    pub(super) fn requested(&self, family: IpFamily) -> Vec<IpAddr> {
        self.options.iter().flat_map(|options| &options.addresses).copied().filter(|address| IpFamily::of(*address) == family).collect()
    }
}

pub(super) fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn options(service: &Service, load_balancer_ip: Option<&str>, families: &[IpFamily]) -> Result<Options, String> {
    let mode = match service.annotations().get(MODE).map(|mode| mode.trim()) {
        None => None,
        Some("nodes") => Some(Mode::Nodes),
        Some("pool") => Some(Mode::Pool),
        Some(_) => return Err(format!("the annotation {MODE} must be \"nodes\" or \"pool\"")),
    };
    let annotation = service.annotations().get(ADDRESSES).map(String::as_str);
    let mut addresses = Vec::new();
    for (field, text) in [("spec.loadBalancerIP", load_balancer_ip), (ADDRESSES, annotation)] {
        for word in text.unwrap_or_default().split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty()) {
            let address: IpAddr = word.parse().map_err(|_| format!("{field} has an entry that is not an IP address"))?;
            if !families.contains(&IpFamily::of(address)) {
                return Err(format!("{field} asks for {address}, but spec.ipFamilies does not have {}", IpFamily::of(address)));
            }
            addresses.push(address);
        }
    }
    addresses.sort_unstable();
    addresses.dedup();
    Ok(Options { mode, addresses })
}
