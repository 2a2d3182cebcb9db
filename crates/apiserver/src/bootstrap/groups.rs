//! An APIService for each built-in version of a group, which says that the server itself answers for it.

use crate::endpoint::Endpoints;
use serde_json::{Value, json};

/// `groupPriorityMinimum` by the first word of a group, as upstream has it.
const PRIORITIES: [(&str, u32); 20] = [
    ("", 18000),
    ("apps", 17800),
    ("events", 17750),
    ("authentication", 17700),
    ("authorization", 17600),
    ("autoscaling", 17500),
    ("batch", 17400),
    ("certificates", 17300),
    ("networking", 17200),
    ("policy", 17100),
    ("rbac", 17000),
    ("storage", 16800),
    ("admissionregistration", 16700),
    ("apiextensions", 16700),
    ("scheduling", 16600),
    ("coordination", 16500),
    ("node", 16300),
    ("discovery", 16200),
    ("resource", 16200),
    ("flowcontrol", 16100),
];

/// All of them. The group of APIServices has none.
pub(super) fn all(served: &Endpoints) -> Vec<Value> {
    let builtin = served.with_custom(Vec::new());
    let versions = builtin.groups().into_iter().flat_map(|(group, versions)| versions.into_iter().map(move |version| (group, version)));
    versions.filter_map(|(group, version)| api_service(group, version)).collect()
}

fn api_service(group: &str, version: &str) -> Option<Value> {
    let (word, of_group) = PRIORITIES.into_iter().find(|(word, _)| group.split('.').next() == Some(word))?;
    let of_version = match (word, version) {
        ("", _) => 1,
        (_, "v2") => 30,
        ("flowcontrol" | "resource", _) => 21,
        _ => 15,
    };
    Some(json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}"), "labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"}},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": of_group, "versionPriority": of_version},
    }))
}
