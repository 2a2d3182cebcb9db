//! The endpoints of a Service as this node sees them, and the choice among them by readiness, traffic policy and topology hints.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};
use tricorn_client::load_balancers::{Port, Protocol};
use tricorn_meta::IpFamily;

use crate::config::FamilyConfig;
use crate::services::ServicePort;

/// One backend of a Service port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    ready: bool,
    pub(crate) serving: bool,
    terminating: bool,
    /// Whether it is on this node. `None` if the slice does not say.
    pub(crate) local: Option<bool>,
    /// Whether its hints name this node. `None` if they name none.
    for_node: Option<bool>,
    /// Whether its hints name this node's zone. `None` if they name none.
    for_zone: Option<bool>,
}

impl Endpoint {
    /// The port number is left 0, since a slice has several.
    fn parse(endpoint: &SliceEndpoint, config: &FamilyConfig, zone: Option<&str>) -> Option<Self> {
        let ip = endpoint.addresses.first()?.parse().ok().filter(|ip: &IpAddr| IpFamily::of(*ip) == config.family)?;
        let (conditions, hints) = (endpoint.conditions.clone().unwrap_or_default(), endpoint.hints.as_ref());
        let nodes = hints.and_then(|hints| hints.for_nodes.as_ref()).filter(|nodes| !nodes.is_empty());
        let zones = hints.and_then(|hints| hints.for_zones.as_ref()).filter(|zones| !zones.is_empty());
        let ready = conditions.ready.unwrap_or(true);
        Some(Self {
            address: SocketAddr::new(ip, 0),
            ready,
            // With `publishNotReadyAddresses`, an endpoint is ready, and so takes traffic, without serving.
            serving: ready || conditions.serving.unwrap_or(true),
            terminating: conditions.terminating.unwrap_or(false),
            local: endpoint.node_name.as_ref().map(|node| *node == config.node_name),
            for_node: nodes.map(|nodes| nodes.iter().any(|node| node.name == config.node_name)),
            for_zone: zones.map(|zones| zones.iter().any(|hint| Some(hint.name.as_str()) == zone)),
        })
    }

    fn is_local(&self) -> bool {
        self.local == Some(true)
    }
}

/// Counts of ports with a `Local` traffic policy whose endpoints are all on other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NoLocalEndpoints {
    pub(crate) internal: usize,
    pub(crate) external: usize,
}

struct Slice<'a> {
    ports: HashMap<(&'a str, Protocol), u16>,
    endpoints: Vec<Endpoint>,
}

/// The endpoints of one Service and family.
pub(crate) struct Endpoints<'a> {
    slices: Vec<Slice<'a>>,
    node_name: &'a str,
    limit_per_port: usize,
    /// How many addresses on this node are ready.
    pub(crate) local_ready: usize,
}

impl<'a> Endpoints<'a> {
    pub(crate) fn parse(slices: &'a [Arc<EndpointSlice>], config: &'a FamilyConfig, zone: Option<&str>, limit_per_port: usize) -> Self {
        let mut all = Self { slices: Vec::new(), node_name: &config.node_name, limit_per_port, local_ready: 0 };
        let mut local_ready = BTreeSet::new();
        for slice in slices.iter().filter(|slice| slice.address_type == config.family.as_str()) {
            let ports = slice.ports.iter().flatten().filter_map(|port| {
                let Port { protocol, number } = Port::from_api(port.protocol.as_deref(), port.port?)?;
                Some(((port.name.as_deref().unwrap_or_default(), protocol), number))
            });
            let endpoints: Vec<_> =
                slice.endpoints.iter().flatten().filter_map(|endpoint| Endpoint::parse(endpoint, config, zone)).collect();
            local_ready.extend(endpoints.iter().filter(|endpoint| endpoint.ready && endpoint.is_local()).map(|endpoint| endpoint.address));
            let endpoints = all.subset(endpoints);
            all.slices.push(Slice { ports: ports.collect(), endpoints });
        }
        Self { local_ready: local_ready.len(), ..all }
    }

    /// The endpoints of one port, in order of address.
    pub(crate) fn of(&self, port: &ServicePort) -> Vec<Endpoint> {
        let mut found = BTreeMap::new();
        for slice in &self.slices {
            let Some(&number) = slice.ports.get(&(port.name, port.port.protocol)) else { continue };
            for mut endpoint in slice.endpoints.iter().copied() {
                endpoint.address.set_port(number);
                // An address can briefly be in two slices. The ready entry wins.
                let known = found.entry(endpoint.address).or_insert(endpoint);
                if endpoint.ready && !known.ready {
                    *known = endpoint;
                }
            }
        }
        self.subset(found.into_values().collect())
    }

    /// Keeps at most the limit of local endpoints, and as many others, preferring those that the policies would choose. Ties are broken
    /// differently on each node, so that the nodes together use all endpoints.
    fn subset(&self, mut endpoints: Vec<Endpoint>) -> Vec<Endpoint> {
        if endpoints.len() > self.limit_per_port {
            endpoints.sort_by_cached_key(|endpoint| {
                let tie_break = BuildHasherDefault::<DefaultHasher>::default().hash_one((self.node_name, endpoint.address.ip()));
                (!endpoint.ready, !endpoint.serving, endpoint.for_node != Some(true), endpoint.for_zone != Some(true), tie_break)
            });
            let mut seen = [0, 0];
            endpoints.retain(|endpoint| {
                let seen = &mut seen[usize::from(endpoint.is_local())];
                *seen += 1;
                *seen <= self.limit_per_port
            });
            endpoints.sort_by_key(|endpoint| endpoint.address);
        }
        endpoints
    }
}

/// The endpoints for the `Cluster` traffic policy. Hints count only if every ready endpoint has them and some name this node or its zone.
pub(crate) fn for_cluster_policy(endpoints: &[Endpoint]) -> Vec<&Endpoint> {
    let mut usable = usable(endpoints.iter());
    let hints: [fn(&Endpoint) -> Option<bool>; 2] = [|endpoint| endpoint.for_node, |endpoint| endpoint.for_zone];
    for hint in hints {
        if usable.iter().all(|endpoint| endpoint.ready && hint(endpoint).is_some()) && usable.iter().any(|e| hint(e) == Some(true)) {
            usable.retain(|endpoint| hint(endpoint) == Some(true));
            break;
        }
    }
    usable
}

/// The endpoints for the `Local` traffic policy.
pub(crate) fn for_local_policy(endpoints: &[Endpoint]) -> Vec<&Endpoint> {
    usable(endpoints.iter().filter(|endpoint| endpoint.is_local()))
}

/// The ready endpoints or, if there is none, the terminating ones that still serve.
fn usable<'a>(endpoints: impl Iterator<Item = &'a Endpoint> + Clone) -> Vec<&'a Endpoint> {
    let any_ready = endpoints.clone().any(|endpoint| endpoint.ready);
    endpoints.filter(|endpoint| if any_ready { endpoint.ready } else { endpoint.serving && endpoint.terminating }).collect()
}
