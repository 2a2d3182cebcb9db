//! Upstream's mandatory and suggested FlowSchemas and PriorityLevelConfigurations.

use super::{GROUP, MANDATORY};
use serde_json::{Value, json};

/// While this annotation is `true`, the server keeps the object's spec at its default.
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// All default objects. Priority levels come before the schemas that refer to them.
pub(crate) fn all() -> Vec<Value> {
    levels().into_iter().chain(schemas()).collect()
}

/// Whether the spec is kept at its default. Without the annotation, it is until its first change.
fn auto_updates(object: &Value) -> bool {
    match object["metadata"]["annotations"][AUTO_UPDATE].as_str() {
        Some(annotation) => annotation == "true",
        None => object["metadata"]["generation"] == 1,
    }
}

/// Returns `existing` with its annotation, and if applicable its spec, reconciled. Returns `None` if nothing changes.
pub(crate) fn update(existing: &Value, wanted: &Value) -> Option<Value> {
    let name = wanted["metadata"]["name"].as_str().unwrap_or_default();
    let auto_updates = auto_updates(existing) || MANDATORY.contains(&name);
    let mut next = existing.clone();
    next["metadata"]["annotations"][AUTO_UPDATE] = auto_updates.to_string().into();
    if auto_updates {
        next["spec"] = wanted["spec"].clone();
        // Administrators may configure the exempt level's shares and lending.
        if let Some(shares) = existing["spec"].get("exempt").filter(|_| name == "exempt") {
            next["spec"]["exempt"] = shares.clone();
        }
    }
    (next != *existing).then_some(next)
}

/// Whether a stored object is marked as auto-updated but is not one of the defaults.
pub(crate) fn is_obsolete(existing: &Value) -> bool {
    let same = |wanted: &Value| wanted["kind"] == existing["kind"] && wanted["metadata"]["name"] == existing["metadata"]["name"];
    existing["metadata"]["annotations"][AUTO_UPDATE] == "true" && !all().iter().any(same)
}

/// Whether the object belongs to the flow control API group.
pub(crate) fn is_flow_control_object(wanted: &Value) -> bool {
    wanted["apiVersion"].as_str().is_some_and(|version| version.starts_with(GROUP))
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}}, "spec": spec})
}

fn levels() -> Vec<Value> {
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let limited = |shares: u32, lendable: u32, response: Value| {
        json!({
            "type": "Limited",
            "limited": {"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response},
        })
    };
    let mut all = vec![
        object("PriorityLevelConfiguration", "exempt", exempt),
        object("PriorityLevelConfiguration", "catch-all", limited(5, 0, json!({"type": "Reject"}))),
    ];
    // Name, shares, lendable percent, queues, hand size.
    for (name, shares, lendable, queues, hand) in [
        ("system", 30, 33, 64, 6),
        ("node-high", 40, 25, 64, 6),
        ("leader-election", 10, 0, 16, 4),
        ("workload-high", 40, 50, 128, 6),
        ("workload-low", 100, 90, 128, 6),
        ("global-default", 20, 50, 128, 6),
    ] {
        let queue = json!({"type": "Queue", "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": 50}});
        all.push(object("PriorityLevelConfiguration", name, limited(shares, lendable, queue)));
    }
    all
}

fn group(name: &str) -> Value {
    json!({"kind": "Group", "group": {"name": name}})
}

fn user(name: &str) -> Value {
    json!({"kind": "User", "user": {"name": name}})
}

/// A service account in `kube-system`.
fn account(name: &str) -> Value {
    json!({"kind": "ServiceAccount", "serviceAccount": {"name": name, "namespace": "kube-system"}})
}

/// A rule for these resources in all namespaces, and at cluster scope if `cluster` is set.
fn resources(verbs: &[&str], groups: &[&str], plurals: &[&str], cluster: bool) -> Value {
    let mut rule = json!({"verbs": verbs, "apiGroups": groups, "resources": plurals, "namespaces": ["*"]});
    if cluster {
        rule["clusterScope"] = json!(true);
    }
    rule
}

/// A FlowSchema rule. With no resource rules it matches every request of the subjects.
fn rule(subjects: Vec<Value>, of: Vec<Value>) -> Value {
    if of.is_empty() {
        return json!({
            "subjects": subjects,
            "resourceRules": [resources(&["*"], &["*"], &["*"], true)],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        });
    }
    json!({"subjects": subjects, "resourceRules": of})
}

