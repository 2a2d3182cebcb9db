//! The resource manager: what the node offers, what its pods hold, and the cgroups that enforce both.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use crate::cgroup::{self, Driver};
use crate::config::KubeletConfig;
use crate::context::{Context, Machine};
use crate::error::Result;
use crate::pod::observed::Waiting;
use crate::pod::resources as amounts;

/// What is set aside for processes outside pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub milli_cpu: i64,
    /// Memory.
    pub memory_bytes: i64,
    /// Ephemeral storage.
    pub storage_bytes: i64,
    /// Process IDs.
    pub pids: i64,
}

impl std::str::FromStr for Reserved {
    type Err = String;

    /// Parses `cpu=100m,memory=256Mi,ephemeral-storage=1Gi,pid=1000`.
    fn from_str(_text: &str) -> Result<Self, String> {
        Err("SKELETON".into())
    }
}

/// The settings of the resource manager.
#[derive(Debug, Clone, Default)]
pub struct ResourceConfig {
    /// For the operating system.
    pub system_reserved: Reserved,
    /// For the agent, the container runtime and a server.
    pub kube_reserved: Reserved,
    /// The most processes and threads of one pod.
    pub pod_max_pids: Option<u32>,
    /// The cgroup driver, if it is not to be detected.
    pub cgroup_driver: Option<Driver>,
}

/// The resources that a pod holds.
#[derive(Debug, Clone)]
pub struct Allocation {
    /// The pod, with the allocated requests and limits in its spec.
    pub pod: Arc<Pod>,
    /// Why a resize is not allocated: `Deferred` or `Infeasible`.
    pub pending: Option<Waiting>,
}

/// Admits pods by their requests, and keeps their cgroups.
#[derive(Debug)]
pub struct ResourceManager {
    root: String,
    machine: Machine,
}

impl ResourceManager {
    /// A manager that has not touched the host yet.
    pub fn new(config: &KubeletConfig, machine: Machine, _driver: Driver) -> Result<Self> {
        Ok(Self { root: config.cgroup_root(), machine })
    }

    /// Creates the cgroups of the node and of the QoS classes.
    pub async fn start(&self) -> Result<()> {
        cgroup::ensure(&self.root, cgroup::Limits::default())
    }

    /// The node's capacity, with huge pages and devices.
    pub fn capacity(&self) -> BTreeMap<String, Quantity> {
        BTreeMap::new() // SKELETON
    }

    /// The capacity less reservations and hard eviction thresholds.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        BTreeMap::new() // SKELETON
    }

    /// Records a pod that ran before the kubelet started. It is never rejected.
    pub fn restore(&self, _pod: &Arc<Pod>) {}

    /// Reserves a new pod's resources, host ports and devices, or says why it does not fit this node.
    pub async fn admit(&self, _context: &Context, _pod: &Arc<Pod>) -> Result<(), Waiting> {
        Ok(()) // SKELETON
    }

    /// Allocates a changed spec if it fits. A deferred pod's worker is woken when resources are released.
    pub fn allocate(&self, _context: &Context, pod: &Arc<Pod>) -> Allocation {
        Allocation { pod: pod.clone(), pending: None } // SKELETON
    }

    /// Frees what a pod held, once its containers have stopped for good.
    pub fn release(&self, _context: &Context, _pod_uid: &str) {}

    /// Creates the pod's cgroup, or sets its limits to those of `pod`.
    pub async fn ensure_pod_cgroup(&self, pod: &Pod) -> Result<()> {
        cgroup::ensure(&amounts::pod_cgroup(&self.root, pod), amounts::pod_limits(pod))
    }

    /// Sets the pod's cgroup to the larger of its current limits and those of `pod`, before its containers are resized.
    pub async fn grow_pod_cgroup(&self, _pod: &Pod) -> Result<()> {
        Ok(()) // SKELETON
    }

    /// Kills what is left in a pod's cgroup, and removes it.
    pub async fn remove_pod_cgroup(&self, uid: &str) {
        for class in [amounts::GUARANTEED, amounts::BURSTABLE, amounts::BEST_EFFORT] {
            cgroup::remove(&amounts::cgroup_in(&self.root, class, uid));
        }
    }

    /// The path of the cgroup of all pods, below a hierarchy's mount point.
    pub fn node_cgroup_path(&self) -> String {
        self.root.clone()
    }

    /// The path of a pod's cgroup, below a hierarchy's mount point.
    pub fn pod_cgroup_path(&self, pod: &Pod) -> String {
        amounts::pod_cgroup(&self.root, pod)
    }

    /// Sets a sandbox's cgroup parent, resources and overhead.
    pub fn configure_sandbox(&self, pod: &Pod, config: &mut cri::LinuxPodSandboxConfig) {
        config.cgroup_parent = self.pod_cgroup_path(pod);
    }

    /// A container's cgroup limits and OOM score.
    pub fn container_resources(&self, pod: &Pod, container: &Container) -> cri::LinuxContainerResources {
        amounts::container_resources(pod, container, self.machine.memory_bytes)
    }

    /// Adds the devices, mounts, variables and annotations that device plugins gave the container.
    pub async fn add_devices(&self, _pod: &Pod, _container: &Container, _config: &mut cri::ContainerConfig) -> Result<(), String> {
        Ok(()) // SKELETON
    }

    /// Sets `allocatedResourcesStatus`, the health of the container's devices.
    pub fn add_device_health(&self, _pod: &Pod, _status: &mut ContainerStatus) {}
}

/// Updates the QoS cgroups, removes orphaned pod cgroups and serves device plugins, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
