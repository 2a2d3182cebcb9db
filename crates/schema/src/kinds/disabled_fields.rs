//! Drops the fields of features that are disabled or removed in the Kubernetes release that Tricorn follows. Like upstream, this is silent:
//! clients detect a missing feature by the dropped field.

use serde_json::Value;
use tricorn_meta::json::text;

use crate::defaults::{CONTAINERS, template_paths};

/// Disabled fields of every pod spec.
const POD_SPEC_PATHS: [&str; 2] = ["evictionResponders", "schedulingGroup"];

/// Disabled fields of every volume of a pod.
const VOLUME_PATHS: [&str; 10] = [
    "configMap.defaultUser",
    "configMap.items.user",
    "downwardAPI.defaultUser",
    "downwardAPI.items.user",
    "emptyDir.mode",
    "projected.defaultUser",
    "projected.sources.*.items.user",
    "projected.sources.*.user",
    "secret.defaultUser",
    "secret.items.user",
];

/// Disabled fields of every container, apart from `lifecycle.stopSignal`.
const CONTAINER_PATHS: [&str; 8] = [
    "lifecycle.*.httpGet.protocol",
    "livenessProbe.grpc.mode",
    "livenessProbe.httpGet.protocol",
    "readinessProbe.grpc.mode",
    "readinessProbe.httpGet.protocol",
    "startupProbe.grpc.mode",
    "startupProbe.httpGet.protocol",
    "volumeMounts.bindMountOptions",
];

fn disabled_paths(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        ("", "Node") => &["spec.configSource", "spec.podPreemptionPolicy", "status.config"],
        ("", "PersistentVolumeClaim") => &["status.healthStatus"],
        ("", "Pod") => &["status.nodeAllocatableResourceClaimStatuses", "status.volumeHealth"],
        ("batch", "CronJob") => &["spec.jobTemplate.spec.scheduling"],
        ("batch", "Job") => &["spec.scheduling"],
        ("coordination.k8s.io", "Lease") => &["spec.preferredHolder", "spec.strategy"],
        ("discovery.k8s.io", "EndpointSlice") => &["endpoints.deprecatedTopology"],
        ("resource.k8s.io", "ResourceClaim") => &[
            "spec.devices.requests.exactly.derivedAttributes",
            "spec.devices.requests.firstAvailable.derivedAttributes",
            "status.allocation.devices.results.skipNodeOperations",
        ],
        ("resource.k8s.io", "ResourceClaimTemplate") => {
            &["spec.spec.devices.requests.exactly.derivedAttributes", "spec.spec.devices.requests.firstAvailable.derivedAttributes"]
        }
        ("resource.k8s.io", "ResourceSlice") => &[
            "spec.devices.attributes.*.bools",
            "spec.devices.attributes.*.ints",
            "spec.devices.attributes.*.strings",
            "spec.devices.attributes.*.versions",
            "spec.devices.consumesCounters.compatibilityGroups",
            "spec.devices.nodeAllocatableResources",
            "spec.partitionTypeAttribute",
            "spec.skipNodeOperations",
        ],
        ("storage.k8s.io", "CSINode") => &["status.storageHealth"],
        _ => &[],
    }
}

/// Removes the disabled fields from an object.
pub(super) fn drop_fields(group: &str, kind: &str, object: &mut Value) {
    disabled_paths(group, kind).iter().for_each(|path| remove_all(object, path));
    if (group, kind) == ("", "PersistentVolumeClaim") && !text(object, "spec.dataSourceRef.namespace").is_empty() {
        remove_all(object, "spec.dataSourceRef");
    }
    for path in if (group, kind) == ("", "Pod") { &["/spec"] } else { template_paths(group, kind) } {
        object.pointer_mut(path).into_iter().for_each(drop_pod_fields);
    }
}

