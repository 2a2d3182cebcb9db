//! Validation tests for nodes, namespaces, quotas and the small kinds of the core group.
use super::*;
use tricorn_meta::Timestamp;

#[test]
fn metadata_validation() {
    let maps = Fixture::new("", "ConfigMap", true, json!({}));
    let owner = |o: Value| json!({"metadata": {"ownerReferences": [merged(json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"}), &o)]}});
    maps.accepts(&[json!({"metadata": {"finalizers": ["a.b/c", "orphan"]}}), owner(json!({"controller": true}))]);
    maps.rejects(&[
        (json!({"metadata": {"finalizers": ["x"]}}), "metadata.finalizers[0]: Invalid value: \"x\": name is neither a standard finalizer name nor is it fully qualified"),
        (json!({"metadata": {"finalizers": ["a b/c"]}}), "metadata.finalizers: Invalid value: \"a b/c\": prefix part"),
        (json!({"metadata": {"finalizers": ["orphan", "foregroundDeletion"]}}), "metadata.finalizers: Invalid value: [\"orphan\",\"foregroundDeletion\"]: finalizer orphan and foregroundDeletion cannot be both set"),
        (owner(json!({"uid": null})), "metadata.ownerReferences[0].uid: Required value: must not be empty"),
        (owner(json!({"kind": "Event"})), "metadata.ownerReferences[0]: Invalid value: "),
    ]);
    Fixture::new("example.com", "Toy", true, json!({})).accepts(&[json!({"metadata": {"finalizers": ["x"]}})]);
}

#[test]
fn config_maps_and_secrets() {
    let maps = Fixture::new("", "ConfigMap", true, json!({"data": {"a": "b"}}));
    maps.rejects(&[
        (json!({"binaryData": {"a": "YQ=="}}), "data[a]: Invalid value: \"a\": duplicate of key present in binaryData"),
        (json!({"data": {"a/b": "c"}}), "data[a/b]: Invalid value: \"a/b\": a valid config key"),
        (json!({"data": {"a": "x".repeat(1024 * 1024 + 1)}}), "[]: Too long: may not be more than 1048576 bytes"),
    ]);
    maps.check_updates(
        None,
        &[
            (json!({"immutable": true}), json!({"data": {"a": "c"}}), "data: Forbidden: field is immutable when `immutable` is set"),
            (json!({"immutable": true}), json!({"immutable": false}), "immutable: Forbidden: field is immutable when `immutable` is set"),
            (json!({}), json!({"immutable": true}), ""),
        ],
    );
    let secrets = Fixture::new("", "Secret", true, json!({}));
    let of = |kind: &str, data: Value| json!({"type": kind, "data": data});
    secrets.accepts(&[of("kubernetes.io/dockerconfigjson", json!({".dockerconfigjson": "e30="})), of("a.b/c", json!({}))]);
    secrets.rejects(&[
        (
            of("kubernetes.io/dockerconfigjson", json!({".dockerconfigjson": "W10="})),
            "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\"",
        ),
        (
            of("kubernetes.io/dockercfg", json!({".dockercfg": ""})),
            "data[.dockercfg]: Invalid value: \"<secret contents redacted>\": unexpected end of JSON input",
        ),
        (
            of("kubernetes.io/dockercfg", json!({".dockercfg": "ZTMwPQ=="})),
            "data[.dockercfg]: Invalid value: \"<secret contents redacted>\": invalid character 'e' looking for beginning of value",
        ),
        (of("kubernetes.io/tls", json!({"tls.crt": "YQ=="})), "data[tls.key]: Required value"),
        (of("kubernetes.io/ssh-auth", json!({"ssh-privatekey": ""})), "data[ssh-privatekey]: Required value"),
        (of("kubernetes.io/basic-auth", json!({})), "data[username]: Required value"),
        (of("kubernetes.io/service-account-token", json!({})), "metadata.annotations[kubernetes.io/service-account.name]: Required value"),
    ]);
    secrets.check_updates(None, &[(json!({}), json!({"type": "a.b/c"}), "type: Invalid value: \"a.b/c\": field is immutable")]);
}

#[test]
fn nodes() {
    let nodes = Fixture::new("", "Node", false, json!({}));
    let spec = |s: Value| json!({"spec": s});
    nodes.accepts(&[spec(json!({"podCIDRs": ["10.0.0.0/24", "fd00::/64"], "taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "a", "effect": "NoExecute"}]}))]);
    nodes.rejects(&[
        (spec(json!({"taints": [{"key": "a", "effect": "x"}]})), "metadata.taints[0].effect: Unsupported value: \"x\": supported values: \"NoSchedule\", \"PreferNoSchedule\", \"NoExecute\""),
        (spec(json!({"taints": [{"key": "a", "effect": "NoExecute"}, {"key": "a", "value": "b", "effect": "NoExecute"}]})), "metadata.taints[1]: Duplicate value: {\"Key\":\"a\",\"Value\":\"b\",\"Effect\":\"NoExecute\",\"TimeAdded\":null}: taints must be unique by key and effect pair"),
        (spec(json!({"podCIDRs": ["10.0.0.0/24", "10.0.1.0/24"]})), "spec.podCIDRs: Invalid value: [\"10.0.0.0/24\",\"10.0.1.0/24\"]: may specify no more than one CIDR for each IP family"),
        (json!({"status": {"capacity": {"cpu": "-1"}}}), "status.capacity.cpu: Invalid value: \"-1\": must be greater than or equal to 0"),
    ]);
    nodes.check_updates(
        None,
        &[
            (json!({}), spec(json!({"podCIDRs": ["10.0.0.0/24"], "providerID": "a"})), ""),
            (
                spec(json!({"podCIDRs": ["10.0.0.0/24"]})),
                spec(json!({"podCIDR": "10.0.1.0/24"})),
                "spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid",
            ),
            (
                spec(json!({"providerID": "a"})),
                spec(json!({"providerID": "b"})),
                "spec.providerID: Invalid value: null: field cannot be modified once set",
            ),
        ],
    );
    for errors_for in [json!({"podCIDR": "10.0.0.0/24"}), json!({"podCIDRs": ["10.0.0.0/24"]})] {
        assert_eq!(nodes.prepared(&spec(errors_for))["spec"], json!({"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]}));
    }
    let address = json!({"type": "InternalIP", "address": "1.1.1.1"});
    nodes.check_updates(
        Some("status"),
        &[(json!({}), json!({"status": {"addresses": [address, address]}}), "status.addresses[1]: Duplicate value: ")],
    );
}

#[test]
fn an_api_without_a_group_has_a_name_that_ends_in_a_dot() {
    let spec = json!({"group": "", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1});
    let services = Fixture::new("apiregistration.k8s.io", "APIService", false, json!({"metadata": {"name": "v1."}, "spec": spec}));
    services.accepts(&[json!({})]);
    services.rejects(&[(json!({"metadata": {"name": "v1"}}), "metadata.name: Invalid value: \"v1\": must be `spec.version+")]);
}

#[test]
fn namespaces() {
    let spaces = Fixture::new("", "Namespace", false, json!({}));
    spaces.rejects(&[(
        json!({"spec": {"finalizers": ["x"]}}),
        "spec.finalizers: Invalid value: \"x\": name is neither a standard finalizer name",
    )]);
    spaces.check_updates(
        Some("status"),
        &[
            (json!({}), json!({"status": {"phase": "Active"}}), ""),
            (
                json!({}),
                json!({"status": {"phase": "Terminating"}}),
                "status.Phase: Invalid value: \"Terminating\": may only be 'Active' if `deletionTimestamp` is empty",
            ),
        ],
    );
    spaces.check_updates(
        Some("finalize"),
        &[(json!({}), json!({"spec": {"finalizers": ["a b"]}}), "spec.finalizers[0]: Invalid value: \"a b\"")],
    );
}

#[test]
fn service_account_secrets_keep_only_names() {
    let accounts = Fixture::new("", "ServiceAccount", true, json!({}));
    let made = accounts.prepared(&json!({"secrets": [{"name": "s", "namespace": "n", "kind": "Secret"}]}));
    assert_eq!(made["secrets"], json!([{"name": "s"}]));
}

#[test]
fn pod_template_generation() {
    let templates = Fixture::new("", "PodTemplate", true, json!({"template": {"spec": {"containers": [{"name": "c", "image": "a"}]}}}));
    let old = templates.prepared(&json!({}));
    for (change, expected) in [(json!({"metadata": {"labels": {"a": "b"}}}), 1), (json!({"template": {"spec": {"hostname": "h"}}}), 2)] {
        let mut new = merged(old.clone(), &change);
        update_generation("", "PodTemplate", &mut new, &old, true);
        assert_eq!(new["metadata"]["generation"], expected, "{change}");
    }
}

#[test]
fn limits_and_quotas() {
    let limits = Fixture::new("", "LimitRange", true, json!({}));
    let limit = |l: Value| json!({"spec": {"limits": [merged(json!({"type": "Container"}), &l)]}});
    limits.accepts(&[
        limit(json!({"min": {"cpu": "1"}, "max": {"cpu": "4"}, "default": {"cpu": "3"}, "defaultRequest": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "4"}})),
        limit(json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}})),
        limit(json!({"type": "example.com/x", "max": {"storage": "1"}})),
    ]);
    limits.rejects(&[
        (
            limit(json!({"type": "Thing"})),
            "spec.limits[0].type: Invalid value: \"Thing\": must be a standard limit type or fully qualified",
        ),
        (json!({"spec": {"limits": [{"type": "Pod"}, {"type": "Pod"}]}}), "spec.limits[1].type: Duplicate value: \"Pod\""),
        (
            limit(json!({"type": "Pod", "default": {"cpu": "1"}})),
            "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
        ),
        (
            limit(json!({"type": "PersistentVolumeClaim"})),
            "spec.limits[0].limits: Required value: either minimum or maximum storage value is required",
        ),
        (
            limit(json!({"min": {"cpu": "2"}, "max": {"cpu": "1"}})),
            "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1",
        ),
        (
            limit(json!({"defaultRequest": {"cpu": "2"}, "default": {"cpu": "1"}})),
            "spec.limits[0].defaultRequest[cpu]: Invalid value: \"2\": default request value 2 is greater than default limit value 1",
        ),
        (
            limit(json!({"min": {"cpu": "2"}, "defaultRequest": {"cpu": "1"}})),
            "spec.limits[0].defaultRequest[cpu]: Invalid value: \"1\": min value 2 is greater than default request value 1",
        ),
        (
            limit(json!({"maxLimitRequestRatio": {"cpu": "500m"}})),
            "spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: \"500m\": ratio 500m is less than 1",
        ),
        (
            limit(json!({"min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "3"}})),
            "spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: \"3\": ratio 3 is greater than max/min = 2.000000",
        ),
        (
            limit(json!({"max": {"storage": "1"}})),
            "spec.limits[0].max[storage]: Invalid value: \"storage\": must be a standard resource for containers",
        ),
    ]);
    let quotas = Fixture::new("", "ResourceQuota", true, json!({}));
    let spec = |s: Value| json!({"spec": s});
    quotas.accepts(&[
        spec(json!({"hard": {"pods": 1, "requests.cpu": "1", "count/things.example.com": 1, "gold.storageclass.storage.k8s.io/requests.storage": "1Gi", "requests.nvidia.com/gpu": 4}})),
        spec(json!({"hard": {"pods": 1}, "scopes": ["BestEffort"]})),
        spec(json!({"hard": {"cpu": 1}, "scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In", "values": ["a"]}]}})),
    ]);
    quotas.rejects(&[
        (spec(json!({"hard": {"storage": "1"}})), "spec.hard[storage]: Invalid value: \"storage\": must be a standard resource for quota"),
        (spec(json!({"hard": {"pods": "1500m"}})), "spec.hard[pods]: Invalid value: \"1500m\": must be an integer"),
        (spec(json!({"hard": {"pods": -1}})), "spec.hard[pods]: Invalid value: \"-1\": must be greater than or equal to 0"),
        (spec(json!({"scopes": ["x"]})), "spec.scopes: Invalid value: [\"x\"]: unsupported scope"),
        (spec(json!({"hard": {"cpu": 1}, "scopes": ["BestEffort"]})), "spec.scopes: Invalid value: [\"BestEffort\"]: unsupported scope applied to resource"),
        (spec(json!({"hard": {"requests.ephemeral-storage": "1Gi"}, "scopes": ["NotTerminating"]})), "spec.scopes: Invalid value: [\"NotTerminating\"]: unsupported scope applied to resource"),
        (spec(json!({"scopes": ["Terminating", "NotTerminating"]})), "spec.scopes: Invalid value: [\"Terminating\",\"NotTerminating\"]: conflicting scopes"),
        (spec(json!({"scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In"}]}})), "spec.scopeSelector.matchExpressions.values: Required value: must be at least one value when `operator` is 'In' or 'NotIn' for scope selector"),
    ]);
    quotas.check_updates(
        None,
        &[
            (
                spec(json!({"scopes": ["Terminating"]})),
                spec(json!({"scopes": ["BestEffort"]})),
                "spec.scopes: Invalid value: [\"BestEffort\"]: field is immutable",
            ),
            (json!({}), spec(json!({"hard": {"pods": 2}})), ""),
        ],
    );
    quotas.check_updates(
        Some("status"),
        &[(json!({}), json!({"status": {"used": {"pods": -1}}}), "status.used[pods]: Invalid value: \"-1\"")],
    );
}

#[test]
fn events_of_both_apis() {
    let involved = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let old = Fixture::new("", "Event", true, json!({"involvedObject": involved, "reason": "Told", "message": "m", "type": "Normal"}));
    old.accepts(&[json!({}), json!({"type": "Strange"}), json!({"count": 3}), json!({"involvedObject": {"namespace": null}})]);
    old.rejects(&[
        (
            json!({"involvedObject": {"namespace": "other"}}),
            "involvedObject.namespace: Invalid value: \"other\": does not match event.namespace",
        ),
        (json!({"eventTime": "2026-01-01T00:00:00.000000Z"}), "reportingComponent: Required value"),
    ]);
    old.check_updates(None, &[(json!({}), json!({"reason": "Retold"}), "")]);
    let new = Fixture::new(
        "events.k8s.io",
        "Event",
        true,
        json!({"involvedObject": involved, "reason": "Told", "type": "Normal", "action": "Tell", "eventTime": "2026-01-01T00:00:00.000000Z",
            "reportingComponent": "example.com/c", "reportingInstance": "i"}),
    );
    new.accepts(&[json!({}), json!({"series": {"count": 2, "lastObservedTime": "2026-01-01T00:00:01.000000Z"}})]);
    new.rejects(&[
        (json!({"eventTime": null}), "eventTime: Required value"),
        (json!({"action": null}), "action: Required value"),
        (json!({"reportingComponent": "a b"}), "reportingController: Invalid value: \"a b\": "),
        (json!({"reason": "r".repeat(129)}), "reason: Invalid value: \"\": can have at most 128 characters"),
        (json!({"message": "m".repeat(1025)}), "message: Invalid value: \"\": can have at most 1024 characters"),
        (json!({"type": "Strange"}), "type: Invalid value: \"\": has invalid value: Strange"),
        (json!({"count": 1}), "count: Invalid value: \"\": needs to be unset"),
        (json!({"source": {"component": "c"}}), "source: Invalid value: \"\": needs to be unset"),
        (json!({"series": {"count": 1}}), "series.count: Invalid value: \"\": should be at least 2"),
    ]);
    new.check_updates(
        None,
        &[
            (json!({}), json!({"series": {"count": 2, "lastObservedTime": "2026-01-01T00:00:01.000000Z"}}), ""),
            (json!({}), json!({"series": {"count": 2}}), "series.lastObservedTime: Required value"),
            (json!({}), json!({"reason": "Retold"}), "reason: Invalid value: \"Retold\": field is immutable"),
            (
                json!({}),
                json!({"reportingComponent": "example.com/d"}),
                "reportingController: Invalid value: \"example.com/d\": field is immutable",
            ),
        ],
    );
}

#[test]
fn csr_conditions_get_timestamps() {
    let condition = |status: &str| json!({"status": {"conditions": [{"type": "Approved", "status": status}]}});
    let (mut first, early, late) = (condition("True"), Timestamp::from_seconds(0), Timestamp::from_seconds(60));
    let date = |new: &mut Value, old: &Value, current| {
        set_timestamps("certificates.k8s.io", "CertificateSigningRequest", new, old, "approval", current)
    };
    date(&mut first, &json!({}), early);
    let times = |of: &Value| ["lastUpdateTime", "lastTransitionTime"].map(|key| of["status"]["conditions"][0][key].clone());
    assert_eq!(times(&first), ["1970-01-01T00:00:00Z", "1970-01-01T00:00:00Z"]);
    for (status, since) in [("True", "1970-01-01T00:00:00Z"), ("False", "1970-01-01T00:01:00Z")] {
        let mut second = condition(status);
        date(&mut second, &first, late);
        assert_eq!(times(&second), ["1970-01-01T00:01:00Z", since]);
    }
}

#[test]
fn device_taint_keeps_its_time_added() {
    let [first, reported, current] = ["2020-01-01T00:00:00Z", "2021-01-01T00:00:00Z", "2022-01-01T00:00:00Z"];
    let dated = |taints: Value, old: &Value, current| {
        let mut slice = json!({"spec": {"devices": [{"name": "d", "taints": taints}]}});
        set_timestamps("resource.k8s.io", "ResourceSlice", &mut slice, old, "", Timestamp::parse(current).unwrap());
        slice
    };
    let old = dated(json!([{"key": "a"}]), &Value::Null, first);
    let new = dated(json!([{"key": "b"}, {"key": "a"}, {"key": "c", "timeAdded": reported}]), &old, current);
    assert_eq!([0, 1, 2].map(|nth| &new["spec"]["devices"][0]["taints"][nth]["timeAdded"]), [current, first, reported]);
}

#[test]
fn declared_features_are_sorted_names() {
    let declared = |names: &[&str]| json!({"status": {"declaredFeatures": names}});
    Fixture::new("", "Node", false, json!({})).check_updates(
        Some("status"),
        &[
            (json!({}), declared(&["A", "B/c1"]), ""),
            (json!({}), declared(&["a"]), "status.declaredFeatures[0]: Invalid value: \"a\": invalid feature name"),
            (json!({}), declared(&["A", "A"]), "status.declaredFeatures[1]: Duplicate value"),
            (json!({}), declared(&["B", "A"]), "status.declaredFeatures[1]: Invalid value: \"A\": list must be sorted"),
        ],
    );
}
