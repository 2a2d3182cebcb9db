//! The cgroup limits of a pod and of its containers, and their OOM scores.

use k8s_openapi::api::core::v1::{Container, Pod};
use tricorn_client::pod_resources::{Resources, containers_total, is_sidecar, pod_requests};
use tricorn_proto::cri::{HugepageLimit, LinuxContainerResources};

use super::capacity::HugePages;
use crate::cgroup::{self, CPU_PERIOD_MICROSECONDS, Limits, UNLIMITED};
use crate::pod::resources::{
    BEST_EFFORT, GUARANTEED, amount, containers, is_critical, limit, milli, of, pod_level, pod_level_limit, pod_limit, qos_class, request,
    whole,
};

const GUARANTEED_OOM_SCORE: i64 = -997;
const BEST_EFFORT_OOM_SCORE: i64 = 1000;

fn overhead(pod: &Pod, name: &str) -> i64 {
    amount(name, pod.spec.as_ref().and_then(|spec| of(spec.overhead.as_ref(), name))).unwrap_or_default()
}

/// The limits of the pod's cgroup.
pub(super) fn of_pod(pod: &Pod, pools: &[HugePages], pids: Option<i64>) -> Limits {
    let requests = pod_requests(pod);
    let with_overhead = |name: &str| Some(pod_limit(pod, name)?.saturating_add(overhead(pod, name)));
    let huge_pages = |pool: &HugePages| (pool.kernel_name(), requests.others.get(&pool.resource()).copied().unwrap_or_default());
    Limits {
        cpu_shares: Some(cgroup::shares(if qos_class(pod) == BEST_EFFORT { 0 } else { requests.milli_cpu })),
        cpu_quota: Some(with_overhead("cpu").map_or(UNLIMITED, cgroup::quota)),
        memory_bytes: Some(with_overhead("memory").unwrap_or(UNLIMITED)),
        pids,
        huge_pages: pools.iter().map(huge_pages).collect(),
    }
}

fn cri_resources(milli_cpu_request: i64, milli_cpu_limit: Option<i64>, memory_bytes: Option<i64>) -> LinuxContainerResources {
    LinuxContainerResources {
        cpu_period: CPU_PERIOD_MICROSECONDS,
        cpu_quota: cgroup::quota(milli_cpu_limit.unwrap_or_default()),
        cpu_shares: cgroup::shares(milli_cpu_request) as i64,
        memory_limit_in_bytes: memory_bytes.unwrap_or_default(),
        ..Default::default()
    }
}

/// The pod's resources without its overhead. A runtime that starts a virtual machine sizes it by them.
pub(super) fn of_sandbox(pod: &Pod) -> LinuxContainerResources {
    cri_resources(pod_requests(pod).milli_cpu - overhead(pod, "cpu"), pod_limit(pod, "cpu"), pod_limit(pod, "memory"))
}

/// The overhead of the pod's RuntimeClass.
pub(super) fn of_overhead(pod: &Pod) -> Option<LinuxContainerResources> {
    pod.spec.as_ref()?.overhead.as_ref()?;
    Some(cri_resources(overhead(pod, "cpu"), Some(overhead(pod, "cpu")), Some(overhead(pod, "memory"))))
}

/// A container's limits and OOM score. Where it has no limit, the pod-level one applies.
pub(super) fn of_container(pod: &Pod, container: &Container, pools: &[HugePages], node_memory_bytes: i64) -> LinuxContainerResources {
    let limit = |name: &str| amount(name, limit(container, name)).or_else(|| pod_level_limit(pod, name));
    let cpu_request = request(container, "cpu").map(milli).or(limit("cpu")).unwrap_or_default();
    let huge_pages =
        |pool: &HugePages| HugepageLimit { page_size: pool.kernel_name(), limit: limit(&pool.resource()).unwrap_or_default() as u64 };
    LinuxContainerResources {
        oom_score_adj: oom_score(pod, container, node_memory_bytes),
        hugepage_limits: pools.iter().map(huge_pages).collect(),
        ..cri_resources(cpu_request, limit("cpu"), limit("memory"))
    }
}

