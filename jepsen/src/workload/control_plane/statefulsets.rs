//! Scales and updates an ordered and a parallel StatefulSet, and deletes their pods.

use super::Generator;
use super::requests::{create, delete, force_delete, live, patch, server_pod, unique};
use crate::check::control_plane::{Kind, Object, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

const NAMESPACE: &str = "statefulsets";
const MAX_REPLICAS: i64 = 3;

pub(super) struct StatefulSets;

fn scale(set: &Object, replicas: i64) -> Request {
    patch(set.path(), json!({"spec": {"replicas": replicas}}))
}

impl Generator for StatefulSets {
    fn setup(&self) -> Vec<Request> {
        let set = |(name, policy)| {
            let (mut template, labels) = (server_pod(), json!({"set": name}));
            template["metadata"] = json!({"labels": labels});
            let spec = json!({"replicas": 2, "podManagementPolicy": policy, "selector": {"matchLabels": labels}, "template": template});
            create(Kind::StatefulSet, NAMESPACE, name, json!({"spec": spec}))
        };
        [("ordered", "OrderedReady"), ("parallel", "Parallel")].map(set).into()
    }

    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let Some(set) = live(view, NAMESPACE, Kind::StatefulSet).choose(rng).copied() else { return Vec::new() };
        match rng.random_range(0..10) {
            0 => vec![patch(set.path(), json!({"spec": {"template": {"metadata": {"annotations": {"version": unique("v", rng)}}}}}))],
            1..5 => vec![scale(set, rng.random_range(1..=MAX_REPLICAS))],
            _ => live(view, NAMESPACE, Kind::Pod).sample(rng, 1).map(|pod| delete(pod)).collect(),
        }
    }

    /// Frees a pod's name without waiting for its node to stop it.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        Some(vec![force_delete(live(view, NAMESPACE, Kind::Pod).choose(rng)?)])
    }

    /// A new spec ends the controller's back-off.
    fn wind_down(&self, view: &State) -> Vec<Request> {
        let sets = view.within(NAMESPACE, Kind::StatefulSet).filter(|set| set.spec["replicas"] != MAX_REPLICAS + 1);
        sets.map(|set| scale(set, MAX_REPLICAS + 1)).collect()
    }
}
