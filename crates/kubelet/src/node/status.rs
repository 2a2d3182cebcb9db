//! The parts of the Node's status that the kubelet owns, other than its conditions.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    DaemonEndpoint, NodeAddress, NodeDaemonEndpoints, NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tricorn_proto::cri;

use super::observed::Observed;
use crate::config::KubeletConfig;
use crate::context::Context;

type ResourceList = BTreeMap<String, Quantity>;

/// Sets the kubelet's parts. What others have written, such as `volumesAttached`, stays.
pub(super) fn update(status: &mut NodeStatus, context: &Context, observed: &Observed) {
    let handler = |(name, features): (&String, &cri::RuntimeHandlerFeatures)| NodeRuntimeHandler {
        name: Some(name.clone()),
        features: Some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(features.recursive_read_only_mounts),
            user_namespaces: Some(features.user_namespaces),
        }),
    };
    set_addresses(status, &context.config);
    set_resources(status, context.resources.capacity(), context.resources.allocatable());
    status.daemon_endpoints = Some(NodeDaemonEndpoints { kubelet_endpoint: Some(DaemonEndpoint { port: context.config.port.into() }) });
    status.images = non_empty(observed.images.clone());
    status.runtime_handlers = non_empty(context.runtime.handlers.iter().flatten().map(handler).collect());
    status.features = Some(NodeFeatures { supplemental_groups_policy: Some(context.runtime.supplemental_groups_policy) });
    status.declared_features = non_empty(sorted(context.features.declared()));
    status.volumes_in_use = non_empty(sorted(context.volumes.in_use()));
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}

fn sorted(mut list: Vec<String>) -> Vec<String> {
    list.sort();
    list
}

/// Addresses of the types that the kubelet does not report, such as an ExternalIP, stay.
fn set_addresses(status: &mut NodeStatus, config: &KubeletConfig) {
    let internal = config.node_ips().into_iter().map(|address| NodeAddress { type_: "InternalIP".into(), address });
    let hostname = NodeAddress { type_: "Hostname".into(), address: config.node_name.clone() };
    let others = status.addresses.take().into_iter().flatten().filter(|other| !matches!(other.type_.as_str(), "InternalIP" | "Hostname"));
    status.addresses = Some(internal.chain([hostname]).chain(others).collect());
}

/// A resource that somebody else has put into the capacity is all allocatable, for as long as it is there.
fn set_resources(status: &mut NodeStatus, capacity: ResourceList, allocatable: ResourceList) {
    let all = status.capacity.get_or_insert_default();
    all.extend(capacity);
    status.allocatable = Some(all.clone().into_iter().chain(allocatable).collect());
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn both_internal_addresses_are_written_and_an_external_one_stays() {
        let address = |kind, address| json!({"type": kind, "address": address});
        let mut status =
            from_value(json!({"addresses": [address("InternalIP", "192.0.2.9"), address("ExternalIP", "198.51.100.1")]})).unwrap();
        let mut config = KubeletConfig::new("w1", [192, 0, 2, 1].into(), "/none".as_ref());
        config.secondary_node_ip = "fd00::1".parse().ok();
        set_addresses(&mut status, &config);
        let addresses: Vec<String> = status.addresses.unwrap().into_iter().map(|address| address.address).collect();
        assert_eq!(addresses, ["192.0.2.1", "fd00::1", "w1", "198.51.100.1"]);
    }

    #[test]
    fn allocatable_follows_the_extended_resources_in_the_capacity() {
        let mut status =
            from_value(json!({"capacity": {"cpu": "1", "example.com/new": "5"}, "allocatable": {"example.com/gone": "1"}})).unwrap();
        set_resources(&mut status, from_value(json!({"cpu": "4"})).unwrap(), from_value(json!({"cpu": "3"})).unwrap());
        assert_eq!(
            json!(status),
            json!({"capacity": {"cpu": "4", "example.com/new": "5"}, "allocatable": {"cpu": "3", "example.com/new": "5"}})
        );
    }
}
