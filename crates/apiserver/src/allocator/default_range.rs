//! The default ServiceCIDR, `kubernetes`. Any server recreates it after it has been deleted.

use super::ranges::DEFAULT;
use super::{AllocatorConfig, ServiceAllocator};
use crate::object_meta;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::json::list;
use tricorn_meta::{ServiceAddresses, Status};
use tricorn_registry::{Object, StoredResource, WriteOptions};

/// The delay before a failed attempt is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The source of events: the name of upstream's controller.
const EVENT_SOURCE: &str = "kubernetes-service-cidr-controller";

/// Creates the default ServiceCIDR whenever it is missing. Runs until shutdown.
pub(super) async fn maintain(allocator: Arc<ServiceAllocator>) {
    let ranges = &allocator.ranges;
    let cache = allocator.storage.registry.cache(ranges);
    let mut changes = cache.subscribe();
    let mut warned = false;
    loop {
        // Mark before reading the cache, so that a change during this pass triggers another.
        changes.mark_unchanged();
        let result = match cache.is_ready() {
            true => reconcile(&allocator, cache.get(&ranges.key("", DEFAULT)).as_deref(), &mut warned).await,
            false => Ok(()),
        };
        if let Err(error) = &result {
            tracing::debug!(%error, "failed to reconcile the default ServiceCIDR");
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

/// Creates the ServiceCIDR if it is missing. One that differs from the server's flags is left alone and reported in a single event, since
/// only the operator knows which is right.
pub(super) async fn reconcile(allocator: &ServiceAllocator, found: Option<&Object>, warned: &mut bool) -> Result<(), Status> {
    let wanted = default_range(&allocator.config);
    let Some(found) = found else { return create(allocator, wanted).await };
    let stored = list(found.value(), "spec.cidrs").iter().filter_map(|cidr| ServiceAddresses::parse(cidr.as_str()?));
    if stored.collect::<Vec<_>>() != allocator.blocks && !*warned && !object_meta::is_terminating(found.value()) {
        let (has, wants) = (blocks(found.value()), blocks(&wanted));
        emit_event(allocator, found, &format!("The default ServiceCIDR {has} does not match the controller flag configurations {wants}"))
            .await?;
        *warned = true;
    }
    Ok(())
}

/// The default ServiceCIDR. It is created as `Ready`, so that the first Services need not wait for a controller.
fn default_range(config: &AllocatorConfig) -> Value {
    let cidrs: Vec<String> = config.service_ranges.iter().map(ToString::to_string).collect();
    let ready = json!({
        "type": "Ready", "status": "True", "reason": "", "message": "Kubernetes default Service CIDR is ready",
        "lastTransitionTime": object_meta::now().rfc3339(),
    });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": DEFAULT},
        "spec": {"cidrs": cidrs},
        "status": {"conditions": [ready]},
    })
}

/// Formats the CIDRs of a ServiceCIDR as upstream's messages do.
fn blocks(range: &Value) -> String {
    let blocks = range["spec"]["cidrs"].as_array().into_iter().flatten();
    format!("[{}]", blocks.filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
}

async fn create(allocator: &ServiceAllocator, mut range: Value) -> Result<(), Status> {
    object_meta::create(&mut range, object_meta::now());
    match allocator.storage.registry.create(&allocator.ranges, "", DEFAULT, range, WriteOptions::default()).await {
        // `AlreadyExists` means that another server won the race.
        Err(err) if !err.is_already_exists() => Err(err),
        _ => Ok(()),
    }
}

/// Emits a warning event about the ServiceCIDR.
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
