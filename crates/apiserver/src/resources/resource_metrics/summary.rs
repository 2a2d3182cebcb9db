//! The parts of a kubelet's `/stats/summary` that are used, and the usage that follows from one or two of them.

use serde::Deserialize;
use std::collections::HashMap;
use std::ops::RangeInclusive;
use tricorn_meta::Timestamp;

/// The intervals over which a rate is computed from two samples. A shorter one is noisy, and a longer one hides the present.
const WINDOW_MILLIS: RangeInclusive<i64> = 1000..=120_000;
/// The interval that is assumed for a kubelet's own rate, which does not say what it is the average of.
const KUBELET_WINDOW_MILLIS: i64 = 10_000;

#[derive(Deserialize)]
pub(super) struct Summary {
    node: Stats,
    pods: Option<Vec<PodStats>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    containers: Option<Vec<Stats>>,
}

#[derive(Debug, Deserialize, PartialEq, Eq, Hash)]
pub(super) struct PodReference {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// Of a node or a container.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stats {
    #[serde(default)]
    name: String,
    start_time: Option<String>,
    cpu: Option<CpuStats>,
    memory: Option<MemoryStats>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CpuStats {
    time: Option<String>,
    usage_nano_cores: Option<u64>,
    usage_core_nano_seconds: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemoryStats {
    working_set_bytes: Option<u64>,
}

/// One measurement of a node or a container.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    /// Changes when the CPU counter starts again.
    started: Option<String>,
    cpu_nanoseconds: Option<u64>,
    pub time: Timestamp,
    /// `None` until a rate is known.
    pub nano_cores: Option<u64>,
    /// The interval before `time` of which `nano_cores` is the average.
    pub window_millis: i64,
    pub memory_bytes: u64,
}

impl Sample {
    fn new(stats: Stats, previous: Option<&Self>) -> Option<Self> {
        let cpu = stats.cpu?;
        let mut sample = Self {
            started: stats.start_time,
            cpu_nanoseconds: cpu.usage_core_nano_seconds,
            time: Timestamp::parse(&cpu.time?)?,
            nano_cores: cpu.usage_nano_cores,
            window_millis: KUBELET_WINDOW_MILLIS,
            memory_bytes: stats.memory?.working_set_bytes?,
        };
        if let Some((nano_cores, window_millis)) = previous.and_then(|previous| sample.rate_since(previous)) {
            (sample.nano_cores, sample.window_millis) = (Some(nano_cores), window_millis);
        }
        Some(sample)
    }

    fn rate_since(&self, previous: &Self) -> Option<(u64, i64)> {
        let window = self.time.millis() - previous.time.millis();
        let used = self.cpu_nanoseconds?.checked_sub(previous.cpu_nanoseconds?)?;
        (self.started == previous.started && WINDOW_MILLIS.contains(&window))
            .then(|| (used.saturating_mul(1000) / window.unsigned_abs(), window))
    }
}

/// The samples of one node.
#[derive(Debug, Default)]
pub(super) struct Samples {
    pub node: Option<Sample>,
    /// The containers of each pod. A container's sample is `None` if it is incomplete.
    pub pods: HashMap<PodReference, Vec<(String, Option<Sample>)>>,
}

impl Samples {
    pub(super) fn new(summary: Summary, previous: &Self) -> Self {
        let pods = summary.pods.into_iter().flatten().map(|pod| {
            let before = previous.pods.get(&pod.pod_ref).map(Vec::as_slice).unwrap_or_default();
            let containers = pod.containers.into_iter().flatten().map(|container| {
                let before = before.iter().find(|(name, _)| *name == container.name).and_then(|(_, sample)| sample.as_ref());
                (container.name.clone(), Sample::new(container, before))
            });
            (pod.pod_ref, containers.collect())
        });
        Self { node: Sample::new(summary.node, previous.node.as_ref()), pods: pods.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_rate_comes_from_two_samples_of_one_run_or_else_from_the_kubelet() {
        let sample = |started: &str, second: i64, used: u64, previous: Option<&Sample>| {
            let cpu = json!({"time": Timestamp::from_seconds(second).rfc3339(), "usageNanoCores": 7, "usageCoreNanoSeconds": used});
            Sample::new(from_value(json!({"startTime": started, "cpu": cpu, "memory": {"workingSetBytes": 1}})).unwrap(), previous).unwrap()
        };
        let first = sample("a", 100, 1000, None);
        assert_eq!(first.nano_cores, Some(7));
        for (started, second, used, expected) in [
            ("a", 120, 3000, (100, 20_000)),
            ("restarted", 120, 3000, (7, KUBELET_WINDOW_MILLIS)),
            ("a", 120, 999, (7, KUBELET_WINDOW_MILLIS)),
            ("a", 100, 3000, (7, KUBELET_WINDOW_MILLIS)),
            ("a", 9000, 3000, (7, KUBELET_WINDOW_MILLIS)),
        ] {
            let next = sample(started, second, used, Some(&first));
            assert_eq!((next.nano_cores.unwrap(), next.window_millis), expected, "{started} {second} {used}");
        }
    }
}
