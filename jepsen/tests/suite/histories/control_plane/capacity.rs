use super::*;

fn pod(cpu: &str, memory: &str, node: Option<&str>) -> Value {
    json!({"spec": {"nodeName": node, "containers": [{"resources": {"requests": {"cpu": cpu, "memory": memory}}}]}})
}

fn bind_second(cluster: &mut Cluster) -> &mut Cluster {
    cluster.update("second", json!({"spec": {"nodeName": "node"}}))
}

/// The first pod is bound, and the second does not fit.
pub(super) fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Capacity);
    cluster
        .create("Node", "node", json!({"status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "2"}}}))
        .create("Pod", "first", pod("2500m", "1Gi", Some("node")))
        .create("Pod", "second", pod("2", "1Gi", None))
        .update("second", json!({"status": {"conditions": [{"type": "PodScheduled", "reason": "Unschedulable"}]}}));
    cluster
}

#[test]
fn a_pod_holds_its_resources_until_it_ends_or_is_removed() {
    let cases: [Case; _] = [
        (Some("4500m of 4000m cpu"), bind_second),
        (Some("overcommits"), |c| bind_second(c.terminate("first"))),
        (None, |c| bind_second(c.remove("first"))),
        (None, |c| bind_second(c.update("first", json!({"status": {"phase": "Succeeded"}})))),
        (None, |c| c.create("Pod", "exact", pod("1500m", "7Gi", Some("node")))),
        (Some("memory"), |c| c.create("Pod", "large", pod("1", "7169Mi", Some("node")))),
        (Some("pods"), |c| c.create("Pod", "a", pod("0", "0", Some("node"))).create("Pod", "b", pod("0", "0", Some("node")))),
    ];
    assert_cases(start, &cases);
}
