//! The DenyServiceExternalIPs plugin.

use std::collections::HashSet;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::Status;
use tricorn_meta::json::list;

use crate::{AdmissionAttributes, ClusterReader, Plugin};

/// Rejects new `externalIPs`, with which a Service can intercept the cluster's traffic to any address.
pub struct DenyServiceExternalIps;

fn addresses(service: &Value) -> HashSet<&str> {
    list(service, "spec.externalIPs").iter().filter_map(Value::as_str).collect()
}

#[async_trait]
impl Plugin for DenyServiceExternalIps {
    fn name(&self) -> &'static str {
        "DenyServiceExternalIPs"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.writes("", "services")
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        if addresses(request.new_object()).is_subset(&addresses(request.old_object())) {
            return Ok(());
        }
        Err(request.forbidden("Use of external IPs is denied by admission control"))
    }
}
