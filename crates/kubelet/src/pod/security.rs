//! Converts the security contexts of pods and containers to CRI.

use std::path::Path;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSecurityContext, SeccompProfile, SecurityContext};
use tricorn_proto::cri;
use tricorn_proto::cri::security_profile::ProfileType;

use super::spec::{self, PodContainer};
use crate::error::{Error, Result};

fn namespaces(pod: &Pod) -> cri::NamespaceOption {
    let spec = pod.spec.clone().unwrap_or_default();
    let mode =
        |host: Option<bool>, otherwise: cri::NamespaceMode| if host == Some(true) { cri::NamespaceMode::Node } else { otherwise } as i32;
    let pid = if spec.share_process_namespace == Some(true) { cri::NamespaceMode::Pod } else { cri::NamespaceMode::Container };
    cri::NamespaceOption {
        network: mode(spec.host_network, cri::NamespaceMode::Pod),
        pid: mode(spec.host_pid, pid),
        ipc: mode(spec.host_ipc, cri::NamespaceMode::Pod),
        ..Default::default()
    }
}

fn number(value: Option<i64>) -> Option<cri::Int64Value> {
    value.map(|value| cri::Int64Value { value })
}

/// A `Localhost` profile is always taken from below `directory`, because the runtime reads any path that it is given.
fn profile(own: Option<&SeccompProfile>, directory: &Path) -> cri::SecurityProfile {
    let (kind, localhost_ref) = match own.map(|profile| (profile.type_.as_str(), profile.localhost_profile.as_deref())) {
        Some(("RuntimeDefault", _)) => (ProfileType::RuntimeDefault, String::new()),
        Some(("Localhost", name)) => (ProfileType::Localhost, format!("{}/{}", directory.display(), name.unwrap_or_default())),
        _ => (ProfileType::Unconfined, String::new()),
    };
    cri::SecurityProfile { profile_type: kind as i32, localhost_ref }
}

fn pod_context(pod: &Pod) -> PodSecurityContext {
    pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default()
}

/// The pod's `supplementalGroups` and its `fsGroup`.
fn groups(context: &PodSecurityContext) -> Vec<i64> {
    context.supplemental_groups.iter().flatten().copied().chain(context.fs_group).collect()
}

/// The sandbox's security context.
pub fn sandbox(pod: &Pod) -> cri::LinuxSandboxSecurityContext {
    let context = pod_context(pod);
    cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod)),
        run_as_user: number(context.run_as_user),
        run_as_group: context.run_as_user.and(number(context.run_as_group)),
        supplemental_groups: groups(&context),
        privileged: spec::all_containers(pod)
            .iter()
            .any(|pod_container| pod_container.container.security_context.as_ref().is_some_and(|context| context.privileged == Some(true))),
        seccomp: Some(cri::SecurityProfile { profile_type: ProfileType::RuntimeDefault as i32, ..Default::default() }),
        ..Default::default()
    }
}

/// The pod's sysctls.
pub fn sysctls(pod: &Pod) -> std::collections::HashMap<String, String> {
    pod_context(pod).sysctls.into_iter().flatten().map(|sysctl| (dotted_sysctl(&sysctl.name), sysctl.value)).collect()
}

/// A sysctl's name with dots. In a name whose first separator is a slash, dots and slashes have swapped roles.
pub fn dotted_sysctl(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// The AppArmor profile that a container asks for: in its own field, in the deprecated annotation, or in the pod's field.
pub fn apparmor_profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let annotated = || {
        let value =
            pod.metadata.annotations.as_ref()?.get(&format!("container.apparmor.security.beta.kubernetes.io/{}", container.name))?;
        let (kind, name) = match value.as_str() {
            "runtime/default" => ("RuntimeDefault", None),
            "unconfined" => ("Unconfined", None),
            other => ("Localhost", Some(other.strip_prefix("localhost/")?.to_owned())),
        };
        Some(AppArmorProfile { type_: kind.into(), localhost_profile: name })
    };
    let own = container.security_context.as_ref().and_then(|context| context.app_armor_profile.clone());
    own.or_else(annotated).or_else(|| pod_context(pod).app_armor_profile)
}

/// The container's AppArmor profile for CRI. The runtime applies its default profile to a container without one.
pub fn apparmor(pod: &Pod, container: &Container) -> Option<cri::SecurityProfile> {
    let profile = apparmor_profile(pod, container)?;
    let kind = ProfileType::from_str_name(&profile.type_)?;
    Some(cri::SecurityProfile { profile_type: kind as i32, localhost_ref: profile.localhost_profile.unwrap_or_default() })
}