fn schemas() -> Vec<Value> {
    const MANAGER: &str = "system:kube-controller-manager";
    const SCHEDULER: &str = "system:kube-scheduler";
    let all_users = || vec![group("system:unauthenticated"), group("system:authenticated")];
    let leases = resources(&["get", "create", "update"], &["coordination.k8s.io"], &["leases"], false);
    let probes = json!({
        "subjects": all_users(),
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}],
    });
    let leaders = rule(vec![user(MANAGER), user(SCHEDULER), account("*")], vec![leases]);
    let nodes = rule(
        vec![group("system:nodes")],
        vec![resources(&["*"], &[""], &["nodes", "nodes/status"], true), resources(&["*"], &["coordination.k8s.io"], &["leases"], false)],
    );
    let (by_user, by_namespace) = (Some("ByUser"), Some("ByNamespace"));
    // Name, priority level, precedence, distinguisher, rule.
    [
        ("exempt", "exempt", 1, None, rule(vec![group("system:masters")], vec![])),
        ("probes", "exempt", 2, None, probes),
        ("system-leader-election", "leader-election", 100, by_user, leaders),
        ("system-node-high", "node-high", 400, by_user, nodes),
        ("system-nodes", "system", 500, by_user, rule(vec![group("system:nodes")], vec![])),
        ("kube-controller-manager", "workload-high", 800, by_namespace, rule(vec![user(MANAGER)], vec![])),
        ("kube-scheduler", "workload-high", 800, by_namespace, rule(vec![user(SCHEDULER)], vec![])),
        ("kube-system-service-accounts", "workload-high", 900, by_namespace, rule(vec![account("*")], vec![])),
        ("service-accounts", "workload-low", 9000, by_user, rule(vec![group("system:serviceaccounts")], vec![])),
        ("global-default", "global-default", 9900, by_user, rule(all_users(), vec![])),
        ("catch-all", "catch-all", 10000, by_user, rule(all_users(), vec![])),
    ]
    .into_iter()
    .map(|(name, level, precedence, distinguisher, rule)| {
        let mut spec = json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule]});
        if let Some(method) = distinguisher {
            spec["distinguisherMethod"] = json!({"type": method});
        }
        object("FlowSchema", name, spec)
    })
    .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;
    use tricorn_schema::{defaults, kinds};

    #[test]
    fn the_defaults_are_valid_and_fully_defaulted() {
        let mut levels = BTreeSet::new();
        for object in all() {
            let (kind, name) = (object["kind"].as_str().unwrap(), object["metadata"]["name"].as_str().unwrap());
            assert_eq!(kinds::validate_create(GROUP, kind, false, &object), vec![], "{name}");
            let mut defaulted = object.clone();
            defaults::apply_defaults(GROUP, kind, &mut defaulted);
            assert_eq!(defaulted.as_object_mut().unwrap().remove("status"), Some(json!({})), "{name}");
            assert_eq!(defaulted, object, "{name}");
            if kind == "PriorityLevelConfiguration" {
                levels.insert(name.to_owned());
            } else {
                assert!(levels.contains(object["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap()), "{name}");
            }
        }
        assert_eq!((levels.len(), all().len()), (8, 19));
    }

    #[test]
    fn only_auto_updated_specs_are_reset() {
        let all = all();
        let named = |name: &str| all.iter().find(|object| object["metadata"]["name"] == name).unwrap();
        let changed = |name: &str, metadata: Value| {
            let mut existing = named(name).clone();
            existing["spec"]["limited"]["nominalConcurrencyShares"] = json!(1);
            existing["metadata"] = metadata;
            existing
        };
        let annotation = |value: &str| json!({"annotations": {AUTO_UPDATE: value}});
        for (name, metadata, specs, value) in [
            ("system", annotation("true"), true, "true"),
            ("system", json!({"generation": 1}), true, "true"),
            ("system", json!({"generation": 2}), false, "false"),
            ("catch-all", annotation("false"), true, "true"),
        ] {
            let existing = changed(name, metadata.clone());
            let next = update(&existing, named(name)).unwrap();
            assert_eq!(
                (next["spec"] == named(name)["spec"], &next["metadata"]["annotations"][AUTO_UPDATE]),
                (specs, &json!(value)),
                "{name}: {metadata}"
            );
            assert_eq!(update(&next, named(name)), None, "{name}: {metadata}");
        }
        assert_eq!(update(&changed("system", annotation("false")), named("system")), None);
        let mut exempt = named("exempt").clone();
        exempt["spec"]["exempt"]["lendablePercent"] = json!(50);
        assert_eq!(update(&exempt, named("exempt")), None);
    }

    #[test]
    fn auto_updated_objects_that_are_not_defaults_are_obsolete() {
        let old = |name: &str, value: &str| json!({"kind": "FlowSchema", "metadata": {"name": name, "annotations": {AUTO_UPDATE: value}}});
        for (object, expected) in [(old("gone", "true"), true), (old("gone", "false"), false), (old("probes", "true"), false)] {
            assert_eq!(is_obsolete(&object), expected, "{object}");
        }
    }
}
