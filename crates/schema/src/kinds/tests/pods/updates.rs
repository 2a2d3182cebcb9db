//! Validation tests for updates of a pod and of its status.
use super::*;

#[test]
fn pod_updates() {
    let spec = |s: Value| json!({"spec": s});
    let fixed = "spec: Forbidden: pod updates may not change fields other than";
    let gates = json!([{"name": "g"}]);
    let affinity = |terms: Value| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
    pods().check_updates(
        None,
        &[
            (spec(json!({})), with(json!({"image": "b"})), ""),
            (spec(json!({})), with(json!({"image": "b "})), "spec.containers[0].image: Invalid value: \"b \": must not have leading"),
            (spec(json!({})), spec(json!({"activeDeadlineSeconds": 5})), ""),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": 6})), "spec.activeDeadlineSeconds: Invalid value: 6: must be less than or equal to previous value"),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": 0})), "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive"),
            (json!({}), json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "x"}}}), "metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"x\""),
            (spec(json!({"activeDeadlineSeconds": 5})), spec(json!({"activeDeadlineSeconds": null})), "spec.activeDeadlineSeconds: Invalid value: null: must not update from a positive integer to nil value"),
            (spec(json!({"tolerations": [{"key": "a"}]})), spec(json!({"tolerations": [{"key": "a"}, {"key": "b"}]})), ""),
            (spec(json!({"tolerations": [{"key": "a"}]})), spec(json!({"tolerations": [{"key": "b"}]})), "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds"),
            (spec(json!({"terminationGracePeriodSeconds": -1})), spec(json!({"terminationGracePeriodSeconds": 1})), ""),
            (spec(json!({"terminationGracePeriodSeconds": -1})), spec(json!({"terminationGracePeriodSeconds": 2})), fixed),
            (spec(json!({})), json!({"spec": {"containers": [{"name": "c", "image": "a"}, {"name": "d", "image": "a"}]}}), "spec.containers: Forbidden: pod updates may not add or remove containers"),
            (spec(json!({})), spec(json!({"schedulingGates": gates})), "spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'g'"),
            (spec(json!({"schedulingGates": gates})), spec(json!({"schedulingGates": null})), ""),
            (spec(json!({})), spec(json!({"nodeSelector": {"a": "b"}})), fixed),
            (spec(json!({"schedulingGates": gates})), spec(json!({"nodeSelector": {"a": "b"}})), ""),
            (spec(json!({"schedulingGates": gates, "nodeSelector": {"a": "b"}})), spec(json!({"nodeSelector": {"a": "c"}})), "spec.nodeSelector: Invalid value: {\"a\":\"c\"}: only additions to spec.nodeSelector are allowed"),
            (spec(json!({"schedulingGates": gates})), spec(json!({"affinity": affinity(json!([{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]))})), ""),
            (
                spec(json!({"schedulingGates": gates, "affinity": affinity(json!([{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]))})),
                spec(json!({"affinity": affinity(json!([{"matchExpressions": [{"key": "b", "operator": "Exists"}]}]))})),
                "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]: Invalid value",
            ),
            (json!({}), json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}}), "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not add mirror pod annotation"),
        ],
    );
    pods().check_updates(
        Some("ephemeralcontainers"),
        &[
            (json!({}), json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a", "targetContainerName": "c"}]}}), ""),
            (
                json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "a"}]}}),
                json!({"spec": {"ephemeralContainers": []}}),
                "spec.ephemeralContainers: Forbidden: existing ephemeral containers \"e\" may not be removed",
            ),
        ],
    );
}

#[test]
fn forbidden_update_lists_the_changed_fields() {
    let found = pods().update_errors(&json!({}), &json!({"spec": {"nodeSelector": {"a": "b"}}}), None);
    assert!(found.iter().any(|text| text.ends_with("\n+spec.nodeSelector: {\"a\":\"b\"}")), "{found:?}");
    let debugger = |image: &str| json!({"spec": {"ephemeralContainers": [{"name": "e", "image": image}]}});
    let found = pods().update_errors(&debugger("a:1"), &debugger("b:1"), Some("ephemeralcontainers"));
    let reported = "may not be changed\n-spec.ephemeralContainers[0].image: \"a:1\"\n+spec.ephemeralContainers[0].image: \"b:1\"";
    assert!(found.iter().any(|text| text.ends_with(reported)), "{found:?}");
}

