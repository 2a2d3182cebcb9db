#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::json;

fn texts(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

mod certificates;
mod cluster;
mod device_rules;
mod error_size;
mod extensions;
mod networks;
mod pods;
mod policy;
mod volumes;
mod workloads;

/// Applies a JSON merge patch: null removes a field.
fn merged(mut object: Value, patch: &Value) -> Value {
    fn merge(on: &mut Value, patch: &Value) {
        let Some(fields) = patch.as_object() else { return *on = patch.clone() };
        if !on.is_object() {
            *on = json!({});
        }
        for (key, value) in fields {
            if value.is_null() {
                on.as_object_mut().unwrap().remove(key);
            } else {
                merge(&mut on[key.as_str()], value);
            }
        }
    }
    merge(&mut object, patch);
    object
}

/// A kind and a valid object of it.
struct Fixture {
    group: &'static str,
    kind: &'static str,
    namespaced: bool,
    good: Value,
}

impl Fixture {
    /// Gives the object a name (and a namespace, where the kind has them).
    fn new(group: &'static str, kind: &'static str, namespaced: bool, good: Value) -> Self {
        let named =
            if namespaced { json!({"metadata": {"name": "x", "namespace": "default"}}) } else { json!({"metadata": {"name": "x"}}) };
        Self { group, kind, namespaced, good: merged(named, &good) }
    }

    fn prepared(&self, patch: &Value) -> Value {
        let mut object = merged(self.good.clone(), patch);
        crate::defaults::apply_defaults(self.group, self.kind, &mut object);
        prepare_for_create(self.group, self.kind, &mut object);
        object
    }

    /// The errors for creating the object with `patch` applied.
    fn create_errors(&self, patch: &Value) -> Vec<String> {
        texts(&validate_create(self.group, self.kind, self.namespaced, &self.prepared(patch)))
    }

    /// The errors for an update from one patched object to another.
    fn update_errors(&self, from: &Value, to: &Value, subresource: Option<&str>) -> Vec<String> {
        let (old, mut new) = (self.prepared(from), merged(self.prepared(from), to));
        crate::defaults::apply_defaults(self.group, self.kind, &mut new);
        prepare_for_update(self.group, self.kind, &mut new, &old, subresource);
        texts(&validate_update(self.group, self.kind, &new, &old, subresource))
    }

    /// Asserts that each patched object is valid.
    fn accepts(&self, patches: &[Value]) {
        for patch in patches {
            assert_eq!(self.create_errors(patch), Vec::<String>::new(), "{patch}");
        }
    }

    /// Asserts that each patched object has an error with the given prefix.
    fn rejects(&self, rows: &[(Value, &str)]) {
        for (patch, expected) in rows {
            let found = self.create_errors(patch);
            assert!(found.iter().any(|text| text.starts_with(expected)), "{patch}\nexpected: {expected}\n{found:#?}");
        }
    }

    /// Asserts that each update has an error with the given prefix, or is valid if the prefix is empty.
    fn check_updates(&self, subresource: Option<&str>, rows: &[(Value, Value, &str)]) {
        for (from, to, expected) in rows {
            let found = self.update_errors(from, to, subresource);
            let fits = if expected.is_empty() { found.is_empty() } else { found.iter().any(|text| text.starts_with(expected)) };
            assert!(fits, "{from} -> {to}\nexpected: {expected}\n{found:#?}");
        }
    }
}

fn pod(spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": spec});
    crate::defaults::apply_defaults("", "Pod", &mut pod);
    prepare_for_create("", "Pod", &mut pod);
    pod
}

fn deployment(change: impl FnOnce(&mut Value)) -> Value {
    let mut web = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "default"}, "spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}}}});
    change(&mut web);
    crate::defaults::apply_defaults("apps", "Deployment", &mut web);
    web
}

#[test]
fn valid_objects_pass() {
    assert_eq!(texts(&validate_create("", "Pod", true, &pod(json!({"containers": [{"name": "c", "image": "a"}]})))), Vec::<String>::new());
    assert_eq!(texts(&validate_create("apps", "Deployment", true, &deployment(|_| {}))), Vec::<String>::new());
}

