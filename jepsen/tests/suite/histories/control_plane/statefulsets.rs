use super::*;

fn pod<'a>(cluster: &'a mut Cluster, name: &str, ordinal: &str) -> &'a mut Cluster {
    let mut metadata = owned_by("StatefulSet", "set");
    metadata["labels"] = json!({"apps.kubernetes.io/pod-index": ordinal});
    cluster.create("Pod", name, json!({"metadata": metadata, "spec": {"nodeName": "node"}, "status": {"phase": "Running"}}))
}

/// The one ordinal has its second pod, `new`.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Statefulsets);
    cluster.create("Node", "node", json!({})).create("StatefulSet", "set", json!({"spec": {"replicas": 1}}));
    pod(&mut cluster, "old", "0").terminate("old").update("old", json!({"status": {"phase": "Succeeded"}})).remove("old");
    pod(&mut cluster, "new", "0");
    cluster
}

#[test]
fn a_pod_is_replaced_only_after_it_has_stopped() {
    let cases: [Case; _] = [
        (None, |c| pod(c.update("set", json!({"spec": {"replicas": 2}})), "next", "1")),
        (None, |c| pod(c.remove("node").remove("new"), "next", "0")),
        (Some("the same ordinal"), |c| pod(c.terminate("new"), "next", "0")),
        (Some("may still run on node"), |c| pod(c.terminate("new").remove("new"), "next", "0")),
        (Some("wants 2 pods"), |c| c.update("set", json!({"spec": {"replicas": 2}}))),
    ];
    assert_cases(start, &cases);
}
