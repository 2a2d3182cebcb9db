//! Evicts more pods at once than their budget allows, and replaces them. The pods have no controller, which could delete some itself.

use super::Generator;
use super::requests::{create, delete, live, post, server_pod, unique};
use crate::check::control_plane::{Kind, Object, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

const NAMESPACE: &str = "budgets";
const PODS: usize = 5;
const MIN_AVAILABLE: usize = 3;
/// One more than the budget ever allows.
const EVICTIONS: usize = PODS - MIN_AVAILABLE + 1;

pub(super) struct Budgets;

fn evict(pod: &Object) -> Request {
    let options = json!({"preconditions": {"uid": pod.uid()}});
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name()}, "deleteOptions": options});
    post(pod.path() + "/eviction", eviction)
}

impl Generator for Budgets {
    fn setup(&self) -> Vec<Request> {
        vec![create(Kind::PodDisruptionBudget, NAMESPACE, "all", json!({"spec": {"minAvailable": MIN_AVAILABLE, "selector": {}}}))]
    }

    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let pods = live(view, NAMESPACE, Kind::Pod);
        if pods.len() < PODS && rng.random_bool(0.8) {
            return (pods.len()..PODS).take(EVICTIONS).map(|_| create(Kind::Pod, NAMESPACE, &unique("pod", rng), server_pod())).collect();
        }
        pods.sample(rng, EVICTIONS).map(|pod| evict(pod)).collect()
    }

    /// Grants evictions from one reading of the budget, without charging it.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        view.within(NAMESPACE, Kind::PodDisruptionBudget).find(|budget| budget.status["disruptionsAllowed"].as_u64() > Some(0))?;
        Some(live(view, NAMESPACE, Kind::Pod).sample(rng, EVICTIONS).map(|pod| delete(pod)).collect())
    }
}