#[test]
fn pod_errors_match_upstream() {
    let cases = [
        (json!({"containers": []}), "spec.containers: Required value"),
        (
            json!({"containers": [{"name": "C", "image": "a"}]}),
            "spec.containers[0].name: Invalid value: \"C\": a lowercase RFC 1123 label must consist of",
        ),
        (json!({"containers": [{"name": "c"}]}), "spec.containers[0].image: Required value"),
        (
            json!({"containers": [{"name": "c", "image": "a"}, {"name": "c", "image": "a"}]}),
            "spec.containers[1].name: Duplicate value: \"c\"",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}),
            "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a", "ports": [{"containerPort": 70000}]}]}),
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a"}], "restartPolicy": "Maybe"}),
            "spec.restartPolicy: Unsupported value: \"Maybe\": supported values: \"Always\", \"OnFailure\", \"Never\"",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}}]}),
            "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a", "livenessProbe": {}}]}),
            "spec.containers[0].livenessProbe: Required value: must specify a handler type",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a"}], "tolerations": [{"operator": "Equal", "value": "x"}]}),
            "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists when `key` is empty",
        ),
        (
            json!({"containers": [{"name": "c", "image": "a"}], "volumes": [{"name": "v", "configMap": {}}]}),
            "spec.volumes[0].configMap.name: Required value",
        ),
    ];
    for (spec, expected) in cases {
        let found = texts(&validate_create("", "Pod", true, &pod(spec)));
        assert!(found.iter().any(|t| t.starts_with(expected)), "{expected}\n{found:#?}");
    }
}

#[test]
fn workload_errors_match_upstream() {
    const MISMATCH: &str = "spec.template.metadata.labels: Invalid value: {\"app\":\"web\"}: `selector` does not match template `labels`";
    let cases: [(Value, &[&str]); 4] = [
        (deployment(|d| d["spec"]["replicas"] = json!(-1)), &["spec.replicas: Invalid value: -1: must be greater than or equal to 0"]),
        (deployment(|d| d["spec"]["selector"] = json!({"matchLabels": {"app": "x"}})), &[MISMATCH]),
        (deployment(|d| drop(d["spec"].as_object_mut().unwrap().remove("selector"))), &["spec.selector: Required value", MISMATCH]),
        (
            deployment(|d| d["spec"]["template"]["spec"]["restartPolicy"] = json!("Never")),
            &["spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\""],
        ),
    ];
    for (object, expected) in cases {
        assert_eq!(texts(&validate_create("apps", "Deployment", true, &object)), expected);
    }
    let (old, new) =
        (deployment(|_| {}), deployment(|d| d["spec"]["selector"]["matchExpressions"] = json!([{"key": "app", "operator": "Exists"}])));
    let found = texts(&validate_update("apps", "Deployment", &new, &old, None));
    assert!(found[0].starts_with("spec.selector: Invalid value: {") && found[0].ends_with("field is immutable"), "{found:?}");
}

#[test]
fn pod_update_can_only_change_images() {
    let old = pod(json!({"containers": [{"name": "c", "image": "a"}]}));
    let mut new = old.clone();
    new["spec"]["containers"][0]["image"] = json!("b");
    assert!(validate_update("", "Pod", &new, &old, None).is_empty());
    new["spec"]["hostNetwork"] = json!(true);
    assert!(
        texts(&validate_update("", "Pod", &new, &old, None))[0]
            .starts_with("spec: Forbidden: pod updates may not change fields other than")
    );
}

#[test]
fn existing_errors_do_not_block_updates() {
    // An object stored before `hostnameOverride` was validated and zeros in probes were defaulted.
    let mut old = pod(json!({"containers": [{"name": "c", "image": "a", "livenessProbe": {"tcpSocket": {"port": 1}}}]}));
    old["spec"]["hostnameOverride"] = json!("A");
    old["spec"]["containers"][0]["livenessProbe"]["timeoutSeconds"] = json!(0);
    let errors_for = |change: Value| {
        let mut new = merged(old.clone(), &change);
        crate::defaults::apply_defaults("", "Pod", &mut new);
        prepare_for_update("", "Pod", &mut new, &old, None);
        texts(&validate_update("", "Pod", &new, &old, None))
    };
    assert_eq!(errors_for(json!({"metadata": {"labels": {"a": "b"}}})), Vec::<String>::new());
    let found = errors_for(json!({"spec": {"hostnameOverride": "B"}}));
    assert!(found[0].starts_with("spec.hostnameOverride: Invalid value: \"B\""), "{found:?}");
    assert!(found[1].starts_with("spec: Forbidden: pod updates may not change fields other than"), "{found:?}");
}

