//! Chooses the pod to evict when a resource is short, and says why.

use std::cmp::Reverse;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::pod_resources::pod_requests;

use super::config::Amount;
use super::signal::{Condition, Signal};
use super::tracker::Shortage;
use crate::context::Context;
use crate::pod::observed::Observed;
use crate::pod::{resources, spec};
use crate::stats::disk::{self, Freshness, LocalUsage, Used};
use crate::stats::host::Filesystem;
use crate::stats::{self, PodStats};

/// How long the ranking waits for the pods' files to be measured.
const DISK_TIMEOUT: Duration = Duration::from_mins(1);
/// A pod that uses this much of a disk that is short is worth evicting, even if the shortage stays. Its logs alone are far less.
const LARGE_USAGE: Used = Used { bytes: 256 << 20, inodes: 20_000 };
/// A pod that uses less is never evicted for the disk. Otherwise a slowly growing volume would push out every pod for a few kilobytes each.
const SMALL_USAGE: Used = Used { bytes: 16 << 20, inodes: 1000 };

/// What a pod uses of the resource that is short.
#[derive(Debug, Clone, Default)]
pub(super) struct Consumption {
    pub total: u64,
    /// By container name.
    pub containers: Vec<(String, u64)>,
}

/// Measures each pod now.
pub(super) async fn measure(context: &Arc<Context>, signal: Signal, pods: Vec<(Arc<Pod>, Arc<Observed>)>) -> Vec<Consumption> {
    if signal.condition() != Condition::Disk {
        return stats::blocking(context, move |context| {
            let measured = pods.into_iter().map(|(pod, observed)| stats::pod_stats(context, pod, observed));
            measured.map(|stats| stats.map(|stats| from_cgroups(signal, stats)).unwrap_or_default()).collect()
        })
        .await;
    }
    let directories = disk::runtime_directories(context).await.cloned();
    let counted = stats::blocking(context, move |context| {
        let Some(directories) = directories else { return [true; 2] };
        // Sizes are compared, since the subvolumes of one btrfs file system have different device numbers.
        let size = |path| Filesystem::of(path).map(|filesystem| filesystem.capacity_bytes);
        let node = &context.config.root_dir;
        let short = size(if matches!(signal, Signal::NodeFs | Signal::NodeFsInodes) { node } else { &directories.images });
        [size(&directories.containers) == short, size(node) == short]
    })
    .await;
    let retired = disk::retired_layers(context, &pods).await;
    let measured = disk::local(context, pods, Freshness::new(Duration::ZERO, DISK_TIMEOUT)).await;
    // A pod with too many files to count in that time is the likely cause.
    let uncounted = || Consumption { total: u64::MAX, ..Default::default() };
    let measured = measured.into_iter().zip(retired);
    measured.map(|(usage, retired)| usage.map_or_else(uncounted, |usage| from_files(signal, &usage, retired, counted))).collect()
}

fn from_cgroups(signal: Signal, stats: PodStats) -> Consumption {
    if signal == Signal::Pids {
        return Consumption { total: stats.usage.cgroup.threads().unwrap_or_default(), ..Default::default() };
    }
    let containers = stats.containers.into_iter().map(|container| (container.name, container.usage.memory.working_set_bytes)).collect();
    Consumption { total: stats.usage.memory.working_set_bytes, containers }
}

/// `counted` says whether the writable layers, and whether the logs and volumes, are on the file system that is short.
fn from_files(signal: Signal, usage: &LocalUsage, retired_layers: Used, counted: [bool; 2]) -> Consumption {
    let parts = [[usage.layers(), retired_layers].into_iter().sum(), usage.logs_and_volumes()].into_iter().zip(counted);
    let used: Used = parts.filter_map(|(used, is_counted)| is_counted.then_some(used)).sum();
    if !signal.is_bytes() {
        return Consumption { total: used.inodes, ..Default::default() };
    }
    let containers = usage.containers.iter().map(|container| (container.name.clone(), container.layer.bytes + container.logs.bytes));
    Consumption { total: used.bytes, containers: containers.collect() }
}

/// The least that a pod must use for its eviction to be worthwhile, given what each pod uses. A disk may be full of what no eviction frees.
pub(super) fn least_worthwhile(shortage: &Shortage, totals: impl Iterator<Item = u64>) -> u64 {
    let signal = shortage.threshold.signal;
    if signal.condition() != Condition::Disk {
        return 0;
    }
    let [small, large] = [SMALL_USAGE, LARGE_USAGE].map(|used| if signal.is_bytes() { used.bytes } else { used.inodes });
    let freeable = totals.filter(|total| *total >= small).fold(0, u64::saturating_add);
    if freeable >= shortage.missing() { small } else { large }
}

