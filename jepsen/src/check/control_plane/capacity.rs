//! The scheduler binds a pod only to a node that has the resources. A pod holds them until it has ended or is removed.

use super::object::items;
use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object};
use serde_json::Value;
use tricorn_meta::Quantity;

pub(super) struct Capacity;

fn thousandths(quantity: &Value) -> i64 {
    Quantity::from_json(quantity).map_or(0, Quantity::milli_value)
}

fn requested(pod: &Object, resource: &str) -> i64 {
    match resource {
        "pods" => 1000,
        _ => items(&pod.spec["containers"]).map(|container| thousandths(&container["resources"]["requests"][resource])).sum(),
    }
}

fn is_unschedulable(pod: &Object) -> bool {
    items(&pod.status["conditions"]).any(|condition| condition["reason"] == "Unschedulable")
}

impl Invariant for Capacity {
    fn required(&self) -> &'static [&'static str] {
        &["bound", "unschedulable"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let pod = step.object;
        if pod.kind != Kind::Pod {
            return;
        }
        let has_requests = requested(pod, "cpu") > 0;
        if has_requests && step.became(is_unschedulable) {
            findings.count("unschedulable");
        }
        if !step.became(|pod| pod.node().is_some()) {
            return;
        }
        let Some(node) = step.state.of(Kind::Node).find(|node| Some(node.name()) == pod.node()) else { return };
        if has_requests {
            findings.count("bound");
        }
        for resource in ["cpu", "memory", "pods"].into_iter().filter(|resource| requested(pod, resource) > 0) {
            let running = step.state.of(Kind::Pod).filter(|other| other.node() == pod.node() && !other.has_ended());
            let used: i64 = running.map(|other| requested(other, resource)).sum();
            let allocatable = thousandths(&node.status["allocatable"][resource]);
            if used > allocatable {
                findings.anomaly(format!("{pod} overcommits {node}: its pods request {used}m of {allocatable}m {resource}"));
            }
        }
    }
}
