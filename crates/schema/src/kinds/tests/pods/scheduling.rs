//! Validation tests for the scheduling constraints of a pod.
use super::*;

#[test]
fn scheduling() {
    let spec = |s: Value| json!({"spec": s});
    let node = |term: Value| json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}}});
    let near = |term: Value| json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}});
    let spread = |c: Value| json!({"spec": {"topologySpreadConstraints": [merged(json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}), &c)]}});
    const NODE: &str = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]";
    const NEAR: &str = "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0]";
    pods().accepts(&[
        node(json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]})),
        node(json!({})),
        near(json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["a"], "mismatchLabelKeys": ["b"]})),
        spread(json!({"minDomains": 2, "labelSelector": {"matchLabels": {"a": "b"}}, "matchLabelKeys": ["c"]})),
        spec(json!({"tolerations": [{"operator": "Exists"}, {"key": "a", "effect": "NoExecute", "tolerationSeconds": 5}]})),
    ]);
    pods().rejects(&[
        (spec(json!({"tolerations": [{"key": "a", "value": "b c"}]})), "spec.tolerations[0].operator: Invalid value: \"b c\": a valid label must be"),
        (spec(json!({"tolerations": [{"key": "a", "effect": "x"}]})), "spec.tolerations[0].effect: Unsupported value: \"x\": supported values: \"NoSchedule\", \"PreferNoSchedule\", \"NoExecute\""),
        (node(json!({"matchFields": [{"key": "spec.x", "operator": "In", "values": ["n"]}]})), &format!("{NODE}.matchFields[0].key: Invalid value: \"spec.x\": not a valid field selector key")),
        (node(json!({"matchFields": [{"key": "metadata.name", "operator": "Exists"}]})), &format!("{NODE}.matchFields[0].operator: Invalid value: \"Exists\": not a valid selector operator")),
        (node(json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["b c"]}]})), &format!("{NODE}.matchExpressions[0].values[0]: Invalid value: \"b c\": a valid label must be")),
        (near(json!({"topologyKey": ""})), &format!("{NEAR}.topologyKey: Required value: can not be empty")),
        (near(json!({"topologyKey": "z", "namespaces": ["A"]})), &format!("{NEAR}.namespace: Invalid value: \"A\"")),
        (near(json!({"topologyKey": "z", "matchLabelKeys": ["a"]})), &format!("{NEAR}.matchLabelKeys: Forbidden: must not be specified when labelSelector is not set")),
        (near(json!({"topologyKey": "z", "labelSelector": {}, "matchLabelKeys": ["a"], "mismatchLabelKeys": ["a"]})), &format!("{NEAR}.matchLabelKeys[0]: Invalid value: \"a\": exists in both matchLabelKeys and mismatchLabelKeys")),
        (
            merged(spread(json!({"labelSelector": {"matchLabels": {"a": "b"}}, "matchLabelKeys": ["a"]})), &json!({"metadata": {"labels": {"a": "b"}}})),
            "spec.topologySpreadConstraints[0][0]: Invalid value: \"a\": exists in both matchLabelKeys and labelSelector",
        ),
        (spread(json!({"maxSkew": 0})), "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero"),
        (spread(json!({"whenUnsatisfiable": "ScheduleAnyway", "minDomains": 1})), "spec.topologySpreadConstraints[0].minDomains: Invalid value: 1: can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway"),
        (spec(json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}, {"maxSkew": 2, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}]})), "spec.topologySpreadConstraints[0].{topologyKey, whenUnsatisfiable}: Duplicate value: \"{z, DoNotSchedule}\""),
    ]);
}

#[test]
fn gated_pod_has_the_scheduling_gated_condition() {
    let since = json!("2026-01-01T00:00:00Z");
    let held = pods().prepared(&json!({"metadata": {"creationTimestamp": since}, "spec": {"schedulingGates": [{"name": "g"}]}}));
    let condition = &held["status"]["conditions"][0];
    assert_eq!([&condition["type"], &condition["reason"]], ["PodScheduled", "SchedulingGated"]);
    assert_eq!(condition["lastTransitionTime"], since);
    assert_eq!(pods().prepared(&json!({}))["status"].get("conditions"), None);
}

#[test]
fn match_label_keys_are_merged_into_selectors() {
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["a", "absent"], "mismatchLabelKeys": ["b"]});
    let constraint =
        json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}, "matchLabelKeys": ["a"]});
    let preferred = json!([{"weight": 1, "podAffinityTerm": term}]);
    let pod = pods().prepared(&json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]},
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}},
        "topologySpreadConstraints": [constraint]}}));
    let (same, other) = (json!({"key": "a", "operator": "In", "values": ["1"]}), json!({"key": "b", "operator": "NotIn", "values": ["2"]}));
    let spec = &pod["spec"];
    for (selector, expected) in [
        (&spec["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"], json!([same, other])),
        (
            &spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"][0]["podAffinityTerm"]["labelSelector"],
            json!([same, other]),
        ),
        (&spec["topologySpreadConstraints"][0]["labelSelector"], json!([same])),
    ] {
        assert_eq!(selector["matchExpressions"], expected);
    }
    let mut again = pod.clone();
    prepare_for_create("", "Pod", &mut again);
    assert_eq!(again, pod);
}
