//! The inputs of a pod's plan and status: its state in the runtime, and the state that its worker keeps between syncs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::PodStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::backoff::BackoffEntry;
use super::resize::ResizeState;

/// The reason in the status of a container whose exit nobody has seen.
pub const STATUS_UNKNOWN: &str = "ContainerStatusUnknown";
/// The exit code of such a container: that of SIGKILL.
pub const UNKNOWN_EXIT_CODE: i32 = 137;

/// A pod sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// The runtime's id.
    pub id: String,
    /// Its number among the pod's sandboxes, from 0.
    pub attempt: u32,
    /// Whether the runtime reports it as ready.
    pub ready: bool,
    /// When it was created.
    pub created: Timestamp,
    /// The pod's addresses in it; empty for pods of the host network.
    pub addresses: Vec<String>,
}

/// The state of a container instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum State {
    /// Created, not started.
    #[default]
    Created,
    /// Running.
    Running {
        /// When it started.
        started: Timestamp,
    },
    /// Exited.
    Exited {
        /// When it started; the epoch when it never did.
        started: Timestamp,
        /// When it ended.
        finished: Timestamp,
        /// Its exit code.
        code: i32,
        /// The runtime's reason: Completed, Error, OOMKilled, StartError.
        reason: String,
        /// The termination message.
        message: String,
    },
    /// The runtime does not know whether it runs.
    Unknown,
}

/// One instance of a container. Each restart creates a new one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerInstance {
    /// The runtime's id.
    pub id: String,
    /// Name in the pod's specification.
    pub name: String,
    /// The sandbox it is in.
    pub sandbox: String,
    /// The restart count.
    pub attempt: u32,
    /// When it was created.
    pub created: Timestamp,
    /// Its state.
    pub state: State,
    /// The image's name.
    pub image: String,
    /// The image by its digest or id.
    pub image_ref: String,
    /// Hash of the specification it was made from.
    pub hash: String,
    /// Its log file.
    pub log_path: String,
    /// The identity of its first process, if the runtime reports it.
    pub user: Option<User>,
}

/// The identity of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user ID.
    pub uid: i64,
    /// The primary group.
    pub gid: i64,
    /// The supplemental groups.
    pub groups: Vec<i64>,
}

impl ContainerInstance {
    /// Whether it runs.
    pub fn running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    /// Whether it may still have processes. One that was never started has none, and stopping it changes nothing: it can only be removed.
    pub fn alive(&self) -> bool {
        matches!(self.state, State::Running { .. } | State::Unknown)
    }

    /// Whether it vanished from the runtime while it was running.
    pub fn is_lost(&self) -> bool {
        matches!(&self.state, State::Exited { reason, .. } if reason == STATUS_UNKNOWN)
    }

    /// Its exit code, once it has one.
    pub fn exit_code(&self) -> Option<i32> {
        match &self.state {
            State::Exited { code, .. } => Some(*code),
            _ => None,
        }
    }
}

/// A pod's sandboxes and containers in the runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// Newest first.
    pub sandboxes: Vec<Sandbox>,
    /// Newest first.
    pub containers: Vec<ContainerInstance>,
}

impl Observed {
    /// The newest sandbox.
    pub fn sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first()
    }

    /// The newest container of a name.
    pub fn latest(&self, name: &str) -> Option<&ContainerInstance> {
        self.containers.iter().find(|container| container.name == name)
    }

    /// The newest container of a name in a sandbox.
    pub fn latest_in(&self, name: &str, sandbox: &str) -> Option<&ContainerInstance> {
        self.containers.iter().find(|container| container.name == name && container.sandbox == sandbox)
    }

    /// Whether the newest container of a name runs.
    pub fn is_running(&self, name: &str) -> bool {
        self.latest(name).is_some_and(ContainerInstance::running)
    }

    /// The pod's addresses.
    pub fn addresses(&self) -> &[String] {
        self.sandbox().filter(|sandbox| sandbox.ready).map(|sandbox| sandbox.addresses.as_slice()).unwrap_or_default()
    }

    /// Sorts newest first. The attempt decides, since the clock may have jumped between two attempts.
    pub fn sort(&mut self) {
        self.sandboxes.sort_by_key(|one| Reverse((one.attempt, one.created)));
        self.containers.sort_by_key(|one| Reverse((one.attempt, one.created)));
    }
}

