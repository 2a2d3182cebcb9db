//! Validation tests for workloads, autoscalers and disruption budgets.
use super::*;

fn web(kind: &'static str) -> Fixture {
    let spec = json!({"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}}});
    Fixture::new("apps", kind, true, json!({"apiVersion": "apps/v1", "kind": kind, "spec": spec}))
}

#[test]
fn sets_and_deployments() {
    let spec = |s: Value| json!({"spec": s});
    for kind in ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet"] {
        web(kind).accepts(&[json!({})]);
        web(kind).rejects(&[
            (
                spec(json!({"template": {"spec": {"restartPolicy": "Never"}}})),
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
            ),
            (spec(json!({"selector": {"matchLabels": null}})), "spec.selector: Invalid value: {}: empty selector is invalid for "),
        ]);
        web(kind).check_updates(
            None,
            &[(json!({}), spec(json!({"template": {"spec": {"containers": [{"name": "c", "image": "web:2"}]}}})), "")],
        );
    }
    web("Deployment").rejects(&[
        (
            spec(json!({"strategy": {"type": "x"}})),
            "spec.strategy: Unsupported value: {\"type\":\"x\"}: supported values: \"Recreate\", \"RollingUpdate\"",
        ),
        (
            spec(json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}}})),
            "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
        ),
        (
            spec(json!({"template": {"spec": {"activeDeadlineSeconds": 5}}})),
            "spec.template.spec.activeDeadlineSeconds: Forbidden: activeDeadlineSeconds in ReplicaSet is not Supported",
        ),
    ]);
    web("StatefulSet").rejects(&[
        (spec(json!({"podManagementPolicy": "x"})), "spec.podManagementPolicy: Invalid value: \"x\": must be 'OrderedReady' or 'Parallel'"),
        (
            spec(json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {"partition": 1}}})),
            "spec.updateStrategy.rollingUpdate: Invalid value: {\"partition\":1}: only allowed for updateStrategy 'RollingUpdate'",
        ),
        (spec(json!({"ordinals": {"start": -1}})), "spec.ordinals.start: Invalid value: -1: must be greater than or equal to 0"),
    ]);
    let claim = |name: &str| json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let mounted = |claims: Value| {
        let container = json!({"name": "c", "image": "web:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        spec(json!({"volumeClaimTemplates": claims, "template": {"spec": {"containers": [container]}}}))
    };
    web("StatefulSet").accepts(&[
        mounted(json!([claim("data")])),
        mounted(json!([claim("data"), claim("more")])),
        // The controller overwrites the hostname and subdomain.
        spec(json!({"template": {"spec": {"hostname": "A", "subdomain": "B"}}})),
    ]);
    web("StatefulSet").rejects(&[
        (mounted(json!([claim("other")])), "spec.template.spec.containers[0].volumeMounts[0].name: Not found: \"data\""),
        (
            mounted(json!([merged(claim("data"), &json!({"spec": {"accessModes": []}}))])),
            "spec.volumeClaimTemplates[0].spec.accessModes: Required value: at least 1 access mode is required",
        ),
        (spec(json!({"serviceName": "a.b"})), "spec.serviceName: Invalid value: \"a.b\": must not contain dots"),
        (json!({"metadata": {"name": "a.b"}}), "metadata.name: Invalid value: \"a.b\": must not contain dots"),
    ]);
    web("StatefulSet").check_updates(
        None,
        &[(mounted(json!([claim("data")])), mounted(json!([claim("data"), claim("more")])), "spec.volumeClaimTemplates: Invalid value: ")],
    );
    web("StatefulSet").check_updates(
        None,
        &[(json!({}), spec(json!({"serviceName": "other"})), "spec.serviceName: Invalid value: \"other\": field is immutable")],
    );
    web("DaemonSet").rejects(&[
        (
            spec(json!({"updateStrategy": {"type": "x"}})),
            "spec.updateStrategy: Unsupported value: {\"type\":\"x\"}: supported values: \"RollingUpdate\", \"OnDelete\"",
        ),
        (
            spec(json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}})),
            "spec.updateStrategy.rollingUpdate.maxSurge: Invalid value: 1: may not be set when maxUnavailable is non-zero",
        ),
        (
            spec(json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}}})),
            "spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0",
        ),
    ]);
    web("ReplicaSet").check_updates(
        Some("status"),
        &[
            (json!({}), json!({"status": {"replicas": 2, "readyReplicas": 1}}), ""),
            (json!({}), json!({"status": {"replicas": -1}}), "status.replicas: Invalid value: -1: must be greater than or equal to 0"),
            (
                json!({}),
                json!({"status": {"replicas": 1, "readyReplicas": 2}}),
                "status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas",
            ),
            (
                json!({}),
                json!({"status": {"replicas": 1, "availableReplicas": 1}}),
                "status.availableReplicas: Invalid value: 1: cannot be greater than readyReplicas",
            ),
        ],
    );
}

