//! The LimitPodHardAntiAffinityTopology plugin.

use async_trait::async_trait;
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};

use crate::{AdmissionAttributes, ClusterReader, Plugin};

const HOSTNAME: &str = "kubernetes.io/hostname";

/// Allows required anti-affinity only by host, so that one pod cannot keep others out of a whole zone.
pub struct LimitPodHardAntiAffinityTopology;

#[async_trait]
impl Plugin for LimitPodHardAntiAffinityTopology {
    fn name(&self) -> &'static str {
        "LimitPodHardAntiAffinityTopology"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.writes("", "pods")
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        let terms = list(request.new_object(), "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution");
        let Some(key) = terms.iter().map(|term| text(term, "topologyKey")).find(|key| *key != HOSTNAME) else { return Ok(()) };
        Err(request.forbidden(format!(
            "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key {HOSTNAME} is allowed"
        )))
    }
}
