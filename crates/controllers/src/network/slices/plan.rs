//! Distributes endpoints over slices with as few writes as possible. Pure.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use tricorn_client::Kind;

use crate::framework::owners::{controller_of, controller_reference};
use crate::network::backends::Port;
use crate::network::trigger_time::annotate;

pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

/// What the slices of one Service should hold. The default is no slices.
#[derive(Debug, Default)]
pub(in crate::network) struct Desired {
    /// Endpoints by address type and ports. A group without endpoints gets one empty slice.
    pub(in crate::network) groups: BTreeMap<(&'static str, Arc<[Port]>), Vec<Endpoint>>,
    /// `None` leaves the annotations of existing slices alone.
    pub(in crate::network) annotations: Option<BTreeMap<String, String>>,
    /// When the change happened that the slices are written for.
    pub(in crate::network) trigger: Option<Timestamp>,
    template: ObjectMeta,
    max_endpoints: usize,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    pub(super) delete: Vec<Arc<EndpointSlice>>,
}

impl Desired {
    /// Slices that belong to `owner`, which has the Service's name, and hold at most `max_endpoints` each.
    pub(in crate::network) fn new<K: Kind>(owner: &K, manager: &str, mut labels: BTreeMap<String, String>, max_endpoints: usize) -> Self {
        let name = owner.name_any();
        labels.extend([(SERVICE_NAME.to_owned(), name.clone()), (MANAGED_BY.to_owned(), manager.to_owned())]);
        let template = ObjectMeta {
            namespace: owner.namespace(),
            generate_name: Some(format!("{name}-")),
            labels: Some(labels),
            owner_references: Some(vec![controller_reference(owner)]),
            ..ObjectMeta::default()
        };
        Self { template, max_endpoints, ..Self::default() }
    }

    pub(super) fn plan(&self, mut unused: Vec<Arc<EndpointSlice>>) -> Plan {
        // Where no slices are wanted, one without a controller was written by a user, or orphaned on purpose.
        let is_managed = |slice: &EndpointSlice| !self.groups.is_empty() || controller_of(&slice.metadata).is_some();
        unused.retain(|slice| slice.metadata.deletion_timestamp.is_none() && is_managed(slice));
        let mut plan = Plan::default();
        let mut unplaced = Vec::new();
        for ((address_type, ports), endpoints) in &self.groups {
            let ports = (!ports.is_empty()).then(|| ports.iter().map(slice_port).collect());
            let matching: Vec<_> = unused.extract_if(.., |slice| slice.address_type == *address_type && slice.ports == ports).collect();
            let mut contents = distribute(endpoints, &matching, self.max_endpoints).into_iter().map(|endpoints| EndpointSlice {
                metadata: ObjectMeta::default(),
                address_type: (*address_type).to_owned(),
                ports: ports.clone(),
                endpoints: Some(endpoints),
            });
            for (position, (current, content)) in matching.into_iter().zip(contents.by_ref()).enumerate() {
                let is_placeholder = endpoints.is_empty() && position == 0;
                if content.endpoints.iter().flatten().next().is_some() || is_placeholder {
                    plan.update.extend(self.updated(&current, content));
                } else {
                    unused.push(current);
                }
            }
            unplaced.extend(contents);
        }
        // Rewriting a slice that would be deleted saves a request. Its address type cannot change.
        for content in unplaced {
            match unused.iter().position(|slice| slice.address_type == content.address_type) {
                Some(position) => plan.update.extend(self.updated(&unused.swap_remove(position), content)),
                None => plan.create.push(EndpointSlice { metadata: self.metadata(self.template.clone()), ..content }),
            }
        }
        plan.create.iter_mut().chain(&mut plan.update).for_each(|slice| annotate(&mut slice.metadata, self.trigger));
        Plan { delete: unused, ..plan }
    }

    /// `current` with `content` and the desired metadata; `None` if that changes nothing.
    fn updated(&self, current: &EndpointSlice, content: EndpointSlice) -> Option<EndpointSlice> {
        let new = EndpointSlice { metadata: self.metadata(current.metadata.clone()), ..content };
        let same_endpoints = new.endpoints.iter().flatten().eq(current.endpoints.iter().flatten());
        (!same_endpoints || new.ports != current.ports || new.metadata != current.metadata).then_some(new)
    }

