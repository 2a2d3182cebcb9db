//! The inputs of a pod's plan and status: its state in the runtime, and the state that its worker keeps between syncs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;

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

    /// The container of this name before the newest.
    pub fn previous(&self, name: &str) -> Option<&ContainerInstance> {
        self.containers.iter().filter(|container| container.name == name).nth(1)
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

/// The state that a pod worker keeps between syncs.
#[derive(Debug, Clone, Default)]
pub struct SyncState {
    /// Restart back-off by container name.
    pub restart_backoff: BTreeMap<String, super::backoff::BackoffEntry>,
    /// Image pull back-off by container name.
    pub pulls: BTreeMap<String, super::image::FailedPull>,
    /// Containers that could not be started, by name.
    pub failures: BTreeMap<String, Failure>,
    /// The last failure to create the sandbox or the volumes.
    pub sandbox_failure: Option<Failure>,
    /// Probe results by container id.
    pub probes: BTreeMap<String, ProbeResults>,
    /// The IDs of containers whose postStart hook is running.
    pub post_start_running: std::collections::BTreeSet<String>,
    /// The IDs of sandboxes that the worker has stopped. A sandbox that died looks the same in CRI, but still holds its address and host ports.
    pub stopped_sandboxes: std::collections::BTreeSet<String>,
    /// When the pod's termination started.
    pub terminating_since: Option<Timestamp>,
    /// The IDs of containers whose postStart hook has succeeded.
    pub post_start_done: std::collections::BTreeSet<String>,
    /// The IDs of containers that the worker has killed.
    pub killed: std::collections::BTreeSet<String>,
    /// Set if the kubelet terminates the pod although it was not deleted: the reason and message for its status.
    pub termination: Option<Waiting>,
    /// The volumes of the finished pod have been torn down.
    pub volumes_torn_down: bool,
    /// The pod no longer exists in the API.
    pub removed_from_api: bool,
    /// The node's pod CIDR, if it is known.
    pub pod_cidr: Option<IpNet>,
}
