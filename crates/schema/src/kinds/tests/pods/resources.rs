//! Validation tests for the resources of a pod, and resizing.
use super::*;

#[test]
fn resources() {
    let with_resources = |r: Value| with(json!({"resources": r}));
    pods().accepts(&[json!({"spec": {"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "3"}}, "overhead": {"cpu": "1"}}})]);
    pods().rejects(&[
        (with_resources(json!({"limits": {"pods": 1}})), "spec.containers[0].resources.limits[pods]: Invalid value: \"pods\": must be a standard resource for containers"),
        (with_resources(json!({"limits": {"tea": 1}})), "spec.containers[0].resources.limits[tea]: Invalid value: \"tea\": must be a standard resource type or fully qualified"),
        (with_resources(json!({"limits": {"requests.a.b/c": 1}})), "spec.containers[0].resources.limits[requests.a.b/c]: Invalid value: \"requests.a.b/c\": doesn't follow extended resource name standard"),
        (with_resources(json!({"requests": {"a.b/c": 1}})), "spec.containers[0].resources.limits: Required value: Limit must be set for non overcommitable resources"),
        (with_resources(json!({"requests": {"a.b/c": 1}, "limits": {"a.b/c": 2}})), "spec.containers[0].resources.requests: Invalid value: \"1\": must be equal to a.b/c limit of 2"),
        (with_resources(json!({"limits": {"a.b/c": "1500m"}})), "spec.containers[0].resources.limits[a.b/c]: Invalid value: \"1500m\": must be an integer"),
        (with_resources(json!({"limits": {"cpu": "-1"}})), "spec.containers[0].resources.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"),
        (with_resources(json!({"limits": {"hugepages-2Mi": "2Mi"}})), "spec.containers[0].resources: Forbidden: HugePages require cpu or memory"),
        (with_resources(json!({"limits": {"cpu": "1", "hugepages-2Mi": "3Mi"}})), "spec.containers[0].resources.limits[hugepages-2Mi]: Invalid value: \"3Mi\": 3Mi is not positive integer multiple of hugepages-2Mi"),
        (with_resources(json!({"claims": [{"name": "g"}]})), "spec.containers[0].resources.claims[0]: Not found: \"g\": must be one of the names in pod.spec.resourceClaims which is empty"),
        (json!({"spec": {"resourceClaims": [{"name": "g"}]}}), "spec.resourceClaims[0]: Invalid value: {\"name\":\"g\"}: must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"),
        (json!({"spec": {"resources": {"limits": {"a.b/c": 1}}}}), "spec.resources.limits[a.b/c]: Unsupported value: \"a.b/c\": supported values: \"cpu\", \"hugepages-\", \"memory\""),
        (merged(with_resources(json!({"requests": {"cpu": "3"}})), &json!({"spec": {"resources": {"requests": {"cpu": "2"}}}})), "spec.resources.requests[cpu]: Invalid value: \"2\": must be greater than or equal to aggregate container requests of 3"),
        (json!({"spec": {"overhead": {"tea": 1}}}), "spec.overhead.limits[tea]: Invalid value: \"tea\""),
        (json!({"spec": {"os": {"name": "windows"}, "resources": {"limits": {"cpu": "1"}}}}), "spec.resources: Forbidden: may not be set for a windows pod"),
        (
            merged(with_resources(json!({"limits": {"cpu": "1", "hugepages-2Mi": "4Mi"}})), &json!({"spec": {"resources": {"limits": {"cpu": "1", "hugepages-2Mi": "2Mi"}}}})),
            "spec.resources.limits[hugepages-2Mi]: Invalid value: \"2Mi\": must be greater than or equal to aggregate container limits of",
        ),
    ]);
}

#[test]
fn pod_level_resources_are_completed() {
    let huge = json!({"requests": {"cpu": "1"}, "limits": {"hugepages-2Mi": "4Mi"}});
    let limited = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
    // The resources of the two containers, those given for the pod, and the result.
    for (first, second, given, expected) in [
        (
            &huge,
            &huge,
            json!({"limits": {"cpu": "3", "memory": "1Gi"}}),
            json!({"limits": {"cpu": "3", "memory": "1Gi", "hugepages-2Mi": "8Mi"}, "requests": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "8Mi"}}),
        ),
        (
            &limited,
            &limited,
            json!({"requests": {"cpu": "5"}}),
            json!({"requests": {"cpu": "5", "memory": "2Gi"}, "limits": {"cpu": "5", "memory": "2Gi"}}),
        ),
        (&limited, &json!({}), json!({"requests": {"cpu": "5"}}), json!({"requests": {"cpu": "5", "memory": "1Gi"}})),
        (&limited, &limited, json!({}), json!({})),
    ] {
        let container = |name: &str, resources: &Value| json!({"name": name, "image": "a:1", "resources": resources});
        let pod = pods().prepared(&json!({"spec": {"resources": given, "containers": [container("a", first), container("b", second)]}}));
        assert_eq!(pod["spec"]["resources"], expected);
    }
}

#[test]
fn an_update_keeps_pod_level_resources_and_claim_statuses_that_it_omits() {
    let mut old = pods().prepared(&json!({"spec": {"resources": {"limits": {"cpu": "1"}}}}));
    old["status"]["resourceClaimStatuses"] = json!([{"name": "gpu", "resourceClaimName": "a-gpu"}]);
    for subresource in [None, Some("resize"), Some("status")] {
        let mut new = pods().prepared(&json!({}));
        prepare_for_update("", "Pod", &mut new, &old, subresource);
        assert_eq!(new["spec"]["resources"], old["spec"]["resources"], "{subresource:?}");
        assert_eq!(new["status"]["resourceClaimStatuses"], old["status"]["resourceClaimStatuses"], "{subresource:?}");
    }
}

#[test]
fn pod_level_resources_decide_the_qos_class() {
    for (whole, class) in [
        (json!({"requests": {"cpu": "2"}, "limits": {"cpu": "2", "memory": "1Gi"}}), "Guaranteed"),
        (json!({"limits": {"cpu": "2", "memory": "1Gi"}}), "Burstable"),
        (json!({}), "Burstable"),
    ] {
        let pod = pods().prepared(&merged(with(json!({"resources": {"requests": {"cpu": "1"}}})), &json!({"spec": {"resources": whole}})));
        assert_eq!(pod["status"]["qosClass"], class, "{whole}");
    }
}

#[test]
fn resizes() {
    let with_resources = |cpu: &str| with(json!({"resources": {"requests": {"cpu": cpu}}}));
    let storage = |amount: &str| json!({"resources": {"requests": {"cpu": "1", "ephemeral-storage": amount}}});
    let policy = |policy: &str, cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}, "resizePolicy": [{"resourceName": "cpu", "restartPolicy": policy}]});
    let sidecar = |container: Value| init(merged(container, &json!({"restartPolicy": "Always"})));
    pods().check_updates(
        Some("resize"),
        &[
            (with_resources("1"), with_resources("2"), ""),
            (
                with(json!({})),
                with_resources("2"),
                "spec: Invalid value: \"BestEffort\": Pod QOS Class may not change as a result of resizing",
            ),
            (
                merged(with_resources("1"), &json!({"spec": {"os": {"name": "windows"}}})),
                with_resources("2"),
                "[]: Forbidden: windows pods cannot be resized",
            ),
            (
                with(storage("1Gi")),
                with_resources("1"),
                "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed",
            ),
            (with(storage("1Gi")), with(storage("2Gi")), "spec: Forbidden: only cpu and memory resources are mutable"),
            (
                with(policy("NotRequired", "1")),
                with(policy("RestartContainer", "1")),
                "spec: Forbidden: only cpu and memory resources are mutable",
            ),
            (
                with_resources("1"),
                with(json!({"name": "d"})),
                "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize",
            ),
            (with_resources("1"), init(json!({})), "spec.initContainers: Forbidden: initContainers may not be added or removed on resize"),
            (init(policy("NotRequired", "1")), init(policy("NotRequired", "2")), ""),
            (sidecar(policy("RestartContainer", "1")), sidecar(policy("RestartContainer", "2")), ""),
            (
                init(policy("RestartContainer", "1")),
                init(policy("RestartContainer", "2")),
                "spec.initContainers[0]: Forbidden: non-sidecar init containers with a resize policy of RestartContainer cannot be resized",
            ),
            (
                sidecar(storage("1Gi")),
                sidecar(storage("2Gi")),
                "spec.initContainers[0]: Forbidden: only cpu and memory resources for init or sidecar containers are mutable",
            ),
        ],
    );
    let whole = |resources: Value| json!({"spec": {"resources": resources}});
    let amounts = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "2Mi"}});
    pods().check_updates(
        Some("resize"),
        &[
            (whole(amounts.clone()), whole(json!({"limits": {"cpu": "4"}})), ""),
            (whole(amounts.clone()), whole(json!({"requests": {"cpu": "500m"}, "limits": {"memory": "2Gi"}})), ""),
            (with_resources("1"), whole(json!({"requests": {"cpu": "2"}})), ""),
            (
                with_resources("2"),
                whole(json!({"requests": {"cpu": "1"}})),
                "spec.resources.requests[cpu]: Invalid value: \"1\": must be greater than or equal to aggregate",
            ),
            (whole(amounts.clone()), whole(Value::Null), ""),
            (
                whole(json!({"requests": {"cpu": "1", "memory": "1Gi"}})),
                whole(json!({"requests": {"memory": null}})),
                "spec.resources.requests: Forbidden: pod-level resource requests cannot be removed",
            ),
            (
                whole(amounts.clone()),
                whole(json!({"limits": {"memory": null}})),
                "spec.resources.limits: Forbidden: pod-level resource limits cannot be removed",
            ),
            (
                whole(amounts),
                whole(json!({"limits": {"hugepages-2Mi": "4Mi"}})),
                "spec: Forbidden: only cpu and memory resources are mutable at pod-level",
            ),
            (
                whole(json!({"limits": {"cpu": "1", "memory": "1Gi"}})),
                whole(json!({"limits": {"cpu": "2"}})),
                "spec: Invalid value: \"Guaranteed\": Pod QOS Class may not change as a result of resizing",
            ),
        ],
    );
}