const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    // Root in a container could remove a disk from the host through this path (CVE-2017-16539).
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// A container's security context. `image` supplies the user if the pod sets none, and `profiles` is the directory of seccomp profiles.
pub fn container(
    pod: &Pod,
    pod_container: &PodContainer,
    image: &cri::Image,
    target: Option<String>,
    profiles: &Path,
) -> Result<cri::LinuxContainerSecurityContext> {
    let of_pod = pod_context(pod);
    let own: SecurityContext = pod_container.container.security_context.clone().unwrap_or_default();
    let privileged = own.privileged == Some(true);
    let user = own.run_as_user.or(of_pod.run_as_user);
    let mut options = namespaces(pod);
    if let Some(target) = target {
        options.pid = cri::NamespaceMode::Target as i32;
        options.target_id = target;
    }
    let mut context = cri::LinuxContainerSecurityContext {
        namespace_options: Some(options),
        privileged,
        readonly_rootfs: own.read_only_root_filesystem == Some(true),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        supplemental_groups: groups(&of_pod),
        run_as_group: number(own.run_as_group.or(of_pod.run_as_group)),
        seccomp: Some(profile(own.seccomp_profile.as_ref().or(of_pod.seccomp_profile.as_ref()), profiles)),
        capabilities: own.capabilities.map(|capabilities| cri::Capability {
            add_capabilities: capabilities.add.unwrap_or_default(),
            drop_capabilities: capabilities.drop.unwrap_or_default(),
            ..Default::default()
        }),
        ..Default::default()
    };
    // `procMount: Unmasked` is safe only in a user namespace. Admission rejects it, and an older pod's new containers are masked.
    if !privileged {
        context.masked_paths = MASKED.map(str::to_owned).to_vec();
        context.readonly_paths = READ_ONLY.map(str::to_owned).to_vec();
    }
    match (user, &image.uid) {
        (Some(user), _) => context.run_as_user = number(Some(user)),
        (None, Some(uid)) => context.run_as_user = Some(*uid),
        // The runtime rejects a group without a user.
        (None, None) if image.username.is_empty() => context.run_as_user = number(Some(0)),
        (None, None) => context.run_as_username.clone_from(&image.username),
    }
    if own.run_as_non_root.or(of_pod.run_as_non_root) == Some(true) {
        refuse_root(pod, pod_container, user, &context)?;
    }
    Ok(context)
}

fn refuse_root(
    pod: &Pod,
    pod_container: &PodContainer,
    requested: Option<i64>,
    context: &cri::LinuxContainerSecurityContext,
) -> Result<()> {
    let location = format!("pod: \"{}\", container: {}", spec::display(pod), pod_container.container.name);
    let message = match (requested, &context.run_as_user) {
        (Some(0), _) => format!("container's runAsUser breaks non-root policy ({location})"),
        (None, Some(user)) if user.value == 0 => format!("container has runAsNonRoot and image will run as root ({location})"),
        (None, None) if !context.run_as_username.is_empty() && context.run_as_username != "root" => format!(
            "container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root ({location})",
            context.run_as_username
        ),
        (None, None) => format!("container has runAsNonRoot and image will run as root ({location})"),
        _ => return Ok(()),
    };
    Err(Error::Invalid(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_localhost_profile_stays_below_the_seccomp_directory() {
        let own = SeccompProfile { type_: "Localhost".into(), localhost_profile: Some("localhost//dev/zero".into()) };
        assert_eq!(profile(Some(&own), Path::new("/node/seccomp")).localhost_ref, "/node/seccomp/localhost//dev/zero");
    }

    #[test]
    fn proc_stays_masked_without_a_user_namespace() {
        let containers = serde_json::json!([{"name": "c", "securityContext": {"procMount": "Unmasked"}}]);
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": {"hostUsers": false, "containers": containers}})).unwrap();
        let context = container(&pod, &spec::all_containers(&pod)[0], &cri::Image::default(), None, Path::new("/")).unwrap();
        assert!(context.masked_paths.contains(&"/proc/kcore".to_owned()) && context.readonly_paths.contains(&"/proc/sys".to_owned()));
    }

    #[test]
    fn a_container_overrides_the_apparmor_profile_of_its_pod() {
        let own = serde_json::json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "own"}});
        let containers = serde_json::json!([{"name": "a", "securityContext": own}, {"name": "b"}]);
        let spec = serde_json::json!({"securityContext": {"appArmorProfile": {"type": "Unconfined"}}, "containers": containers});
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
        let profiles = spec::all_containers(&pod).into_iter().map(|pod_container| apparmor(&pod, &pod_container.container).unwrap());
        let profiles: Vec<_> = profiles.map(|profile| (profile.profile_type(), profile.localhost_ref)).collect();
        assert_eq!(profiles, [(ProfileType::Localhost, "own".into()), (ProfileType::Unconfined, String::new())]);
    }
}
