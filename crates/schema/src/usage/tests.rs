#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};
use tricorn_meta::Timestamp;

use super::{matches_scopes, resource_for_quota_name, usage};

fn to_json(amounts: &super::ResourceList) -> Value {
    Value::Object(amounts.iter().map(|(name, amount)| (name.clone(), amount.to_string().into())).collect())
}

#[test]
fn quota_names_map_to_api_resources() {
    for (name, expected) in [
        ("pods", Some(("", "pods"))),
        ("count/pods", Some(("", "pods"))),
        ("count/deployments.apps", Some(("apps", "deployments"))),
        ("count/widgets.example.com", Some(("example.com", "widgets"))),
        ("cpu", Some(("", "pods"))),
        ("requests.memory", Some(("", "pods"))),
        ("limits.ephemeral-storage", Some(("", "pods"))),
        ("limits.hugepages-2Mi", None),
        ("requests.hugepages-2Mi", Some(("", "pods"))),
        ("requests.example.com/device", Some(("", "pods"))),
        ("requests.kubernetes.io/device", None),
        ("requests.storage", Some(("", "persistentvolumeclaims"))),
        ("gold.storageclass.storage.k8s.io/requests.storage", Some(("", "persistentvolumeclaims"))),
        ("services.nodeports", Some(("", "services"))),
        ("secrets", Some(("", "secrets"))),
        ("example.com/device", None),
    ] {
        assert_eq!(resource_for_quota_name(name), expected, "{name}");
    }
}

#[test]
fn pod_usage_includes_requests_and_limits() {
    let mut pod = json!({"spec": {
        "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m", "example.com/device": "2"}, "limits": {"memory": "1Gi"}}}, {"name": "b"}],
        "initContainers": [{"name": "i", "resources": {"requests": {"cpu": "1"}}}],
        "overhead": {"cpu": "50m"},
    }});
    let expected = json!({"count/pods": "1", "pods": "1", "cpu": "1050m", "requests.cpu": "1050m", "requests.example.com/device": "2", "limits.memory": "1Gi"});
    assert_eq!(to_json(&usage("", "pods", &pod, None)), expected);
    pod["status"] = json!({"phase": "Failed"});
    assert_eq!(to_json(&usage("", "pods", &pod, None)), json!({"count/pods": "1"}));
    pod["status"] = json!({"phase": "Running"});
    pod["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30});
    let at = |text: &str| Timestamp::parse(text);
    assert_eq!(to_json(&usage("", "pods", &pod, at("2026-01-01T00:00:30Z"))), expected);
    assert_eq!(to_json(&usage("", "pods", &pod, at("2026-01-01T00:00:31Z"))), json!({"count/pods": "1"}));
}

#[test]
fn a_resized_pod_counts_with_what_it_holds_or_may_get() {
    // The desired, allocated and actual CPU, and the generation that was found infeasible.
    for (desired, allocated, actual, infeasible, requests, limits) in [
        ("1", "2", "2", 1, "2", "2"),
        ("1", "3", "2", 1, "3", "2"),
        ("1", "1", "1", 1, "1", "1"),
        ("9", "2", "2", 1, "9", "9"),
        ("9", "2", "2", 2, "2", "2"),
    ] {
        let resources = |cpu| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        let pod = json!({"metadata": {"generation": 2}, "spec": {"containers": [{"name": "a", "resources": resources(desired)}]}, "status": {
            "conditions": [{"type": "PodResizePending", "reason": "Infeasible", "observedGeneration": infeasible}],
            "containerStatuses": [{"name": "a", "allocatedResources": {"cpu": allocated}, "resources": resources(actual)}],
        }});
        let used = to_json(&usage("", "pods", &pod, None));
        assert_eq!((&used["requests.cpu"], &used["limits.cpu"]), (&json!(requests), &json!(limits)), "{pod}");
    }
}

#[test]
fn claim_and_service_usage() {
    let claim = json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1500m"}}}, "status": {"allocatedResources": {"storage": "1"}}});
    let expected = json!({
        "count/persistentvolumeclaims": "1", "persistentvolumeclaims": "1", "requests.storage": "2",
        "gold.storageclass.storage.k8s.io/persistentvolumeclaims": "1", "gold.storageclass.storage.k8s.io/requests.storage": "2",
    });
    assert_eq!(to_json(&usage("", "persistentvolumeclaims", &claim, None)), expected);
    let service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 1}, {"port": 2, "nodePort": 30000}]}});
    let of = |service: &Value| to_json(&usage("", "services", service, None))["services.nodeports"].clone();
    assert_eq!(of(&service), "2");
    let mut sparing = service.clone();
    sparing["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
    assert_eq!(of(&sparing), "1");
    assert_eq!(to_json(&usage("apps", "deployments", &json!({}), None)), json!({"count/deployments.apps": "1"}));
}

#[test]
fn scopes_select_pods() {
    let quota = |scopes: Value, expressions: Value| json!({"spec": {"scopes": scopes, "scopeSelector": {"matchExpressions": expressions}}});
    let idle = json!({"spec": {"containers": [{"name": "c"}], "priorityClassName": "high", "activeDeadlineSeconds": 5}});
    let busy = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}});
    let class = |operator: &str, values: Value| json!([{"scopeName": "PriorityClass", "operator": operator, "values": values}]);
    for (scopes, expressions, of_idle, of_busy) in [
        (json!([]), json!([]), true, true),
        (json!(["BestEffort"]), json!([]), true, false),
        (json!(["NotBestEffort"]), json!([]), false, true),
        (json!(["Terminating"]), json!([]), true, false),
        (json!(["NotTerminating", "NotBestEffort"]), json!([]), false, true),
        (json!([]), class("In", json!(["high"])), true, false),
        (json!([]), class("NotIn", json!(["high"])), false, true),
        (json!([]), class("Exists", json!([])), true, false),
        (json!([]), class("DoesNotExist", json!([])), false, true),
        (json!(["VolumeAttributesClass"]), json!([]), false, false),
    ] {
        let quota = quota(scopes, expressions);
        assert_eq!((matches_scopes(&quota, "", "pods", &idle), matches_scopes(&quota, "", "pods", &busy)), (of_idle, of_busy), "{quota}");
    }
    assert!(!matches_scopes(&quota(json!(["BestEffort"]), json!([])), "", "configmaps", &json!({})));
}