#[test]
fn controller_revision_data_must_be_an_object() {
    let revisions = Fixture::new("apps", "ControllerRevision", true, json!({"revision": 1, "data": {"a": "b"}}));
    revisions.accepts(&[json!({})]);
    revisions.rejects(&[
        (json!({"data": null}), "data: Required value: data is mandatory"),
        (json!({"data": "a"}), "data: Required value: data must be a valid JSON object"),
    ]);
    revisions
        .check_updates(None, &[(json!({}), json!({"revision": 2}), ""), (json!({}), json!({"data": {"a": "c"}}), "data: Invalid value: ")]);
}

#[test]
fn daemon_set_template_generation() {
    const COUNT: &str = "deprecated.daemonset.template.generation";
    let old = web("DaemonSet").prepared(&json!({}));
    assert_eq!(old["metadata"]["annotations"], json!({COUNT: "1"}));
    for (change, expected) in [
        (json!({"metadata": {"annotations": {COUNT: "9"}}}), "1"),
        (json!({"metadata": {"annotations": null}, "spec": {"minReadySeconds": 5}}), "1"),
        (json!({"spec": {"template": {"spec": {"hostNetwork": true}}}}), "2"),
    ] {
        let mut new = merged(old.clone(), &change);
        prepare_for_update("apps", "DaemonSet", &mut new, &old, None);
        assert_eq!(new["metadata"]["annotations"][COUNT], expected, "{change}");
    }
}