#[test]
fn name_and_namespace_rules_depend_on_the_kind() {
    let cases = [
        ("", "ConfigMap", true, json!({"metadata": {"namespace": "a"}}), "metadata.name: Required value: name or generateName is required"),
        (
            "",
            "Service",
            true,
            json!({"metadata": {"name": "A", "namespace": "a"}, "spec": {"ports": [{"port": 1}]}}),
            "metadata.name: Invalid value: \"A\": a lowercase RFC 1123 label must consist of",
        ),
        (
            "",
            "Namespace",
            false,
            json!({"metadata": {"name": "a", "namespace": "b"}}),
            "metadata.namespace: Forbidden: not allowed on this type",
        ),
        (
            "",
            "ConfigMap",
            true,
            json!({"metadata": {"name": "a", "namespace": "a", "labels": {"a b": "c"}}}),
            "metadata.labels: Invalid value: \"a b\": name part must consist of",
        ),
    ];
    for (group, kind, namespaced, object, expected) in cases {
        let found = texts(&validate_create(group, kind, namespaced, &object));
        assert!(found.iter().any(|t| t.starts_with(expected)), "{expected}\n{found:#?}");
    }
}

#[test]
fn generation_counts_spec_changes() {
    let mut old = deployment(|_| {});
    prepare_for_create("apps", "Deployment", &mut old);
    assert_eq!((&old["metadata"]["generation"], &old["status"]), (&json!(1), &json!({})));
    let mut new = old.clone();
    new["metadata"]["labels"] = json!({"a": "b"});
    new["status"] = json!({"replicas": 9});
    prepare_for_update("apps", "Deployment", &mut new, &old, None);
    update_generation("apps", "Deployment", &mut new, &old, true);
    assert_eq!((&new["metadata"]["generation"], &new["status"]), (&json!(1), &json!({})));
    new["spec"]["replicas"] = json!(5);
    update_generation("apps", "Deployment", &mut new, &old, true);
    assert_eq!(new["metadata"]["generation"], json!(2));
}

#[test]
fn some_metadata_changes_increment_the_generation() {
    let count = |group: &'static str, kind: &'static str, change: Value, part: Option<&str>| {
        let of = Fixture::new(group, kind, true, json!({"spec": {}, "addressType": "IPv4"}));
        let old = of.prepared(&json!({}));
        let mut new = merged(old.clone(), &change);
        update_generation(group, kind, &mut new, &old, part.is_none());
        new["metadata"]["generation"].as_i64().unwrap()
    };
    let annotation = |key: &str| json!({"metadata": {"annotations": {key: "x"}}});
    assert_eq!(count("apps", "Deployment", annotation("a"), None), 2);
    assert_eq!(count("apps", "Deployment", annotation("a"), Some("status")), 1);
    assert_eq!(count("apps", "Deployment", annotation("deployment.kubernetes.io/revision"), None), 1);
    assert_eq!(count("apps", "ReplicaSet", annotation("a"), None), 1);
    assert_eq!(count("discovery.k8s.io", "EndpointSlice", json!({"metadata": {"labels": {"a": "b"}}}), None), 2);
    assert_eq!(count("discovery.k8s.io", "EndpointSlice", annotation("a"), None), 1);
    assert_eq!(count("scheduling.k8s.io", "PriorityClass", json!({"description": "x"}), None), 1);
}

#[test]
fn status_write_changes_only_the_status() {
    let old = deployment(|_| {});
    let mut new = deployment(|d| {
        d["spec"]["replicas"] = json!(9);
        d["metadata"]["labels"] = json!({"x": "y"});
    });
    new["status"] = json!({"replicas": 1});
    prepare_for_update("apps", "Deployment", &mut new, &old, Some("status"));
    assert_eq!((&new["spec"], &new["status"], new["metadata"].get("labels")), (&old["spec"], &json!({"replicas": 1}), None));
}

