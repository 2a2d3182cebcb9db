//! Decides whether a new pod fits this node. Reasons and messages are upstream's.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use tricorn_client::scheduling::{find_untolerated_taint, matches_node_affinity};

use super::fit::{self, Shortage};
use super::ledger::{Entry, Ledger};
use super::{Amounts, preemption};
use crate::pod::observed::Waiting;
use crate::pod::resources::is_critical;
use crate::pod::spec;
use crate::sources::is_static;

/// The reason of a rejection that is not the pod's fault.
pub(super) const UNEXPECTED_ERROR: &str = "UnexpectedAdmissionError";

/// What to do with a new pod.
#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Admit,
    /// It fits once other pods have released what they are about to.
    Wait,
    /// It fits once these pods, by UID, have been stopped.
    Preempt(Vec<String>),
    Reject(Waiting),
}

/// What admission decides by.
pub(super) struct Inputs<'a> {
    pub(super) node: &'a Node,
    pub(super) allocatable: &'a Amounts,
    pub(super) ledger: &'a Ledger,
    /// The latest version of each pod that has neither finished nor been deleted, by UID.
    pub(super) staying: &'a HashMap<String, Arc<Pod>>,
}

pub(super) fn decide(pod: &Pod, wanted: &Entry, inputs: &Inputs<'_>) -> Decision {
    let conflicts = |entry: &Entry| entry.ports.iter().any(|held| wanted.ports.iter().any(|port| port.conflicts_with(held)));
    let all = inputs.ledger.entries.values();
    if failed_predicate(pod, inputs.node, all.clone().any(conflicts)).is_none()
        && fit::shortages(&wanted.requests, all.map(|entry| &entry.requests), inputs.allocatable).is_empty()
    {
        return Decision::Admit;
    }

    // The scheduler stops counting a pod as soon as the API shows its end or its smaller size, which can be before the ledger does.
    let entries = inputs.ledger.entries.iter().filter(|(_, entry)| !entry.is_preempted);
    let staying: Vec<(&Pod, &Entry)> = entries.filter_map(|(uid, entry)| Some((&**inputs.staying.get(uid)?, entry))).collect();
    let requests: Vec<Amounts> = staying.iter().map(|(latest, entry)| smaller(&entry.requests, fit::requests(latest))).collect();
    let shortages = fit::shortages(&wanted.requests, requests.iter(), inputs.allocatable);
    let predicate = failed_predicate(pod, inputs.node, staying.iter().any(|(_, entry)| conflicts(entry)));
    match (shortages.first(), predicate) {
        (None, None) => Decision::Wait,
        (Some(shortage), _) if !is_critical(pod) => reject(&format!("OutOf{}", shortage.resource), shortage.message()),
        (_, Some((name, cause))) => reject(name, format!("Predicate {name} failed: {cause}")),
        (Some(_), None) => preempt(pod, &staying.iter().map(|(latest, _)| *latest).zip(&requests).collect::<Vec<_>>(), &shortages),
    }
}

fn reject(reason: &str, message: String) -> Decision {
    Decision::Reject(Waiting { reason: reason.into(), message })
}

fn smaller(held: &Amounts, mut latest: Amounts) -> Amounts {
    latest.iter_mut().for_each(|(resource, amount)| *amount = fit::amount(held, resource).min(*amount));
    latest
}

/// The name and the text of the first check, other than that of resources, which the pod fails.
fn failed_predicate(pod: &Pod, node: &Node, has_port_conflict: bool) -> Option<(&'static str, &'static str)> {
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()).filter(|name| !name.is_empty());
    if !matches_node_affinity(pod, node) {
        Some(("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"))
    } else if node_name.is_some_and(|name| Some(name) != node.metadata.name.as_ref()) {
        Some(("NodeName", "node(s) didn't match the requested node name"))
    } else if has_port_conflict {
        Some(("NodePorts", "node(s) didn't have free ports for the requested pod ports"))
    } else if !is_static(pod) && find_untolerated_taint(node, pod, &["NoExecute"]).is_some() {
        Some(("TaintToleration", "node(s) had taints that the pod didn't tolerate"))
    } else {
        None
    }
}

