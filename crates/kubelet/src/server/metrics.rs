//! Resource usage and the kubelet's own metrics: `/stats/summary`, `/metrics/resource` and `/metrics`.

use std::sync::atomic::AtomicU64;

use axum::Json;
use axum::extract::State;
use k8s_openapi::jiff::Timestamp;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tricorn_proto::cri;

use super::ServerState;
use super::error::HttpError;
use crate::node::info;
use crate::pod::labels::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID};
use crate::pod::observe::timestamp;
use crate::pod_manager;

async fn stats(state: &ServerState) -> Result<Vec<cri::ContainerStats>, HttpError> {
    let request = cri::ListContainerStatsRequest::default();
    Ok(state.context.cri.list_container_stats("the node", request).await?.stats)
}

fn label<'a>(stats: &'a cri::ContainerStats, name: &str) -> &'a str {
    stats.attributes.as_ref().and_then(|attributes| attributes.labels.get(name)).map(String::as_str).unwrap_or_default()
}

fn value(value: Option<&cri::UInt64Value>) -> u64 {
    value.map_or(0, |value| value.value)
}

/// `/stats/summary`.
pub(super) async fn summary(State(state): State<ServerState>) -> Result<Json<Value>, HttpError> {
    let all = stats(&state).await?;
    let mut pods = Vec::new();
    for pod in pod_manager::list(&state.pods) {
        let uid = crate::pod::spec::uid(&pod);
        let containers: Vec<Value> = all.iter().filter(|stats| label(stats, POD_UID) == uid).map(container).collect();
        let sum = |path: [&str; 2]| containers.iter().filter_map(|container| container[path[0]][path[1]].as_u64()).sum::<u64>();
        let time = Timestamp::now().to_string();
        pods.push(json!({
            "podRef": {"name": crate::pod::spec::name(&pod), "namespace": crate::pod::spec::namespace(&pod), "uid": uid},
            "startTime": pod.status.as_ref().and_then(|status| status.start_time.clone()),
            "cpu": {"time": time, "usageCoreNanoSeconds": sum(["cpu", "usageCoreNanoSeconds"]), "usageNanoCores": sum(["cpu", "usageNanoCores"])},
            "memory": {"time": time, "workingSetBytes": sum(["memory", "workingSetBytes"]), "usageBytes": sum(["memory", "usageBytes"])},
            "containers": containers,
        }));
    }
    let machine = state.context.machine;
    let available = info::available_memory_bytes();
    let time = Timestamp::now().to_string();
    Ok(Json(json!({
        "node": {
            "nodeName": state.context.config.node_name,
            "memory": {"time": time, "availableBytes": available, "workingSetBytes": machine.memory_bytes - available},
            "fs": {"time": time, "capacityBytes": machine.storage_bytes,
                   "availableBytes": machine.storage_bytes / 1000 * info::free_storage_permille(&state.context.config) as i64},
        },
        "pods": pods,
    })))
}

fn container(stats: &cri::ContainerStats) -> Value {
    let cpu = stats.cpu.unwrap_or_default();
    let memory = stats.memory.unwrap_or_default();
    let layer = stats.writable_layer.clone().unwrap_or_default();
    json!({
        "name": label(stats, CONTAINER_NAME),
        "cpu": {
            "time": timestamp(cpu.timestamp).to_string(),
            "usageCoreNanoSeconds": value(cpu.usage_core_nano_seconds.as_ref()),
            "usageNanoCores": value(cpu.usage_nano_cores.as_ref()),
        },
        "memory": {
            "time": timestamp(memory.timestamp).to_string(),
            "workingSetBytes": value(memory.working_set_bytes.as_ref()),
            "usageBytes": value(memory.usage_bytes.as_ref()),
            "rssBytes": value(memory.rss_bytes.as_ref()),
        },
        "rootfs": {
            "time": timestamp(layer.timestamp).to_string(),
            "usedBytes": value(layer.used_bytes.as_ref()),
            "inodesUsed": value(layer.inodes_used.as_ref()),
        },
    })
}

/// `/metrics/resource`.
pub(super) async fn resource(State(state): State<ServerState>) -> Result<String, HttpError> {
    tricorn_metrics::encode(&resource_metrics(&stats(&state).await?)).map_err(HttpError::internal)
}

/// The runtime also lists exited instances of a container, without usage. They have the same labels as the running one, so values are added.
fn resource_metrics(all: &[cri::ContainerStats]) -> Registry {
    let cpu_seconds = Family::<[(&str, String); 3], Counter<f64>>::default();
    let working_set = Family::<[(&str, String); 3], Gauge<u64, AtomicU64>>::default();
    for stats in all {
        let labels = [("container", CONTAINER_NAME), ("namespace", POD_NAMESPACE), ("pod", POD_NAME)]
            .map(|(name, cri_label)| (name, label(stats, cri_label).to_owned()));
        let nanoseconds = value(stats.cpu.as_ref().and_then(|cpu| cpu.usage_core_nano_seconds.as_ref()));
        cpu_seconds.get_or_create(&labels).inc_by(nanoseconds as f64 / 1e9);
        working_set.get_or_create(&labels).inc_by(value(stats.memory.as_ref().and_then(|memory| memory.working_set_bytes.as_ref())));
    }
    let mut registry = Registry::default();
    registry.register("container_cpu_usage_seconds", "Cumulative cpu time consumed by the container in core-seconds", cpu_seconds);
    registry.register("container_memory_working_set_bytes", "Current working set of the container in bytes", working_set);
    registry
}

/// `/metrics`.
pub(super) async fn kubelet(State(state): State<ServerState>) -> Result<String, HttpError> {
    let pods = pod_manager::list(&state.pods);
    let running = pods.iter().filter(|pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running")).count();
    let node_name = Family::<[(&str, String); 1], Gauge>::default();
    node_name.get_or_create(&[("node", state.context.config.node_name.clone())]).set(1);
    let mut registry = Registry::default();
    registry.register("kubelet_node_name", "The node's name. The count is always 1", node_name);
    registry.register("kubelet_active_pods", "The number of pods the kubelet considers active", ConstGauge::new(pods.len() as i64));
    registry.register("kubelet_running_pods", "Number of pods that have a running pod sandbox", ConstGauge::new(running as i64));
    tricorn_metrics::encode(&registry).map_err(HttpError::internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_container_has_one_series_with_upstreams_name_and_labels() {
        let labels = [(CONTAINER_NAME, "c"), (POD_NAMESPACE, "n"), (POD_NAME, "p")].map(|(key, value)| (key.into(), value.into())).into();
        let exited =
            cri::ContainerStats { attributes: Some(cri::ContainerAttributes { labels, ..Default::default() }), ..Default::default() };
        let running = cri::ContainerStats {
            cpu: Some(cri::CpuUsage { usage_core_nano_seconds: Some(cri::UInt64Value { value: 1_500_000_000 }), ..Default::default() }),
            memory: Some(cri::MemoryUsage { working_set_bytes: Some(cri::UInt64Value { value: 4096 }), ..Default::default() }),
            ..exited.clone()
        };
        let text = tricorn_metrics::encode(&resource_metrics(&[running, exited])).unwrap();
        let expected = [
            r#"container_cpu_usage_seconds_total{container="c",namespace="n",pod="p"} 1.5"#,
            r#"container_memory_working_set_bytes{container="c",namespace="n",pod="p"} 4096"#,
        ];
        assert_eq!(text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), expected);
    }
}
