//! Builds a random graph of owners from ClusterRoles and the ConfigMaps of two namespaces, and deletes its objects with every policy.

use super::Generator;
use super::requests::{create, delete, delete_with, namespace, one_of, unique};
use crate::check::control_plane::{Kind, Object, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

const NAMESPACE: &str = "garbage";
const OTHER_NAMESPACE: &str = "garbage-other";
const PREFIX: &str = "garbage";
const MAX_OBJECTS: usize = 30;

pub(super) struct Garbage;

fn objects(view: &State) -> Vec<&Object> {
    view.all().filter(|object| object.name().starts_with(PREFIX) && !object.is_terminating()).collect()
}

fn new_object(existing: &[&Object], rng: &mut StdRng) -> Request {
    let (here, role) = ((Kind::ConfigMap, NAMESPACE), (Kind::ClusterRole, ""));
    let (kind, namespace) = one_of([here, here, (Kind::ConfigMap, OTHER_NAMESPACE), role, role], rng);
    let count = one_of([0, 1, 1, 2], rng);
    let owners: Vec<&&Object> = existing.sample(rng, count).collect();
    // An object that is never collected would block its owner's deletion for ever.
    let blocks = kind.is_namespaced() || owners.iter().all(|owner| !owner.kind.is_namespaced());
    let references = owners.iter().map(|owner| {
        let (kind, name, uid) = (owner.kind, owner.name(), owner.uid());
        json!({"apiVersion": kind.api_version(), "kind": kind, "name": name, "uid": uid, "blockOwnerDeletion": blocks})
    });
    create(kind, namespace, &unique(PREFIX, rng), json!({"metadata": {"ownerReferences": Value::from_iter(references)}}))
}

impl Generator for Garbage {
    fn setup(&self) -> Vec<Request> {
        namespace(OTHER_NAMESPACE).into()
    }

    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let existing = objects(view);
        let write = |_| match existing.choose(rng) {
            Some(object) if rng.random_range(0..MAX_OBJECTS) < existing.len() => {
                delete_with(object, json!({"propagationPolicy": one_of(["Background", "Background", "Foreground", "Orphan"], rng)}))
            }
            _ => new_object(&existing, rng),
        };
        (0..3).map(write).collect()
    }

    /// Takes an owner that is not in its cache for gone.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        let mut dependents = objects(view);
        dependents.retain(|object| object.owners().iter().any(|owner| view.get(&owner.uid).is_some()));
        Some(vec![delete(dependents.choose(rng)?)])
    }
}
