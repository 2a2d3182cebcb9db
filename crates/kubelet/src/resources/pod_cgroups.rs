//! The cgroups of pods, and what the runtime is told about those of their containers.

use k8s_openapi::api::core::v1::{Container, Pod};
use tricorn_proto::cri;

use super::{ResourceManager, fit, limits};
use crate::cgroup::{self, Limits};
use crate::error::Result;
use crate::pod::resources::{BEST_EFFORT, BURSTABLE, GUARANTEED, qos_class};
use crate::pod::spec;

pub(super) const CLASSES: [&str; 3] = [GUARANTEED, BURSTABLE, BEST_EFFORT];
/// A pod's group is named by this and its UID.
pub(super) const POD_PREFIX: &str = "pod";

/// The optional files of the memory controller. runc fails if it is to write one that is missing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemoryControls {
    has_v1_swap: bool,
    has_v2_swap: bool,
    has_oom_group: bool,
}

impl ResourceManager {
    /// Creates the cgroups of the node and of the QoS classes.
    pub async fn start(&self) -> Result<()> {
        self.cgroups.ensure(&self.root, Limits::default()).await?;
        self.cgroups.ensure(&self.class_group(BURSTABLE), Limits::default()).await?;
        self.cgroups.ensure(&self.class_group(BEST_EFFORT), Limits { cpu_shares: Some(cgroup::shares(0)), ..Limits::default() }).await?;
        let has = |name: &str| self.cgroups.hierarchy.file(&self.node_cgroup_path(), name).exists();
        self.memory_controls.get_or_init(|| MemoryControls {
            has_v1_swap: has("memory.memsw.limit_in_bytes"),
            has_v2_swap: has("memory.swap.max"),
            has_oom_group: has("memory.oom.group"),
        });
        Ok(())
    }

    /// Creates the pod's cgroup, or sets its limits to those of `pod`.
    pub async fn ensure_pod_cgroup(&self, pod: &Pod) -> Result<()> {
        self.cgroups.ensure(&self.pod_group(qos_class(pod), spec::uid(pod)), self.pod_limits(pod)).await
    }

    /// Sets the pod's cgroup to the larger of its current limits and those of `pod`, before its containers are resized.
    pub async fn grow_pod_cgroup(&self, pod: &Pod) -> Result<()> {
        self.cgroups.grow(&self.pod_group(qos_class(pod), spec::uid(pod)), self.pod_limits(pod)).await
    }

    /// Kills what is left in a pod's cgroup, and removes it. If that fails, the sweep for orphans tries again.
    pub async fn remove_pod_cgroup(&self, uid: &str) {
        // An orphan's UID comes from a label in the runtime, and must not lead to another cgroup.
        if uid.contains('/') {
            return;
        }
        for class in CLASSES {
            if let Err(error) = self.cgroups.destroy(&self.pod_group(class, uid)).await {
                tracing::warn!(uid, %error, "failed to remove a pod's cgroup");
            }
        }
    }

    /// The path of the cgroup of all pods, below a hierarchy's mount point.
    pub fn node_cgroup_path(&self) -> String {
        self.cgroups.driver.path(&self.root)
    }

    /// The path of a pod's cgroup, below a hierarchy's mount point.
    pub fn pod_cgroup_path(&self, pod: &Pod) -> String {
        self.cgroups.driver.path(&self.pod_group(qos_class(pod), spec::uid(pod)))
    }

    /// Sets a sandbox's cgroup parent, resources and overhead.
    pub fn configure_sandbox(&self, pod: &Pod, config: &mut cri::LinuxPodSandboxConfig) {
        config.cgroup_parent = self.pod_cgroup_path(pod);
        config.resources = Some(limits::of_sandbox(pod));
        config.overhead = limits::of_overhead(pod);
    }

    /// A container's cgroup limits and OOM score.
    pub fn container_resources(&self, pod: &Pod, container: &Container) -> cri::LinuxContainerResources {
        let mut resources = limits::of_container(pod, container, &self.capacity.huge_pages, fit::amount(&self.capacity.total, "memory"));
        let controls = self.memory_controls.get().copied().unwrap_or_default();
        if controls.has_v1_swap {
            // It limits memory and swap together.
            resources.memory_swap_limit_in_bytes = resources.memory_limit_in_bytes;
        }
        if controls.has_v2_swap {
            resources.unified.insert("memory.swap.max".into(), "0".into());
        }
        if controls.has_oom_group {
            resources.unified.insert("memory.oom.group".into(), "1".into());
        }
        resources
    }

    /// The parent of the pods of a QoS class.
    pub(super) fn class_group(&self, class: &str) -> String {
        if class == GUARANTEED { self.root.clone() } else { format!("{}/{}", self.root, class.to_ascii_lowercase()) }
    }

    fn pod_group(&self, class: &str, uid: &str) -> String {
        format!("{}/{POD_PREFIX}{uid}", self.class_group(class))
    }

    fn pod_limits(&self, pod: &Pod) -> Limits {
        limits::of_pod(pod, &self.capacity.huge_pages, self.pod_max_pids)
    }
}
