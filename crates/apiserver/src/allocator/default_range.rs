//! The ServiceCIDR that every cluster has from its start. When it has been deleted, a server makes it again.

use super::ranges::DEFAULT;
use super::{AllocatorConfig, ServiceAllocator};
use crate::object_meta;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::Status;
use tricorn_registry::{Object, StoredResource, WriteOptions};

/// Pause before what failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Who speaks in events; upstream's controller has this name.
const EVENT_SOURCE: &str = "kubernetes-service-cidr-controller";

/// Makes the range whenever there is none, for as long as the server runs.
pub(super) async fn maintain(allocator: Arc<ServiceAllocator>) {
    let ranges = &allocator.ranges;
    let cache = allocator.storage.registry.cache(ranges);
    let mut changes = cache.changes();
    let mut warned = false;
    loop {
        // Before the cache is read: what changes while this task writes has to be looked at again.
        changes.mark_unchanged();
        let result = match cache.is_ready() {
            true => reconcile(&allocator, cache.get(&ranges.key("", DEFAULT)).as_deref(), &mut warned).await,
            false => Ok(()),
        };
        if let Err(error) = &result {
            tracing::debug!(%error, "the default ServiceCIDR could not be kept");
        }
        tokio::select! {
            changed = changes.changed() => match changed {
                Ok(()) => {}
                Err(_) => return,
            },
            () = tokio::time::sleep(RETRY_DELAY), if result.is_err() => {}
        }
    }
}

/// Makes the range if it was not found. One of other addresses than the servers were started with stays, and people are told of it once: only they know
/// which is right.
pub(super) async fn reconcile(allocator: &ServiceAllocator, found: Option<&Object>, warned: &mut bool) -> Result<(), Status> {
    let wanted = default_range(&allocator.config);
    let Some(found) = found else { return create(allocator, wanted).await };
    let (has, wants) = (blocks(found.value()), blocks(&wanted));
    if has != wants && !*warned && !object_meta::is_terminating(found.value()) {
        emit_event(allocator, found, &format!("The default ServiceCIDR {has} does not match the controller flag configurations {wants}"))
            .await?;
        *warned = true;
    }
    Ok(())
}

/// The range as a cluster begins with it. It says itself that it is ready: nobody has to wait for a controller.
fn default_range(config: &AllocatorConfig) -> Value {
    let ready = json!({
        "type": "Ready", "status": "True", "reason": "", "message": "Kubernetes default Service CIDR is ready",
        "lastTransitionTime": object_meta::now().rfc3339(),
    });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": DEFAULT},
        "spec": {"cidrs": [format!("{}/{}", config.service_network, config.service_prefix_bits)]},
        "status": {"conditions": [ready]},
    })
}

/// The blocks of a range, written as upstream's messages have them.
fn blocks(range: &Value) -> String {
    let blocks = range["spec"]["cidrs"].as_array().into_iter().flatten();
    format!("[{}]", blocks.filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
}

async fn create(allocator: &ServiceAllocator, mut range: Value) -> Result<(), Status> {
    object_meta::create(&mut range, object_meta::now());
    match allocator.storage.registry.create(&allocator.ranges, "", DEFAULT, range, WriteOptions::default()).await {
        // Otherwise another server was faster.
        Err(err) if !err.is_already_exists() => Err(err),
        _ => Ok(()),
    }
}

/// Writes an event about the range.
async fn emit_event(allocator: &ServiceAllocator, range: &Object, message: &str) -> Result<(), Status> {
    let (now, name) = (object_meta::now(), object_meta::generated_name(&format!("{DEFAULT}.")));
    let mut event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": name, "namespace": "default"},
        "involvedObject": {
            "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "name": range.name(), "uid": range.uid(),
            "resourceVersion": range.revision().to_string(),
        },
        "type": "Warning", "reason": "KubernetesDefaultServiceCIDRInconsistent", "message": message,
        "count": 1, "firstTimestamp": now.rfc3339(), "lastTimestamp": now.rfc3339(),
        "source": {"component": EVENT_SOURCE}, "reportingComponent": EVENT_SOURCE, "reportingInstance": "",
    });
    object_meta::create(&mut event, now);
    let events = StoredResource::builtin("", "events", true);
    allocator.storage.registry.create(&events, "default", &name, event, WriteOptions::default()).await.map(|_| ())
}