    fn metadata(&self, mut meta: ObjectMeta) -> ObjectMeta {
        meta.labels.clone_from(&self.template.labels);
        meta.owner_references.clone_from(&self.template.owner_references);
        if let Some(annotations) = &self.annotations {
            meta.annotations = (!annotations.is_empty()).then(|| annotations.clone());
        }
        meta
    }
}

/// Returns the new endpoints of each `existing` slice, then those of any new slices, and always at least one list. Known endpoints
/// stay in their slice, and new ones first fill the free capacity.
fn distribute(endpoints: &[Endpoint], existing: &[Arc<EndpointSlice>], max: usize) -> Vec<Vec<Endpoint>> {
    fn identity(endpoint: &Endpoint) -> (&[String], Option<&String>) {
        (&endpoint.addresses, endpoint.target_ref.as_ref().and_then(|target| target.uid.as_ref()))
    }
    let mut unplaced: HashMap<_, &Endpoint> = endpoints.iter().map(|endpoint| (identity(endpoint), endpoint)).collect();
    let mut contents: Vec<Vec<Endpoint>> = Vec::new();
    for slice in existing {
        contents.push(slice.endpoints.iter().flatten().filter_map(|old| unplaced.remove(&identity(old))).take(max).cloned().collect());
    }
    let mut new = endpoints.iter().filter(|endpoint| unplaced.contains_key(&identity(endpoint))).cloned().peekable();
    for content in &mut contents {
        content.extend(new.by_ref().take(max - content.len()));
    }
    while new.peek().is_some() || contents.is_empty() {
        contents.push(new.by_ref().take(max).collect());
    }
    contents
}

fn slice_port(port: &Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.number),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use k8s_openapi::api::core::v1::Service;
    use std::ops::Range;

    /// Slices of at most 100 with one endpoint for each of `addresses`.
    fn desired(address_type: &'static str, port: i32, addresses: Range<u32>) -> Desired {
        let mut desired = Desired::new(&Service::default(), "test", BTreeMap::new(), 100);
        let ports = [Port { name: String::new(), number: port, protocol: "TCP".into(), app_protocol: None }].into();
        let endpoints = addresses.map(|n| Endpoint { addresses: vec![n.to_string()], ..Endpoint::default() }).collect();
        desired.groups.insert((address_type, ports), endpoints);
        desired
    }

    /// How many slices are created, updated and deleted to get from one state to another.
    fn writes(from: &Desired, to: &Desired) -> [usize; 3] {
        let plan = to.plan(from.plan(Vec::new()).create.into_iter().map(Arc::new).collect());
        [plan.create.len(), plan.update.len(), plan.delete.len()]
    }

    #[test]
    fn a_large_service_takes_several_slices_and_free_capacity_is_reused() {
        let large = desired("IPv4", 80, 0..250);
        assert_eq!(
            Vec::from_iter(large.plan(Vec::new()).create.iter().map(|slice| slice.endpoints.as_ref().unwrap().len())),
            [100, 100, 50]
        );
        assert_eq!(writes(&large, &large), [0, 0, 0]);
        assert_eq!(writes(&large, &desired("IPv4", 80, 1..251)), [0, 1, 0]);
        assert_eq!(writes(&large, &desired("IPv4", 80, 100..250)), [0, 0, 1]);
        assert_eq!(writes(&large, &desired("IPv4", 80, 0..301)), [1, 1, 0]);
        assert_eq!(writes(&large, &Desired::default()), [0, 0, 3]);
    }

    #[test]
    fn an_empty_group_keeps_one_slice() {
        let empty = desired("IPv4", 80, 0..0);
        assert_eq!(writes(&Desired::default(), &empty), [1, 0, 0]);
        assert_eq!(writes(&empty, &empty), [0, 0, 0]);
        assert_eq!(writes(&desired("IPv4", 80, 0..250), &empty), [0, 1, 2]);
    }

    #[test]
    fn a_slice_is_reused_for_other_ports_but_not_for_another_address_type() {
        let before = desired("IPv4", 80, 0..1);
        assert_eq!(writes(&before, &desired("IPv4", 81, 0..1)), [0, 1, 0]);
        assert_eq!(writes(&before, &desired("IPv6", 80, 0..1)), [1, 0, 1]);
    }
}
