//! The document of `/stats/summary`, in upstream's schema `stats/v1alpha1`.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use procfs_core::PressureRecord;
use procfs_core::net::DeviceStatus;
use serde_json::{Value, json};

use super::disk::{self, ExternalUsage, Freshness, LocalUsage, Used};
use super::host::{self, Filesystem};
use super::{PodStats, Snapshot, Usage};
use crate::context::Context;
use crate::pod::spec;
use crate::volumes::VolumeUsage;

/// How old the disk usage in a response may be.
const DISK_MAX_AGE: Duration = Duration::from_secs(30);
/// How long a response waits for it. Prometheus gives up on a scrape after 10 s.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// How current the disk usage in a response is.
pub fn disk_freshness() -> Freshness {
    Freshness::new(DISK_MAX_AGE, DISK_TIMEOUT)
}

/// The summary with only CPU and memory.
pub async fn cpu_and_memory(context: &Arc<Context>) -> Value {
    let mut summary = outline(context, &super::snapshot(context, true).await);
    remove_nulls(&mut summary);
    summary
}

/// The whole summary.
pub async fn full(context: &Arc<Context>) -> Value {
    with_details(context, super::snapshot(context, true).await).await
}

async fn with_details(context: &Arc<Context>, snapshot: Snapshot) -> Value {
    let freshness = disk_freshness();
    let observed = snapshot.pods.iter().map(|stats| (stats.pod.clone(), stats.observed.clone())).collect();
    let pods = snapshot.pods.iter().map(|stats| stats.pod.clone()).collect();
    let runtime = tokio::time::timeout_at(freshness.deadline, async {
        (disk::runtime_directories(context).await.cloned(), disk::images_usage(context).await)
    });
    let (local, external, runtime) =
        tokio::join!(disk::local(context, observed, freshness), disk::external(context, pods, freshness), runtime);
    let (directories, images_used) = runtime.unwrap_or_default();
    super::blocking(context, move |context| {
        let (mut summary, now) = (outline(context, &snapshot), Timestamp::now());
        let node_fs = Filesystem::of(&context.config.root_dir);
        let image_fs = directories.as_ref().and_then(|directories| Filesystem::of(&directories.images));
        let container_fs = directories.as_ref().and_then(|directories| Filesystem::of(&directories.containers));
        let node = &mut summary["node"];
        add_node_details(node, &snapshot, now);
        node["fs"] =
            files(now, node_fs, node_fs.map(|all| Used { bytes: all.used_bytes, inodes: all.inodes.saturating_sub(all.inodes_free) }));
        let is_shared = directories.is_none_or(|directories| directories.images == directories.containers);
        let containers_used = if is_shared { images_used } else { Some(local.iter().flatten().map(|usage| usage.layers()).sum()) };
        node["runtime"] = json!({"imageFs": files(now, image_fs, images_used), "containerFs": files(now, container_fs, containers_used)});
        for (index, stats) in snapshot.pods.iter().enumerate() {
            let pod = &mut summary["pods"][index];
            add_pod_details(pod, stats);
            add_pod_disks(pod, stats, (local[index].as_deref(), external[index].as_deref()), (node_fs, container_fs));
        }
        remove_nulls(&mut summary);
        summary
    })
    .await
}

fn system_containers(snapshot: &Snapshot) -> impl Iterator<Item = (&'static str, &Usage)> {
    [("pods", &snapshot.all_pods), ("kubelet", &snapshot.agent)].into_iter().filter_map(|(name, usage)| Some((name, usage.as_ref()?)))
}

fn outline(context: &Context, snapshot: &Snapshot) -> Value {
    let mut node = snapshot.node.as_ref().map(usage).unwrap_or_default();
    node["nodeName"] = context.config.node_name.as_str().into();
    node["systemContainers"] = system_containers(snapshot).map(|(name, usage)| container(name, usage)).collect();
    let pods = snapshot.pods.iter().map(|stats| {
        // As upstream, a static pod has its own UID here, which is in its mirror pod's annotation.
        let (mut pod, uid) = (usage(&stats.usage), spec::uid(&stats.pod));
        pod["podRef"] = json!({"name": spec::name(&stats.pod), "namespace": spec::namespace(&stats.pod), "uid": uid});
        pod["containers"] = stats.containers.iter().map(|stats| container(&stats.name, &stats.usage)).collect();
        pod
    });
    Value::from_iter([("node", node), ("pods", pods.collect())])
}

