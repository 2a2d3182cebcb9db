//! `/metrics/probes`: the results and durations of the containers' probes.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::operations::DEFAULT_BUCKETS;
use crate::pod::spec;

type Labels = Vec<(&'static str, String)>;

/// The series of one probe. They are kept at hand, so that recording a result builds no labels.
struct Probe {
    container: String,
    kind: &'static str,
    labels: Labels,
    /// Failures, then successes.
    results: [Counter; 2],
    duration: Histogram,
}

struct Probes {
    by_pod_uid: HashMap<String, Vec<Probe>>,
    results: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
}

static PROBES: LazyLock<Mutex<Probes>> = LazyLock::new(|| {
    let durations: Family<Labels, Histogram> = Family::new_with_constructor(|| Histogram::new(DEFAULT_BUCKETS));
    Mutex::new(Probes { by_pod_uid: HashMap::new(), results: Family::default(), durations })
});

fn result_labels(labels: &Labels, pod_uid: &str) -> [Labels; 2] {
    ["failed", "successful"].map(|result| [&labels[..], &[("pod_uid", pod_uid.to_owned()), ("result", result.to_owned())]].concat())
}

pub(super) fn record(pod: &Pod, container: &str, kind: &'static str, succeeded: bool, duration: Duration) {
    let (probes, uid) = (&mut *PROBES.lock(), spec::uid(pod));
    let count = |probe: &Probe| {
        probe.results[usize::from(succeeded)].inc();
        if succeeded {
            probe.duration.observe(duration.as_secs_f64());
        }
    };
    if let Some(probe) = probes.by_pod_uid.get(uid).into_iter().flatten().find(|probe| probe.kind == kind && probe.container == container) {
        return count(probe);
    }
    let labels = [("container", container), ("namespace", spec::namespace(pod)), ("pod", spec::name(pod)), ("probe_type", kind)];
    let labels: Labels = labels.map(|(name, value)| (name, value.to_owned())).into();
    let results = result_labels(&labels, uid).map(|labels| probes.results.get_or_create_owned(&labels));
    let probe = Probe { container: container.to_owned(), kind, results, duration: probes.durations.get_or_create_owned(&labels), labels };
    count(&probe);
    probes.by_pod_uid.entry(uid.to_owned()).or_default().push(probe);
}

/// Drops the series of the pods whose UIDs are not to be kept.
pub(crate) fn retain(is_kept: impl Fn(&str) -> bool) {
    let probes = &mut *PROBES.lock();
    for (uid, removed) in probes.by_pod_uid.extract_if(|uid, _| !is_kept(uid)).collect::<Vec<_>>() {
        for Probe { labels, .. } in removed {
            for labels in result_labels(&labels, &uid) {
                probes.results.remove(&labels);
            }
            // Durations have no UID among their labels, so a new pod of the same name continues them.
            if probes.by_pod_uid.values().flatten().all(|other| other.labels != labels) {
                probes.durations.remove(&labels);
            }
        }
    }
}

/// The response.
pub fn encode() -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    registry.register("prober_probe", "Probes by result", PROBES.lock().results.clone());
    registry.register("prober_probe_duration_seconds", "Time that successful probes took", PROBES.lock().durations.clone());
    let mut process = Registry::default();
    tricorn_metrics::register_process_metrics(&mut process);
    // The other process metrics would be counted twice, since `/metrics` has them too.
    let process = tricorn_metrics::encode(&process)?;
    let start_time: String = process.split_inclusive('\n').filter(|line| line.contains("process_start_time_seconds")).collect();
    Ok(tricorn_metrics::encode(&registry)? + &start_time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{self, Event};

    #[test]
    fn a_removed_pods_series_go_but_not_those_of_its_replacement() {
        for (uid, succeeded) in [("probed-1", true), ("probed-2", true), ("probed-2", false), ("probed-2", false)] {
            let pod = serde_json::from_value(serde_json::json!({"metadata": {"name": "probed", "uid": uid}})).unwrap();
            metrics::record(Event::Probe(&pod, "c", "Liveness", succeeded, Duration::ZERO));
        }
        metrics::record(Event::PodRemoved("probed-1"));
        let (text, labels) = (encode().unwrap(), r#"container="c",namespace="default",pod="probed",probe_type="Liveness""#);
        assert!(text.contains(&format!("prober_probe_total{{{labels},pod_uid=\"probed-2\",result=\"failed\"}} 2\n")), "{text}");
        assert!(text.contains(&format!("prober_probe_duration_seconds_count{{{labels}}} 2\n")) && !text.contains("probed-1"), "{text}");
        metrics::record(Event::PodRemoved("probed-2"));
        assert!(!encode().unwrap().contains("\"probed\""));
    }
}
