//! What the node's kernel, its container runtime and this kubelet offer to pods.

use std::collections::BTreeMap;
use std::path::Path;

use tricorn_proto::cri::RuntimeHandlerFeatures;

use crate::config::KubeletConfig;
use crate::pod::security;
use crate::runtime::RuntimeInfo;

/// Upstream's declared features that this kubelet has, sorted as the API requires. Of those that a pod can need, only
/// `UserNamespacesHostNetworkSupport` is missing, and admission refuses such a pod.
const DECLARED: [&str; 3] =
    ["InPlacePodLevelResourcesVerticalScaling", "InPlacePodVerticalScalingInitContainers", "RestartAllContainersOnContainerExits"];

/// What the node offers to pods.
#[derive(Debug, Clone, Default)]
pub struct NodeFeatures {
    /// The runtime can apply AppArmor profiles.
    pub apparmor: bool,
    /// SELinux is enabled on the host.
    pub selinux: bool,
    /// SELinux is enabled in the runtime too, which labels containers and their mounts.
    pub selinux_labels: bool,
    /// The runtime enforces `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
    /// The runtime mounts images as volumes.
    pub image_volumes: bool,
    /// The runtime gives containers their CDI devices.
    pub cdi: bool,
    /// What the runtime's handlers can do, by name. Empty if the runtime does not say.
    pub handlers: BTreeMap<String, RuntimeHandlerFeatures>,
    /// Names, or prefixes that end in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
}

impl NodeFeatures {
    /// Inspects the host. If the runtime disagrees about AppArmor, it refuses to create a container that has a profile.
    pub fn detect(config: &KubeletConfig, runtime: &RuntimeInfo) -> Self {
        let is_enabled = std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|value| value.starts_with(b"Y"));
        let selinux = Path::new("/sys/fs/selinux/enforce").exists();
        Self {
            apparmor: is_enabled && ["/sys/kernel/security/apparmor", "/sbin/apparmor_parser"].iter().all(|path| Path::new(path).exists()),
            selinux,
            selinux_labels: selinux && runtime.selinux,
            supplemental_groups_policy: runtime.supplemental_groups_policy,
            image_volumes: runtime.image_volumes,
            cdi: runtime.cdi,
            handlers: runtime.handlers.clone().unwrap_or_default(),
            allowed_unsafe_sysctls: config.allowed_unsafe_sysctls.iter().map(|pattern| security::dotted_sysctl(pattern)).collect(),
        }
    }

    /// The names for the Node's `status.declaredFeatures`.
    pub fn declared(&self) -> Vec<String> {
        DECLARED.map(str::to_owned).to_vec()
    }

    /// What a handler is known to do. The default handler has the empty name.
    pub fn handler(&self, name: &str) -> RuntimeHandlerFeatures {
        self.handlers.get(name).copied().unwrap_or_default()
    }

    /// What at least one handler can do.
    pub(super) fn any_handler(&self) -> RuntimeHandlerFeatures {
        RuntimeHandlerFeatures {
            recursive_read_only_mounts: self.handlers.values().any(|handler| handler.recursive_read_only_mounts),
            user_namespaces: self.handlers.values().any(|handler| handler.user_namespaces),
        }
    }
}