fn drop_pod_fields(spec: &mut Value) {
    POD_SPEC_PATHS.iter().for_each(|path| remove_all(spec, path));
    if let Some(volumes) = spec.get_mut("volumes") {
        VOLUME_PATHS.iter().for_each(|path| remove_all(volumes, path));
    }
    for list in CONTAINERS {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            CONTAINER_PATHS.iter().for_each(|path| remove_all(container, path));
            // Drop a lifecycle that becomes empty, because some containers must not have one.
            let Some(lifecycle) = container.get_mut("lifecycle").and_then(Value::as_object_mut) else { continue };
            if lifecycle.shift_remove("stopSignal").is_some() && lifecycle.is_empty() {
                remove_all(container, "lifecycle");
            }
        }
    }
}

/// Removes the fields at a dotted path. The path continues in every item of a list, and `*` matches every value of an object.
fn remove_all(value: &mut Value, path: &str) {
    match (value, path.split_once('.')) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| remove_all(item, path)),
        (Value::Object(map), Some(("*", rest))) => map.values_mut().for_each(|value| remove_all(value, rest)),
        (Value::Object(map), Some((field, rest))) => map.get_mut(field).into_iter().for_each(|value| remove_all(value, rest)),
        (Value::Object(map), None) => drop(map.shift_remove(path)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SchemaNode, catalog};
    use serde_json::json;

    fn path_exists(root: Option<SchemaNode<'_>>, path: &str) -> bool {
        let Some(node) = root.map(|node| node.items().unwrap_or(node)) else { return false };
        match path.split_once('.') {
            Some(("*", rest)) => {
                path_exists(node.additional_properties(), rest) || node.field_names().any(|name| path_exists(node.field(name), rest))
            }
            Some((field, rest)) => path_exists(node.field(field), rest),
            None => node.field(path).is_some(),
        }
    }

    #[test]
    fn every_path_names_a_field() {
        for resource in catalog().resources() {
            for path in disabled_paths(&resource.group, &resource.kind) {
                assert!(path_exists(resource.schema(), path), "{path}");
            }
        }
        for (name, paths) in [("PodSpec", &POD_SPEC_PATHS[..]), ("Volume", &VOLUME_PATHS), ("Container", &CONTAINER_PATHS)] {
            let node = crate::definitions().node(&format!("io.k8s.api.core.v1.{name}"));
            paths.iter().for_each(|path| assert!(path_exists(node, path), "{path}"));
        }
    }

    #[test]
    fn only_disabled_fields_are_dropped() {
        let (signal, hook) =
            (json!({"stopSignal": "SIGHUP"}), json!({"stopSignal": "SIGHUP", "preStop": {"httpGet": {"protocol": "HTTP2"}}}));
        let sources = json!([{"podCertificate": {"user": 1}}, {"secret": {"items": [{"key": "a", "user": 1}]}}]);
        let kept = json!([{"podCertificate": {}}, {"secret": {"items": [{"key": "a"}]}}]);
        let spec = json!({"containers": [{"lifecycle": signal}, {"lifecycle": hook}], "volumes": [{"projected": {"sources": sources}}]});
        let left = json!({"containers": [{}, {"lifecycle": {"preStop": {"httpGet": {}}}}], "volumes": [{"projected": {"sources": kept}}]});
        let source = |namespace| json!({"spec": {"dataSourceRef": {"name": "a", "namespace": namespace}}});
        let device = |attribute| json!({"spec": {"devices": [{"attributes": {"a": attribute}}]}});
        for (group, kind, mut object, expected) in [
            ("", "Pod", json!({"spec": spec}), json!({"spec": left})),
            ("apps", "Deployment", json!({"spec": {"template": {"spec": spec}}}), json!({"spec": {"template": {"spec": left}}})),
            ("", "PersistentVolumeClaim", source("other"), json!({"spec": {}})),
            ("", "PersistentVolumeClaim", source(""), source("")),
            ("resource.k8s.io", "ResourceSlice", device(json!({"int": 1, "ints": [1]})), device(json!({"int": 1}))),
        ] {
            drop_fields(group, kind, &mut object);
            assert_eq!(object, expected);
        }
    }
}
