use super::*;

fn pod<'a>(cluster: &'a mut Cluster, name: &str, job: &str, index: Option<&str>) -> &'a mut Cluster {
    let mut metadata = owned_by("Job", job);
    metadata["finalizers"] = json!(["batch.kubernetes.io/job-tracking"]);
    metadata["annotations"] = json!(index.map(|index| json!({"batch.kubernetes.io/job-completion-index": index})));
    cluster.create("Pod", name, json!({"metadata": metadata}))
}

fn succeed<'a>(cluster: &'a mut Cluster, pod: &str) -> &'a mut Cluster {
    cluster.update(pod, json!({"status": {"phase": "Succeeded"}}))
}

fn count<'a>(cluster: &'a mut Cluster, job: &str, succeeded: u32, uncounted: &[&str]) -> &'a mut Cluster {
    cluster.update(job, json!({"status": {"succeeded": succeeded, "uncountedTerminatedPods": {"succeeded": uncounted}}}))
}

fn release<'a>(cluster: &'a mut Cluster, pod: &str) -> &'a mut Cluster {
    cluster.update(pod, json!({"metadata": {"finalizers": []}}))
}

/// Two Jobs are complete. A third, `job`, needs one more completion, and has the running pod `pod`.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Jobs);
    for (job, index) in [("NonIndexed", None), ("Indexed", Some("0"))] {
        cluster.create("Job", job, json!({"spec": {"completions": 1, "completionMode": job}}));
        succeed(pod(&mut cluster, &format!("{job}-pod"), job, index), &format!("{job}-pod"));
        release(count(&mut cluster, job, 1, &[]), &format!("{job}-pod")).update(job, condition("Complete"));
    }
    pod(cluster.create("Job", "job", json!({"spec": {"completions": 1}, "status": {"failed": 1}})), "pod", "job", None);
    cluster
}

#[test]
fn a_success_is_counted_once_before_its_pod_is_released() {
    let cases: [Case; _] = [
        (None, |c| count(release(count(succeed(c, "pod"), "job", 0, &["pod"]), "pod"), "job", 1, &[])),
        (None, |c| release(succeed(c, "pod").remove("job"), "pod")),
        // A pod that succeeds while it terminates may count as failed, and be replaced.
        (None, |c| pod(release(succeed(c.terminate("pod"), "pod"), "pod"), "replacement", "job", None)),
        (Some("released before it was counted"), |c| release(succeed(c, "pod"), "pod")),
        (Some("released before it was counted"), |c| succeed(c, "pod").remove("pod")),
        (Some("falls from 1 to 0"), |c| count(count(succeed(c, "pod"), "job", 0, &["pod"]), "job", 0, &[])),
        (Some("repeats a completion"), |c| count(succeed(c, "pod"), "job", 1, &["pod"])),
        (Some("repeats work"), |c| pod(succeed(c, "pod"), "again", "job", None)),
        (Some("repeats work"), |c| pod(c.update("Indexed", json!({"spec": {"completions": 2}})), "again", "Indexed", Some("0"))),
        (Some("complete with 0 of 1"), |c| c.update("job", condition("Complete"))),
        (Some("is not counted"), |c| succeed(c, "pod")),
        (Some("is not complete"), |c| c.update("job", json!({"status": {"failed": 0}}))),
    ];
    assert_cases(start, &cases);
}
