//! Validation tests for RBAC, flow control, certificates, priority and runtime classes, and devices.
use super::*;

#[test]
fn roles_and_bindings() {
    let roles = Fixture::new("rbac.authorization.k8s.io", "Role", true, json!({}));
    let rule = |r: Value| json!({"rules": [r]});
    roles.accepts(&[rule(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}))]);
    roles.rejects(&[
        (rule(json!({"apiGroups": [""], "resources": ["pods"]})), "rules[0].verbs: Required value: verbs must contain at least one value"),
        (
            rule(json!({"verbs": ["get"], "nonResourceURLs": ["/a"]})),
            "rules[0].nonResourceURLs: Invalid value: [\"/a\"]: namespaced rules cannot apply to non-resource URLs",
        ),
    ]);
    let bindings = Fixture::new(
        "rbac.authorization.k8s.io",
        "RoleBinding",
        true,
        json!({"roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "ServiceAccount", "name": "s"}]}),
    );
    bindings.accepts(&[json!({})]);
    bindings.rejects(&[
        (json!({"roleRef": {"name": "a/b"}}), "roleRef.name: Invalid value: \"a/b\": may not contain '/'"),
        (json!({"roleRef": {"kind": "x"}}), "roleRef.kind: Unsupported value: \"x\": supported values: \"Role\", \"ClusterRole\""),
        (json!({"subjects": [{"kind": "ServiceAccount", "name": "A"}]}), "subjects[0].name: Invalid value: \"A\""),
    ]);
    bindings.check_updates(None, &[(json!({}), json!({"roleRef": {"name": "q"}}), "roleRef: Invalid value: ")]);
}

#[test]
fn flow_control() {
    let schemas =
        Fixture::new("flowcontrol.apiserver.k8s.io", "FlowSchema", false, json!({"spec": {"priorityLevelConfiguration": {"name": "p"}}}));
    let spec = |s: Value| json!({"spec": s});
    let rule = |r: Value| {
        let good = json!({"subjects": [{"kind": "User", "user": {"name": "*"}}], "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}]});
        json!({"spec": {"rules": [merged(good, &r)]}})
    };
    schemas.accepts(&[
        json!({}),
        rule(json!({})),
        rule(json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz/*"]}]})),
    ]);
    schemas.rejects(&[
        (
            spec(json!({"matchingPrecedence": 1})),
            "spec.matchingPrecedence: Invalid value: 1: only the schema named 'exempt' may have matchingPrecedence 1",
        ),
        (
            spec(json!({"priorityLevelConfiguration": {"name": ""}})),
            "spec.priorityLevelConfiguration.name: Required value: must reference a priority level",
        ),
        (rule(json!({"subjects": []})), "spec.rules[0].subjects: Required value: subjects must contain at least one value"),
        (
            rule(json!({"subjects": [{"kind": "User"}]})),
            "spec.rules[0].subjects[0].user: Required value: user is required when subject kind is 'User'",
        ),
        (
            rule(json!({"subjects": [{"kind": "User", "user": {"name": "a"}, "group": {"name": "g"}}]})),
            "spec.rules[0].subjects[0].group: Forbidden: group is forbidden when subject kind is not 'Group'",
        ),
        (
            rule(json!({"resourceRules": []})),
            "spec.rules[0]: Required value: at least one of resourceRules and nonResourceRules has to be non-empty",
        ),
        (
            rule(json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["a"]}]})),
            "spec.rules[0].nonResourceRules[0].nonResourceURLs[0]: Invalid value: \"a\": must start with slash",
        ),
    ]);
    let levels = Fixture::new(
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        false,
        json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {"queues": 64}}}}}),
    );
    levels.accepts(&[json!({}), spec(json!({"limited": {"limitResponse": {"type": "Reject", "queuing": null}}}))]);
    levels.rejects(&[
        (spec(json!({"type": "Exempt", "limited": null})), "spec.type: Invalid value: \"Exempt\": must be 'Exempt' if and only if `name` is 'exempt'"),
        (spec(json!({"limited": null})), "spec.limited: Required value: must not be empty when type is Limited"),
        (spec(json!({"limited": {"lendablePercent": 101}})), "spec.limited.lendablePercent: Invalid value: 101: must be between 0 and 100, inclusive"),
        (spec(json!({"limited": {"limitResponse": {"queuing": {"handSize": 65}}}})), "spec.limited.limitResponse.queuing.handSize: Invalid value: 65: should not be greater than queues (64)"),
        (spec(json!({"limited": {"limitResponse": {"queuing": {"handSize": 11}}}})), "spec.limited.limitResponse.queuing.handSize: Invalid value: 11: required entropy bits of deckSize 64 and handSize 11 should not be greater than 60"),
        (spec(json!({"limited": {"limitResponse": {"type": "Reject"}}})), "spec.limited.limitResponse.queuing: Forbidden: must be nil"),
        (spec(json!({"limited": {"limitResponse": {"queuing": {"queues": -1}}}})), "spec.limited.limitResponse.queuing.handSize: Invalid value: 8: should not be greater than queues (-1)"),
        (
            json!({"metadata": {"annotations": {"flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares": ""}}}),
            "metadata.annotations: Forbidden: annotation 'flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares' is forbidden",
        ),
    ]);
}

#[test]
fn mandatory_flow_control_objects_are_fixed() {
    let group = "flowcontrol.apiserver.k8s.io";
    let all = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true});
    let rule = json!({"subjects": [{"kind": "Group", "group": {"name": "system:masters"}}], "resourceRules": [all],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let spec = json!({"matchingPrecedence": 1, "priorityLevelConfiguration": {"name": "exempt"}, "rules": [rule]});
    let exempt = Fixture::new(group, "FlowSchema", false, json!({"metadata": {"name": "exempt"}, "spec": spec}));
    exempt.accepts(&[json!({}), json!({"metadata": {"labels": {"a": "b"}}})]);
    exempt.rejects(&[(json!({"spec": {"matchingPrecedence": 2}}), "spec: Invalid value: {")]);
    let reported = exempt.create_errors(&json!({"spec": {"rules": []}}));
    assert!(reported.len() == 1 && reported[0].ends_with("spec of 'exempt' must equal the fixed value"), "{reported:#?}");
    let level =
        Fixture::new(group, "PriorityLevelConfiguration", false, json!({"metadata": {"name": "exempt"}, "spec": {"type": "Exempt"}}));
    level.accepts(&[json!({}), json!({"spec": {"exempt": {"lendablePercent": 50}}})]);
    let spec = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 5, "limitResponse": {"type": "Reject"}}});
    let rest = Fixture::new(group, "PriorityLevelConfiguration", false, json!({"metadata": {"name": "catch-all"}, "spec": spec}));
    rest.accepts(&[json!({})]);
    let reported = rest.create_errors(&json!({"spec": {"limited": {"nominalConcurrencyShares": 6}}}));
    assert!(reported.len() == 1 && reported[0].ends_with("spec of 'catch-all' must equal the fixed value"), "{reported:#?}");
}

#[test]
fn certificates() {
    let pem = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHTE1EOENBUUF3RERFS01BZ0dBMVVFQXd3QllUQXFNQVVHQXl0bGNBTWhBRHc4Y3VheWtG\
        U0NvaGhCNUxadgpNbTJIM0Q4NU5KYVNMMXVMRFRVcEQ0T0ZvQUF3QlFZREsyVndBMEVBWXNabVNIR2htcTVFRzBwZEdVbGZvVVliClFBdlV1RGd6S1BrNVZY\
        NXEvZ1lLTVVSTDJBNmoxYzB4SEs2VWdYQjZNczg0Q1pkbGxRN0ExNTFTTXFhNENRPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==";
    let issued = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJMRENCMzZBREFnRUNBaFFHWHlJL2ZUWFNWcGYyWWhYNzBZUjNRTU11K3pBRkJnTXJaWEF3RERFS01B\
        Z0cKQTFVRUF3d0JZVEFlRncweU5qRXlNamd3T0RVMk1qVmFGdzB5TnpBeE1qY3dPRFUyTWpWYU1Bd3hDakFJQmdOVgpCQU1NQVdFd0tqQUZCZ01yWlhBRElR\
        QjhBY3RHZml5TUliWXBneUNvcktrVkhhU1RNUVA5ZE9jaWJHRHczbzZkCitLTlRNRkV3SFFZRFZSME9CQllFRk00eHc4WlZtcGZRWXAyMUlNRVdWWFcwTWo4\
        TE1COEdBMVVkSXdRWU1CYUEKRk00eHc4WlZtcGZRWXAyMUlNRVdWWFcwTWo4TE1BOEdBMVVkRXdFQi93UUZNQU1CQWY4d0JRWURLMlZ3QTBFQQpua2swN0xr\
        UllFbi9iNWdhZ3hSdXB3U2ZjTFdRcDNpSjUzZHRtdHNER2M1NXorYWEzQnFJU1RkMzBTc2IvSXk4CnNpNEg4ZTgxZHpNWVB5Zld6U01IRGc9PQotLS0tLUVO\
        RCBDRVJUSUZJQ0FURS0tLS0tCg==";
    let requests = Fixture::new(
        "certificates.k8s.io",
        "CertificateSigningRequest",
        false,
        json!({"spec": {"request": pem, "signerName": "a.b/c", "usages": ["client auth"]}}),
    );
    let spec = |s: Value| json!({"spec": s});
    requests.accepts(&[json!({})]);
    requests.rejects(&[
        (spec(json!({"request": "YQ=="})), "spec.request: Invalid value: \"YQ==\": PEM block type must be CERTIFICATE REQUEST"),
        (spec(json!({"usages": []})), "spec.usages: Required value"),
        (spec(json!({"usages": ["x"]})), "spec.usages[0]: Unsupported value: \"x\": supported values: \"any\""),
        (
            spec(json!({"signerName": "kubernetes.io/legacy-unknown"})),
            "spec.signerName: Invalid value: \"kubernetes.io/legacy-unknown\": the legacy signerName is not allowed via this API version",
        ),
        (
            spec(json!({"signerName": "abc"})),
            "spec.signerName: Invalid value: \"abc\": must be a fully qualified domain and path of the form 'example.com/signer-name'",
        ),
        (
            spec(json!({"signerName": "a/b"})),
            "spec.signerName: Invalid value: \"a\": should be a domain with at least two segments separated by dots",
        ),
        (
            spec(json!({"expirationSeconds": 60})),
            "spec.expirationSeconds: Invalid value: 60: may not specify a duration less than 600 seconds (10 minutes)",
        ),
    ]);
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    requests.check_updates(None, &[(json!({}), spec(json!({"signerName": "a.b/d"})), "")]);
    requests.check_updates(
        Some("approval"),
        &[
            (json!({}), approved.clone(), ""),
            (
                json!({}),
                json!({"status": {"conditions": [{"type": "Approved", "status": "False"}]}}),
                "status.conditions[0].status: Unsupported value: \"False\": supported values: \"True\"",
            ),
            (
                json!({}),
                json!({"status": {"conditions": [{"type": "Approved", "status": "True"}, {"type": "Denied", "status": "True"}]}}),
                "status.conditions: Invalid value: \"Denied\": Approved and Denied conditions are mutually exclusive",
            ),
        ],
    );
    requests.check_updates(
        Some("status"),
        &[
            (json!({}), json!({"status": {"certificate": issued}}), ""),
            (
                json!({}),
                json!({"status": {"certificate": pem}}),
                "status.certificate: Invalid value: \"<certificate data>\": only CERTIFICATE PEM",
            ),
            (
                json!({}),
                json!({"status": {"certificate": "YQ=="}}),
                "status.certificate: Invalid value: \"<certificate data>\": must contain",
            ),
            (json!({}), approved, "status.conditions: Forbidden: updates may not add a condition of type \"Approved\""),
        ],
    );
}

#[test]
fn classes_and_leases() {
    let leases = Fixture::new("coordination.k8s.io", "Lease", true, json!({"spec": {"leaseDurationSeconds": 5}}));
    leases.accepts(&[json!({})]);
    leases.rejects(&[
        (json!({"spec": {"leaseDurationSeconds": 0}}), "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0"),
        (json!({"spec": {"leaseTransitions": -1}}), "spec.leaseTransitions: Invalid value: -1: must be greater than or equal to 0"),
    ]);
    let classes = Fixture::new("scheduling.k8s.io", "PriorityClass", false, json!({"value": 5}));
    classes.accepts(&[json!({})]);
    classes.rejects(&[
        (json!({"value": 1_000_000_001}), "value: Forbidden: maximum allowed value of a user defined priority is 1000000000"),
        (
            json!({"metadata": {"name": "system-x"}}),
            "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. error: system-x is not a known system priority class",
        ),
        (
            json!({"metadata": {"name": "system-node-critical"}}),
            "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. error: value of system-node-critical PriorityClass must be 2000001000",
        ),
    ]);
    classes.check_updates(
        None,
        &[
            (json!({}), json!({"value": 6}), "value: Forbidden: may not be changed in an update."),
            (json!({}), json!({"preemptionPolicy": "Never"}), "preemptionPolicy: Invalid value: \"Never\": field is immutable"),
        ],
    );
    let runtimes = Fixture::new("node.k8s.io", "RuntimeClass", false, json!({"handler": "runc"}));
    runtimes
        .accepts(&[json!({"overhead": {"podFixed": {"cpu": "1"}}, "scheduling": {"tolerations": [{"key": "a", "operator": "Exists"}]}})]);
    runtimes.rejects(&[
        (json!({"handler": "A"}), "handler: Invalid value: \"A\": a lowercase RFC 1123 label"),
        (json!({"overhead": {"podFixed": {"tea": "1"}}}), "overhead.limits[tea]: Invalid value: \"tea\""),
        (
            json!({"scheduling": {"tolerations": [{"key": "a", "operator": "x"}]}}),
            "scheduling.tolerations[0].operator: Unsupported value: \"x\"",
        ),
        (
            json!({"scheduling": {"tolerations": [{"key": "a", "effect": "NoExecute"}, {"key": "a", "effect": "NoExecute", "tolerationSeconds": 5}]}}),
            "scheduling.tolerations[1]: Duplicate value: ",
        ),
    ]);
    runtimes.check_updates(None, &[(json!({}), json!({"handler": "other"}), "handler: Invalid value: \"other\": field is immutable")]);
}

#[test]
fn devices() {
    let claim =
        |r: Value| json!({"spec": {"devices": {"requests": [merged(json!({"name": "a", "exactly": {"deviceClassName": "gpu"}}), &r)]}}});
    let claims = Fixture::new("resource.k8s.io", "ResourceClaim", true, json!({}));
    claims.accepts(&[claim(json!({})), claim(json!({"exactly": null, "firstAvailable": [{"name": "x", "deviceClassName": "gpu"}]}))]);
    claims.rejects(&[
        (claim(json!({"name": "A"})), "spec.devices.requests[0].name: Invalid value: \"A\""),
        (
            claim(json!({"exactly": null})),
            "spec.devices.requests[0]: Required value: exactly one of `exactly` or `firstAvailable` is required",
        ),
        (claim(json!({"exactly": {"deviceClassName": ""}})), "spec.devices.requests[0].exactly.deviceClassName: Required value"),
        (
            claim(json!({"exactly": {"allocationMode": "All", "count": 2}})),
            "spec.devices.requests[0].exactly.count: Invalid value: 2: must not be specified when allocationMode is 'All'",
        ),
        (
            merged(claim(json!({})), &json!({"spec": {"devices": {"constraints": [{"requests": ["z"], "matchAttribute": "a.b/c"}]}}})),
            "spec.devices.constraints[0].requests[0]: Invalid value: \"z\": must be the name of a request in the claim",
        ),
    ]);
    let devices = |more: Value| merged(claim(json!({})), &json!({"spec": {"devices": more}}));
    let tolerating = |toleration: Value| claim(json!({"exactly": {"tolerations": [toleration]}}));
    let reported =
        |parameters: Value| devices(json!({"config": [{"requests": ["a"], "opaque": {"driver": "a.b", "parameters": parameters}}]}));
    claims.accepts(&[
        tolerating(json!({"key": "a.b/c", "value": "d"})),
        tolerating(json!({"operator": "Exists", "effect": "NoExecute"})),
        devices(json!({"constraints": [{"distinctAttribute": "a.b/c"}]})),
        reported(json!({"any": [1]})),
    ]);
    claims.rejects(&[
        (
            devices(json!({"requests": [{"name": "a", "exactly": {}}, {"name": "a", "exactly": {}}]})),
            "spec.devices.requests[1]: Duplicate value: \"a\"",
        ),
        (
            tolerating(json!({"operator": "Exists", "value": "d"})),
            "spec.devices.requests[0].exactly.tolerations[0].value: Invalid value: \"d\": must be empty for operator `Exists`",
        ),
        (
            tolerating(json!({"operator": "Like"})),
            "spec.devices.requests[0].exactly.tolerations[0].operator: Unsupported value: \"Like\": supported values: \"Equal\"",
        ),
        (
            tolerating(json!({"effect": "x"})),
            "spec.devices.requests[0].exactly.tolerations[0].effect: Unsupported value: \"x\": supported values: \"NoExecute\"",
        ),
        (devices(json!({"constraints": [{"requests": ["a"]}]})), "spec.devices.constraints[0]: Required value: exactly one of "),
        (
            devices(json!({"constraints": [{"matchAttribute": "c"}]})),
            "spec.devices.constraints[0].matchAttribute: Invalid value: \"c\": a fully qualified name must be a domain and a name",
        ),
        (
            devices(json!({"constraints": [{"requests": ["a", "a"], "matchAttribute": "a.b/c"}]})),
            "spec.devices.constraints[0].requests[1]: Duplicate value: \"a\"",
        ),
        (reported(Value::Null), "spec.devices.config[0].opaque.parameters: Required value"),
        (reported(json!([])), "spec.devices.config[0].opaque.parameters: Invalid value: \"<value omitted>\": must be a valid JSON object"),
        (
            reported(json!({"a": "x".repeat(10 * 1024)})),
            "spec.devices.config[0].opaque.parameters: Too long: may not be more than 10240 bytes",
        ),
    ]);
    let made = claims.prepared(&claim(json!({"exactly": {"count": 0, "tolerations": [{"key": "a"}]}})));
    let tolerations = json!([{"key": "a", "operator": "Equal"}]);
    let exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1, "tolerations": tolerations});
    assert_eq!(made["spec"]["devices"]["requests"][0]["exactly"], exactly);
    let classes = Fixture::new("resource.k8s.io", "DeviceClass", false, json!({"spec": {}}));
    classes.accepts(&[json!({"spec": {"extendedResourceName": "a.example/gpu"}})]);
    classes.rejects(&[(
        json!({"spec": {"extendedResourceName": "cpu"}}),
        "spec.extendedResourceName: Invalid value: \"cpu\": must be a valid extended resource name",
    )]);
    claims.check_updates(None, &[(claim(json!({})), claim(json!({"name": "b"})), "spec: Invalid value: ")]);
    claims.check_updates(
        Some("status"),
        &[(
            json!({}),
            json!({"status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}}),
            "status.reservedFor: Forbidden: may not be specified when `allocated` is not set",
        )],
    );
    let given = json!({"request": "a", "driver": "a.b", "pool": "p/q", "device": "d"});
    let status = |result: Value, device: Value| {
        json!({"status": {"allocation": {"devices": {"results": [merged(given.clone(), &result)]}},
            "devices": [merged(json!({"driver": "a.b", "pool": "p/q", "device": "d"}), &device)]}})
    };
    let network = |address: &str| status(json!({}), json!({"networkData": {"ips": [address]}}));
    let condition = |c: Value| {
        let ready = json!({"type": "Ready", "status": "True", "reason": "Is:Ready", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        status(json!({}), json!({"conditions": [merged(ready, &c)]}))
    };
    let rows = [
        (status(json!({}), json!({})), ""),
        (network("10.0.0.5/24"), ""),
        (condition(json!({})), ""),
        (status(json!({"request": "b"}), json!({})), "status.allocation.devices.results[0].request: Invalid value: \"b\": must be"),
        (status(json!({"pool": "P"}), json!({"pool": "P"})), "status.allocation.devices.results[0].pool: Invalid value: \"P\": "),
        (status(json!({"shareID": "x"}), json!({"shareID": "x"})), "status.devices[0].shareID: Invalid value: \"x\": error validating uid"),
        (status(json!({}), json!({"device": "e"})), "status.devices[0]: Invalid value: \"a.b/p/q/e\": must be an allocated device"),
        (status(json!({}), json!({"data": 1})), "status.devices[0].data: Invalid value: \"<value omitted>\": must be a valid JSON object"),
        (network("10.0.0.5"), "status.devices[0].networkData.ips[0]: Invalid value: \"10.0.0.5\": must be a valid address in CIDR form"),
        (
            network("010.0.0.5/24"),
            "status.devices[0].networkData.ips[0]: Invalid value: \"010.0.0.5/24\": must be in canonical form (\"10.0.0.5/24\")",
        ),
        (condition(json!({"status": "x"})), "status.devices[0].conditions[0].status: Unsupported value: \"x\""),
        (condition(json!({"reason": "a b"})), "status.devices[0].conditions[0].reason: Invalid value: \"a b\": a condition reason must"),
        (condition(json!({"lastTransitionTime": null})), "status.devices[0].conditions[0].lastTransitionTime: Required value"),
    ];
    claims.check_updates(Some("status"), &rows.map(|(to, expected)| (claim(json!({})), to, expected)));
}

#[test]
fn slices_of_devices() {
    let slices = Fixture::new(
        "resource.k8s.io",
        "ResourceSlice",
        false,
        json!({"spec": {"driver": "a.b", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}, "nodeName": "n"}}),
    );
    slices.accepts(&[json!({})]);
    slices.rejects(&[
        (
            json!({"spec": {"nodeName": null}}),
            "spec: Required value: exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required",
        ),
        (json!({"spec": {"allNodes": true}}), "spec: Invalid value: \"{`nodeName`, `allNodes`}\": exactly one of"),
        (json!({"spec": {"devices": [{"name": "a"}, {"name": "a"}]}}), "spec.devices[1]: Duplicate value: \"a\""),
        (
            json!({"spec": {"devices": [{"name": "a", "attributes": {"x": {}}}]}}),
            "spec.devices[0].attributes[x]: Invalid value: \"\": exactly one value must be specified",
        ),
    ]);
    slices
        .check_updates(None, &[(json!({}), json!({"spec": {"nodeName": "m"}}), "spec.nodeName: Invalid value: \"m\": field is immutable")]);
    let device = |d: Value| json!({"spec": {"devices": [merged(json!({"name": "a"}), &d)]}});
    let shared = |policy: Value| {
        device(json!({"allowMultipleAllocations": true, "capacity": {"memory": {"value": "8Gi", "requestPolicy": policy}}}))
    };
    let many = |count: usize, more: Value| {
        let devices: Vec<Value> = (0..count).map(|i| merged(json!({"name": format!("d{i}")}), &more)).collect();
        json!({"spec": {"devices": devices}})
    };
    let tainted = json!({"taints": [{"key": "a", "effect": "NoSchedule"}]});
    let counters = json!([{"name": "c", "counters": {"memory": {"value": "1"}}}]);
    slices.accepts(&[
        device(json!({"attributes": {"a.b/model": {"string": "x"}, "driver": {"version": "1.2.3-rc.1"}, "numa": {"int": 0}}})),
        shared(json!({"default": "1Gi", "validValues": ["1Gi", "2Gi"]})),
        shared(json!({"default": "2Gi", "validRange": {"min": "1Gi", "max": "8Gi", "step": "1Gi"}})),
        device(json!({"consumesCounters": [{"counterSet": "c", "counters": {"memory": {"value": "1"}}}]})),
        device(json!({"bindingConditions": ["a.b/Ready"], "bindingFailureConditions": ["a.b/Failed"]})),
        json!({"spec": {"nodeName": null, "perDeviceNodeSelection": true, "devices": [{"name": "a", "nodeName": "n"}]}}),
        json!({"spec": {"sharedCounters": counters}}),
        many(128, json!({})),
        many(64, tainted.clone()),
    ]);
    const POLICY: &str = "spec.devices[0].capacity[memory].requestPolicy";
    slices.rejects(&[
        (many(129, json!({})), "spec.devices: Too many: 129: must have at most 128 items"),
        (many(65, tainted), "spec.devices: Too many: 65: must have at most 64 items"),
        (
            json!({"spec": {"sharedCounters": counters, "devices": [{"name": "a"}]}}),
            "spec: Invalid value: \"\": only one of `sharedCounters` or `devices` is allowed",
        ),
        (json!({"spec": {"sharedCounters": [{"name": "c"}]}}), "spec.sharedCounters[0].counters: Required value"),
        (json!({"spec": {"pool": {"generation": -1}}}), "spec.pool.generation: Invalid value: -1: must be greater than or equal to zero"),
        (
            device(json!({"attributes": {"x": {"version": "1.2"}}})),
            "spec.devices[0].attributes[x].version: Invalid value: \"1.2\": must be a string compatible with semver.org spec 2.0.0",
        ),
        (
            device(json!({"attributes": {"a-b": {"int": 1}}})),
            "spec.devices[0].attributes[a-b]: Invalid value: \"a-b\": a valid C identifier",
        ),
        (device(json!({"attributes": {"/b": {"int": 1}}})), "spec.devices[0].attributes[/b]: Invalid value: \"\": the domain must not be"),
        (device(json!({"taints": [{"key": "a"}]})), "spec.devices[0].taints[0].effect: Required value"),
        (device(json!({"nodeName": "n"})), "spec.devices[0]: Invalid value: null: `nodeName`, `nodeSelector` and `allNodes` can"),
        (
            json!({"spec": {"nodeName": null, "perDeviceNodeSelection": true, "devices": [{"name": "a"}]}}),
            "spec.devices[0]: Required value: exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required",
        ),
        (
            device(json!({"bindingConditions": ["a"]})),
            "spec.devices[0].bindingFailureConditions: Invalid value: null: bindingFailureConditions are required",
        ),
        (
            device(json!({"capacity": {"memory": {"value": "1", "requestPolicy": {"default": "1"}}}})),
            &format!("{POLICY}: Forbidden: allowMultipleAllocations must be true"),
        ),
        (shared(json!({"validValues": ["1"]})), &format!("{POLICY}.default: Required value: required when validValues is defined")),
        (
            shared(json!({"default": "1", "validValues": ["2", "1"]})),
            &format!("{POLICY}.validValues[1]: Invalid value: \"1\": values must be sorted in ascending order"),
        ),
        (
            shared(json!({"default": "1", "validValues": ["2"]})),
            &format!("{POLICY}.validValues: Invalid value: \"1\": default value is not valid according to the requestPolicy"),
        ),
        (
            shared(json!({"default": "1", "validRange": {"min": "2"}})),
            &format!("{POLICY}.validRange.min: Invalid value: \"1\": default is less than min: 2"),
        ),
        (
            shared(json!({"default": "4", "validRange": {"min": "1", "step": "2"}})),
            &format!("{POLICY}.validRange.step: Invalid value: \"4\": value is not a multiple of a given step (2) from (1)"),
        ),
    ]);
}
