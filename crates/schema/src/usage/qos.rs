//! The quality of service class of a pod.

use serde_json::Value;
use tricorn_meta::Quantity;
use tricorn_meta::json::{get, list};

/// The QoS class of a pod: Guaranteed, Burstable or BestEffort. Pod-level resources take precedence over those of the containers.
pub fn qos_class(pod: &Value) -> &'static str {
    let whole = get(pod, "spec.resources")
        .filter(|whole| ["requests", "limits"].into_iter().any(|part| whole[part].as_object().is_some_and(|amounts| !amounts.is_empty())));
    let containers = list(pod, "spec.initContainers").iter().chain(list(pod, "spec.containers")).filter(|_| whole.is_none());
    let (mut any, mut all) = (false, true);
    for resources in whole.into_iter().chain(containers.map(|container| &container["resources"])) {
        for resource in ["cpu", "memory"] {
            let amount = |of: &str| resources.get(of)?.get(resource).and_then(Quantity::from_json);
            let limit = amount("limits").unwrap_or(Quantity::ZERO);
            let request = amount("requests").unwrap_or(limit);
            any |= !limit.is_zero() || !request.is_zero();
            all &= !limit.is_zero() && request == limit;
        }
    }
    match (any, all) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}