/// The results of a container's probes. Each is `None` until a threshold is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResults {
    /// The startup probe.
    pub startup: Option<bool>,
    /// The readiness probe.
    pub readiness: Option<bool>,
    /// The liveness probe.
    pub liveness: Option<bool>,
}

/// A reason and a message, as a status shows them for a waiting container or a failed pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// Upstream's reason, such as ErrImagePull.
    pub reason: String,
    /// The details.
    pub message: String,
}

/// A failed attempt, and when to retry it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// What the status shows until the retry.
    pub waiting: Waiting,
    /// When to try again.
    pub retry_at: Timestamp,
}

/// Why the kubelet stops a pod that was not deleted. The pod ends as Failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    /// The status reason, such as `Evicted`.
    pub reason: String,
    /// The status message.
    pub message: String,
    /// The longest grace period, if the pod's own is not to apply.
    pub max_grace_period: Option<Duration>,
    /// Whether the pod gets the condition DisruptionTarget, with the reason TerminationByKubelet.
    pub is_disruption: bool,
}

impl Termination {
    /// A termination that the pod itself is the cause of, with its own grace period.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into(), max_grace_period: None, is_disruption: false }
    }

    /// Adds a request to `current`. The first reason stays, and the shortest grace period applies.
    pub fn merge_into(self, current: &mut Option<Self>) {
        match current {
            Some(first) => first.max_grace_period = first.max_grace_period.into_iter().chain(self.max_grace_period).min(),
            None => *current = Some(self),
        }
    }

    /// Whether the pod's containers and logs are removed at once, and not only when it is deleted.
    pub fn is_eviction(&self) -> bool {
        self.reason == "Evicted"
    }
}

/// The state that a pod worker keeps between syncs. The fields that are serialized also outlive a restart of the agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SyncState {
    /// When the kubelet first saw the pod.
    pub start_time: Option<Time>,
    /// Restart back-off by container name.
    pub restart_backoff: BTreeMap<String, BackoffEntry>,
    /// Probe results by container id.
    pub probes: BTreeMap<String, ProbeResults>,
    /// The IDs of containers that were killed in order to be restarted, whatever their exit code.
    pub killed: BTreeSet<String>,
    /// The IDs of containers from before the last `RestartAllContainers`. They count only for the status and the logs.
    pub superseded: BTreeSet<String>,
    /// The resources that are in force.
    pub resize: ResizeState,
    /// Set if the kubelet terminates the pod although it was not deleted.
    pub termination: Option<Termination>,
    /// No container will start again, whatever the exit codes of those that are still to be stopped.
    pub completed: bool,
    /// The status of the finished pod, whose containers may be removed before the API has it.
    pub final_status: Option<PodStatus>,
    /// Image pull back-off by container name.
    #[serde(skip)]
    pub pulls: BTreeMap<String, super::image::FailedPull>,
    /// Containers that could not be started, by name.
    #[serde(skip)]
    pub failures: BTreeMap<String, Failure>,
    /// The last failure to create the sandbox or the volumes.
    #[serde(skip)]
    pub sandbox_failure: Option<Failure>,
    /// The IDs of containers whose postStart hook is running.
    #[serde(skip)]
    pub post_start_running: BTreeSet<String>,
    /// The IDs of containers whose postStart hook has succeeded.
    #[serde(skip)]
    pub post_start_done: BTreeSet<String>,
    /// The IDs of sandboxes that the worker has stopped. A sandbox that died looks the same in CRI, but still holds its address and host ports.
    #[serde(skip)]
    pub stopped_sandboxes: BTreeSet<String>,
    /// When the pod's termination started.
    #[serde(skip)]
    pub terminating_since: Option<Timestamp>,
    /// The volumes of the finished pod have been torn down.
    #[serde(skip)]
    pub volumes_torn_down: bool,
    /// The pod no longer exists in the API.
    #[serde(skip)]
    pub removed_from_api: bool,
    /// The node's pod CIDR, if it is known.
    #[serde(skip)]
    pub pod_cidr: Option<IpNet>,
}

impl SyncState {
    /// Drops the state of containers and sandboxes that no longer exist.
    pub fn retain(&mut self, observed: &Observed) {
        let exists = |id: &String| observed.containers.iter().any(|instance| instance.id == *id);
        self.probes.retain(|id, _| exists(id));
        for ids in [&mut self.post_start_done, &mut self.killed, &mut self.superseded] {
            ids.retain(exists);
        }
        self.stopped_sandboxes.retain(|id| observed.sandboxes.iter().any(|sandbox| sandbox.id == *id));
    }
}
