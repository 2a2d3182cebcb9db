//! Computes the replicas that bring one metric to its target. All values are in thousandths.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::pod_resources::{is_sidecar, pod_requests, scaled};

use crate::framework::pods;

/// For this long after a pod's start, its CPU counts only if it was measured while the pod was ready.
const CPU_INITIALIZATION: Duration = Duration::from_mins(5);
/// A pod that has been unready since this soon after its start has never been ready.
const INITIAL_READINESS_DELAY: Duration = Duration::from_secs(30);

/// The value of a metric for one pod.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) value: i64,
    /// For CPU, the start of the interval that the value is the average of.
    pub(super) cpu_since: Option<Timestamp>,
}

/// What the pods' average should be.
#[derive(Clone, Copy, Debug)]
pub(super) enum PodTarget<'a> {
    Average(i64),
    /// A percentage of the requests of the pod, or of one container.
    Utilization {
        percent: i32,
        resource: &'a str,
        container: Option<&'a str>,
    },
}

/// The replicas for one metric, and the metric's current value.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The average over the pods, or the whole value if the target is one.
    pub(super) value: i64,
    pub(super) utilization: Option<i32>,
}

/// The target of an autoscaler at one time.
pub(super) struct Workload<'a> {
    pub(super) pods: &'a [Arc<Pod>],
    /// The scale's `spec.replicas`.
    pub(super) replicas: i32,
    /// The scale's `status.replicas`.
    pub(super) existing_replicas: i32,
    /// How far below and above 1 the ratio of value to target may be without a change.
    pub(super) tolerance: (f64, f64),
    pub(super) now: Timestamp,
}

/// A pod's value, and its request if the target is a utilization.
type Usage = (i64, i64);

impl Workload<'_> {
    fn tolerates(&self, ratio: f64) -> bool {
        (1.0 - self.tolerance.0..=1.0 + self.tolerance.1).contains(&ratio)
    }

    fn check_pods(&self) -> Result<(), String> {
        (!self.pods.is_empty()).ok_or_else(|| "no pods returned by selector while calculating replica count".to_owned())
    }

    /// For a metric that each pod has. Pods that are unready or have no sample can only make the change smaller.
    pub(super) fn for_pods(&self, samples: &HashMap<String, Sample>, target: PodTarget<'_>) -> Result<Proposal, String> {
        self.check_pods()?;
        let (mut counted, mut unready, mut missing) = (Vec::new(), Vec::new(), Vec::new());
        for pod in self.pods.iter().filter(|pod| !pods::is_deleting(pod) && pods::phase(pod) != "Failed") {
            let request = match target {
                PodTarget::Average(_) => 0,
                PodTarget::Utilization { resource, container, .. } => request(pod, resource, container)?,
            };
            match samples.get(pods::name(pod)) {
                _ if pods::phase(pod) == "Pending" => unready.push(request),
                None => missing.push(request),
                Some(sample) if sample.cpu_since.is_some_and(|since| is_starting(pod, since, self.now)) => unready.push(request),
                Some(sample) => counted.push((sample.value, request)),
            }
        }
        if counted.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
        }
        let (ratio, current) = measure(&counted, target)?;
        let measured = counted.len();
        if ratio > 1.0 {
            counted.extend(missing.iter().chain(&unready).map(|request| (0, *request)));
        } else if ratio < 1.0 {
            counted.extend(missing.iter().map(|request| match target {
                PodTarget::Average(value) => (value, *request),
                PodTarget::Utilization { percent, .. } => (request.saturating_mul(percent.max(100).into()) / 100, *request),
            }));
        }
        let (cautious, _) = measure(&counted, target)?;
        let replicas = round_up(cautious * counted.len() as f64);
        let is_reversed =
            (ratio > 1.0) != (cautious > 1.0) || if ratio > 1.0 { replicas < self.replicas } else { replicas > self.replicas };
        let stays = self.tolerates(cautious) || (counted.len() > measured && is_reversed);
        Ok(Proposal { replicas: if stays { self.replicas } else { replicas }, ..current })
    }

    /// For a single value that is inversely proportional to the number of ready pods.
    pub(super) fn for_value(&self, value: i64, target: i64) -> Result<Proposal, String> {
        let ratio = value as f64 / target as f64;
        if self.replicas == 0 {
            return Ok(Proposal { replicas: round_up(ratio), value, utilization: None });
        }
        if self.tolerates(ratio) {
            return Ok(Proposal { replicas: self.replicas, value, utilization: None });
        }
        self.check_pods()?;
        let ready = self.pods.iter().filter(|pod| pods::phase(pod) == "Running" && pods::is_ready(pod)).count();
        Ok(Proposal { replicas: round_up(ratio * ready as f64), value, utilization: None })
    }

    /// For a single value of which each replica takes `target`.
    pub(super) fn for_shared_value(&self, value: i64, target: i64) -> Proposal {
        let (needed, existing) = (value as f64 / target as f64, f64::from(self.existing_replicas));
        let replicas = if self.tolerates(needed / existing) { self.existing_replicas } else { round_up(needed) };
        Proposal { replicas, value: (value as f64 / existing.max(1.0)).ceil() as i64, utilization: None }
    }
}

