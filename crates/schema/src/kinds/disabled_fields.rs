//! Drops the fields of features that are disabled or removed in the Kubernetes release that Tricorn follows. Like upstream, this is silent:
//! clients detect a missing feature by the dropped field.

use serde_json::Value;
use tricorn_meta::json::text;

use crate::defaults::{CONTAINERS, template_paths};

/// Disabled fields of every pod spec.
const POD_SPEC_PATHS: [&str; 3] =
    ["schedulingGroup", "volumes.projected.sources.clusterTrustBundle", "volumes.projected.sources.podCertificate"];

fn disabled_paths(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        ("", "Node") => &["spec.configSource", "status.config"],
        ("apps", "StatefulSet") => &["spec.updateStrategy.rollingUpdate.maxUnavailable"],
        ("coordination.k8s.io", "Lease") => &["spec.preferredHolder", "spec.strategy"],
        ("discovery.k8s.io", "EndpointSlice") => &["endpoints.deprecatedTopology"],
        ("resource.k8s.io", "ResourceSlice") => &[
            "spec.devices.attributes.*.bools",
            "spec.devices.attributes.*.ints",
            "spec.devices.attributes.*.strings",
            "spec.devices.attributes.*.versions",
            "spec.devices.nodeAllocatableResourceMappings",
        ],
        ("storage.k8s.io", "CSIDriver") => &["spec.preventPodSchedulingIfMissing"],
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
    for list in CONTAINERS {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            // Drop a lifecycle that becomes empty, because some containers must not have one.
            let Some(lifecycle) = container.get_mut("lifecycle").and_then(Value::as_object_mut) else { continue };
            if lifecycle.shift_remove("stopSignal").is_some() && lifecycle.is_empty() {
                remove_all(container, "lifecycle");
            }
        }
    }
}

/// Removes the fields at a dotted path. The path continues in every item of a list, and `*` matches every value of a map.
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
        let step = |node, field| {
            let node = SchemaNode::items(node).unwrap_or(node);
            if field == "*" { node.additional_properties() } else { node.field(field) }
        };
        root.and_then(|root| path.split('.').try_fold(root, step)).is_some()
    }

    #[test]
    fn every_path_names_a_field() {
        for resource in catalog().resources() {
            for path in disabled_paths(&resource.group, &resource.kind) {
                assert!(path_exists(resource.schema(), path), "{path}");
            }
        }
        let spec = crate::definitions().node("io.k8s.api.core.v1.PodSpec");
        POD_SPEC_PATHS.iter().for_each(|path| assert!(path_exists(spec, path), "{path}"));
    }

    #[test]
    fn only_disabled_fields_are_dropped() {
        let (signal, hook) = (json!({"stopSignal": "SIGHUP"}), json!({"stopSignal": "SIGHUP", "preStop": {}}));
        let sources = json!([{"podCertificate": {}}, {"secret": {}}]);
        let spec = json!({"containers": [{"lifecycle": signal}, {"lifecycle": hook}], "volumes": [{"projected": {"sources": sources}}]});
        let left =
            json!({"containers": [{}, {"lifecycle": {"preStop": {}}}], "volumes": [{"projected": {"sources": [{}, {"secret": {}}]}}]});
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
