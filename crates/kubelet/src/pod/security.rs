//! Converts the security contexts of pods and containers to CRI.

use std::path::Path;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSecurityContext, SELinuxOptions, SeccompProfile, SecurityContext};
use tricorn_proto::cri;
use tricorn_proto::cri::security_profile::ProfileType;

use super::container::ContainerInputs;
use super::spec;
use crate::error::{Error, Result};

const MAX_USER_ID: i64 = i32::MAX as i64;

fn namespaces(pod: &Pod, users: Option<cri::UserNamespace>) -> cri::NamespaceOption {
    let Some(spec) = &pod.spec else { return cri::NamespaceOption::default() };
    let mode =
        |host: Option<bool>, otherwise: cri::NamespaceMode| if host == Some(true) { cri::NamespaceMode::Node } else { otherwise } as i32;
    let pid = if spec.share_process_namespace == Some(true) { cri::NamespaceMode::Pod } else { cri::NamespaceMode::Container };
    cri::NamespaceOption {
        network: mode(spec.host_network, cri::NamespaceMode::Pod),
        pid: mode(spec.host_pid, pid),
        ipc: mode(spec.host_ipc, cri::NamespaceMode::Pod),
        target_id: String::new(),
        userns_options: users,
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

/// The pod's `supplementalGroups`, its `fsGroup`, and the groups that its PersistentVolumes give it.
fn groups(context: &PodSecurityContext, of_volumes: Vec<i64>) -> Vec<i64> {
    let mut groups: Vec<i64> = context.supplemental_groups.iter().flatten().copied().chain(context.fs_group).chain(of_volumes).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

fn groups_policy(context: &PodSecurityContext) -> i32 {
    context.supplemental_groups_policy.as_deref().and_then(cri::SupplementalGroupsPolicy::from_str_name).unwrap_or_default() as i32
}

fn selinux(options: SELinuxOptions) -> cri::SeLinuxOption {
    cri::SeLinuxOption {
        user: options.user.unwrap_or_default(),
        role: options.role.unwrap_or_default(),
        r#type: options.type_.unwrap_or_default(),
        level: options.level.unwrap_or_default(),
    }
}

/// The sandbox's security context.
pub fn sandbox(pod: &Pod, users: Option<cri::UserNamespace>, volume_groups: Vec<i64>) -> cri::LinuxSandboxSecurityContext {
    let context = pod_context(pod);
    let mut contexts = pod.spec.iter().flat_map(|spec| {
        let regular = spec.init_containers.iter().flatten().chain(&spec.containers).map(|container| &container.security_context);
        regular.chain(spec.ephemeral_containers.iter().flatten().map(|container| &container.security_context)).flatten()
    });
    cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, users)),
        run_as_user: number(context.run_as_user),
        // The runtime rejects a group without a user.
        run_as_group: context.run_as_user.and(number(context.run_as_group)),
        supplemental_groups: groups(&context, volume_groups),
        supplemental_groups_policy: groups_policy(&context),
        selinux_options: context.se_linux_options.map(selinux),
        privileged: contexts.any(|context| context.privileged == Some(true)),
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
fn apparmor(pod: &Pod, container: &Container) -> Option<cri::SecurityProfile> {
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

/// [`MASKED`], and the CPUs' thermal counters, which tell a container about the load of others.
static MASKED_ON_THIS_HOST: LazyLock<Vec<String>> = LazyLock::new(|| {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let counters = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
    MASKED.map(str::to_owned).into_iter().chain(counters.map(|path| path.to_string_lossy().into_owned())).collect()
});

/// A container's security context. Its image supplies the user if the pod sets none. `profiles` is the directory of seccomp profiles.
pub fn container(inputs: &ContainerInputs<'_>, profiles: &Path) -> Result<cri::LinuxContainerSecurityContext> {
    let ContainerInputs { pod, container, image, .. } = *inputs;
    let of_pod = pod_context(pod);
    let own: SecurityContext = container.security_context.clone().unwrap_or_default();
    let user = own.run_as_user.or(of_pod.run_as_user);
    if own.run_as_non_root.or(of_pod.run_as_non_root) == Some(true) {
        check_non_root(user, image)
            .map_err(|cause| Error::Invalid(format!("{cause} (pod: \"{}\", container: {})", spec::display(pod), container.name)))?;
    }
    let mut options = namespaces(pod, inputs.users.cloned());
    if let Some(target) = inputs.target {
        options.pid = cri::NamespaceMode::Target as i32;
        options.target_id = target.to_owned();
    }
    let mut context = cri::LinuxContainerSecurityContext {
        namespace_options: Some(options),
        privileged: own.privileged == Some(true),
        readonly_rootfs: own.read_only_root_filesystem == Some(true),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        supplemental_groups: groups(&of_pod, inputs.context.volumes.supplemental_groups(spec::uid(pod))),
        supplemental_groups_policy: groups_policy(&of_pod),
        run_as_group: number(own.run_as_group.or(of_pod.run_as_group)),
        seccomp: Some(profile(own.seccomp_profile.as_ref().or(of_pod.seccomp_profile.as_ref()), profiles)),
        apparmor: apparmor(pod, container),
        selinux_options: own.se_linux_options.or(of_pod.se_linux_options).map(selinux),
        capabilities: own.capabilities.map(|capabilities| cri::Capability {
            add_capabilities: capabilities.add.unwrap_or_default(),
            drop_capabilities: capabilities.drop.unwrap_or_default(),
            ..Default::default()
        }),
        ..Default::default()
    };
    // `Unmasked` is safe only in a user namespace, so what counts is that the sandbox has one, not that the spec asks for it.
    let is_unmasked = own.proc_mount.as_deref() == Some("Unmasked") && inputs.users.is_some();
    if !context.privileged && !is_unmasked {
        context.masked_paths.clone_from(&MASKED_ON_THIS_HOST);
        context.readonly_paths = READ_ONLY.map(str::to_owned).to_vec();
    }
    match user.or(image.uid.map(|uid| uid.value)) {
        None if !image.username.is_empty() => context.run_as_username.clone_from(&image.username),
        user => context.run_as_user = number(user.or(Some(0))),
    }
    Ok(context)
}

fn check_non_root(requested: Option<i64>, image: &cri::Image) -> Result<(), String> {
    match (requested, image.uid.map(|uid| uid.value)) {
        (Some(0), _) => Err("container's runAsUser breaks non-root policy".into()),
        (Some(_), _) | (None, Some(1..=MAX_USER_ID)) => Ok(()),
        (None, None) if !image.username.is_empty() => {
            Err(format!("container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root", image.username))
        }
        (None, None | Some(0)) => Err("container has runAsNonRoot and image will run as root".into()),
        // The runtime would cut 2^32 to 0.
        (None, Some(uid)) => Err(format!("container has runAsNonRoot and image has an invalid user id ({uid})")),
    }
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
    fn run_as_non_root_needs_a_user_id_that_cannot_be_root() {
        for (requested, uid, username, outcome) in [
            (Some(1), Some(0), "", "allowed"),
            (None, Some(1000), "", "allowed"),
            (Some(0), Some(1000), "", "breaks non-root policy"),
            (None, None, "", "will run as root"),
            (None, Some(0), "", "will run as root"),
            (None, None, "nobody", "non-numeric user (nobody)"),
            (None, Some(1 << 32), "", "invalid user id"),
        ] {
            let image = cri::Image { uid: number(uid), username: username.into(), ..Default::default() };
            let message = check_non_root(requested, &image).err().unwrap_or_else(|| "allowed".into());
            assert!(message.contains(outcome), "{message}");
        }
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
