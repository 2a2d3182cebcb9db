//! The conditions, taints and labels that a node should have. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::node::taints;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// The conditions that a kubelet posts, which become Unknown when its heartbeats stop.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Taints that follow from a condition being True.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// A condition by its type.
pub(super) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// The status of the node's Ready condition: "True", "False" or "Unknown".
pub(super) fn readiness(node: &Node) -> &str {
    condition(node, "Ready").map_or("Unknown", |ready| ready.status.as_str())
}

/// The conditions of a node whose heartbeats have stopped; `None` if it has them already.
pub(super) fn unknown_conditions(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let mut all = node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut changed = false;
    for kind in KUBELET_CONDITIONS {
        match all.iter_mut().find(|condition| condition.type_ == kind) {
            Some(known) if known.status == "Unknown" => {}
            Some(known) => {
                known.status = "Unknown".to_owned();
                known.reason = Some("NodeStatusUnknown".to_owned());
                known.message = Some("Kubelet stopped posting node status.".to_owned());
                known.last_transition_time = Some(Time(now));
                changed = true;
            }
            None => {
                all.push(NodeCondition {
                    type_: kind.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some("NodeStatusNeverUpdated".to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                    last_transition_time: Some(Time(now)),
                });
                changed = true;
            }
        }
    }
    changed.then_some(all)
}

/// The taints that the node should have. `evict` allows a NoExecute taint if it is not ready.
pub(super) fn desired_taints(node: &Node, evict: bool, now: Timestamp) -> Vec<Taint> {
    let spec = node.spec.clone().unwrap_or_default();
    let present = spec.taints.unwrap_or_default();
    let managed = |taint: &Taint| {
        let by_condition = taint.effect == "NoSchedule"
            && ([NOT_READY, UNREACHABLE, UNSCHEDULABLE].contains(&taint.key.as_str())
                || CONDITION_TAINTS.iter().any(|(_, key)| *key == taint.key));
        by_condition || is_readiness_eviction_taint(taint)
    };
    let mut missing: Vec<(&str, &str)> = Vec::new();
    let readiness_taint = match readiness(node) {
        "True" => None,
        "False" => Some(NOT_READY),
        _ => Some(UNREACHABLE),
    };
    if let Some(key) = readiness_taint {
        missing.push((key, "NoSchedule"));
        if evict {
            missing.push((key, "NoExecute"));
        }
    }
    for (kind, key) in CONDITION_TAINTS {
        if condition(node, kind).is_some_and(|condition| condition.status == "True") {
            missing.push((key, "NoSchedule"));
        }
    }
    if spec.unschedulable == Some(true) {
        missing.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let mut all: Vec<Taint> = Vec::new();
    for taint in present {
        if !managed(&taint) || missing.iter().any(|(key, effect)| *key == taint.key && *effect == taint.effect) {
            missing.retain(|(key, effect)| !(*key == taint.key && *effect == taint.effect));
            all.push(taint);
        }
    }
    all.extend(missing.into_iter().map(|(key, effect)| Taint {
        key: key.to_owned(),
        effect: effect.to_owned(),
        value: None,
        time_added: Some(Time(now)),
    }));
    all
}

/// Whether the node has a NoExecute taint for not being ready.
pub(super) fn is_evicting(node: &Node) -> bool {
    taints(node).iter().any(is_readiness_eviction_taint)
}

pub(in crate::node) fn is_readiness_eviction_taint(taint: &Taint) -> bool {
    taint.effect == "NoExecute" && [NOT_READY, UNREACHABLE].contains(&taint.key.as_str())
}

/// The deprecated labels of the OS and architecture that are missing or wrong. Old manifests still select by them.
pub(super) fn outdated_labels(node: &Node) -> BTreeMap<String, &String> {
    let stable =
        ["kubernetes.io/os", "kubernetes.io/arch"].into_iter().filter_map(|key| Some((format!("beta.{key}"), node.labels().get(key)?)));
    stable.filter(|(beta, value)| node.labels().get(beta) != Some(*value)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::json;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn node(ready: &str, unschedulable: bool, taints: serde_json::Value) -> Node {
        serde_json::from_value(json!({"metadata": {"name": "w1"}, "spec": {"unschedulable": unschedulable, "taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": "False"}]}}))
        .unwrap()
    }

    fn describe(taints: &[Taint]) -> Vec<String> {
        taints.iter().map(|taint| format!("{}:{}", taint.key.trim_start_matches("node.kubernetes.io/"), taint.effect)).collect()
    }

    #[test]
    fn taints_follow_the_conditions() {
        let own = json!([{"key": "mine", "effect": "NoSchedule"}, {"key": NOT_READY, "effect": "NoSchedule"}]);
        for (node, evict, expected) in [
            (node("True", false, own.clone()), true, vec!["mine:NoSchedule"]),
            (node("False", false, own.clone()), true, vec!["mine:NoSchedule", "not-ready:NoSchedule", "not-ready:NoExecute"]),
            (node("Unknown", false, own.clone()), true, vec!["mine:NoSchedule", "unreachable:NoSchedule", "unreachable:NoExecute"]),
            (node("Unknown", false, own), false, vec!["mine:NoSchedule", "unreachable:NoSchedule"]),
            (node("True", true, json!([])), true, vec!["unschedulable:NoSchedule"]),
        ] {
            assert_eq!(describe(&desired_taints(&node, evict, at(0))), expected);
        }
    }

    #[test]
    fn an_existing_taint_keeps_its_time_added() {
        let first = node("False", false, json!([]));
        let mut second = first.clone();
        second.spec.as_mut().unwrap().taints = Some(desired_taints(&first, true, at(10)));
        assert_eq!(desired_taints(&second, true, at(99)), desired_taints(&first, true, at(10)));
    }

    #[test]
    fn missing_heartbeats_make_conditions_unknown_once() {
        let mut node = node("True", false, json!([]));
        let conditions = unknown_conditions(&node, at(50)).unwrap();
        let ready = conditions.iter().find(|condition| condition.type_ == "Ready").unwrap();
        assert_eq!((ready.status.as_str(), ready.reason.as_deref()), ("Unknown", Some("NodeStatusUnknown")));
        let memory = conditions.iter().find(|condition| condition.type_ == "MemoryPressure").unwrap();
        assert_eq!(memory.reason.as_deref(), Some("NodeStatusNeverUpdated"));
        node.status.as_mut().unwrap().conditions = Some(conditions);
        assert_eq!(unknown_conditions(&node, at(60)), None);
    }
}
