use super::*;

fn fail<'a>(cluster: &'a mut Cluster, pod: &str) -> &'a mut Cluster {
    cluster.update(pod, json!({"status": {"conditions": []}}))
}

/// The budget needs two pods. `a` has been evicted, and `b` and `c` are left.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Budgets);
    cluster.create("PodDisruptionBudget", "budget", json!({"spec": {"minAvailable": 2}}));
    for pod in ["a", "b", "c"] {
        cluster.create("Pod", pod, condition("Ready"));
    }
    cluster.terminate("a");
    cluster
}

#[test]
fn an_eviction_leaves_enough_healthy_pods() {
    let cases: [Case; _] = [
        (None, |c| c.remove("a")),
        (None, |c| c.create("Pod", "d", condition("Ready")).terminate("b")),
        (None, |c| fail(c, "b").terminate("b")),
        // The budget's status may not show the failure yet.
        (None, |c| fail(c.create("Pod", "d", condition("Ready")), "c").terminate("b")),
        (None, |c| {
            c.history.nemesis("clock-skew", json!({"begin": {}}));
            c.terminate("b")
        }),
        (Some("overdraws"), |c| c.terminate("b")),
        (Some("overdraws"), |c| c.create("Pod", "starting", json!({})).remove("b")),
        (Some("overdraws"), |c| {
            c.history.nemesis("clock-skew", json!({"begin": {}})).nemesis("clock-skew", json!({"end": null})).wait(11.0);
            c.terminate("b")
        }),
    ];
    assert_cases(start, &cases);
}
