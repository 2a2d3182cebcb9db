//! The PersistentVolumeClaimResize plugin.

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::{Quantity, Status};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Allows a claim to grow only if it is bound and its StorageClass allows volume expansion.
pub struct PersistentVolumeClaimResize;

fn size(claim: &Value) -> Option<Quantity> {
    claim.pointer("/spec/resources/requests/storage").and_then(Value::as_str).and_then(|s| s.parse().ok())
}

#[async_trait]
impl Plugin for PersistentVolumeClaimResize {
    fn name(&self) -> &'static str {
        "PersistentVolumeClaimResize"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation == Operation::Update && request.is("", "persistentvolumeclaims", "")
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let (old, new) = (request.old_object(), request.new_object());
        match (size(old), size(new)) {
            (Some(old), Some(new)) if new > old => {}
            _ => return Ok(()),
        }
        if old.pointer("/status/phase").and_then(Value::as_str) != Some("Bound") {
            return Err(request.forbidden("Only bound persistent volume claims can be expanded"));
        }
        let annotated = new.pointer("/metadata/annotations").and_then(|a| a.get(LEGACY_CLASS_ANNOTATION));
        let class = annotated.or_else(|| new.pointer("/spec/storageClassName")).and_then(Value::as_str).unwrap_or_default();
        let class = if class.is_empty() { None } else { cluster.get("storage.k8s.io", "storageclasses", "", class).await? };
        if class.and_then(|c| c.get("allowVolumeExpansion").and_then(Value::as_bool)) != Some(true) {
            let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
            return Err(request.forbidden(why));
        }
        Ok(())
    }
}