#[test]
fn jobs() {
    let jobs = Fixture::new(
        "batch",
        "Job",
        true,
        json!({"metadata": {"uid": "u"}, "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}}}}),
    );
    let spec = |s: Value| json!({"spec": s});
    let template = |container: Value| {
        let whole = merged(
            json!({"name": "c", "image": "a", "imagePullPolicy": "Always", "terminationMessagePath": "/dev/termination-log",
            "terminationMessagePolicy": "File", "resources": {}}),
            &container,
        );
        json!({"spec": {"template": {"spec": {"containers": [whole]}}}})
    };
    let indexed = |s: Value| json!({"spec": merged(json!({"completionMode": "Indexed", "completions": 5}), &s)});
    let fails = |rule: Value| json!({"spec": {"podFailurePolicy": {"rules": [merged(json!({"action": "FailJob"}), &rule)]}}});
    jobs.accepts(&[
        json!({}),
        spec(json!({"selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}})),
        indexed(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 2})),
        indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "0,2-4", "succeededCount": 2}]}})),
        fails(json!({"onExitCodes": {"operator": "In", "values": [1, 2]}})),
        fails(json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]})),
        spec(json!({"managedBy": "a.b/c"})),
    ]);
    jobs.rejects(&[
        (spec(json!({"selector": {"matchLabels": {"a": "b"}}})), "spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\",\"batch.kubernetes.io/controller-uid\":\"u\"}}: `selector` not auto-generated"),
        (spec(json!({"template": {"spec": {"restartPolicy": "Always"}}})), "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\""),
        (spec(json!({"backoffLimitPerIndex": 1})), "spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode"),
        (spec(json!({"completionMode": "Indexed", "parallelism": 1})), "spec.completions: Required value: when completion mode is Indexed"),
        (indexed(json!({"maxFailedIndexes": 1})), "spec.backoffLimitPerIndex: Required value: when maxFailedIndexes is specified"),
        (indexed(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 6})), "spec.maxFailedIndexes: Invalid value: 6: must be less than or equal to completions"),
        (indexed(json!({"parallelism": 100001})), "spec.parallelism: Invalid value: 100001: must be less than or equal to 100000 when completion mode is Indexed"),
        (fails(json!({})), "spec.podFailurePolicy.rules[0]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required"),
        (fails(json!({"onExitCodes": {"operator": "In", "values": [0]}})), "spec.podFailurePolicy.rules[0].onExitCodes.values[0]: Invalid value: 0: must not be 0 for the In operator"),
        (fails(json!({"onExitCodes": {"operator": "In", "values": [2, 1]}})), "spec.podFailurePolicy.rules[0].onExitCodes.values: Invalid value: [2,1]: must be ordered"),
        (fails(json!({"onExitCodes": {"operator": "In", "values": [1], "containerName": "z"}})), "spec.podFailurePolicy.rules[0].onExitCodes.containerName: Invalid value: \"z\": must be one of the container or initContainer names in the pod template"),
        (fails(json!({"action": "FailIndex", "onPodConditions": [{"type": "a"}]})), "spec.podFailurePolicy.rules[0].action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex to be set"),
        (fails(json!({"onPodConditions": [{"type": "a", "status": "x"}]})), "spec.podFailurePolicy.rules[0].onPodConditions[0].status: Unsupported value: \"x\": supported values: \"False\", \"True\", \"Unknown\""),
        (indexed(json!({"successPolicy": {}})), "spec.successPolicy.rules: Required value: at least one rules must be specified when the successPolicy is specified"),
        (indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "2,1"}]}})), "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"2,1\": error parsing succeededIndexes: non-increasing order"),
        (indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "0,5"}]}})), "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"0,5\": error parsing succeededIndexes: too large index: \"5\""),
        (indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "1-2-3"}]}})), "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"1-2-3\": error parsing succeededIndexes: the fragment \"1-2-3\" violates the requirement"),
        (spec(json!({"template": {"metadata": {"labels": {"job-name": "y"}}}})), "spec.template.metadata.labels[job-name]: Invalid value: {\"job-name\":\"y\","),
        (spec(json!({"manualSelector": true})), "spec.template.metadata.labels: Invalid value: "),
        (spec(json!({"managedBy": "x"})), "spec.managedBy: Invalid value: \"x\": must be a domain-prefixed path (such as \"acme.io/foo\")"),
        (json!({"metadata": {"name": "a.b"}, "spec": {"completionMode": "Indexed", "completions": 1}}), "metadata.name: Invalid value: \"a.b\": will not able to create pod with invalid DNS label: a.b-0"),
    ]);
    jobs.check_updates(
        None,
        &[
            (json!({}), spec(json!({"parallelism": 3})), ""),
            (json!({}), spec(json!({"suspend": true})), ""),
            (json!({}), spec(json!({"completions": 3})), "spec.completions: Invalid value: 3: field is immutable"),
            (
                indexed(json!({})),
                spec(json!({"completions": 7})),
                "spec.completions: Invalid value: 7: can only be modified in tandem with spec.parallelism",
            ),
            (indexed(json!({})), spec(json!({"completions": 7, "parallelism": 7})), ""),
            (spec(json!({"suspend": true})), spec(json!({"template": {"spec": {"nodeSelector": {"a": "b"}}}})), ""),
            (json!({}), spec(json!({"template": {"spec": {"nodeSelector": {"a": "b"}}}})), "spec.template: Invalid value: "),
            (spec(json!({"suspend": true})), template(json!({"resources": {"limits": {"cpu": "1"}}})), ""),
            (spec(json!({"suspend": true})), template(json!({"image": "b"})), "spec.template.spec: Invalid value: "),
            (
                merged(indexed(json!({"parallelism": 5})), &json!({"metadata": {"name": "a".repeat(61)}})),
                spec(json!({"completions": 11, "parallelism": 11})),
                "metadata.name: Invalid value: ",
            ),
            (
                spec(json!({"suspend": true})),
                spec(
                    json!({"template": {"spec": {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}}}}),
                ),
                "",
            ),
            (
                spec(json!({"suspend": true})),
                spec(json!({"template": {"spec": {"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                    {"weight": 1, "podAffinityTerm": {"topologyKey": "a", "labelSelector": {}}}]}}}}})),
                "spec.template.spec: Invalid value: ",
            ),
        ],
    );
    let reported = |status: Value| json!({"status": status});
    let holds = |kinds: &[&str]| kinds.iter().map(|kind| json!({"type": kind, "status": "True"})).collect::<Value>();
    let done = holds(&["SuccessCriteriaMet", "Complete"]);
    let (start, end) = ("2026-01-01T00:00:05Z", "2026-01-01T00:00:09Z");
    const WHOLE: &str = "status.conditions: Invalid value: cannot set";
    jobs.check_updates(
        Some("status"),
        &[
            (
                json!({}),
                reported(json!({"uncountedTerminatedPods": {"succeeded": ["a", "a"]}})),
                "status.uncountedTerminatedPods.succeeded[1]: Duplicate value: \"a\"",
            ),
            (json!({}), reported(json!({"startTime": start, "completionTime": end, "conditions": done})), ""),
            (json!({}), reported(json!({"startTime": start, "conditions": holds(&["FailureTarget", "Failed"])})), ""),
            (json!({}), reported(json!({"conditions": holds(&["Failed"])})), &format!("{WHOLE} Failed=True condition without the Fail")),
            (
                json!({}),
                reported(json!({"completionTime": end, "conditions": holds(&["Complete"])})),
                &format!("{WHOLE} Complete=True condition without the SuccessCriteriaMet"),
            ),
            (json!({}), reported(json!({"conditions": done})), "status.completionTime: Required value: completionTime is required for"),
            (
                json!({}),
                reported(json!({"completionTime": end})),
                &format!("status.completionTime: Invalid value: \"{end}\": cannot set completionTime when there is no Complete=True"),
            ),
            (
                json!({}),
                reported(json!({"startTime": end, "completionTime": start, "conditions": done})),
                &format!("status.completionTime: Invalid value: \"{start}\": must be equal to or after `startTime`"),
            ),
            (
                json!({}),
                reported(json!({"ready": 2, "active": 1})),
                "status.ready: Invalid value: 2: cannot set more ready pods than active",
            ),
            (json!({}), reported(json!({"completedIndexes": "1"})), "status.completedIndexes: Invalid value: \"1\": cannot set non-empty"),
            (
                json!({}),
                reported(json!({"conditions": holds(&["SuccessCriteriaMet", "FailureTarget"])})),
                &format!("{WHOLE} SuccessCriteriaMet=True and FailureTarget=true conditions"),
            ),
        ],
    );
    let complete = |more: Value| reported(merged(json!({"startTime": start, "completionTime": end, "conditions": done}), &more));
    let limited = |indexes: Value| (indexed(json!({"backoffLimitPerIndex": 1})), reported(indexes));
    for ((from, to), expected) in [
        ((json!({}), complete(json!({"active": 1}))), "status.active: Invalid value: 1: active>0 is invalid for finished job"),
        ((json!({}), complete(json!({"terminating": 1}))), "status.terminating: Invalid value: 1: terminating>0 is invalid for"),
        ((json!({}), complete(json!({"terminating": 0, "uncountedTerminatedPods": {}}))), ""),
        ((json!({}), complete(json!({"uncountedTerminatedPods": {"failed": ["a"]}}))), "status.uncountedTerminatedPods: Invalid value: "),
        ((json!({}), complete(json!({"startTime": null}))), "status.startTime: Required value: startTime is required for finished job"),
        ((spec(json!({"suspend": true, "completions": 0})), complete(json!({"startTime": null}))), ""),
        (limited(json!({"completedIndexes": "0,2", "failedIndexes": "1,3-4"})), ""),
        (
            limited(json!({"completedIndexes": "0,2-4", "failedIndexes": "1,3"})),
            "status.failedIndexes: Invalid value: \"1,3\": failedIndexes and completedIndexes overlap at index: 3",
        ),
        (
            limited(json!({"completedIndexes": "1,0"})),
            "status.completedIndexes: Invalid value: \"1,0\": error parsing completedIndexes: non-increasing order",
        ),
        (
            limited(json!({"failedIndexes": "1-5"})),
            "status.failedIndexes: Invalid value: \"1-5\": error parsing failedIndexes: too large index: \"5\"",
        ),
    ] {
        jobs.check_updates(Some("status"), &[(from, to, expected)]);
    }
}

#[test]
fn finished_job_stays_finished() {
    let spec = json!({"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}}});
    let mut failed = Fixture::new("batch", "Job", true, json!({"metadata": {"uid": "u"}, "spec": spec})).prepared(&json!({}));
    let ends = json!([{"type": "FailureTarget", "status": "True"}, {"type": "Failed", "status": "True"}]);
    failed["status"] = json!({"failed": 2, "startTime": "2026-01-01T00:00:05Z", "conditions": ends});
    let cases: [(Value, &[&str]); 4] = [
        (json!({"failed": 3}), &[]),
        (json!({"failed": 1}), &["status.failed: Invalid value: 1: cannot decrease the failed counter"]),
        (
            json!({"startTime": null}),
            &[
                "status.startTime: Required value: startTime is required for finished job",
                "status.startTime: Invalid value: null: field is immutable for unsuspended job once set",
            ],
        ),
        (
            json!({"conditions": null}),
            &[
                "status.conditions: Invalid value: cannot disable the terminal Failed=True condition",
                "status.conditions: Invalid value: cannot disable the terminal FailureTarget=True condition",
            ],
        ),
    ];
    for (change, expected) in cases {
        let new = merged(failed.clone(), &json!({"status": change}));
        assert_eq!(texts(&validate_update("batch", "Job", &new, &failed, Some("status"))), expected, "{change}");
    }
}

#[test]
fn suspended_job_with_active_pods_is_immutable() {
    let pods = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}});
    let jobs = Fixture::new("batch", "Job", true, json!({"metadata": {"uid": "u"}, "spec": {"suspend": true, "template": pods}}));
    let suspended = json!([{"type": "Suspended", "status": "True"}]);
    for (status, expected) in [
        (json!({}), ""),
        (json!({"startTime": "2026-01-01T00:00:05Z", "conditions": suspended}), ""),
        (json!({"startTime": "2026-01-01T00:00:05Z"}), "spec.template: Invalid value: "),
        (json!({"active": 1, "conditions": suspended}), "spec.template: Invalid value: "),
    ] {
        let mut old = jobs.prepared(&json!({}));
        old["status"] = status;
        let new = merged(old.clone(), &json!({"spec": {"template": {"spec": {"nodeSelector": {"a": "b"}}}}}));
        let found = texts(&validate_update("batch", "Job", &new, &old, None));
        assert_eq!(found.len(), usize::from(!expected.is_empty()), "{found:#?}");
        assert!(found.iter().all(|text| text.starts_with(expected)), "{found:#?}");
    }
}

#[test]
fn cron_jobs() {
    let crons = Fixture::new(
        "batch",
        "CronJob",
        true,
        json!({"spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}}}}}}),
    );
    let spec = |s: Value| json!({"spec": s});
    crons.accepts(&[spec(json!({"timeZone": "Europe/Berlin"})), spec(json!({"timeZone": "Etc/GMT+1"}))]);
    crons.rejects(&[
        (
            spec(json!({"schedule": "TZ=UTC 0 0 * * *"})),
            "spec.schedule: Invalid value: \"TZ=UTC 0 0 * * *\": cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
        ),
        (spec(json!({"schedule": "@every day"})), "spec.schedule: Invalid value: \"@every day\": failed to parse duration @every day"),
        (spec(json!({"timeZone": ""})), "spec.timeZone: Invalid value: \"\": timeZone must be nil or non-empty string"),
        (spec(json!({"timeZone": "a b"})), "spec.timeZone: Invalid value: \"a b\": unknown time zone a b"),
        (spec(json!({"timeZone": "Europe/Bonn"})), "spec.timeZone: Invalid value: \"Europe/Bonn\": unknown time zone Europe/Bonn"),
        (spec(json!({"timeZone": "utc"})), "spec.timeZone: Invalid value: \"utc\": unknown time zone utc"),
        (spec(json!({"timeZone": "Local"})), "spec.timeZone: Invalid value: \"Local\": timeZone must be an explicit time zone"),
        (
            spec(json!({"concurrencyPolicy": "x"})),
            "spec.concurrencyPolicy: Unsupported value: \"x\": supported values: \"Allow\", \"Forbid\", \"Replace\"",
        ),
        (
            spec(json!({"jobTemplate": {"spec": {"selector": {}}}})),
            "spec.jobTemplate.spec.selector: Invalid value: {}: `selector` will be auto-generated",
        ),
        (
            spec(json!({"jobTemplate": {"spec": {"manualSelector": true}}})),
            "spec.jobTemplate.spec.manualSelector: Unsupported value: true: supported values: \"nil\", \"false\"",
        ),
        (json!({"metadata": {"name": "a".repeat(53)}}), "metadata.name: Invalid value: "),
    ]);
}

#[test]
fn autoscalers_and_budgets() {
    let scalers = Fixture::new(
        "autoscaling",
        "HorizontalPodAutoscaler",
        true,
        json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}}),
    );
    let spec = |s: Value| json!({"spec": s});
    let metric = |m: Value| json!({"spec": {"metrics": [m]}});
    let cpu = |target: Value| metric(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
    scalers.accepts(&[
        cpu(json!({"type": "Utilization", "averageUtilization": 80})),
        metric(json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}}})),
        spec(json!({"behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 15}], "tolerance": "50m"}}})),
    ]);
    let target = |t: Value| json!({"spec": {"scaleTargetRef": t}});
    scalers.accepts(&[target(json!({"apiVersion": "v1", "kind": "ReplicationController"}))]);
    scalers.rejects(&[
        (target(json!({"apiVersion": null})), "spec.scaleTargetRef.apiVersion: Invalid value: \"\": apiVersion must specify API group"),
        (target(json!({"apiVersion": "v1"})), "spec.scaleTargetRef.apiVersion: Invalid value: \"v1\": apiVersion must specify API group"),
        (target(json!({"apiVersion": "a/b/c"})), "spec.scaleTargetRef.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion"),
        (spec(json!({"maxReplicas": 0})), "spec.maxReplicas: Required value: must be set and greater than 0"),
        (spec(json!({"maxReplicas": -1})), "spec.maxReplicas: Invalid value: -1: must be greater than or equal to 1"),
        (spec(json!({"minReplicas": 5})), "spec.maxReplicas: Invalid value: 3: must be greater than or equal to `minReplicas`"),
        (spec(json!({"scaleTargetRef": {"name": ""}})), "spec.scaleTargetRef.name: Required value"),
        (metric(json!({"type": "x"})), "spec.metrics[0].type: Unsupported value: \"x\": supported values: \"ContainerResource\", \"External\""),
        (metric(json!({"type": "Pods"})), "spec.metrics[0].pods: Required value: must populate information for the given metric source"),
        (metric(json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}}, "resource": {"name": "cpu"}})), "spec.metrics[0].resource: Forbidden: must populate the given metric source only"),
        (cpu(json!({"type": "Utilization"})), "spec.metrics[0].resource.target.averageUtilization: Required value: must set either a target raw value or a target utilization"),
        (cpu(json!({"type": "Utilization", "averageUtilization": 0})), "spec.metrics[0].resource.target.averageUtilization: Invalid value: 0: must be greater than 0"),
        (cpu(json!({"type": "x", "averageUtilization": 1})), "spec.metrics[0].resource.target.type: Invalid value: \"x\": must be either Utilization, Value, or AverageValue"),
        (metric(json!({"type": "External", "external": {"metric": {"name": ""}, "target": {"type": "Value", "value": "1"}}})), "spec.metrics[0].external.metric.name: Required value: must specify a metric name"),
        (spec(json!({"behavior": {"scaleDown": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 1801}]}}})), "spec.behavior.scaleDown.policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800"),
        (spec(json!({"behavior": {"scaleDown": {"stabilizationWindowSeconds": 3601}}})), "spec.behavior.scaleDown.stabilizationWindowSeconds: Invalid value: 3601: must be less than or equal to 3600"),
        (spec(json!({"behavior": {"scaleDown": {"tolerance": "-1"}}})), "spec.behavior.scaleDown.tolerance: Invalid value: \"-1\": must be greater than or equal to 0"),
        (spec(json!({"behavior": {"scaleDown": {"selectPolicy": "x"}}})), "spec.behavior.scaleDown.selectPolicy: Unsupported value: \"x\": supported values: \"Disabled\", \"Max\", \"Min\""),
    ]);
    let budgets = Fixture::new("policy", "PodDisruptionBudget", true, json!({"spec": {"minAvailable": "50%", "selector": {}}}));
    // Upstream has no name format for budgets.
    budgets.accepts(&[json!({}), json!({"metadata": {"name": "My_Budget"}})]);
    budgets.rejects(&[
        (spec(json!({"maxUnavailable": 1})), "spec: Invalid value: "),
        (spec(json!({"minAvailable": "101%"})), "spec.minAvailable: Invalid value: \"101%\": must not be greater than 100%"),
        (spec(json!({"unhealthyPodEvictionPolicy": "x"})), "spec.unhealthyPodEvictionPolicy: Unsupported value: \"x\""),
    ]);
}

#[test]
fn job_inherits_template_labels_and_is_selectable_by_name() {
    let jobs =
        Fixture::new("batch", "Job", true, json!({"metadata": {"uid": "u"}, "spec": {"template": {"metadata": {"labels": {"a": "b"}}}}}));
    let job = jobs.prepared(&json!({}));
    assert_eq!(job["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
    assert_eq!([&job["metadata"]["labels"]["a"], &job["metadata"]["labels"]["job-name"]], ["b", "x"]);
    let manual = json!({"spec": {"manualSelector": true, "selector": {"matchLabels": {"a": "b"}}}});
    for reported in [json!({"metadata": {"labels": {"a": "b"}}}), manual] {
        assert_eq!(jobs.prepared(&reported)["metadata"]["labels"], json!({"a": "b"}), "{reported}");
    }
}
