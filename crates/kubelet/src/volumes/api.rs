//! Reads the API objects that describe a volume. Errors are the causes of events.

use std::time::Duration;

use tricorn_client::{Kind, Objects};

use crate::context::Context;

/// A node may read a claim, its volume and their Secrets only once the API server's authorizer has seen the pod and the binding, which can
/// be a moment after the kubelet has. A refusal is retried after these pauses, so that the pod does not wait for the worker's slower retry.
const FORBIDDEN_RETRY_MILLISECONDS: [u64; 4] = [20, 50, 150, 400];

/// The kubelet's typed client.
pub(super) fn objects(context: &Context) -> Objects {
    Objects::new(context.client.clone(), "kubelet")
}

/// An object that may be missing.
pub(super) async fn find<K: Kind>(context: &Context, namespace: Option<&str>, name: &str) -> Result<Option<K>, String> {
    let (objects, mut pauses) = (objects(context), FORBIDDEN_RETRY_MILLISECONDS.into_iter());
    loop {
        match (objects.get(namespace, name).await, pauses.next()) {
            (Err(error), Some(pause)) if error.is_forbidden() => tokio::time::sleep(Duration::from_millis(pause)).await,
            (response, _) => return response.map_err(|error| error.to_string()),
        }
    }
}

/// An object that must exist.
pub(super) async fn fetch<K: Kind>(context: &Context, namespace: Option<&str>, name: &str) -> Result<K, String> {
    find(context, namespace, name).await?.ok_or_else(|| format!("{} \"{name}\" not found", K::kind(&())))
}
