//! The kubelet's metrics, under upstream's names. Events are counted as they happen. All else is measured when a client asks.

mod api_client;
pub mod cadvisor;
mod exposition;
pub mod kubelet;
mod operations;
pub mod probes;
pub mod resource;

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

pub use api_client::measured_client;
pub use operations::record;

/// Something that is counted or timed.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A pod's containers all run for the first time, this long after the kubelet saw it.
    PodStarted(Duration),
    /// A sync of a pod worker: `create`, `update`, `sync` or `kill`.
    PodSync(&'static str, Duration),
    /// A probe of a container: its type (`Liveness`, `Readiness` or `Startup`), and whether it succeeded.
    Probe(&'a Pod, &'a str, &'static str, bool, Duration),
    /// A pod has left the node, and its series with it.
    PodRemoved(&'a str),
    /// A relist of the runtime's containers.
    Relist(Duration),
    /// A CRI call by upstream's `operation_type`, and whether it succeeded.
    RuntimeOperation(&'static str, bool, Duration),
    /// A cgroup operation: `create`, `update` or `destroy`.
    CgroupOperation(&'static str, Duration),
    /// A volume operation: the plugin, upstream's `operation_name`, and whether it succeeded.
    StorageOperation(&'a str, &'static str, bool, Duration),
    /// Admission rejected a pod for this reason.
    AdmissionRejected(&'a str),
    /// A container's status became terminated: its type (`container`, `init_container` or `ephemeral_container`), exit code and reason.
    ContainerTerminated(&'static str, i32, &'a str),
    /// An attempt to create a sandbox for the pod, and whether it succeeded.
    SandboxStarted(&'a Pod, bool),
    /// A pod was evicted because of this signal.
    Evicted(&'static str),
}
