//! The downward API: a pod's own fields and resources, for environment variables and volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::pod::spec;

/// The downward API's values that are not in the pod object.
#[derive(Debug, Default, Clone)]
pub struct DownwardValues {
    /// The pod's addresses.
    pub pod_ips: Vec<String>,
    /// The node's addresses.
    pub host_ips: Vec<String>,
    /// Allocatable CPU in millicores.
    pub node_milli_cpu: i64,
    /// Allocatable memory, bytes.
    pub node_memory_bytes: i64,
    /// Allocatable ephemeral storage, bytes.
    pub node_storage_bytes: i64,
}

impl DownwardValues {
    /// The values for a pod whose sandbox has the addresses `pod_ips`.
    pub fn new(pod: &Pod, pod_ips: &[String], host_ips: Vec<String>, allocatable: &BTreeMap<String, Quantity>) -> Self {
        let of_node = |name: &str| amount(name, allocatable.get(name)).unwrap_or_default();
        Self {
            pod_ips: if spec::host_network(pod) { host_ips.clone() } else { pod_ips.to_vec() },
            host_ips,
            node_milli_cpu: of_node("cpu"),
            node_memory_bytes: of_node("memory"),
            node_storage_bytes: of_node("ephemeral-storage"),
        }
    }
}

/// A positive quantity of a resource, in millicores or bytes.
fn amount(resource: &str, quantity: Option<&Quantity>) -> Option<i64> {
    let quantity: tricorn_meta::Quantity = quantity?.0.parse().ok()?;
    Some(if resource == "cpu" { quantity.milli_value() } else { quantity.value() }).filter(|amount| *amount > 0)
}

/// The value of a downward API `fieldPath`.
pub fn field(pod: &Pod, path: &str, downward_values: &DownwardValues) -> Result<String, String> {
    let lines = |map: &Option<BTreeMap<String, String>>| {
        map.iter().flatten().map(|(key, value)| format!("{key}={}", tricorn_meta::field::quote(value))).collect::<Vec<_>>().join("\n")
    };
    let entry = |map: &Option<BTreeMap<String, String>>, key: &str| {
        map.as_ref().and_then(|map| map.get(key.trim_end_matches(']').trim_matches('\'').trim_matches('"'))).cloned().unwrap_or_default()
    };
    let metadata = &pod.metadata;
    let pod_spec = pod.spec.as_ref();
    Ok(match path {
        "metadata.name" => spec::name(pod).to_owned(),
        "metadata.namespace" => spec::namespace(pod).to_owned(),
        "metadata.uid" => spec::uid(pod).to_owned(),
        "metadata.labels" => lines(&metadata.labels),
        "metadata.annotations" => lines(&metadata.annotations),
        "spec.nodeName" => pod_spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => pod_spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default(),
        "status.hostIP" => downward_values.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => downward_values.host_ips.join(","),
        "status.podIP" => downward_values.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => downward_values.pod_ips.join(","),
        _ => {
            if let Some(key) = path.strip_prefix("metadata.labels[") {
                entry(&metadata.labels, key)
            } else if let Some(key) = path.strip_prefix("metadata.annotations[") {
                entry(&metadata.annotations, key)
            } else {
                return Err(format!("unsupported fieldPath: {path}"));
            }
        }
    })
}

/// A container's request or limit, divided by the divisor and rounded up. `own` is the container of a selector that names none. A missing
/// limit is the pod's, or else what the node can allocate.
pub fn resource_field(
    pod: &Pod,
    own: Option<&Container>,
    selector: &ResourceFieldSelector,
    downward_values: &DownwardValues,
) -> Result<String, String> {
    let container = match selector.container_name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) if own.is_none_or(|own| own.name != name) => {
            let mut containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
            containers.find(|container| container.name == name).ok_or_else(|| format!("container {name} not found"))?
        }
        _ => own.ok_or("resourceFieldRef needs a containerName")?,
    };
    let unsupported = || format!("unsupported container resource: {}", selector.resource);
    let (kind, name) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let limit = |resources: Option<&ResourceRequirements>| amount(name, resources?.limits.as_ref()?.get(name));
    let resources = container.resources.as_ref();
    let limit_or = |of_node| limit(resources).or_else(|| limit(pod.spec.as_ref()?.resources.as_ref())).or(Some(of_node));
    let value = match (kind, name) {
        ("requests", _) => amount(name, resources.and_then(|resources| resources.requests.as_ref()?.get(name))),
        ("limits", "cpu") => limit_or(downward_values.node_milli_cpu),
        ("limits", "memory") => limit_or(downward_values.node_memory_bytes),
        ("limits", "ephemeral-storage") => limit_or(downward_values.node_storage_bytes),
        // Huge pages have no default.
        ("limits", _) => limit(resources),
        _ => return Err(unsupported()),
    };
    let divisor = amount(name, selector.divisor.as_ref()).unwrap_or(if name == "cpu" { 1000 } else { 1 });
    Ok(value.unwrap_or_default().unsigned_abs().div_ceil(divisor.unsigned_abs()).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_missing_limit_is_that_of_the_pod_and_then_of_the_node() {
        let resources = json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "1250m", "hugepages-2Mi": "4Mi"}});
        let containers = json!([{"name": "set", "resources": resources}, {"name": "unset"}]);
        let pod = from_value(json!({"spec": {"resources": {"limits": {"memory": "64Mi"}}, "containers": containers}})).unwrap();
        let allocatable = json!({"cpu": "3900m", "memory": "1Gi", "ephemeral-storage": "20Pi", "hugepages-2Mi": "1Gi"});
        let values = DownwardValues::new(&pod, &[], Vec::new(), &from_value(allocatable).unwrap());
        for (container, resource, divisor, expected) in [
            ("set", "limits.cpu", "0", "2"),
            ("set", "requests.cpu", "1m", "250"),
            ("set", "limits.hugepages-2Mi", "1Mi", "4"),
            ("unset", "limits.cpu", "1m", "3900"),
            ("unset", "limits.memory", "1M", "68"),
            ("unset", "limits.ephemeral-storage", "1Pi", "20"),
            ("unset", "limits.hugepages-2Mi", "1", "0"),
            ("unset", "requests.memory", "1", "0"),
        ] {
            let selector = from_value(json!({"containerName": container, "resource": resource, "divisor": divisor})).unwrap();
            assert_eq!(resource_field(&pod, None, &selector, &values).as_deref(), Ok(expected), "{container} {resource}");
        }
    }
}
