//! Builds the clients' writes.

use crate::check::control_plane::{Kind, Object, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tricorn_bench::cluster::nodes::RUN_SECONDS_ANNOTATION;

/// A name that no other object has had.
pub(super) fn unique(prefix: &str, rng: &mut StdRng) -> String {
    format!("{prefix}-{:010x}", rng.random::<u64>() >> 24)
}

/// The objects of a kind in a namespace that are not being deleted.
pub(super) fn live<'a>(view: &'a State, namespace: &'a str, kind: Kind) -> Vec<&'a Object> {
    view.within(namespace, kind).filter(|object| !object.is_terminating()).collect()
}

pub(super) fn post(path: impl Into<String>, body: Value) -> Request {
    Request { method: "POST".into(), path: path.into(), body }
}

pub(super) fn create(kind: Kind, namespace: &str, name: &str, mut body: Value) -> Request {
    (body["apiVersion"], body["kind"], body["metadata"]["name"]) = (json!(kind.api_version()), json!(kind), json!(name));
    post(kind.path(namespace), body)
}

/// A merge patch.
pub(super) fn patch(path: String, body: Value) -> Request {
    Request { method: "PATCH".into(), path, body }
}

/// Deletes this object, and no later one of its name.
pub(super) fn delete_with(object: &Object, mut options: Value) -> Request {
    options["preconditions"] = json!({"uid": object.uid()});
    Request { method: "DELETE".into(), path: object.path(), body: options }
}

pub(super) fn delete(object: &Object) -> Request {
    delete_with(object, json!({"propagationPolicy": "Background"}))
}

pub(super) fn force_delete(pod: &Object) -> Request {
    delete_with(pod, json!({"gracePeriodSeconds": 0}))
}

/// Creates a namespace, and the account that its pods need.
pub(super) fn namespace(name: &str) -> [Request; 2] {
    [
        post("/api/v1/namespaces", json!({"metadata": {"name": name}})),
        post(format!("/api/v1/namespaces/{name}/serviceaccounts"), json!({"metadata": {"name": "default"}})),
    ]
}

/// A pod that requests no resources and runs until it is deleted. It stays on a node that a fault makes look unreachable.
pub(super) fn server_pod() -> Value {
    json!({"spec": {
        "containers": [{"name": "main", "image": "none.invalid/none"}],
        "automountServiceAccountToken": false,
        "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
    }})
}

/// A pod that succeeds after running for `seconds`.
pub(super) fn task_pod(seconds: u32) -> Value {
    let mut pod = server_pod();
    pod["metadata"] = json!({"annotations": {RUN_SECONDS_ANNOTATION: seconds.to_string()}});
    pod["spec"]["restartPolicy"] = json!("Never");
    pod
}

/// One of a few options.
pub(super) fn one_of<T: Copy, const N: usize>(options: [T; N], rng: &mut StdRng) -> T {
    options[rng.random_range(0..N)]
}
