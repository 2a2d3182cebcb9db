//! Kubelet admission: a new pod with a setting that the node cannot enforce is rejected, so that it never runs without that setting.

mod features;
#[cfg(test)]
mod schema_tests;
mod sysctl;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, SELinuxOptions, Volume};
use tricorn_proto::cri::RuntimeHandlerFeatures;

pub use features::NodeFeatures;

use super::observed::Waiting;
use super::{security, spec, user_namespace};
use crate::context::Context;
use crate::resources::claims;

/// How the status message of a rejected pod starts.
pub const REJECTED: &str = "Pod was rejected: ";
/// What a container with CDI devices needs. Older runtimes start it without them.
pub const CDI_RUNTIME: &str = "containerd 1.7.2 or CRI-O 1.28, or later, with CDI enabled";
const UNSUPPORTED: &str = "PodFeatureUnsupported";

/// The volume types that can be named in a pod's spec.
const VOLUME_TYPES: [&str; 11] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn require(holds: bool, reason: &str, message: impl Into<String>) -> Result<(), Waiting> {
    if holds { Ok(()) } else { Err(Waiting { reason: reason.into(), message: message.into() }) }
}

/// Refuses a setting that no node has.
fn unsupported(is_set: bool, setting: &str) -> Result<(), Waiting> {
    require(!is_set, UNSUPPORTED, format!("{setting} is not supported"))
}

/// Refuses a setting that takes another runtime or kernel.
fn needs(is_set: bool, is_available: bool, setting: &str, requirement: &str) -> Result<(), Waiting> {
    require(!is_set || is_available, UNSUPPORTED, format!("{setting} is not supported on this node: it needs {requirement}"))
}

/// Checks that the node can enforce every setting of a new pod.
///
/// A pod with a RuntimeClass passes if any handler could run it. Its own is checked when the sandbox is created, so that a missing class or
/// handler leaves it Pending, as upstream does.
pub fn check(context: &Context, pod: &Pod) -> Result<(), Waiting> {
    let node = &context.features;
    let handler = if spec::runtime_class(pod).is_some() { node.any_handler() } else { node.handler("") };
    check_pod(pod, handler, node)
}

/// Checks a pod, except for its ephemeral containers. `handler` is what its runtime handler can do.
pub fn check_pod(pod: &Pod, handler: RuntimeHandlerFeatures, node: &NodeFeatures) -> Result<(), Waiting> {
    let Some(pod_spec) = &pod.spec else { return Ok(()) };
    check_os(pod, pod_spec)?;
    let has_user_namespace = user_namespace::is_requested(pod);
    needs(has_user_namespace, handler.user_namespaces, "spec.hostUsers: false", "containerd 2.0, runc 1.2 and Linux 6.3, or later")?;
    unsupported(has_user_namespace && spec::host_network(pod), "spec.hostUsers: false with spec.hostNetwork")?;
    if let Some(context) = &pod_spec.security_context {
        require(
            node.supplemental_groups_policy || context.supplemental_groups_policy.as_deref() != Some("Strict"),
            "SupplementalGroupsPolicyNotSupported",
            "SupplementalGroupsPolicy=Strict is not supported in this node: spec.securityContext.supplementalGroupsPolicy needs containerd 2.0 \
             or later",
        )?;
        check_selinux(context.se_linux_options.as_ref(), "spec", node)?;
        for name in context.sysctls.iter().flatten().map(|sysctl| security::dotted_sysctl(&sysctl.name)) {
            sysctl::check(&name, pod_spec, &node.allowed_unsafe_sysctls).map_err(|cause| Waiting {
                reason: "SysctlForbidden".into(),
                message: format!("forbidden sysctl: {name:?} in spec.securityContext.sysctls {cause}"),
            })?;
        }
    }
    let mut containers = pod_spec.init_containers.iter().flatten().chain(&pod_spec.containers);
    containers.try_for_each(|container| check_container(pod, container, handler, node))
}

/// PodSecurity skips checks for a pod of another OS, on the assumption that no Linux kubelet runs it.
fn check_os(pod: &Pod, pod_spec: &PodSpec) -> Result<(), Waiting> {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    require(
        label.is_none_or(|os| os == "linux"),
        "PodOSSelectorNodeLabelDoesNotMatch",
        "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label",
    )?;
    let is_linux = pod_spec.os.as_ref().is_none_or(|os| os.name == "linux");
    require(is_linux, "PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS")
}

/// Checks one container and its volumes. An ephemeral container is checked when it is added, and does not fail its pod.
pub fn check_container(pod: &Pod, container: &Container, handler: RuntimeHandlerFeatures, node: &NodeFeatures) -> Result<(), Waiting> {
    let path = spec::reference(pod, Some(&container.name)).field_path.unwrap_or_default();
    if let Some(context) = &container.security_context {
        let is_unmasked_on_host = context.proc_mount.as_deref() == Some("Unmasked") && !user_namespace::is_requested(pod);
        unsupported(is_unmasked_on_host, &format!("{path}.securityContext.procMount: Unmasked without spec.hostUsers: false"))?;
        check_selinux(context.se_linux_options.as_ref(), &path, node)?;
    }
    let is_confined = security::apparmor_profile(pod, container).is_some_and(|profile| profile.type_ != "Unconfined");
    let message = format!("Cannot enforce AppArmor: {path} has an appArmorProfile, and AppArmor is not enabled on the host");
    require(node.apparmor || !is_confined, "AppArmor", message)?;
    needs(claims::has_devices(pod, container), node.cdi, &format!("a device from a ResourceClaim in {path}.resources"), CDI_RUNTIME)?;
    let mounts = || container.volume_mounts.iter().flatten();
    needs(
        mounts().any(|mount| mount.recursive_read_only.as_deref() == Some("Enabled")),
        handler.recursive_read_only_mounts,
        &format!("{path}.volumeMounts.recursiveReadOnly: Enabled"),
        "containerd 2.0, runc 1.1 and Linux 5.12, or later",
    )?;
    // As upstream, a volume that no container uses is never set up, so its type does not matter.
    let devices = || container.volume_devices.iter().flatten();
    let is_used = |name: &str| mounts().any(|mount| mount.name == name) || devices().any(|device| device.name == name);
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| is_used(&volume.name)).try_for_each(|volume| check_volume(volume, node))
}

fn check_volume(volume: &Volume, node: &NodeFeatures) -> Result<(), Waiting> {
    let path = format!("spec.volumes{{{}}}", volume.name);
    let fields = serde_json::to_value(volume).unwrap_or_default();
    for field in fields.as_object().into_iter().flat_map(|fields| fields.keys()).filter(|field| *field != "name") {
        let message = format!("{path}.{field} is not a supported volume type; use a CSI driver");
        require(VOLUME_TYPES.contains(&field.as_str()), UNSUPPORTED, message)?;
    }
    needs(volume.image.is_some(), node.image_volumes, &format!("{path}.image"), "containerd 2.2 or CRI-O 1.33, or later")
}

/// On a host without SELinux the options mean nothing, and upstream admits them too.
fn check_selinux(options: Option<&SELinuxOptions>, path: &str, node: &NodeFeatures) -> Result<(), Waiting> {
    let is_set = node.selinux && options.is_some_and(|options| *options != SELinuxOptions::default());
    needs(is_set, node.selinux_labels, &format!("{path}.securityContext.seLinuxOptions"), "a container runtime with SELinux enabled")
}