fn container(name: &str, of: &Usage) -> Value {
    let mut container = usage(of);
    container["name"] = name.into();
    container
}

fn usage(usage: &Usage) -> Value {
    let (time, memory) = (usage.time.to_string(), &usage.memory);
    json!({
        "startTime": usage.started.to_string(),
        "cpu": {"time": time, "usageNanoCores": usage.nano_cores, "usageCoreNanoSeconds": usage.cpu_nanoseconds},
        "memory": {
            "time": time,
            "availableBytes": memory.available_bytes(),
            "usageBytes": memory.usage_bytes,
            "workingSetBytes": memory.working_set_bytes,
            "rssBytes": memory.rss_bytes,
            "pageFaults": memory.page_faults,
            "majorPageFaults": memory.major_page_faults,
        },
    })
}

fn add_node_details(node: &mut Value, snapshot: &Snapshot, now: Timestamp) {
    if let Some(usage) = &snapshot.node {
        add_pressure_and_swap(node, usage);
        node["swap"]["swapAvailableBytes"] = host::free_swap_bytes().into();
    }
    for (index, (_, usage)) in system_containers(snapshot).enumerate() {
        add_pressure_and_swap(&mut node["systemContainers"][index], usage);
    }
    node["network"] = network(now, &host::interfaces(None));
    node["rlimit"] = host::process_ids().map(|(used, most)| json!({"time": now.to_string(), "maxpid": most, "curproc": used})).into();
}

fn add_pod_details(pod: &mut Value, stats: &PodStats) {
    add_pressure_and_swap(pod, &stats.usage);
    pod["network"] = network(stats.usage.time, &stats.interfaces());
    pod["process_stats"] = json!({"process_count": stats.usage.cgroup.processes().len()});
    for (index, container) in stats.containers.iter().enumerate() {
        add_pressure_and_swap(&mut pod["containers"][index], &container.usage);
    }
}

fn add_pod_disks(
    pod: &mut Value,
    stats: &PodStats,
    (local, external): (Option<&LocalUsage>, Option<&ExternalUsage>),
    (node_fs, container_fs): (Option<Filesystem>, Option<Filesystem>),
) {
    let namespace = spec::namespace(&stats.pod);
    let groups = local.map(|usage| (usage.time, &usage.volumes)).into_iter().chain(external.map(|usage| (usage.time, &usage.volumes)));
    let volumes: Vec<Value> = groups.flat_map(|(time, volumes)| volumes.iter().map(move |usage| volume(time, namespace, usage))).collect();
    pod["volume"] = (!volumes.is_empty()).then_some(volumes).into();
    let Some(local) = local else { return };
    pod["ephemeral-storage"] = files(local.time, node_fs, Some(local.total()));
    for (index, container) in stats.containers.iter().enumerate() {
        let disk = local.containers.iter().find(|disk| disk.name == container.name);
        pod["containers"][index]["rootfs"] = files(local.time, container_fs, disk.map(|disk| disk.layer));
        pod["containers"][index]["logs"] = files(local.time, node_fs, disk.map(|disk| disk.logs));
    }
}

fn add_pressure_and_swap(target: &mut Value, usage: &Usage) {
    let time = usage.time.to_string();
    let record = |record: PressureRecord| {
        // The kernel gives two decimals, which a plain widening to f64 would bury in noise.
        let [avg10, avg60, avg300] =
            [record.avg10, record.avg60, record.avg300].map(|average| (f64::from(average) * 100.0).round() / 100.0);
        json!({"total": record.total, "avg10": avg10, "avg60": avg60, "avg300": avg300})
    };
    for resource in ["cpu", "memory", "io"] {
        if let Some((some, full)) = usage.cgroup.pressure(resource) {
            target[resource]["time"] = time.as_str().into();
            target[resource]["psi"] = json!({"some": record(some), "full": record(full)});
        }
    }
    target["swap"] = json!({"time": time, "swapUsageBytes": usage.memory.swap_bytes});
}