fn round_up(replicas: f64) -> i32 {
    (replicas.ceil() as i32).max(0)
}

/// The ratio of the pods' average to the target, and that average.
fn measure(usages: &[Usage], target: PodTarget<'_>) -> Result<(f64, Proposal), String> {
    let (values, requests) = usages.iter().fold((0_i128, 0_i128), |sum, one| (sum.0 + i128::from(one.0), sum.1 + i128::from(one.1)));
    let value = i64::try_from(values / usages.len().max(1) as i128).unwrap_or(i64::MAX);
    match target {
        PodTarget::Average(target) => Ok((value as f64 / target as f64, Proposal { value, ..Proposal::default() })),
        PodTarget::Utilization { resource, .. } if requests == 0 => Err(format!("the pods request no {resource}")),
        PodTarget::Utilization { percent, .. } => {
            let utilization = i32::try_from(values * 100 / requests).unwrap_or(i32::MAX);
            Ok((f64::from(utilization) / f64::from(percent), Proposal { value, utilization: Some(utilization), ..Proposal::default() }))
        }
    }
}

/// Whether the CPU that was measured from `since` on may be that of the pod's startup.
fn is_starting(pod: &Pod, since: Timestamp, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(started), Some(ready)) = (started, pods::condition(pod, "Ready")) else { return true };
    let changed = ready.last_transition_time.as_ref().unwrap_or(started).0;
    let is_soon = |time: Timestamp, limit: Duration| started.0.checked_add(limit).is_ok_and(|end| time < end);
    if is_soon(now, CPU_INITIALIZATION) {
        ready.status == "False" || since < changed
    } else {
        ready.status == "False" && is_soon(changed, INITIAL_READINESS_DELAY)
    }
}

