//! Columns of Pods.

use serde_json::{Value, json};
use tricorn_meta::json::{flag, get, int, list, text};
use tricorn_meta::{Timestamp, time};

use super::cell::{Cell, Column, NONE, col, wide};

pub(super) const POD: &[Column] = &[
    col("Name", Cell::Name),
    col("Ready", Cell::Computed(|pod, _| Summary::of(pod).ready_text())),
    col("Status", Cell::Computed(|pod, _| Summary::of(pod).status)),
    col("Restarts", Cell::Computed(|pod, now| Summary::of(pod).restarts_text(now))),
    col("Age", Cell::Age),
    wide("IP", Cell::Computed(|pod, _| ip(pod))),
    wide("Node", Cell::Text("spec.nodeName")),
    wide("Nominated Node", Cell::Text("status.nominatedNodeName")),
    wide("Readiness Gates", Cell::Computed(|pod, _| readiness_gates(pod))),
];

/// The row condition of a terminated pod, which lets clients hide the row.
pub(super) fn completed_condition(pod: &Value) -> Option<Value> {
    let (phase, how) = match text(pod, "status.phase") {
        "Succeeded" => ("Succeeded", "All containers of the pod exited successfully."),
        "Failed" => ("Failed", "The pod has failed."),
        _ => return None,
    };
    Some(json!({"type": "Completed", "status": "True", "reason": phase, "message": how}))
}

/// The aggregated state of a pod's containers.
struct Summary {
    ready: usize,
    total: usize,
    status: String,
    restarts: i64,
    last_restart: Option<Timestamp>,
}

impl Summary {
    fn of(pod: &Value) -> Self {
        let sidecar =
            |name: &str| list(pod, "spec.initContainers").iter().any(|c| text(c, "name") == name && text(c, "restartPolicy") == "Always");
        let sidecars = list(pod, "spec.initContainers").iter().filter(|c| text(c, "restartPolicy") == "Always").count();
        let reason = [text(pod, "status.reason"), text(pod, "status.phase")].into_iter().find(|r| !r.is_empty()).unwrap_or_default();
        let total = list(pod, "spec.containers").len() + sidecars;
        let mut summary = Self { ready: 0, total, status: reason.to_owned(), restarts: 0, last_restart: None };
        if list(pod, "status.conditions").iter().any(|c| text(c, "type") == "PodScheduled" && text(c, "reason") == "SchedulingGated") {
            summary.status = "SchedulingGated".to_owned();
        }
        let blocking_init = summary.init_containers(pod, &sidecar);
        if blocking_init.is_none() || condition(pod, "Initialized") {
            summary.restarts = 0;
            summary.last_restart = None;
            // Init containers after the blocking one have not started.
            let seen = blocking_init.map_or(usize::MAX, |at| at + 1);
            let sidecar_statuses = list(pod, "status.initContainerStatuses").iter().take(seen).filter(|s| sidecar(text(s, "name")));
            sidecar_statuses.for_each(|s| summary.count_restarts(s));
            summary.containers(pod);
        }
        if get(pod, "metadata.deletionTimestamp").is_some_and(|t| !t.is_null()) {
            if text(pod, "status.reason") == "NodeLost" {
                summary.status = "Unknown".to_owned();
            } else if !matches!(text(pod, "status.phase"), "Succeeded" | "Failed") {
                summary.status = "Terminating".to_owned();
            }
        }
        summary
    }

    fn count_restarts(&mut self, status: &Value) {
        self.restarts += int(status, "restartCount").unwrap_or(0);
        let ended = Timestamp::parse(text(status, "lastState.terminated.finishedAt"));
        self.last_restart = self.last_restart.max(ended);
    }

    /// Adds the init containers to the summary. Returns the index of the one that the pod is waiting for.
    fn init_containers(&mut self, pod: &Value, sidecar: &impl Fn(&str) -> bool) -> Option<usize> {
        for (i, status) in list(pod, "status.initContainerStatuses").iter().enumerate() {
            self.count_restarts(status);
            let (ended, waiting) = (get(status, "state.terminated"), text(status, "state.waiting.reason"));
            match ended {
                Some(end) if int(end, "exitCode").unwrap_or(0) == 0 => continue,
                _ if sidecar(text(status, "name")) && flag(status, "started") => {
                    self.ready += usize::from(flag(status, "ready"));
                    continue;
                }
                Some(end) => self.status = format!("Init:{}", termination_reason(end)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => self.status = format!("Init:{waiting}"),
                None => self.status = format!("Init:{i}/{}", list(pod, "spec.initContainers").len()),
            }
            return Some(i);
        }
        None
    }

    fn containers(&mut self, pod: &Value) {
        let (mut running, mut failure) = (false, None);
        for status in list(pod, "status.containerStatuses").iter().rev() {
            self.count_restarts(status);
            let (waiting, ended) = (text(status, "state.waiting.reason"), get(status, "state.terminated"));
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.status);
            } else if let Some(end) = ended {
                self.status = termination_reason(end);
                if int(end, "exitCode").unwrap_or(0) != 0 {
                    failure = Some(self.status.clone());
                }
            } else if flag(status, "ready") && get(status, "state.running").is_some() {
                running = true;
                self.ready += 1;
            }
        }
        // The first container sets the status. `Completed` is overridden if other containers are running or have failed.
        if self.status == "Completed" {
            self.status = match failure {
                _ if running && condition(pod, "Ready") => "Running".to_owned(),
                Some(failure) => failure,
                None if running => "NotReady".to_owned(),
                None => return,
            };
        }
    }

    fn ready_text(&self) -> String {
        format!("{}/{}", self.ready, self.total)
    }

    fn restarts_text(&self, now: Timestamp) -> String {
        match self.last_restart {
            Some(last) if self.restarts > 0 => format!("{} ({} ago)", self.restarts, time::human_duration(now.seconds_since(last))),
            _ => self.restarts.to_string(),
        }
    }
}

/// The termination reason of a container, or else its signal or exit code.
fn termination_reason(end: &Value) -> String {
    let (reason, signal) = (text(end, "reason"), int(end, "signal").unwrap_or(0));
    match (reason, signal) {
        ("", 0) => format!("ExitCode:{}", int(end, "exitCode").unwrap_or(0)),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

fn condition(pod: &Value, kind: &str) -> bool {
    list(pod, "status.conditions").iter().any(|c| text(c, "type") == kind && text(c, "status") == "True")
}

fn ip(pod: &Value) -> String {
    let first = text(pod, "status.podIPs.0.ip");
    let ip = if first.is_empty() { text(pod, "status.podIP") } else { first };
    if ip.is_empty() { NONE.to_owned() } else { ip.to_owned() }
}

fn readiness_gates(pod: &Value) -> String {
    let gates = list(pod, "spec.readinessGates");
    if gates.is_empty() {
        return NONE.to_owned();
    }
    let open = gates.iter().filter(|g| condition(pod, text(g, "conditionType"))).count();
    format!("{open}/{}", gates.len())
}