/// The pod with the least key is evicted: first those that use more than they request, then by priority, then by the size of the excess.
pub(super) fn rank(signal: Signal, pod: &Pod, consumption: &Consumption) -> impl Ord + use<> {
    let request = match signal {
        Signal::Memory | Signal::AllocatableMemory => pod_requests(pod).memory,
        Signal::NodeFs | Signal::ImageFs => pod_requests(pod).ephemeral,
        Signal::NodeFsInodes | Signal::ImageFsInodes | Signal::Pids => 0,
    };
    let excess = i128::from(consumption.total) - i128::from(request);
    (signal != Signal::Pids && excess <= 0, resources::priority(pod), Reverse(excess))
}

/// The message of the event and of the pod's status.
pub(super) fn message(shortage: &Shortage, pod: &Pod, consumption: &Consumption) -> String {
    let Shortage { threshold, observation } = shortage;
    let (signal, resource) = (threshold.signal, threshold.signal.resource());
    let least = match threshold.amount {
        Amount::Absolute(quantity) => quantity,
        Amount::Percent(_) => signal.quantity(threshold.amount.of(observation.capacity)),
    };
    let available = signal.quantity(observation.available);
    let mut message = format!("The node was low on resource: {resource}. Threshold quantity: {least}, available: {available}. ");
    let mut add = |kind: &str, name: &str, used: u64, request: &str| {
        let used = signal.quantity(used);
        let _ = write!(message, "{kind} {name} was using {used}, request is {request}, has larger consumption of {resource}. ");
    };
    let Some(pod_spec) = &pod.spec else { return message };
    if let Some(request) = pod_spec.resources.as_ref().and_then(|whole| whole.requests.as_ref()?.get(resource)) {
        add("Pod", spec::name(pod), consumption.total, &request.0);
    }
    for container in pod_spec.containers.iter().chain(pod_spec.init_containers.iter().flatten()) {
        let request = resources::request(container, resource);
        if let Some((name, used)) = consumption.containers.iter().find(|(name, _)| *name == container.name)
            && *used > request.map_or(0, resources::whole) as u64
        {
            add("Container", name, *used, request.map_or("0", |request| &request.0));
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::eviction::EvictionConfig;
    use crate::eviction::signal::Observation;

    fn pod(priority: i32, request: &str) -> Pod {
        let container = json!({"name": "c", "resources": {"requests": {"memory": request}}});
        serde_json::from_value(json!({"metadata": {}, "spec": {"priority": priority, "containers": [container]}})).unwrap()
    }

    #[test]
    fn pods_above_their_requests_go_first_then_by_priority_then_by_excess() {
        let pods = [("within", -5, "900", 800), ("important", 9, "1", 700), ("small", 0, "500", 600), ("large", 0, "100", 300)];
        let order = |signal| {
            let mut pods = pods;
            pods.sort_by_key(|(_, priority, request, total)| {
                rank(signal, &pod(*priority, request), &Consumption { total: *total, containers: vec![] })
            });
            pods.map(|(name, ..)| name)
        };
        assert_eq!(order(Signal::Memory), ["large", "small", "important", "within"]);
        assert_eq!(order(Signal::Pids), ["within", "small", "large", "important"]);
    }

    #[test]
    fn a_pod_is_evicted_for_the_disk_only_if_it_is_large_or_helps_to_end_the_shortage() {
        let evictable = |signal, missing: u64, mebibytes: &[u64]| {
            let threshold = *EvictionConfig::default().thresholds.iter().find(|threshold| threshold.signal == signal).unwrap();
            let available = threshold.amount.of(1 << 40) - (missing << 20);
            let shortage = Shortage { threshold, observation: Observation { signal, available, capacity: 1 << 40 } };
            let least = least_worthwhile(&shortage, mebibytes.iter().map(|size| size << 20));
            mebibytes.iter().copied().filter(|size| size << 20 >= least).collect::<Vec<_>>()
        };
        assert_eq!(evictable(Signal::NodeFs, 1, &[1, 5]), [0_u64; 0]);
        assert_eq!(evictable(Signal::NodeFs, 90, &[5, 40, 60]), [40, 60]);
        assert_eq!(evictable(Signal::NodeFs, 102, &[5, 40, 60]), [0_u64; 0]);
        assert_eq!(evictable(Signal::NodeFs, 5000, &[5, 60, 300]), [300]);
        assert_eq!(evictable(Signal::Memory, 90, &[1, 5]), [1, 5]);
    }

    #[test]
    fn the_message_is_upstreams() {
        let observation = Observation { signal: Signal::Memory, available: 50 << 20, capacity: 1 << 30 };
        let shortage = Shortage { threshold: EvictionConfig::default().thresholds[0], observation };
        assert_eq!(
            message(&shortage, &pod(0, "1Mi"), &Consumption { total: 3 << 20, containers: vec![("c".into(), 2 << 20)] }),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
             Container c was using 2Mi, request is 1Mi, has larger consumption of memory. "
        );
    }
}
