//! Decides what a kubelet does next for a pod, and builds the status that it reports.

use std::net::Ipv4Addr;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::{FAIL_ANNOTATION, RUN_SECONDS_ANNOTATION};
use crate::cluster::wire::Pod;

/// What to do for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Report that it is Running and Ready.
    Start,
    /// Report its final phase after a delay.
    Finish { after: Duration, fails: bool },
    /// Delete it without a grace period.
    Delete,
}

/// The next step for a bound pod, if there is one.
pub(super) fn next_step(pod: &Pod, now: Timestamp) -> Option<Step> {
    let (is_terminating, runs_forever) = (pod.metadata.deletion_timestamp.is_some(), pod.spec.restart_policy == "Always");
    if pod.has_finished() {
        // With a grace period of 0, only finalizers keep the pod.
        return (is_terminating && pod.metadata.deletion_grace_period_seconds != Some(0)).then_some(Step::Delete);
    }
    if is_terminating {
        // A server exits cleanly on SIGTERM. A task that is interrupted has failed.
        return Some(Step::Finish { after: Duration::ZERO, fails: !runs_forever });
    }
    if pod.status.phase != "Running" || !pod.is_ready() {
        return Some(Step::Start);
    }
    if runs_forever {
        return None;
    }
    let annotation = |name: &str| pod.metadata.annotations.get(name);
    let run_seconds: u32 = annotation(RUN_SECONDS_ANNOTATION).and_then(|seconds| seconds.parse().ok()).unwrap_or(0);
    let seconds_left = start_time(pod, now).as_second() + i64::from(run_seconds) - now.as_second();
    let fails = annotation(FAIL_ANNOTATION).is_some_and(|value| value == "true");
    Some(Step::Finish { after: Duration::from_secs(seconds_left.try_into().unwrap_or(0)), fails })
}

fn start_time(pod: &Pod, now: Timestamp) -> Timestamp {
    pod.status.start_time.as_ref().and_then(|time| Timestamp::from_second(time.seconds).ok()).unwrap_or(now)
}

/// The status of a running pod. It gets `free_address` unless it has an address.
pub(super) fn running(pod: &Pod, host: Ipv4Addr, free_address: Ipv4Addr, now: Timestamp) -> Value {
    let started = Time(start_time(pod, now));
    let address = pod.status.pod_ip.parse().unwrap_or(free_address);
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": Time(now)}));
    json!({
        "phase": "Running", "conditions": conditions, "startTime": started,
        "hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}],
        "containerStatuses": containers(pod, true, &json!({"running": {"startedAt": started}})),
    })
}

/// The changes to the status of a pod whose containers have exited.
pub(super) fn finished(pod: &Pod, fails: bool, now: Timestamp) -> Value {
    let (phase, pod_reason, reason) = if fails { ("Failed", "PodFailed", "Error") } else { ("Succeeded", "PodCompleted", "Completed") };
    let conditions = ["PodReadyToStartContainers", "Ready", "ContainersReady"]
        .map(|kind| json!({"type": kind, "status": "False", "reason": pod_reason, "lastTransitionTime": Time(now)}));
    let exit = json!({"exitCode": u8::from(fails), "reason": reason, "startedAt": Time(start_time(pod, now)), "finishedAt": Time(now)});
    json!({"phase": phase, "conditions": conditions, "containerStatuses": containers(pod, false, &json!({"terminated": exit}))})
}

fn containers(pod: &Pod, is_running: bool, state: &Value) -> Value {
    let id = pod.metadata.uid.replace('-', "");
    Value::from_iter(pod.spec.containers.iter().enumerate().map(|(number, container)| {
        json!({
            "name": container.name, "image": container.image, "imageID": format!("{}@sha256:{:064x}", container.image, 1),
            "containerID": format!("containerd://{id}{number:032x}"),
            "ready": is_running, "started": is_running, "restartCount": 0, "state": state,
        })
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cluster::wire::test_pod;

    const START: Timestamp = Timestamp::constant(1_000, 0);

    fn step(restart_policy: &str, metadata: &Value, status: &Value) -> Option<Step> {
        let pod = test_pod(json!({"metadata": metadata, "spec": {"restartPolicy": restart_policy}, "status": status}));
        next_step(&pod, Timestamp::from_second(1_002).unwrap())
    }

    fn ready() -> Value {
        running(&Pod::default(), Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST, START)
    }

    #[test]
    fn a_server_is_started_until_it_is_ready() {
        assert_eq!(step("Always", &json!({}), &json!({"phase": "Pending"})), Some(Step::Start));
        assert_eq!(step("Always", &json!({}), &json!({"phase": "Running"})), Some(Step::Start));
        assert_eq!(step("Always", &json!({}), &ready()), None);
    }

    #[test]
    fn a_task_finishes_as_its_annotations_say() {
        assert_eq!(step("Never", &json!({}), &ready()), Some(Step::Finish { after: Duration::ZERO, fails: false }));
        let annotated = json!({"annotations": {FAIL_ANNOTATION: "true", RUN_SECONDS_ANNOTATION: "5"}});
        assert_eq!(step("Never", &annotated, &ready()), Some(Step::Finish { after: Duration::from_secs(3), fails: true }));
        assert_eq!(step("Never", &annotated, &finished(&Pod::default(), true, START)), None);
    }

    #[test]
    fn a_terminating_pod_finishes_and_is_deleted_once() {
        let terminating = |grace| json!({"deletionTimestamp": Time(START), "deletionGracePeriodSeconds": grace});
        assert_eq!(step("Always", &terminating(30), &ready()), Some(Step::Finish { after: Duration::ZERO, fails: false }));
        assert_eq!(step("Never", &terminating(30), &ready()), Some(Step::Finish { after: Duration::ZERO, fails: true }));
        let done = finished(&Pod::default(), false, START);
        assert_eq!(step("Always", &terminating(30), &done), Some(Step::Delete));
        assert_eq!(step("Always", &terminating(0), &done), None);
    }
}
