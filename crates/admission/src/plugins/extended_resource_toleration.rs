//! The ExtendedResourceToleration plugin.

use std::collections::BTreeSet;

use async_trait::async_trait;
use serde_json::{Map, json};
use tricorn_meta::Status;
use tricorn_meta::json::{list, object, set, text};

use crate::{AdmissionAttributes, ClusterReader, Plugin};

/// Lets a pod that requests an extended resource, such as a GPU, tolerate the `NoSchedule` taint with that resource's name.
pub struct ExtendedResourceToleration;

#[async_trait]
impl Plugin for ExtendedResourceToleration {
    fn name(&self) -> &'static str {
        "ExtendedResourceToleration"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.writes("", "pods")
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        let containers = list(pod, "spec.containers").iter().chain(list(pod, "spec.initContainers"));
        let requested = containers.filter_map(|container| object(container, "resources.requests")).flat_map(Map::keys);
        let mut missing: BTreeSet<&str> =
            requested.map(String::as_str).filter(|name| name.contains('/') && !name.contains("kubernetes.io/")).collect();
        let present = list(pod, "spec.tolerations");
        for toleration in present.iter().filter(|toleration| toleration["operator"] == "Exists" && toleration["effect"] == "NoSchedule") {
            missing.remove(text(toleration, "key"));
        }
        if !missing.is_empty() {
            let added = missing.into_iter().map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}));
            let all: Vec<_> = present.iter().cloned().chain(added).collect();
            set(pod, "spec.tolerations", all);
        }
        Ok(())
    }
}