/// The container's `oom_score_adj`, with upstream's values.
fn oom_score(pod: &Pod, container: &Container, node_memory_bytes: i64) -> i64 {
    let priority_class = pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref());
    match qos_class(pod) {
        _ if is_critical(pod) && priority_class == Some("system-node-critical") => return GUARANTEED_OOM_SCORE,
        GUARANTEED => return GUARANTEED_OOM_SCORE,
        BEST_EFFORT => return BEST_EFFORT_OOM_SCORE,
        _ => {}
    }
    let memory = |container: &Container| request(container, "memory").map(whole).unwrap_or_default();
    let mut bytes = memory(container);
    let Some(spec) = &pod.spec else { return BEST_EFFORT_OOM_SCORE };
    if spec.init_containers.iter().flatten().any(|init| init.name == container.name && is_sidecar(init)) {
        // A sidecar must not be killed before the containers that it serves.
        bytes = bytes.max(spec.containers.iter().map(memory).min().unwrap_or_default());
    }
    if let Some(of_pod) = pod_level(pod).and_then(|whole| amount("memory", of(whole.requests.as_ref(), "memory"))) {
        // What the pod requests beyond its containers is shared among them equally.
        let shared = of_pod - containers_total(pod, |container| Resources { memory: memory(container), ..Default::default() }).memory;
        bytes = bytes.saturating_add(shared / containers(pod).count().max(1) as i64);
    }
    let score = BEST_EFFORT_OOM_SCORE.saturating_sub(bytes.saturating_mul(1000) / node_memory_bytes.max(1));
    score.clamp(1000 + GUARANTEED_OOM_SCORE, BEST_EFFORT_OOM_SCORE - 1)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const POOL: HugePages = HugePages { page_bytes: 2 << 20, total_bytes: 1 << 30 };

    fn pod(spec: &Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    fn container(name: &str, amounts: &Value) -> Value {
        let policy = name.starts_with("sidecar").then_some("Always");
        json!({"name": name, "restartPolicy": policy, "resources": {"requests": amounts, "limits": amounts}})
    }

    #[test]
    fn the_pod_limit_covers_an_init_container_the_sidecars_before_it_and_the_overhead() {
        let with = |name: &str, memory: &str| container(name, &json!({"memory": memory}));
        let init = [with("sidecar-1", "100"), with("init", "1000"), with("sidecar-2", "10")];
        let pod = pod(&json!({"initContainers": init, "containers": [with("main", "1")], "overhead": {"memory": "5", "cpu": "1"}}));
        let limits = of_pod(&pod, &[], None);
        assert_eq!((limits.memory_bytes, limits.cpu_quota, limits.cpu_shares), (Some(1105), Some(UNLIMITED), Some(1024)));
        assert_eq!(of_sandbox(&pod).memory_limit_in_bytes, 1100);
        assert_eq!(of_overhead(&pod).unwrap().cpu_quota, 100_000);
    }

    #[test]
    fn pod_level_limits_apply_to_the_pod_and_to_containers_without_their_own() {
        let amounts = json!({"cpu": "1", "memory": "1Gi", "hugepages-2Mi": "8Mi"});
        let all = [container("own", &json!({"cpu": "200m", "hugepages-2Mi": "2Mi"})), json!({"name": "plain"})];
        let pod = pod(&json!({"containers": all, "resources": {"requests": amounts, "limits": amounts}}));
        let huge_pages = vec![("2MB".to_owned(), 8 << 20)];
        let expected = Limits { cpu_shares: Some(1024), cpu_quota: Some(100_000), memory_bytes: Some(1 << 30), pids: Some(9), huge_pages };
        assert_eq!(of_pod(&pod, &[POOL], Some(9)), expected);
        let limits = containers(&pod).map(|container| of_container(&pod, container, &[POOL], 8 << 30));
        let limits: Vec<_> = limits.map(|one| (one.cpu_quota, one.memory_limit_in_bytes, one.hugepage_limits[0].limit)).collect();
        assert_eq!(limits, [(20_000, 1 << 30, 2 << 20), (100_000, 1 << 30, 8 << 20)]);
    }

    #[test]
    fn oom_scores_follow_the_class_and_the_memory_request() {
        let with = |name: &str, memory: &str| container(name, &json!({"memory": memory}));
        let plain = json!({"name": "plain"});
        for (spec, expected) in [
            (json!({"containers": [plain]}), vec![1000]),
            (json!({"containers": [plain], "priorityClassName": "system-node-critical", "priority": 2_000_001_000}), vec![-997]),
            (json!({"containers": [container("a", &json!({"cpu": "1", "memory": "1"}))]}), vec![-997]),
            (json!({"containers": [plain, with("a", "100"), with("b", "1000")]}), vec![999, 900, 3]),
            (json!({"initContainers": [with("sidecar", "10"), with("init", "10")], "containers": [with("a", "200")]}), vec![800, 990, 800]),
            (json!({"containers": [plain, with("a", "100")], "resources": {"requests": {"memory": "500"}}}), vec![800, 700]),
        ] {
            let pod = pod(&spec);
            assert_eq!(containers(&pod).map(|container| oom_score(&pod, container, 1000)).collect::<Vec<_>>(), expected, "{spec}");
        }
    }
}
