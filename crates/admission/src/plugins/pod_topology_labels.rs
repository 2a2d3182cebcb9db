//! The PodTopologyLabels plugin.

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::Status;

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// Copies a node's zone and region labels to the pods that are bound to it.
pub struct PodTopologyLabels;

#[async_trait]
impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation == Operation::Create && (request.is("", "pods", "binding") || request.is("", "bindings", ""))
    }

    /// Puts the labels on the Binding. The API server's binding handler merges them into the pod.
    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let target = request.new_object().pointer("/target");
        let kind = target.and_then(|t| t.get("kind")).and_then(Value::as_str).unwrap_or("Node");
        let name = target.and_then(|t| t.get("name")).and_then(Value::as_str).unwrap_or_default();
        if !kind.is_empty() && kind != "Node" || name.is_empty() {
            return Ok(());
        }
        let found = cluster.labels("", "nodes", "", name, &LABELS).await?;
        if found.is_empty() {
            return Ok(());
        }
        if let Some(labels) = request.object.as_mut().and_then(|b| tricorn_meta::json::ensure_object(b, "metadata.labels")) {
            labels.extend(found);
        }
        Ok(())
    }
}