/// The request of one container, or else the pod-level request, or else the sum over containers and sidecars.
fn request(pod: &Pod, resource: &str, container: Option<&str>) -> Result<i64, String> {
    let (name, Some(spec)) = (pods::name(pod), &pod.spec) else { return Ok(0) };
    let pod_level = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if container.is_none() && pod_level.is_some_and(|requests| !requests.is_empty()) {
        let total = pod_requests(pod);
        let amount = match resource {
            "cpu" => total.milli_cpu,
            "memory" => total.memory.saturating_mul(1000),
            _ => 0,
        };
        return Some(amount).filter(|amount| *amount > 0).ok_or_else(|| format!("missing pod-level request for {resource} in Pod {name}"));
    }
    let running = spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(|init| is_sidecar(init)));
    let mut sum = None;
    for one in running.filter(|one| container.is_none_or(|wanted| wanted == one.name)) {
        let amount = one.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource));
        let amount = amount.ok_or_else(|| format!("missing request for {resource} in container {} of Pod {name}", one.name))?;
        sum = Some(scaled(amount, 1000).saturating_add(sum.unwrap_or(0)));
    }
    sum.ok_or_else(|| format!("container {} not found in Pod {name}", container.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const HALF: PodTarget<'static> = PodTarget::Utilization { percent: 50, resource: "cpu", container: None };

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    /// A pod that requests 1 CPU, at the time 1000.
    fn pod(name: &str, state: &str) -> Value {
        let (phase, started, ready, changed) = match state {
            "pending" => ("Pending", 990, "False", 990),
            "failed" => ("Failed", 0, "False", 500),
            "starting" => ("Running", 900, "False", 900),
            "just ready" => ("Running", 900, "True", 990),
            "never ready" => ("Running", 0, "False", 5),
            "overloaded" => ("Running", 0, "False", 900),
            _ => ("Running", 0, "True", 5),
        };
        json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}, "status": {
            "phase": phase, "startTime": at(started).to_string(),
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": at(changed).to_string()}],
        }})
    }

    fn workload(pods: &[Arc<Pod>], replicas: i32) -> Workload<'_> {
        Workload { pods, replicas, existing_replicas: replicas, tolerance: (0.1, 0.1), now: at(1000) }
    }

    fn propose(states: &[(&str, Option<i64>)], replicas: i32, target: PodTarget<'_>) -> Result<i32, String> {
        let (mut pods, mut samples) = (Vec::new(), HashMap::new());
        for (number, (state, value)) in states.iter().enumerate() {
            pods.push(Arc::new(from_value(pod(&number.to_string(), state)).unwrap()));
            samples.extend(value.map(|value| (number.to_string(), Sample { value, cpu_since: Some(at(985)) })));
        }
        workload(&pods, replicas).for_pods(&samples, target).map(|proposal| proposal.replicas)
    }

    #[test]
    fn unready_and_missing_pods_only_make_a_change_smaller() {
        let ready = |value| ("ready", Some(value));
        for (states, replicas, utilization, average) in [
            (vec![ready(1000), ready(500)], 2, 3, 3),
            (vec![ready(540), ready(540)], 2, 2, 2),
            (vec![ready(100), ready(100), ready(100)], 3, 1, 1),
            (vec![ready(100), ready(100), ready(100), ("ready", None)], 4, 3, 2),
            (vec![ready(700), ("ready", None)], 2, 2, 2),
            (vec![ready(2000), ("pending", None)], 2, 4, 4),
            (vec![ready(100), ("pending", None)], 2, 1, 1),
            (vec![ready(1000), ("failed", Some(9000))], 1, 2, 2),
            (vec![ready(600), ("starting", Some(9000))], 2, 2, 2),
            (vec![ready(600), ("just ready", Some(9000))], 2, 2, 2),
            (vec![ready(600), ("never ready", Some(9000))], 2, 2, 2),
            (vec![ready(600), ("overloaded", Some(1400))], 2, 4, 4),
            // During a rollout there are more pods than replicas.
            (vec![ready(100), ready(100), ready(100), ("ready", None)], 1, 1, 1),
        ] {
            let proposals = [HALF, PodTarget::Average(500)].map(|target| propose(&states, replicas, target));
            assert_eq!(proposals, [Ok(utilization), Ok(average)], "{states:?}");
        }
        assert!(propose(&[], 1, HALF).unwrap_err().contains("no pods returned"));
        assert!(propose(&[("starting", Some(1))], 1, HALF).unwrap_err().contains("did not receive metrics"));
    }

    #[test]
    fn requests_come_from_the_container_the_pod_or_all_running_containers() {
        let mut pod = pod("p", "ready");
        let sidecar = json!({"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": "200m"}}});
        pod["spec"]["initContainers"] = json!([{"name": "once"}, sidecar]);
        let of = |pod: &Value, resource, container| request(&from_value(pod.clone()).unwrap(), resource, container);
        assert_eq!([of(&pod, "cpu", None), of(&pod, "cpu", Some("s"))], [Ok(1200), Ok(200)]);
        assert_eq!(of(&pod, "memory", None).unwrap_err(), "missing request for memory in container c of Pod p");
        assert_eq!(of(&pod, "cpu", Some("once")).unwrap_err(), "container once not found in Pod p");
        pod["spec"]["resources"] = json!({"requests": {"cpu": "3"}});
        assert_eq!([of(&pod, "cpu", None), of(&pod, "cpu", Some("c"))], [Ok(3000), Ok(1000)]);
    }

    #[test]
    fn single_values_scale_with_the_ready_pods_or_are_shared() {
        let pods = ["ready", "ready", "pending"].map(|state| Arc::new(from_value::<Pod>(pod("p", state)).unwrap()));
        let workload = workload(&pods, 3);
        for (value, whole, shared) in [(105, 3, 2), (320, 7, 3), (0, 0, 0), (-500, 0, 0), (i64::MAX, i32::MAX, i32::MAX)] {
            let replicas = (workload.for_value(value, 100).unwrap().replicas, workload.for_shared_value(value, 100).replicas);
            assert_eq!(replicas, (whole, shared), "{value}");
        }
    }
}