#[test]
fn status() {
    let reported = |s: Value| json!({"status": s});
    pods().check_updates(
        Some("status"),
        &[
            (json!({}), reported(json!({"phase": "Running", "podIP": "1.1.1.1", "podIPs": [{"ip": "1.1.1.1"}, {"ip": "::1"}], "hostIP": "2.2.2.2", "hostIPs": [{"ip": "2.2.2.2"}]})), ""),
            (json!({}), reported(json!({"podIPs": [{"ip": "x"}]})), "status.podIPs[0]: Invalid value: \"x\": must be a valid IP address"),
            (json!({}), reported(json!({"podIPs": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.2"}]})), "status.podIPs: Invalid value: [{\"ip\":\"1.1.1.1\"},{\"ip\":\"1.1.1.2\"}]: may specify no more than one IP for each IP family"),
            (json!({}), reported(json!({"hostIP": "1.1.1.1", "hostIPs": [{"ip": "1.1.1.2"}]})), "status.hostIPs[0].ip: Invalid value: \"1.1.1.2\": must be equal to `hostIP`"),
            (json!({}), reported(json!({"qosClass": "Guaranteed"})), "status.qosClass: Invalid value: \"Guaranteed\": field is immutable"),
            (json!({}), reported(json!({"conditions": [{"type": "a b"}]})), "status.conditions[0].Type: Invalid value: \"a b\""),
            (json!({}), reported(json!({"observedGeneration": -1})), "status.observedGeneration: Invalid value: -1: must be a non-negative integer"),
            (json!({}), reported(json!({"nominatedNodeName": "n"})), ""),
            (
                json!({"spec": {"nodeName": "m"}}),
                reported(json!({"nominatedNodeName": "n"})),
                "status.nominatedNodeName: Forbidden: may not be set on pods that are already bound to a node",
            ),
            (
                json!({}),
                reported(json!({"resourceClaimStatuses": [{"name": "z", "resourceClaimName": "A"}]})),
                "status.resourceClaimStatuses[0].name: Invalid value: \"A\"",
            ),
            (json!({}), reported(json!({"extendedResourceClaimStatus": {"resourceClaimName": "a"}})), "status.extendedResourceClaimStatus.requestMappings: Required value"),
            (json!({}), reported(json!({"resourceClaimStatuses": [{"name": "z"}]})), "status.resourceClaimStatuses[0].name: Invalid value: \"z\": must match the name of an entry"),
        ],
    );
    for (errors_for, address) in [
        (json!({"podIP": "1.1.1.1"}), "1.1.1.1"),
        (json!({"podIPs": [{"ip": "::1"}]}), "::1"),
        (json!({"podIP": "1.1.1.1", "podIPs": [{"ip": "1.1.1.2"}]}), "1.1.1.1"),
    ] {
        let old = pods().prepared(&json!({}));
        let mut new = merged(old.clone(), &reported(errors_for));
        prepare_for_update("", "Pod", &mut new, &old, Some("status"));
        assert_eq!((&new["status"]["podIP"], &new["status"]["podIPs"]), (&json!(address), &json!([{"ip": address}])));
    }
}

#[test]
fn terminated_container_restarts_only_by_policy() {
    let by_rule =
        json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]});
    for (policy, container, code, comes_back) in [
        ("Always", json!({}), 0, true),
        ("OnFailure", json!({}), 1, true),
        ("OnFailure", json!({}), 0, false),
        ("Never", json!({}), 1, false),
        ("Always", json!({"restartPolicy": "Never"}), 1, false),
        ("Never", json!({"restartPolicy": "OnFailure"}), 1, true),
        ("Always", by_rule.clone(), 42, true),
        ("Always", by_rule, 1, false),
    ] {
        let mut old = pods().prepared(&merged(with(container.clone()), &json!({"spec": {"restartPolicy": policy}})));
        old["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": {"exitCode": code}}}]);
        let mut new = old.clone();
        new["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
        let found = texts(&validate_update("", "Pod", &new, &old, Some("status")));
        let refusal = "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state";
        assert_eq!(found, if comes_back { vec![] } else { vec![refusal] }, "{policy} {container} {code}");
    }
}

#[test]
fn omitted_observed_generation_is_kept() {
    let status = |generation: Value| {
        let ready = json!({"type": "Ready", "status": "True", "observedGeneration": generation});
        json!({"status": {"observedGeneration": generation, "conditions": [ready]}})
    };
    let old = merged(pods().prepared(&json!({})), &status(json!(2)));
    for (errors_for, expected) in [(json!(null), 2), (json!(0), 2), (json!(3), 3)] {
        let mut new = merged(old.clone(), &status(errors_for));
        prepare_for_update("", "Pod", &mut new, &old, Some("status"));
        let status = &new["status"];
        assert_eq!([&status["observedGeneration"], &status["conditions"][0]["observedGeneration"]], [&json!(expected); 2]);
    }
}
