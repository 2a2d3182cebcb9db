//! The NamespaceLifecycle plugin.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::{Status, StatusCause};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin, read_namespace};

/// Namespaces that cannot be deleted.
const UNDELETABLE_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public"];

/// Rejects new objects in a namespace that does not exist or is terminating, and the deletion of system namespaces.
pub struct NamespaceLifecycle;

impl NamespaceLifecycle {
    /// The plugin's name in kube-apiserver.
    pub const NAME: &str = "NamespaceLifecycle";

    /// Returns the request's namespace. Fails if it does not exist, or if it is terminating and the request is a create.
    pub(crate) async fn check_namespace(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Arc<Value>, Status> {
        let namespace = read_namespace(cluster, request.namespace).await?;
        if request.operation == Operation::Create && namespace.pointer("/status/phase").and_then(Value::as_str) == Some("Terminating") {
            return Err(terminating(request));
        }
        Ok(namespace)
    }
}

#[async_trait]
impl Plugin for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        match request.operation {
            Operation::Delete => request.is_for_namespace() && UNDELETABLE_NAMESPACES.contains(&request.name),
            Operation::Create => {
                !request.namespace.is_empty() && !request.is_for_namespace() && request.resource.resource != "localsubjectaccessreviews"
            }
            Operation::Update | Operation::Connect => false,
        }
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if request.operation == Operation::Delete {
            return Err(request.forbidden("this namespace may not be deleted"));
        }
        Self::check_namespace(request, cluster).await.map(|_| ())
    }
}

fn terminating(request: &AdmissionAttributes<'_>) -> Status {
    let namespace = request.namespace;
    let status = request.forbidden(format!("unable to create new content in namespace {namespace} because it is being terminated"));
    let mut details = status.details().cloned().unwrap_or_default();
    details.causes.push(StatusCause {
        reason: "NamespaceTerminating".into(),
        message: format!("namespace {namespace} is being terminated"),
        field: "metadata.namespace".into(),
    });
    Status::custom(status.code(), status.reason(), status.message(), Some(details))
}
