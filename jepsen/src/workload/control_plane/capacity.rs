//! Keeps more pods than fit, of two priorities, and frees resources in every way: pods end, are deleted, are forced out or are preempted.

use super::Generator;
use super::requests::{create, delete, force_delete, live, one_of, post, server_pod, task_pod, unique};
use super::session::{NODE_NAME, NODES};
use crate::check::control_plane::{Kind, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

const NAMESPACE: &str = "capacity";
/// About six fit on the nodes.
const MAX_PODS: usize = 9;
/// Both are below the default, so that these pods preempt only each other.
const PRIORITIES: [(&str, i32); 2] = [("lowest", -20), ("low", -10)];

pub(super) struct Capacity;

fn new_pod(rng: &mut StdRng) -> Request {
    let mut pod = if rng.random_bool(0.3) { task_pod(2) } else { server_pod() };
    let requests = json!({"cpu": one_of(["1", "1500m", "2500m"], rng), "memory": one_of(["1Gi", "3Gi", "5Gi"], rng)});
    pod["spec"]["containers"][0]["resources"] = json!({"requests": requests});
    pod["spec"]["priorityClassName"] = json!(one_of(PRIORITIES, rng).0);
    create(Kind::Pod, NAMESPACE, &unique("pod", rng), pod)
}

impl Generator for Capacity {
    fn setup(&self) -> Vec<Request> {
        let class = |(name, value)| post("/apis/scheduling.k8s.io/v1/priorityclasses", json!({"metadata": {"name": name}, "value": value}));
        PRIORITIES.map(class).into()
    }

    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let pods = live(view, NAMESPACE, Kind::Pod);
        if pods.len() < MAX_PODS {
            return (0..3).map(|_| new_pod(rng)).collect();
        }
        let remove = one_of([delete, delete, force_delete], rng);
        pods.sample(rng, 2).map(|pod| remove(pod)).collect()
    }

    /// Binds a pending pod from a stale view, in which the nodes are empty.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        let pod = view.within(NAMESPACE, Kind::Pod).find(|pod| pod.node().is_none())?;
        let target = json!({"kind": "Node", "name": format!("{NODE_NAME}-{}", rng.random_range(0..NODES))});
        Some(vec![post(pod.path() + "/binding", json!({"metadata": {"name": pod.name()}, "target": target}))])
    }
}
