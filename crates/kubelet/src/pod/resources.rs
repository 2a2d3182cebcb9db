//! Requests, limits, quality of service, and what they mean for cgroups.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tricorn_proto::cri::LinuxContainerResources;

use super::spec::{self, Role};
use crate::cgroup::{self, CPU_PERIOD_MICROSECONDS, Limits};

/// The QoS class of a pod whose requests all equal its limits.
pub const GUARANTEED: &str = "Guaranteed";
/// The QoS class of a pod with some requests or limits.
pub const BURSTABLE: &str = "Burstable";
/// The QoS class of a pod without requests or limits.
pub const BEST_EFFORT: &str = "BestEffort";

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
fn pod_level_resources(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref().filter(|whole| whole.requests.is_some() || whole.limits.is_some())
}

/// The pod's quality-of-service class.
pub fn qos_class(pod: &Pod) -> &'static str {
    let mut guaranteed = true;
    let mut best_effort = true;
    let pod_containers = spec::all_containers(pod);
    let each = pod_containers
        .iter()
        .filter(|pod_container| pod_container.role != Role::Ephemeral)
        .map(|pod_container| pod_container.container.resources.as_ref());
    let counted = match pod_level_resources(pod) {
        Some(whole) => vec![Some(whole)],
        None => each.collect(),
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

/// The pod's cgroup below the node's.
pub fn pod_cgroup(root: &str, pod: &Pod) -> String {
    cgroup_in(root, qos_class(pod), spec::uid(pod))
}

/// The cgroup of a pod with this QoS class and UID.
pub fn cgroup_in(root: &str, class: &str, uid: &str) -> String {
    match class {
        GUARANTEED => format!("{root}/pod{uid}"),
        class => format!("{root}/{}/pod{uid}", class.to_ascii_lowercase()),
    }
}

/// The limits of the pod's cgroup. Pod-level resources take precedence. Otherwise the shares come from the sum of the requests, and a limit
/// is set only if every container has one.
pub fn pod_limits(pod: &Pod) -> Limits {
    let whole = pod_level_resources(pod);
    let pod_containers = spec::all_containers(pod);
    let long_running: Vec<&Container> = pod_containers
        .iter()
        .filter(|pod_container| matches!(pod_container.role, Role::Main | Role::Sidecar))
        .map(|pod_container| &pod_container.container)
        .collect();
    let sum = |name: &str| long_running.iter().try_fold(0_i64, |sum, container| Some(sum.saturating_add(milli(limit(container, name)?))));
    // An init container runs together with the sidecars that are listed before it.
    let largest_init = |name: &str| -> Option<i64> {
        let (mut sidecars, mut largest) = (0_i64, 0);
        for pod_container in pod_containers.iter().filter(|pod_container| matches!(pod_container.role, Role::Init | Role::Sidecar)) {
            let combined = sidecars.saturating_add(milli(limit(&pod_container.container, name)?));
            largest = combined.max(largest);
            if pod_container.role == Role::Sidecar {
                sidecars = combined;
            }
        }
        Some(largest)
    };
    let all_limited = |name: &str| {
        let sum = || Some(sum(name)?.max(largest_init(name)?));
        limited(whole, name).map(milli).or_else(sum).filter(|value| *value > 0)
    };
    let containers = || long_running.iter().filter_map(|container| request(container, "cpu").map(milli)).fold(0, i64::saturating_add);
    Limits {
        cpu_shares: Some(cgroup::shares(requested(whole, "cpu").map_or_else(containers, milli))),
        cpu_quota: all_limited("cpu").map(cgroup::quota),
        memory_bytes: all_limited("memory").map(|milli| milli / 1000),
    }
}

/// A container's cgroup limits.
pub fn container_resources(pod: &Pod, container: &Container, node_memory_bytes: i64) -> LinuxContainerResources {
    LinuxContainerResources {
        cpu_period: CPU_PERIOD_MICROSECONDS,
        cpu_quota: limit(container, "cpu").map(|limit| cgroup::quota(milli(limit))).unwrap_or_default(),
        cpu_shares: cgroup::shares(request(container, "cpu").map(milli).unwrap_or_default()) as i64,
        memory_limit_in_bytes: limit(container, "memory").map(whole).unwrap_or_default(),
        oom_score_adj: oom_score(pod, container, node_memory_bytes),
        ..Default::default()
    }
}

/// The container's `oom_score_adj`, with upstream's values.
fn oom_score(pod: &Pod, container: &Container, node_memory_bytes: i64) -> i64 {
    match qos_class(pod) {
        GUARANTEED => -997,
        BEST_EFFORT => 1000,
        _ => {
            let request = request(container, "memory").map(whole).unwrap_or_default();
            let score = 1000 - request.saturating_mul(1000) / node_memory_bytes.max(1);
            score.clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn quantities_are_read_in_thousandths() {
        for (text, thousandths) in
            [("1", 1000), ("250m", 250), ("0.5", 500), ("1Ki", 1_024_000), ("64Mi", 67_108_864_000), ("1e3", 1_000_000), ("100n", 1)]
        {
            assert_eq!(milli(&Quantity(text.into())), thousandths, "{text}");
        }
        assert_eq!(whole(&Quantity("1Ei".into())), 1 << 60);
        assert!(cgroup::quota(milli(&Quantity("100Gi".into()))) > cgroup::quota(1000));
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
    fn pod_level_resources_take_precedence() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}],
                "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}
            }
        }))
        .unwrap();
        assert_eq!(qos_class(&pod), GUARANTEED);
        let limits = pod_limits(&pod);
        assert_eq!((limits.cpu_shares, limits.memory_bytes), (Some(cgroup::shares(1000)), Some(1 << 30)));
        let mut pod = pod;
        let only_memory = ResourceRequirements { requests: Some([("memory".into(), Quantity("1Gi".into()))].into()), ..Default::default() };
        pod.spec.as_mut().unwrap().resources = Some(only_memory);
        assert_eq!(
            pod_limits(&pod).cpu_shares,
            Some(cgroup::shares(2000)),
            "without a pod-level CPU request, the containers' requests count"
        );
    }

    #[test]
    fn the_pod_limit_covers_an_init_container_and_the_sidecars_before_it() {
        let with = |memory: &str, policy: Option<&str>| serde_json::json!({"name": "c", "restartPolicy": policy, "resources": {"limits": {"memory": memory}}});
        let init = [with("100", Some("Always")), with("1000", None), with("10", Some("Always"))];
        let pod = serde_json::json!({"spec": {"initContainers": init, "containers": [with("1", None)]}});
        assert_eq!(pod_limits(&serde_json::from_value(pod).unwrap()).memory_bytes, Some(1100));
    }
}
