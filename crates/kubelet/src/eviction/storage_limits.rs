//! Evicts pods that exceed `emptyDir.sizeLimit` or their `ephemeral-storage` limits.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tricorn_client::pod_resources::{Resources, containers_total};

use super::REASON;
use crate::context::Context;
use crate::pod::worker::{Termination, WorkerHandle};
use crate::pod::{resources, spec};
use crate::stats;
use crate::stats::disk::{self, Freshness, LocalUsage};

/// How often the pods that have limits are measured.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const GRACE_PERIOD: Duration = Duration::from_secs(1);
const RESOURCE: &str = "ephemeral-storage";

/// The names of the limits in the metric `kubelet_evictions`.
pub(super) const SIGNALS: [&str; 4] = [EMPTY_DIR, POD, CONTAINER, LOCAL_PATH];
pub(super) const LOCAL_PATH: &str = "localpathfs.limit";
const EMPTY_DIR: &str = "emptydirfs.limit";
const POD: &str = "ephemeralpodfs.limit";
const CONTAINER: &str = "ephemeralcontainerfs.limit";

/// Runs forever.
pub(super) async fn enforce(context: Arc<Context>) {
    let mut evicted = HashSet::<String>::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        evicted.retain(|uid| context.pods.lock().contains_key(uid));
        let mut limited: Vec<_> = stats::active_workers(&context).into_iter().map(|worker| (worker.pod(), worker)).collect();
        limited.retain(|(pod, _)| has_limits(pod) && !resources::is_critical(pod) && !evicted.contains(spec::uid(pod)));
        let pods = limited.iter().map(|(pod, worker)| (pod.clone(), worker.observed())).collect();
        let measured = disk::local(&context, pods, Freshness::new(INTERVAL / 2, INTERVAL)).await;
        for ((pod, worker), usage) in limited.into_iter().zip(measured) {
            if let Some((signal, message)) = usage.and_then(|usage| exceeded_limit(&pod, &usage)) {
                evict(&context, &worker, signal, message);
                evicted.insert(spec::uid(&pod).to_owned());
            }
        }
    }
}

/// Evicts a pod that has exceeded a limit of its own.
pub(super) fn evict(context: &Context, worker: &WorkerHandle, signal: &'static str, message: String) {
    let termination = Termination { reason: REASON.into(), message, max_grace_period: Some(GRACE_PERIOD), is_disruption: false };
    super::evict(context, worker, signal, termination);
}

fn volume_limits(pod: &Pod) -> impl Iterator<Item = (&str, &Quantity)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some((volume.name.as_str(), volume.empty_dir.as_ref()?.size_limit.as_ref()?)))
}

fn container_limits(pod: &Pod) -> impl Iterator<Item = (&Container, &Quantity)> {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    containers.filter_map(|container| Some((container, resources::limit(container, RESOURCE)?)))
}

fn has_limits(pod: &Pod) -> bool {
    volume_limits(pod).next().is_some() || container_limits(pod).next().is_some()
}

/// The first limit that the pod exceeds: its signal, and the message.
fn exceeded_limit(pod: &Pod, usage: &LocalUsage) -> Option<(&'static str, String)> {
    let exceeds = |used: u64, limit: i64| limit > 0 && used > limit as u64;
    for (name, limit) in volume_limits(pod) {
        if usage.volumes.iter().any(|volume| volume.name == name && exceeds(volume.used_bytes, resources::whole(limit))) {
            return Some((EMPTY_DIR, format!("Usage of EmptyDir volume \"{name}\" exceeds the limit \"{}\". ", limit.0)));
        }
    }
    let limit =
        containers_total(pod, |container| Resources::of(container.resources.as_ref().and_then(|all| all.limits.as_ref()))).ephemeral;
    if exceeds(usage.total().bytes, limit) {
        let limit = tricorn_meta::Quantity::from_bytes(limit);
        return Some((POD, format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ")));
    }
    container_limits(pod).find_map(|(container, limit)| {
        let disk = usage.containers.iter().find(|disk| disk.name == container.name)?;
        exceeds(disk.layer.bytes + disk.logs.bytes, resources::whole(limit))
            .then(|| (CONTAINER, format!("Container {} exceeded its local ephemeral storage limit \"{}\". ", disk.name, limit.0)))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::stats::disk::{ContainerDisk, Used};
    use crate::volumes::VolumeUsage;

    #[test]
    fn each_limit_has_upstreams_message() {
        let limited = |name, limit| json!({"name": name, "resources": {"limits": {RESOURCE: limit}}});
        let spec = json!({
            "initContainers": [limited("init", "4Mi")],
            "containers": [limited("a", "2Mi"), limited("b", "3Mi")],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "4Mi"}}],
        });
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let message = |volume: u64, layer: u64, logs: u64| {
            let [layer, logs] = [layer, logs].map(|mebibytes| Used { bytes: mebibytes << 20, inodes: 1 });
            let volume = VolumeUsage { name: "v".into(), used_bytes: volume << 20, is_ephemeral_storage: true, ..Default::default() };
            let usage = LocalUsage {
                containers: vec![ContainerDisk { name: "a".into(), layer, logs }],
                volumes: vec![volume],
                ..Default::default()
            };
            exceeded_limit(&pod, &usage).map(|(_, message)| message).unwrap_or_default()
        };
        assert!(has_limits(&pod) && !has_limits(&Pod::default()));
        assert_eq!(message(3, 1, 1), "");
        assert_eq!(message(5, 0, 0), "Usage of EmptyDir volume \"v\" exceeds the limit \"4Mi\". ");
        assert_eq!(message(4, 1, 1), "Pod ephemeral local storage usage exceeds the total limit of containers 5Mi. ");
        assert_eq!(message(0, 2, 1), "Container a exceeded its local ephemeral storage limit \"2Mi\". ");
    }
}
