//! The pods that a Service selects, with their addresses and ports.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use tricorn_client::{Change, Index, Key, Queue};
use tricorn_meta::IpFamily;

use crate::framework::{Builder, labels, pods};

/// The label on the Endpoints and EndpointSlices of a headless Service.
const HEADLESS: &str = "service.kubernetes.io/headless";

/// A port of a backend, under the name that the Service gives it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) number: i32,
    pub(super) protocol: String,
    pub(super) app_protocol: Option<String>,
}

/// One pod behind a Service.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    pub(super) pod: Arc<Pod>,
    pub(super) address: String,
    /// Shared between backends with the same ports, since there may be thousands of each.
    pub(super) ports: Arc<[Port]>,
    /// Whether it gets traffic and DNS records.
    pub(super) ready: bool,
    /// Its DNS name below the Service's.
    pub(super) hostname: Option<String>,
}

impl Backend {
    pub(super) fn target_ref(&self) -> ObjectReference {
        let (namespace, name, uid) = (self.pod.namespace(), self.pod.metadata.name.clone(), self.pod.uid());
        ObjectReference { kind: Some("Pod".to_owned()), namespace, name, uid, ..ObjectReference::default() }
    }
}

/// The labels by which a Service selects pods; `None` for an ExternalName Service or one without a selector.
pub(super) fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

pub(super) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None")
}

/// The IP families of a Service, primary first. One imported from a Kubernetes before 1.20 lists none, and has that of its cluster IP.
pub(super) fn families(service: &Service) -> Vec<IpFamily> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let mut families: Vec<IpFamily> = spec.ip_families.iter().flatten().filter_map(|name| IpFamily::named(name)).collect();
    if families.is_empty() {
        families.push(spec.cluster_ip.as_ref().and_then(|address| address.parse().ok()).map_or(IpFamily::V4, IpFamily::of));
    }
    families
}

/// The labels that a Service passes on to its Endpoints and EndpointSlices.
pub(super) fn inherited_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.labels().clone();
    labels.remove(HEADLESS);
    labels.extend(is_headless(service).then(|| (HEADLESS.to_owned(), String::new())));
    labels
}

/// Finds the backends of Services.
#[derive(Clone)]
pub(super) struct Backends {
    pods: Index<Pod>,
    services: Index<Service>,
}

impl Backends {
    /// Indexes pods by label, and makes `builder` queue each Service whose backends change.
    pub(super) fn watch(builder: &mut Builder) -> Self {
        let pods = builder.index(pods::by_label);
        let services = builder
            .index(|service: &Service| selector(service).map_or_default(|required| labels::by_required_labels(service, Some(required))));
        let this = Self { pods, services };
        let own = this.clone();
        builder.on_later_change(this.pods.informer(), move |change, queue| {
            if affects_backends(change) {
                let relabelled = change.old().filter(|old| old.labels() != change.latest().labels());
                relabelled.into_iter().chain([change.latest()]).for_each(|pod| own.queue_services(pod, queue));
            }
        });
        this
    }

    /// Queues the Services that select `pod`.
    pub(super) fn queue_services(&self, pod: &Pod, queue: &Queue<Key>) {
        labels::selecting(&self.services, pod).iter().for_each(|service| queue.add(Key::of(service.as_ref())));
    }

    /// The backends of a Service that have an address of `family`, ordered by pod name.
    pub(super) fn of(&self, service: &Service, family: IpFamily) -> Vec<Backend> {
        let namespace = service.namespace().unwrap_or_default();
        selector(service).map_or_default(|selector| backends(service, family, pods::selected(&self.pods, &namespace, selector)))
    }
}

fn affects_backends(change: &Change<Pod>) -> bool {
    match change {
        Change::Added(pod) => addresses(pod).next().is_some(),
        // Its last version may have lost the address.
        Change::Deleted(_) => true,
        Change::Updated { old, new } => {
            let state = |pod| (pods::is_ready(pod), pods::is_deleting(pod), pods::is_terminal(pod), pods::node(pod));
            !addresses(old).eq(addresses(new))
                || (addresses(new).next().is_some() && (state(old) != state(new) || old.labels() != new.labels()))
        }
    }
}

fn backends(service: &Service, family: IpFamily, selected: Vec<Arc<Pod>>) -> Vec<Backend> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let mut port_sets = HashSet::<Arc<[Port]>>::new();
    let backend = |pod: Arc<Pod>| {
        let address = address(&pod, family).filter(|_| !pods::is_terminal(&pod))?.to_owned();
        let own = ports(spec.ports.as_deref().unwrap_or_default(), &pod);
        let ports = port_sets.get(own.as_slice()).cloned().unwrap_or_else(|| own.into());
        port_sets.insert(ports.clone());
        let ready = spec.publish_not_ready_addresses == Some(true) || (pods::is_ready(&pod) && !pods::is_deleting(&pod));
        Some(Backend { address, ports, ready, hostname: hostname(service, &pod), pod })
    };
    selected.into_iter().filter_map(backend).collect()
}

fn addresses(pod: &Pod) -> impl Iterator<Item = &str> {
    pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).chain(status.pod_ip.as_deref()))
}

fn address(pod: &Pod, family: IpFamily) -> Option<&str> {
    addresses(pod).find(|address| address.parse::<IpAddr>().is_ok_and(|address| IpFamily::of(address) == family))
}

fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.subdomain == service.metadata.name)?;
    spec.hostname.clone().filter(|name| !name.is_empty())
}

/// Resolves the target ports. A port whose name the pod lacks is left out.
fn ports(service_ports: &[ServicePort], pod: &Pod) -> Vec<Port> {
    let named = LazyCell::new(|| named_ports(pod));
    let resolve = |port: &ServicePort| {
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        let number = match &port.target_port {
            Some(IntOrString::Int(0)) | None => port.port,
            Some(IntOrString::Int(number)) => *number,
            Some(IntOrString::String(name)) if name.is_empty() => port.port,
            Some(IntOrString::String(name)) => *named.get(&(name.as_str(), protocol.as_str()))?,
        };
        Some(Port { name: port.name.clone().unwrap_or_default(), number, protocol, app_protocol: port.app_protocol.clone() })
    };
    service_ports.iter().filter_map(resolve).collect()
}

/// The numbers of a pod's ports by name and protocol; the first where there are several.
fn named_ports(pod: &Pod) -> HashMap<(&str, &str), i32> {
    let Some(spec) = &pod.spec else { return HashMap::new() };
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports.rev().filter_map(|port| Some(((port.name.as_deref()?, port.protocol.as_deref().unwrap_or("TCP")), port.container_port))).collect()
}
