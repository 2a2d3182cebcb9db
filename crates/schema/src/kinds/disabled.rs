//! Fields of features that are off in the release that we follow, or gone. They are dropped from what is written, without a word: that is how
//! upstream's clients find out that a feature is not there.

use serde_json::Value;
use tricorn_meta::json::text;

use crate::defaults::{CONTAINERS, template_paths};

/// Of the spec of a pod, wherever that stands.
const OF_PODS: [&str; 3] = ["schedulingGroup", "volumes.projected.sources.clusterTrustBundle", "volumes.projected.sources.podCertificate"];

fn of_kind(group: &str, kind: &str) -> &'static [&'static str] {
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

/// Takes them out of an object.
pub(super) fn drop_fields(group: &str, kind: &str, object: &mut Value) {
    of_kind(group, kind).iter().for_each(|path| remove_all(object, path));
    if (group, kind) == ("", "PersistentVolumeClaim") && !text(object, "spec.dataSourceRef.namespace").is_empty() {
        remove_all(object, "spec.dataSourceRef");
    }
    for path in if (group, kind) == ("", "Pod") { &["/spec"] } else { template_paths(group, kind) } {
        object.pointer_mut(path).into_iter().for_each(of_pod);
    }
}

fn of_pod(spec: &mut Value) {
    OF_PODS.iter().for_each(|path| remove_all(spec, path));
    for list in CONTAINERS {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            // Some containers may have no lifecycle at all.
            let Some(lifecycle) = container.get_mut("lifecycle").and_then(Value::as_object_mut) else { continue };
            if lifecycle.shift_remove("stopSignal").is_some() && lifecycle.is_empty() {
                remove_all(container, "lifecycle");
            }
        }
    }
}

/// Removes what a dotted path leads to. It goes through every item of a list, and with `*` through every value of a map.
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
    use crate::{Node, catalog};
    use serde_json::json;

    fn leads_somewhere(root: Option<Node<'_>>, path: &str) -> bool {
        let step = |node, field| {
            let node = Node::items(node).unwrap_or(node);
            if field == "*" { node.additional() } else { node.field(field) }
        };
        root.and_then(|root| path.split('.').try_fold(root, step)).is_some()
    }

    #[test]
    fn every_path_names_a_field() {
        for resource in catalog().resources() {
            for path in of_kind(&resource.group, &resource.kind) {
                assert!(leads_somewhere(resource.schema(), path), "{path}");
            }
        }
        let spec = crate::definitions().node("io.k8s.api.core.v1.PodSpec");
        OF_PODS.iter().for_each(|path| assert!(leads_somewhere(spec, path), "{path}"));
    }

    #[test]
    fn what_is_beside_them_stays() {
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
