//! The PodNodeSelector plugin.

use async_trait::async_trait;
use tricorn_meta::json::ensure_object;
use tricorn_meta::{Status, names};

use crate::{AdmissionAttributes, ClusterReader, Plugin, read_namespace};

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";

/// Adds the labels in a namespace's annotation to the `nodeSelector` of its new pods.
pub struct PodNodeSelector;

/// The namespace's labels that the pod's selector lacks. Fails if it has another value for one.
async fn missing_labels(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Vec<(String, String)>, Status> {
    let namespace = read_namespace(cluster, request.namespace).await?;
    let selector = namespace["metadata"]["annotations"][ANNOTATION].as_str().unwrap_or_default();
    let mut missing = Vec::new();
    for label in selector.split(',').filter(|_| !selector.is_empty()) {
        let pair = label.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
        let Some((key, value)) = pair.filter(|(key, value)| names::qualified_name(key).is_empty() && names::label_value(value).is_empty())
        else {
            let why = format!("the annotation {ANNOTATION} of namespace {} is not a list of key=value labels", request.namespace);
            return Err(request.forbidden(why));
        };
        match request.new_object()["spec"]["nodeSelector"][key].as_str() {
            None => missing.push((key.to_owned(), value.to_owned())),
            Some(own) if own == value => {}
            Some(_) => return Err(conflict(request)),
        }
    }
    Ok(missing)
}

fn conflict(request: &AdmissionAttributes<'_>) -> Status {
    request.forbidden("pod node label selector conflicts with its namespace node label selector")
}

#[async_trait]
impl Plugin for PodNodeSelector {
    fn name(&self) -> &'static str {
        "PodNodeSelector"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods")
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods")
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let missing = missing_labels(request, cluster).await?;
        let pod = request.object.as_mut().filter(|_| !missing.is_empty());
        if let Some(selector) = pod.and_then(|pod| ensure_object(pod, "spec.nodeSelector")) {
            selector.extend(missing.into_iter().map(|(key, value)| (key, value.into())));
        }
        Ok(())
    }

    /// Rejects a selector that a webhook has changed.
    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if missing_labels(request, cluster).await?.is_empty() { Ok(()) } else { Err(conflict(request)) }
    }
}
