//! The parts of a CustomResourceDefinition's lifecycle that both the generic verbs and the CRD controller need.

use crate::handlers::target::Target;
use crate::object_meta;
use serde_json::{Value, json};
use tricorn_meta::Status;
use tricorn_registry::{ExtraOps, Freshness, Registry, StoredResource};
pub(crate) const ESTABLISHED: &str = "Established";
pub(crate) const TERMINATING: &str = "Terminating";
/// The finalizer that keeps a terminating CRD until its objects are deleted.
pub(crate) const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Where CRDs are stored.
pub(crate) fn crd_resource() -> StoredResource {
    StoredResource::builtin("apiextensions.k8s.io", "customresourcedefinitions", false)
}

/// Whether a condition of the CRD is `True`.
pub(crate) fn holds(crd: &Value, kind: &str) -> bool {
    let mut conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Sets a condition. Its transition time changes only with its status.
pub(crate) fn condition(status: &mut Value, kind: &str, is_true: bool, reason: &str, message: &str) {
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    let status = if is_true { "True" } else { "False" };
    let mut next =
        json!({"type": kind, "status": status, "lastTransitionTime": object_meta::now().rfc3339(), "reason": reason, "message": message});
    match conditions.iter_mut().find(|condition| condition["type"] == kind) {
        None => conditions.push(next),
        Some(condition) => {
            if condition["status"] == status && condition["lastTransitionTime"].is_string() {
                next["lastTransitionTime"] = condition["lastTransitionTime"].take();
            }
            *condition = next;
        }
    }
}

/// Sets the `Terminating` condition of a CRD whose deletion has been requested.
pub(crate) fn mark_terminating(crd: &mut Value) {
    let why = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    condition(&mut crd["status"], TERMINATING, true, "InstanceDeletionPending", why);
}

/// Makes the creation of a custom object conditional on its CRD being unchanged and not terminating, so that no object outlives its CRD.
pub(crate) async fn guard_create(
    registry: &Registry,
    Target { handler, name, .. }: Target<'_>,
    mut extra_ops: ExtraOps,
) -> Result<ExtraOps, Status> {
    if handler.is_builtin() {
        return Ok(extra_ops);
    }
    let (definitions, definition) = (crd_resource(), format!("{}.{}", handler.plural, handler.group));
    let crd = registry.get(&definitions, "", &definition, Freshness::Any).await?;
    // The CRD was recreated with another scope, so the object would be stored under a key that is never read.
    if (crd.value()["spec"]["scope"] == "Namespaced") != handler.namespaced {
        return Err(Status::path_not_found());
    }
    if object_meta::is_terminating(crd.value()) {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(Status::forbidden(&handler.group, &handler.plural, name, why));
    }
    extra_ops.require_unchanged(&definitions, "", &definition, crd.revision());
    Ok(extra_ops)
}
