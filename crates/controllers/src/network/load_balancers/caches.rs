//! The informers of the controller: which changes need a new plan, and what a plan reads from them.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Resource;
use tricorn_client::load_balancers::{Port, by_service, condition, ingress, is_local, node_addresses, nodes_with_endpoints, service_of};
use tricorn_client::{Change, Index, Informer, Key};

use super::node_addresses::Host;
use super::plan::Cluster;
use super::pool::Pool;
use super::pool_addresses::Taken;
use super::request::{Request, is_load_balancer};
use super::{ALL, POOL_NAME, POOL_NAMESPACE};
use crate::Config;
use crate::framework::{Builder, Context};

/// The Service whose endpoints are the servers.
const API_SERVICE: &str = "default/kubernetes";

pub(super) struct Caches {
    config: Arc<Config>,
    services: Index<Service>,
    slices: Index<EndpointSlice>,
    nodes: Informer<Node>,
    pods: Index<Pod>,
    service_cidrs: Informer<ServiceCIDR>,
    config_maps: Informer<ConfigMap>,
}

impl Caches {
    pub(super) fn watch(context: &Context, builder: &mut Builder<&'static str>) -> Self {
        let this = Self {
            config: context.config.clone(),
            services: builder.index(|service: &Service| is_relevant(service).then(|| ALL.to_owned()).into_iter().collect()),
            slices: builder.index(by_service),
            nodes: builder.reads(),
            pods: builder.index(|pod: &Pod| host_ports(pod).map(|(node, _)| node).into_iter().collect()),
            service_cidrs: builder.reads(),
            config_maps: context.informers.named(POOL_NAME),
        };
        let version = |service: &Service| is_relevant(service).then(|| service.metadata.resource_version.clone());
        replan_on(builder, this.services.informer(), version);
        let services = this.services.informer().clone();
        replan_on(builder, this.slices.informer(), move |slice| {
            let key = service_of(slice)?;
            let matters = services.get(&key).is_some_and(|service| is_load_balancer(&service) && is_local(&service));
            (matters || key.to_string() == API_SERVICE).then(|| slice.metadata.resource_version.clone())
        });
        replan_on(builder, &this.nodes, |node| Some((Host::of(node), node_addresses(node).map(|(_, ip)| ip).collect::<Vec<_>>())));
        replan_on(builder, this.pods.informer(), host_ports);
        replan_on(builder, &this.service_cidrs, |cidr| cidr.spec.clone());
        replan_on(builder, &this.config_maps, |config_map| Some(config_map.data.clone()));
        this
    }

    /// The Services that have or want an external address, oldest first.
    pub(super) fn services(&self) -> Vec<Arc<Service>> {
        let mut services = self.services.get(ALL);
        services.sort_by_key(|service| service.metadata.creation_timestamp.as_ref().map(|time| time.0));
        services
    }

    pub(super) fn pool_config_map(&self) -> Option<Arc<ConfigMap>> {
        self.config_maps.get(&Key::new(POOL_NAMESPACE, POOL_NAME))
    }

    pub(super) fn request(&self, service: &Service) -> Option<Request> {
        let mut request = Request::of(service)?;
        if is_local(service) {
            let slices = self.slices.get(&request.key.to_string());
            let of_family = |&family| nodes_with_endpoints(&slices, family).into_iter().map(move |node| (family, node.to_owned()));
            request.local_nodes = Some(request.families.iter().flat_map(of_family).collect());
        }
        Some(request)
    }

    /// `unconfirmed` are Services as they were written, which the cache does not show yet.
    pub(super) fn cluster(&self, services: &[Arc<Service>], unconfirmed: &[Arc<Service>]) -> Cluster {
        let (nodes, ranges) = (self.nodes.all(), self.ranges());
        let mut hosts: Vec<Host> = nodes.iter().filter_map(|node| Host::of(node)).collect();
        for host in &mut hosts {
            // A node reports its own addresses, and every proxy would divert the traffic of a pod or Service that it named.
            host.addresses.retain(|address| !ranges.iter().any(|range| range.contains(address)));
            for pod in self.pods.get(&host.name) {
                let ports = host_ports(&pod).into_iter().flat_map(|(_, ports)| ports);
                host.host_ports.extend(ports.map(|port| (port, Key::of(pod.as_ref()))));
            }
        }
        let mut taken = Taken { ranges, ..Taken::default() };
        taken.hosts.extend(nodes.iter().flat_map(|node| node_addresses(node)).map(|(_, address)| address));
        taken.hosts.extend(self.server_addresses());
        for service in services.iter().chain(unconfirmed) {
            taken.services.extend(external_addresses(service).map(|address| (address, Key::of(service.as_ref()))));
        }
        let pool = self.pool_config_map().map(|config_map| Pool::of(&config_map));
        Cluster { pool, hosts, taken, unconfirmed: unconfirmed.iter().filter_map(|service| Request::of(service)).collect() }
    }

    fn ranges(&self) -> Vec<IpNet> {
        let service_cidrs = self.service_cidrs.all();
        let services = service_cidrs.iter().flat_map(|cidr| &cidr.spec).flat_map(|spec| spec.cidrs.iter().flatten()).map(String::as_str);
        services.filter_map(|range| range.parse().ok()).chain(self.config.cluster_ranges.iter().copied()).collect()
    }

    fn server_addresses(&self) -> Vec<IpAddr> {
        let slices = self.slices.get(API_SERVICE);
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten()).flat_map(|endpoint| &endpoint.addresses);
        endpoints.filter_map(|address| address.parse().ok()).collect()
    }
}

/// Queues a plan when the `summary` of an object changes. `None` stands for an object that does not matter.
fn replan_on<K: Resource + Send + Sync + 'static, S: PartialEq>(
    builder: &mut Builder<&'static str>,
    informer: &Informer<K>,
    summary: impl Fn(&K) -> Option<S> + Send + Sync + 'static,
) {
    builder.on_change(informer, move |change, queue| {
        let has_changed = match change {
            Change::Updated { old, new } => summary(old) != summary(new),
            _ => summary(change.latest()).is_some(),
        };
        if has_changed {
            queue.add(ALL);
        }
    });
}

fn is_relevant(service: &Service) -> bool {
    is_load_balancer(service) || condition(service).is_some() || external_addresses(service).next().is_some()
}

fn external_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let external = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    ingress(service).iter().filter_map(|ingress| ingress.ip.as_ref()).chain(external).filter_map(|address| address.parse().ok())
}

/// The node of a pod that has host ports, and those ports.
fn host_ports(pod: &Pod) -> Option<(String, Vec<Port>)> {
    let spec = pod.spec.as_ref()?;
    if matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed")) {
        return None;
    }
    let declared =
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).flat_map(|container| container.ports.iter().flatten());
    let is_loopback = |address: &String| address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let exposed = declared.filter(|port| !port.host_ip.as_ref().is_some_and(is_loopback));
    let ports: Vec<Port> = exposed.filter_map(|port| Port::from_api(port.protocol.as_deref(), port.host_port?)).collect();
    if ports.is_empty() { None } else { Some((spec.node_name.clone()?, ports)) }
}
