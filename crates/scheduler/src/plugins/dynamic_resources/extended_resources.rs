//! Extended resources that a DeviceClass provides. On a node that does not list them as allocatable, the scheduler turns the containers'
//! requests into one ResourceClaim, which the pod owns.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec};
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};
use tricorn_client::pod_resources::{is_sidecar, scaled};
use tricorn_client::resource_claims::{FINALIZER, is_created_for};

use crate::cache::{Devices, NodeInfo, PodInfo};

const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// How much of the pod's name goes into `generateName`, which must be a valid name with its suffix.
const MAX_POD_NAME_BYTES: usize = 200;

/// The requested resources that a class provides, with the name of the class.
fn backed_resources<'a>(pod: &'a PodInfo, devices: &'a Devices) -> impl Iterator<Item = (&'a str, String)> {
    let requested = pod.requests.others.iter().filter(|(_, amount)| **amount > 0);
    requested.filter_map(move |(name, _)| Some((name.as_str(), devices.class_for_resource(name)?)))
}

/// Whether the pod needs a claim on some nodes, or got one in an earlier attempt.
pub(super) fn may_need_claim(pod: &PodInfo, devices: &Devices) -> bool {
    pod.pod.status.as_ref().is_some_and(|status| status.extended_resource_claim_status.is_some())
        || backed_resources(pod, devices).next().is_some()
}

/// The claim from an attempt that did not end in a binding. Its requests suit only the node of that attempt.
pub(super) fn leftover_claim<'a>(pod: &'a PodInfo, devices: &'a Devices) -> Option<&'a Arc<ResourceClaim>> {
    let is_leftover = |claim: &&Arc<ResourceClaim>| {
        claim.metadata.deletion_timestamp.is_none() && claim.annotations().contains_key(ANNOTATION) && is_created_for(claim, &pod.pod)
    };
    may_need_claim(pod, devices).then(|| devices.claims.in_namespace(&pod.key.namespace).find(is_leftover))?
}

/// The claim that a pod needs on one node, and which of its requests serve which container.
pub(super) struct ExtendedClaim {
    pub(super) claim: ResourceClaim,
    pub(super) mappings: Vec<ContainerExtendedResourceRequest>,
}

/// One container's request for one resource.
struct Demand<'a> {
    container: &'a str,
    /// The name of the request that is made for it.
    request: String,
    count: i64,
    /// It is an init container that ends before the next container starts.
    ends_early: bool,
}

impl ExtendedClaim {
    /// `None` if the node itself has all the resources, as from device plugins.
    pub(super) fn on_node(pod: &PodInfo, node: &NodeInfo, devices: &Devices) -> Option<Self> {
        let (mut requests, mut mappings) = (Vec::new(), Vec::new());
        for (resource, class) in backed_resources(pod, devices) {
            if node.allocatable.others.get(resource).is_some_and(|amount| *amount > 0) {
                continue;
            }
            let demands = demands(&pod.pod, resource);
            let (counts, uses) = share_requests(&demands);
            requests.extend(counts.into_iter().map(|(name, count)| device_request(name, &class, count)));
            mappings.extend(uses.into_iter().map(|(container, request)| ContainerExtendedResourceRequest {
                container_name: container.to_owned(),
                request_name: request.to_owned(),
                resource_name: resource.to_owned(),
            }));
        }
        if requests.is_empty() {
            return None;
        }
        requests.sort_by(|a: &DeviceRequest, b| a.name.cmp(&b.name));
        let prefix = pod.key.name[..pod.key.name.floor_char_boundary(MAX_POD_NAME_BYTES)].trim_end_matches('.');
        let metadata = ObjectMeta {
            namespace: Some(pod.key.namespace.clone()),
            generate_name: Some(format!("{prefix}-extended-resources-")),
            annotations: Some([(ANNOTATION.to_owned(), "true".to_owned())].into()),
            owner_references: pod.pod.controller_owner_ref(&()).map(|owner| vec![owner]),
            finalizers: Some(vec![FINALIZER.to_owned()]),
            ..ObjectMeta::default()
        };
        let spec = ResourceClaimSpec { devices: Some(DeviceClaim { requests: Some(requests), ..DeviceClaim::default() }) };
        Some(Self { claim: ResourceClaim { metadata, spec: Some(spec), status: None }, mappings })
    }
}

fn device_request(name: &str, class: &str, count: i64) -> DeviceRequest {
    let exactly = ExactDeviceRequest {
        device_class_name: class.to_owned(),
        allocation_mode: Some("ExactCount".to_owned()),
        count: Some(count),
        ..ExactDeviceRequest::default()
    };
    DeviceRequest { name: name.to_owned(), exactly: Some(exactly), first_available: None }
}

/// In the order in which the containers start.
fn demands<'a>(pod: &'a Pod, resource: &str) -> Vec<Demand<'a>> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten().map(|container| (container, !is_sidecar(container)));
    let demand = |(index, (container, ends_early)): (usize, (&'a Container, bool))| {
        let requests = container.resources.as_ref()?.requests.as_ref()?;
        let (position, (_, quantity)) = requests.iter().enumerate().find(|(_, (name, _))| *name == resource)?;
        let count = Some(scaled(quantity, 1)).filter(|count| *count > 0)?;
        Some(Demand { container: &container.name, request: format!("container-{index}-request-{position}"), count, ends_early })
    };
    init.chain(spec.containers.iter().map(|container| (container, false))).enumerate().filter_map(demand).collect()
}

/// The requests with their counts, and the pairs of a container and a request that it uses.
type Requests<'a> = (Vec<(&'a str, i64)>, Vec<(&'a str, &'a str)>);

/// Each container that keeps running gets a request of its own. An init container borrows those of containers that start after it. The
/// init containers that need more than that share one further request.
fn share_requests<'a>(demands: &'a [Demand<'a>]) -> Requests<'a> {
    let lasting = |from: usize| demands[from..].iter().filter(|demand| !demand.ends_early);
    let mut counts: Vec<(&str, i64)> = lasting(0).map(|demand| (demand.request.as_str(), demand.count)).collect();
    let mut uses: Vec<(&str, &str)> = lasting(0).map(|demand| (demand.container, demand.request.as_str())).collect();
    let mut short = Vec::new();
    for (index, demand) in demands.iter().enumerate().filter(|(_, demand)| demand.ends_early) {
        let mut missing = demand.count;
        for lender in lasting(index) {
            if missing > 0 {
                missing -= lender.count;
                uses.push((demand.container, lender.request.as_str()));
            }
        }
        short.extend((missing > 0).then_some((demand, missing)));
    }
    if let Some(&(largest, missing)) = short.iter().rev().max_by_key(|(_, missing)| *missing) {
        counts.push((largest.request.as_str(), missing));
        uses.extend(short.iter().map(|(demand, _)| (demand.container, largest.request.as_str())));
    }
    (counts, uses)
}
