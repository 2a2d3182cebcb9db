//! One pod on the node. Its `worker` repeats a sync: `observe` the runtime, `plan` the next actions, report the `status`, and `execute`.

pub mod admission;
pub mod backoff;
pub mod container;
pub mod dns;
pub mod env;
pub mod execute;
pub mod image;
pub mod observe;
pub mod observed;
pub mod phase;
pub mod plan;
pub mod resize;
pub mod resolv_conf;
pub mod resources;
pub mod security;
pub mod size_limit;
pub mod spec;
pub mod start;
pub mod status;
mod termination_message;
pub mod user_namespace;
pub mod worker;

/// The labels and annotations by which the kubelet identifies its pods in the runtime. They have upstream's names.
pub mod labels {
    /// Pod name.
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    /// Pod namespace.
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    /// Pod UID.
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    /// Container name.
    pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// Hash of the container's specification.
    pub const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
    /// How often the container was restarted.
    pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    /// Path of the termination message in the container.
    pub const TERMINATION_PATH: &str = "io.kubernetes.container.terminationMessagePath";
    /// The container's `terminationMessagePolicy`.
    pub const TERMINATION_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
    /// Grace period of the pod, for tools that read it there.
    pub const GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
}