fn preempt(pod: &Pod, holders: &[preemption::Holder<'_>], shortages: &[Shortage]) -> Decision {
    let missing: Amounts = shortages.iter().map(|shortage| (shortage.resource.clone(), shortage.missing())).collect();
    if let Some(victims) = preemption::victims(pod, holders, &missing) {
        return Decision::Preempt(victims.into_iter().map(|victim| spec::uid(victim).to_owned()).collect());
    }
    let causes: Vec<String> = shortages.iter().map(Shortage::message).collect();
    reject(UNEXPECTED_ERROR, format!("preemption: no set of running pods found to reclaim resources: {}", causes.join("; ")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::resources::tests::pod;

    fn with_port(uid: &str, cpu: &str, port: &Value) -> Pod {
        pod(uid, &json!({}), &json!({"containers": [{"name": "main", "resources": {"requests": {"cpu": cpu}}, "ports": [port]}]}))
    }

    fn running() -> Pod {
        with_port("running", "1500m", &json!({"containerPort": 1, "hostPort": 80}))
    }

    /// Decides on a node that holds `running()`, whose latest version is `latest`.
    fn decision(new: &Pod, latest: Option<Pod>, taints: &Value) -> Decision {
        let node = json!({"metadata": {"name": "w1", "labels": {"disk": "ssd"}}, "spec": {"taints": taints}});
        let allocatable = [("pods", 2), ("cpu", 2000), ("memory", 100), ("example.com/a", 1)].map(|(name, amount)| (name.into(), amount));
        let mut ledger = Ledger::default();
        ledger.entries.insert("running".into(), Entry::of(&running()));
        let staying = latest.into_iter().map(|latest| ("running".into(), Arc::new(latest))).collect();
        let node = serde_json::from_value(node).unwrap();
        decide(new, &Entry::of(new), &Inputs { node: &node, allocatable: &allocatable.into(), ledger: &ledger, staying: &staying })
    }

    fn reason(new: &Pod, taints: &Value) -> Option<String> {
        match decision(new, Some(running()), taints) {
            Decision::Admit => None,
            Decision::Reject(waiting) => Some(waiting.reason),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_pod_that_does_not_fit_is_rejected_with_upstreams_reason() {
        let none = json!({});
        for (requests, spec, expected) in [
            (json!({"cpu": "500m", "example.com/a": "1", "example.com/unlisted": "9"}), json!({"nodeSelector": {"disk": "ssd"}}), None),
            (json!({"cpu": "501m", "memory": "101"}), none.clone(), Some("OutOfcpu")),
            (json!({"memory": "100"}), json!({"overhead": {"memory": "1"}}), Some("OutOfmemory")),
            (json!({"hugepages-2Mi": "2Mi"}), none.clone(), Some("OutOfhugepages-2Mi")),
            (json!({"example.com/a": "2"}), none.clone(), Some("OutOfexample.com/a")),
            (json!({"cpu": "3"}), json!({"priority": 2_000_000_000}), Some(UNEXPECTED_ERROR)),
            (none.clone(), json!({"nodeSelector": {"disk": "hdd"}}), Some("NodeAffinity")),
            (none.clone(), json!({"nodeName": "w2"}), Some("NodeName")),
        ] {
            assert_eq!(reason(&pod("new", &requests, &spec), &json!([])).as_deref(), expected, "{requests} {spec}");
        }
        let message = "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000".into();
        assert_eq!(decision(&pod("new", &json!({"cpu": "1"}), &none), Some(running()), &json!([])), reject("OutOfcpu", message));
    }

    #[test]
    fn ports_and_taints_are_checked() {
        for (protocol, expected) in [("TCP", Some("NodePorts")), ("UDP", None)] {
            let port = json!({"containerPort": 1, "hostPort": 80, "hostIP": "192.0.2.1", "protocol": protocol});
            assert_eq!(reason(&with_port("new", "0", &port), &json!([])).as_deref(), expected);
        }
        let plain = pod("new", &json!({}), &json!({}));
        assert_eq!(reason(&plain, &json!([{"key": "k", "effect": "NoSchedule"}])), None);
        assert_eq!(reason(&plain, &json!([{"key": "k", "effect": "NoExecute"}])).as_deref(), Some("TaintToleration"));
    }

    #[test]
    fn a_pod_waits_for_one_that_has_ended_or_shrunk() {
        assert_eq!(decision(&with_port("new", "2", &json!({"containerPort": 1, "hostPort": 80})), None, &json!([])), Decision::Wait);
        let shrunk = pod("running", &json!({"cpu": "1"}), &json!({}));
        assert_eq!(decision(&pod("new", &json!({"cpu": "1"}), &json!({})), Some(shrunk), &json!([])), Decision::Wait);
    }

    #[test]
    fn a_critical_pod_preempts() {
        let critical = pod("new", &json!({"cpu": "1"}), &json!({"priority": 2_000_000_000}));
        assert_eq!(decision(&critical, Some(running()), &json!([])), Decision::Preempt(vec!["running".into()]));
    }
}
