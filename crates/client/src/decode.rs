//! Decodes the JSON of objects, without the parts that no reader needs.

use k8s_openapi::api::core::v1::{Pod, Volume};
use kube::Resource;
use serde::de::DeserializeOwned;
use tricorn_meta::excerpt::{raw_value_at, without};

/// They are half of an object's size, and slower to decode than the rest. An update without them keeps the stored ones.
const MANAGED_FIELDS: &str = "metadata.managedFields";

/// What only a kubelet reads of a pod.
const KUBELET_ONLY: [&str; 22] = [
    MANAGED_FIELDS,
    "spec.containers.args",
    "spec.containers.command",
    "spec.containers.env",
    "spec.containers.envFrom",
    "spec.containers.lifecycle",
    "spec.containers.livenessProbe",
    "spec.containers.readinessProbe",
    "spec.containers.securityContext",
    "spec.containers.startupProbe",
    "spec.containers.volumeMounts",
    "spec.initContainers.args",
    "spec.initContainers.command",
    "spec.initContainers.env",
    "spec.initContainers.envFrom",
    "spec.initContainers.securityContext",
    "spec.initContainers.volumeMounts",
    "spec.volumes.configMap",
    "spec.volumes.downwardAPI",
    "spec.volumes.emptyDir",
    "spec.volumes.projected",
    "spec.volumes.secret",
];

/// A way to decode objects of kind `K`.
pub(crate) trait Decoder<K>: Clone + std::fmt::Debug + Send + 'static {
    fn decode(text: &str) -> Result<K, serde_json::Error>;
}

/// Decodes everything but the managed fields. A metadata-only kind chooses its fields itself.
#[derive(Clone, Debug)]
pub(crate) struct Whole;

impl<K: Resource + DeserializeOwned> Decoder<K> for Whole {
    fn decode(text: &str) -> Result<K, serde_json::Error> {
        // This stops reading at the end of the metadata, which `without` cannot.
        let managed_fields = if K::metadata_api() { None } else { raw_value_at(text.as_bytes(), MANAGED_FIELDS) };
        let Some(managed_fields) = managed_fields else { return serde_json::from_str(text) };
        let (before, rest) = text.split_at(managed_fields.as_ptr().addr() - text.as_ptr().addr());
        serde_json::from_str(&[before, "null", &rest[managed_fields.len()..]].concat())
    }
}

/// Decodes what the scheduler and the controllers read of a pod, which takes half the memory of all of it.
#[derive(Clone, Debug)]
pub(crate) struct CompactPods;

impl Decoder<Pod> for CompactPods {
    fn decode(text: &str) -> Result<Pod, serde_json::Error> {
        let mut pod: Pod = serde_json::from_str(&without(text, &KUBELET_ONLY)?)?;
        shrink(&mut pod.metadata.owner_references);
        if let Some(spec) = &mut pod.spec {
            if let Some(volumes) = &mut spec.volumes {
                volumes.retain(|volume| *volume != Volume { name: volume.name.clone(), ..Volume::default() });
            }
            shrink(&mut spec.volumes);
            shrink(&mut spec.tolerations);
            spec.containers.shrink_to_fit();
            spec.containers.iter_mut().for_each(|container| shrink(&mut container.ports));
        }
        if let Some(status) = &mut pod.status {
            shrink(&mut status.conditions);
            shrink(&mut status.container_statuses);
            status.container_statuses.iter_mut().flatten().for_each(|container| shrink(&mut container.volume_mounts));
        }
        Ok(pod)
    }
}

/// A decoded list has capacity for at least four items, and most have one.
fn shrink<T>(list: &mut Option<Vec<T>>) {
    list.iter_mut().for_each(Vec::shrink_to_fit);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    #[test]
    fn only_an_objects_own_managed_fields_are_left_out() {
        let object = json!({"data": {"managedFields": "é"}, "metadata": {"managedFields": [{"manager": "]"}], "name": "a"}});
        let decoded: ConfigMap = Whole::decode(&object.to_string()).unwrap();
        assert_eq!((decoded.metadata.managed_fields, decoded.metadata.name.as_deref()), (None, Some("a")));
        assert_eq!(decoded.data.unwrap()["managedFields"], "é");
    }

    #[test]
    fn a_compact_pod_keeps_what_decides_where_it_runs() {
        let container = json!({"name": "a", "image": "i", "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}}});
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        let pod = |container, volumes| {
            let spec = json!({"containers": [container], "nodeName": "n", "volumes": volumes});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": "b"}}, "spec": spec, "status": {"phase": "Running"}})
        };
        let mut whole = pod(&container, json!([{"name": "token", "projected": {}}, claim]));
        whole["spec"]["containers"][0]["env"] = json!([{"name": "A"}]);
        assert_eq!(json!(CompactPods::decode(&whole.to_string()).unwrap()), pod(&container, json!([claim])));
    }
}