#[test]
fn status_write_changes_metadata_only_in_older_kinds() {
    const ALL: [&str; 4] = ["annotations", "finalizers", "labels", "ownerReferences"];
    let cases: [(&str, &str, &[&str]); 14] = [
        ("", "Service", &[]),
        ("", "Pod", &["ownerReferences"]),
        ("apps", "Deployment", &["labels"]),
        ("apps", "ReplicaSet", &[]),
        ("batch", "Job", &[]),
        ("apiextensions.k8s.io", "CustomResourceDefinition", &[]),
        ("networking.k8s.io", "Ingress", &[]),
        ("networking.k8s.io", "ServiceCIDR", &ALL),
        ("flowcontrol.apiserver.k8s.io", "FlowSchema", &ALL),
        ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", &ALL),
        ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", &ALL),
        ("apiregistration.k8s.io", "APIService", &ALL),
        ("resource.k8s.io", "ResourceClaim", &ALL),
        ("storage.k8s.io", "VolumeAttachment", &ALL),
    ];
    for (group, kind, kept) in cases {
        let object =
            |value: &str| json!({"metadata": {"labels": value, "annotations": value, "finalizers": value, "ownerReferences": value}});
        let (old, mut new) = (object("old"), object("new"));
        prepare_for_update(group, kind, &mut new, &old, Some("status"));
        let found: Vec<&str> = ALL.into_iter().filter(|field| new["metadata"][field] == "old").collect();
        assert_eq!(found, kept, "{kind}");
    }
}

#[test]
fn string_data_is_merged_into_data() {
    let mut secret = json!({"metadata": {"name": "s"}, "stringData": {"a": "b"}, "data": {"c": "ZA=="}});
    prepare_for_create("", "Secret", &mut secret);
    assert_eq!((secret.get("stringData"), &secret["data"]), (None, &json!({"c": "ZA==", "a": "Yg=="})));
}

#[test]
fn jobs_select_their_own_pods() {
    let mut job = json!({"metadata": {"name": "j", "namespace": "d", "uid": "u"}, "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}}}});
    crate::defaults::apply_defaults("batch", "Job", &mut job);
    prepare_for_create("batch", "Job", &mut job);
    assert_eq!(job["spec"]["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}));
    assert_eq!(texts(&validate_create("batch", "Job", true, &job)), Vec::<String>::new());
    let mut changed = job.clone();
    changed["spec"]["template"]["spec"]["containers"][0]["image"] = json!("b");
    assert!(texts(&validate_update("batch", "Job", &changed, &job, None))[0].ends_with("field is immutable"));
}

#[test]
fn cron_schedules_are_validated() {
    for (schedule, problem) in [
        ("*/5 * * * *", ""),
        ("@daily", ""),
        ("0 0 * JAN mon-fri", ""),
        ("5/10,7,? * 1-31/2 * sun", ""),
        ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
        ("61 * * * *", "end of range (61) above maximum (59): 61"),
        ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
        ("* * * * 7", "end of range (7) above maximum (6): 7"),
        ("* 5-3 * * *", "beginning of range (5) beyond end of range (3): 5-3"),
        ("* * * * 1-2-3", "too many hyphens: 1-2-3"),
        ("*/2/3 * * * *", "too many slashes: */2/3"),
        ("*/0 * * * *", "step of range should be a positive number: */0"),
        ("*/-1 * * * *", "negative number (-1) not allowed: -1"),
        ("@never", "unrecognized descriptor: @never"),
        ("a * * * *", "failed to parse int from a: strconv.Atoi: parsing \"a\": invalid syntax"),
        ("* * mon * *", "failed to parse int from mon: strconv.Atoi: parsing \"mon\": invalid syntax"),
    ] {
        let mut cron = json!({"metadata": {"name": "c", "namespace": "d"}, "spec": {"schedule": schedule, "jobTemplate": {"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]}}}}}});
        crate::defaults::apply_defaults("batch", "CronJob", &mut cron);
        let found = texts(&validate_create("batch", "CronJob", true, &cron));
        let expected: Vec<String> = Some(problem)
            .filter(|w| !w.is_empty())
            .map(|w| format!("spec.schedule: Invalid value: {schedule:?}: {w}"))
            .into_iter()
            .collect();
        assert_eq!(found, expected);
    }
}

#[test]
fn cluster_ip_is_kept_and_immutable() {
    let mut old = json!({"metadata": {"name": "s", "namespace": "d"}, "spec": {"ports": [{"port": 80}], "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"]}});
    crate::defaults::apply_defaults("", "Service", &mut old);
    prepare_for_create("", "Service", &mut old);
    assert_eq!(texts(&validate_create("", "Service", true, &old)), Vec::<String>::new());
    let mut new = json!({"metadata": {"name": "s", "namespace": "d"}, "spec": {"ports": [{"port": 81}]}});
    crate::defaults::apply_defaults("", "Service", &mut new);
    prepare_for_update("", "Service", &mut new, &old, None);
    assert_eq!(new["spec"]["clusterIP"], "10.0.0.1");
    new["spec"]["clusterIP"] = json!("10.0.0.2");
    assert!(!validate_update("", "Service", &new, &old, None).is_empty());
}