/// The counters of `eth0` are repeated at the top.
fn network(time: Timestamp, interfaces: &[DeviceStatus]) -> Value {
    let counters = |device: &DeviceStatus| {
        let DeviceStatus { name, recv_bytes, recv_errs, sent_bytes, sent_errs, .. } = device;
        json!({"name": name, "rxBytes": recv_bytes, "rxErrors": recv_errs, "txBytes": sent_bytes, "txErrors": sent_errs})
    };
    let mut network = interfaces.iter().find(|device| device.name == "eth0").map_or(json!({"name": ""}), counters);
    network["time"] = time.to_string().into();
    network["interfaces"] = interfaces.iter().map(counters).collect();
    network
}

/// What some files use of a file system.
fn files(time: Timestamp, filesystem: Option<Filesystem>, used: Option<Used>) -> Value {
    let Some(Filesystem { capacity_bytes, available_bytes, inodes, inodes_free, .. }) = filesystem else { return Value::Null };
    json!({
        "time": time.to_string(),
        "availableBytes": available_bytes,
        "capacityBytes": capacity_bytes,
        "usedBytes": used.map(|used| used.bytes),
        "inodesFree": inodes_free,
        "inodes": inodes,
        "inodesUsed": used.map(|used| used.inodes),
    })
}

fn volume(time: Timestamp, namespace: &str, usage: &VolumeUsage) -> Value {
    let VolumeUsage { capacity_bytes, available_bytes, used_bytes, inodes, inodes_free, inodes_used, .. } = *usage;
    let filesystem = Filesystem { capacity_bytes, available_bytes, used_bytes, inodes, inodes_free };
    let mut volume = files(time, Some(filesystem), Some(Used { bytes: used_bytes, inodes: inodes_used }));
    volume["name"] = usage.name.as_str().into();
    volume["pvcRef"] = usage.claim.as_ref().map(|claim| json!({"name": claim, "namespace": namespace})).into();
    volume
}

/// Upstream leaves out what it could not measure.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pod_has_upstreams_fields_and_none_that_are_null() {
        let root = tempfile::tempdir().unwrap();
        let (context, snapshot) = crate::stats::testing::node(root.path()).await;
        let logs = context.config.pod_log_dir("shop", "web", "u").join("app");
        std::fs::create_dir_all(&logs).unwrap();
        std::fs::write(logs.join("0.log"), "text").unwrap();
        std::fs::create_dir_all(context.config.pod_dir("u")).unwrap();
        std::fs::write(context.config.pod_dir("u").join("etc-hosts"), "text").unwrap();
        let summary = with_details(&context, snapshot).await;
        for (pointer, expected) in [
            ("/node/nodeName", json!("w1")),
            ("/pods/0/podRef", json!({"name": "web", "namespace": "shop", "uid": "u"})),
            ("/pods/0/process_stats/process_count", json!(1)),
            ("/pods/0/ephemeral-storage/inodesUsed", json!(2)),
            ("/pods/0/containers/0/startTime", json!("1970-01-01T00:16:40Z")),
            ("/pods/0/containers/0/cpu/usageCoreNanoSeconds", json!(1_500_000_000)),
            ("/pods/0/containers/0/cpu/psi/some/avg10", json!(0.1)),
            ("/pods/0/containers/0/memory/workingSetBytes", json!(3000)),
            ("/pods/0/containers/0/logs/inodesUsed", json!(1)),
        ] {
            assert_eq!(summary.pointer(pointer), Some(&expected), "{pointer} in {summary}");
        }
        for pointer in ["/node/memory/availableBytes", "/node/fs/usedBytes", "/node/rlimit/curproc", "/node/cpu/usageCoreNanoSeconds"] {
            assert!(summary.pointer(pointer).and_then(Value::as_u64) > Some(0), "{pointer} in {summary}");
        }
        assert!(!summary.to_string().contains("null") && summary.pointer("/pods/0/containers/1").is_none(), "{summary}");
    }
}
