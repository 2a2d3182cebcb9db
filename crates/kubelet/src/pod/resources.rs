//! A pod's requests, limits, quality of service and priority.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tricorn_client::pod_resources::{Resources, containers_total};

/// The QoS class of a pod whose requests all equal its limits.
pub const GUARANTEED: &str = "Guaranteed";
/// The QoS class of a pod with some requests or limits.
pub const BURSTABLE: &str = "Burstable";
/// The QoS class of a pod without requests or limits.
pub const BEST_EFFORT: &str = "BestEffort";
/// The priority of the class `system-cluster-critical`.
pub const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Quantities that the API has accepted always parse.
fn read(quantity: &Quantity) -> tricorn_meta::Quantity {
    quantity.0.trim().parse().unwrap_or(tricorn_meta::Quantity::ZERO)
}

/// A quantity in thousandths of its unit, rounded up.
pub fn milli(quantity: &Quantity) -> i64 {
    read(quantity).milli_value()
}

/// A quantity in whole units, rounded up.
pub fn whole(quantity: &Quantity) -> i64 {
    read(quantity).value()
}

/// One request or limit of a container.
pub fn of<'a>(list: Option<&'a BTreeMap<String, Quantity>>, name: &str) -> Option<&'a Quantity> {
    list.and_then(|list| list.get(name))
}

/// The request, or else the limit.
fn requested<'a>(resources: Option<&'a ResourceRequirements>, name: &str) -> Option<&'a Quantity> {
    of(resources?.requests.as_ref(), name).or_else(|| limited(resources, name))
}

fn limited<'a>(resources: Option<&'a ResourceRequirements>, name: &str) -> Option<&'a Quantity> {
    of(resources?.limits.as_ref(), name)
}

/// A container's request, or else its limit.
pub fn request<'a>(container: &'a Container, name: &str) -> Option<&'a Quantity> {
    requested(container.resources.as_ref(), name)
}

/// A container's limit.
pub fn limit<'a>(container: &'a Container, name: &str) -> Option<&'a Quantity> {
    limited(container.resources.as_ref(), name)
}

/// The pod-level `spec.resources`, which take precedence over those of the containers.
pub fn pod_level(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref().filter(|whole| whole.requests.iter().chain(&whole.limits).any(|amounts| !amounts.is_empty()))
}

/// The containers that can have requests and limits: init containers, then regular ones.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// A request or limit in millicores for CPU, and otherwise in whole units. Zero counts as not set.
pub fn amount(name: &str, quantity: Option<&Quantity>) -> Option<i64> {
    quantity.map(if name == "cpu" { milli } else { whole }).filter(|amount| *amount > 0)
}

/// The [`amount`] of a limit in `spec.resources`.
pub fn pod_level_limit(pod: &Pod, name: &str) -> Option<i64> {
    amount(name, limited(pod_level(pod), name))
}

/// The [`amount`] of the pod's `cpu` or `memory` limit without its overhead: the pod-level one, or that of the containers if each has one.
pub fn pod_limit(pod: &Pod, name: &str) -> Option<i64> {
    pod_level_limit(pod, name).or_else(|| {
        let is_limited = containers(pod).all(|container| amount(name, limit(container, name)).is_some());
        let total = containers_total(pod, |container| Resources::of(container.resources.as_ref().and_then(|own| own.limits.as_ref())));
        Some(if name == "cpu" { total.milli_cpu } else { total.memory }).filter(|total| is_limited && *total > 0)
    })
}

/// The pod's quality-of-service class.
pub fn qos_class(pod: &Pod) -> &'static str {
    let mut guaranteed = true;
    let mut best_effort = true;
    let counted = match pod_level(pod) {
        Some(whole) => vec![Some(whole)],
        None => containers(pod).map(|container| container.resources.as_ref()).collect(),
    };
    for resources in counted {
        for name in ["cpu", "memory"] {
            let limit = limited(resources, name).map(milli).unwrap_or_default();
            let request = requested(resources, name).map(milli).unwrap_or_default();
            best_effort &= limit == 0 && request == 0;
            guaranteed &= limit > 0 && limit == request;
        }
    }
    match (best_effort, guaranteed) {
        (true, _) => BEST_EFFORT,
        (false, true) => GUARANTEED,
        (false, false) => BURSTABLE,
    }
}

/// The pod's priority.
pub fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default()
}

/// Whether the pod is static, or has a system priority class.
pub fn is_critical(pod: &Pod) -> bool {
    crate::sources::is_static(pod) || priority(pod) >= CRITICAL_PRIORITY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read_in_thousandths() {
        for (text, thousandths) in
            [("1", 1000), ("250m", 250), ("0.5", 500), ("1Ki", 1_024_000), ("64Mi", 67_108_864_000), ("1e3", 1_000_000), ("100n", 1)]
        {
            assert_eq!(milli(&Quantity(text.into())), thousandths, "{text}");
        }
        assert_eq!(whole(&Quantity("1Ei".into())), 1 << 60);
    }

    #[test]
    fn quality_of_service_follows_requests_and_limits() {
        for (resources, class) in [
            (serde_json::json!({}), BEST_EFFORT),
            (serde_json::json!({"requests": {"cpu": "100m"}}), BURSTABLE),
            (serde_json::json!({"limits": {"cpu": "1", "memory": "1Gi"}}), GUARANTEED),
            (serde_json::json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}), BURSTABLE),
        ] {
            let pod: Pod = serde_json::from_value(serde_json::json!({
                "metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "resources": resources}]}
            }))
            .unwrap();
            assert_eq!(qos_class(&pod), class);
        }
    }

    #[test]
    fn pod_level_resources_decide_the_class() {
        let containers = serde_json::json!([{"name": "c", "resources": {"requests": {"cpu": "200m"}}}]);
        let spec = serde_json::json!({"containers": containers, "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}});
        assert_eq!(qos_class(&serde_json::from_value(serde_json::json!({"spec": spec})).unwrap()), GUARANTEED);
    }
}
