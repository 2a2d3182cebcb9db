//! Kubelet admission: a new pod with a setting that the node cannot enforce is rejected, so that it never runs without that setting.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements, SELinuxOptions};

use super::observed::Waiting;
use super::{security, spec};

/// How the status message of a rejected pod starts.
pub const REJECTED: &str = "Pod was rejected: ";
const UNSUPPORTED: &str = "PodFeatureUnsupported";
/// The only runtime handler in containerd's configuration.
const RUNTIME_HANDLER: &str = "runc";

/// Sysctls that cannot affect other pods or the node.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// What the node offers to pods.
#[derive(Debug, Clone, Default)]
pub struct NodeFeatures {
    /// containerd can apply AppArmor profiles.
    pub apparmor: bool,
    /// SELinux is enabled. Where it is not, a pod's SELinux options mean nothing.
    pub selinux: bool,
    /// Names, or prefixes that end in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
}

impl NodeFeatures {
    /// Inspects the host. If containerd disagrees about AppArmor, it refuses to create a container that has a profile.
    pub fn detect(config: &crate::KubeletConfig, _runtime: &crate::runtime::RuntimeInfo) -> Self {
        let allowed_unsafe_sysctls = &config.allowed_unsafe_sysctls;
        let is_enabled = std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|value| value.starts_with(b"Y"));
        Self {
            apparmor: is_enabled && ["/sys/kernel/security/apparmor", "/sbin/apparmor_parser"].iter().all(|path| Path::new(path).exists()),
            selinux: Path::new("/sys/fs/selinux/enforce").exists(),
            allowed_unsafe_sysctls: allowed_unsafe_sysctls.iter().map(|pattern| security::dotted_sysctl(pattern)).collect(),
        }
    }

    /// The names for the Node's `status.declaredFeatures`.
    pub fn declared(&self) -> Vec<String> {
        Vec::new() // SKELETON
    }

    fn allows_sysctl(&self, name: &str) -> bool {
        let matches = |pattern: &String| pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix));
        SAFE_SYSCTLS.contains(&name) || self.allowed_unsafe_sysctls.iter().any(matches)
    }

    fn ignores_selinux(&self, options: Option<&SELinuxOptions>) -> bool {
        self.selinux && options.is_some_and(|options| *options != SELinuxOptions::default())
    }
}

fn require(holds: bool, reason: &str, message: impl Into<String>) -> Result<(), Waiting> {
    if holds { Ok(()) } else { Err(Waiting { reason: reason.into(), message: message.into() }) }
}

fn unsupported(is_set: bool, setting: &str) -> Result<(), Waiting> {
    require(!is_set, UNSUPPORTED, format!("{setting} is not supported on this node"))
}

fn has_huge_pages(resources: Option<&ResourceRequirements>) -> bool {
    let mut limits = resources.into_iter().flat_map(|resources| resources.limits.iter().flatten());
    limits.any(|(name, amount)| name.starts_with("hugepages-") && super::resources::whole(amount) > 0)
}

/// Checks that the node can enforce every setting of a new pod. The outer error is temporary: the check must be repeated.
pub async fn check(context: &crate::context::Context, pod: &Pod) -> crate::Result<Result<(), Waiting>> {
    let mut handler = None;
    if let Some(name) = spec::runtime_class(pod) {
        let class = kube::Api::<k8s_openapi::api::node::v1::RuntimeClass>::all(context.client.clone()).get_opt(name).await;
        handler = class.map_err(crate::Error::api("get", format!("RuntimeClass {name}")))?.map(|class| class.handler);
    }
    Ok(check_pod(pod, handler.as_deref(), &context.features))
}

/// Checks a new pod. `handler` is that of its RuntimeClass, if it names one that exists.
pub fn check_pod(pod: &Pod, handler: Option<&str>, node: &NodeFeatures) -> Result<(), Waiting> {
    let Some(pod_spec) = &pod.spec else { return Ok(()) };
    // PodSecurity skips checks for a pod of another OS, on the assumption that no Linux kubelet runs it.
    let is_linux = pod_spec.os.as_ref().is_none_or(|os| os.name == "linux");
    require(is_linux, "PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS")?;
    unsupported(pod_spec.host_users == Some(false), "spec.hostUsers: false")?;
    unsupported(pod_spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty()), "spec.resourceClaims")?;
    unsupported(has_huge_pages(pod_spec.resources.as_ref()), "spec.resources.limits.hugepages-*")?;
    if let Some(class) = spec::runtime_class(pod) {
        let cause =
            handler.map_or("does not exist".into(), |name| format!("has the handler {name:?}, and this node has only {RUNTIME_HANDLER:?}"));
        require(handler == Some(RUNTIME_HANDLER), UNSUPPORTED, format!("spec.runtimeClassName: RuntimeClass {class:?} {cause}"))?;
    }
    if let Some(context) = &pod_spec.security_context {
        let is_strict = context.supplemental_groups_policy.as_deref() == Some("Strict");
        require(
            !is_strict,
            "SupplementalGroupsPolicyNotSupported",
            "spec.securityContext.supplementalGroupsPolicy: Strict is not supported on this node",
        )?;
        unsupported(node.ignores_selinux(context.se_linux_options.as_ref()), "spec.securityContext.seLinuxOptions")?;
        for name in context.sysctls.iter().flatten().map(|sysctl| security::dotted_sysctl(&sysctl.name)) {
            let message =
                format!("forbidden sysctl: {name:?} in spec.securityContext.sysctls is not in the agent's --allowed-unsafe-sysctls");
            require(node.allows_sysctl(&name), "SysctlForbidden", message)?;
        }
    }
    pod_spec.init_containers.iter().flatten().chain(&pod_spec.containers).try_for_each(|container| check_container(pod, container, node))
}

/// Checks one container. An ephemeral container is checked when it is added, and does not fail its pod.
pub fn check_container(pod: &Pod, container: &Container, node: &NodeFeatures) -> Result<(), Waiting> {
    let path = spec::reference(pod, Some(&container.name)).field_path.unwrap_or_default();
    let unsupported = |is_set: bool, setting: &str| unsupported(is_set, &format!("{path}.{setting}"));
    if let Some(context) = &container.security_context {
        unsupported(context.proc_mount.as_deref() == Some("Unmasked"), "securityContext.procMount: Unmasked")?;
        unsupported(node.ignores_selinux(context.se_linux_options.as_ref()), "securityContext.seLinuxOptions")?;
    }
    let is_confined = security::apparmor_profile(pod, container).is_some_and(|profile| profile.type_ != "Unconfined");
    let message = format!("Cannot enforce AppArmor: {path} has an appArmorProfile, and AppArmor is not enabled on the host");
    require(node.apparmor || !is_confined, "AppArmor", message)?;
    let is_recursive = container.volume_mounts.iter().flatten().any(|mount| mount.recursive_read_only.as_deref() == Some("Enabled"));
    unsupported(is_recursive, "volumeMounts.recursiveReadOnly: Enabled")?;
    let restarts_all = container.restart_policy_rules.iter().flatten().any(|rule| rule.action == "RestartAllContainers");
    unsupported(restarts_all, "restartPolicyRules.action: RestartAllContainers")?;
    let mut sources = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
    unsupported(sources.any(|source| source.file_key_ref.is_some()), "env.valueFrom.fileKeyRef")?;
    unsupported(has_huge_pages(container.resources.as_ref()), "resources.limits.hugepages-*")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(spec: &Value, node: &NodeFeatures) -> Result<(), Waiting> {
        let annotations = json!({"container.apparmor.security.beta.kubernetes.io/annotated": "localhost/own"});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap();
        check_pod(&pod, spec::runtime_class(&pod).and_then(|class| class.strip_prefix("with-")), node)
    }

    fn of_pod(context: &Value) -> Value {
        json!({"securityContext": context, "containers": [{"name": "c"}]})
    }

    fn of_container(field: &str, value: &Value) -> Value {
        json!({"initContainers": [{"name": "c", field: value}]})
    }

    #[test]
    fn a_setting_that_cannot_be_enforced_is_rejected_by_name() {
        let node = NodeFeatures { selinux: true, ..NodeFeatures::default() };
        for (spec, field) in [
            (json!({"os": {"name": "windows"}}), "OS field"),
            (json!({"hostUsers": false}), "spec.hostUsers"),
            (json!({"resourceClaims": [{"name": "gpu"}]}), "spec.resourceClaims"),
            (json!({"runtimeClassName": "with-runsc"}), "has the handler \"runsc\""),
            (json!({"runtimeClassName": "runc"}), "RuntimeClass \"runc\" does not exist"),
            (json!({"containers": [{"name": "annotated"}]}), "appArmorProfile"),
            (of_pod(&json!({"appArmorProfile": {"type": "RuntimeDefault"}})), "appArmorProfile"),
            (of_pod(&json!({"supplementalGroupsPolicy": "Strict"})), "supplementalGroupsPolicy"),
            (of_pod(&json!({"seLinuxOptions": {"level": "s0"}})), "seLinuxOptions"),
            (of_pod(&json!({"sysctls": [{"name": "net/core/somaxconn", "value": "1"}]})), "\"net.core.somaxconn\""),
            (of_container("securityContext", &json!({"procMount": "Unmasked"})), "spec.initContainers{c}.securityContext.procMount"),
            (of_container("securityContext", &json!({"seLinuxOptions": {"type": "t"}})), "seLinuxOptions"),
            (of_container("volumeMounts", &json!([{"recursiveReadOnly": "Enabled"}])), "recursiveReadOnly"),
            (of_container("restartPolicyRules", &json!([{"action": "RestartAllContainers"}])), "restartPolicyRules"),
            (of_container("env", &json!([{"valueFrom": {"fileKeyRef": {}}}])), "fileKeyRef"),
            (of_container("resources", &json!({"limits": {"hugepages-2Mi": "4Mi"}})), "hugepages"),
        ] {
            let message = check(&spec, &node).expect_err(field).message;
            assert!(message.contains(field), "{message}");
        }
    }

    #[test]
    fn a_setting_that_is_enforced_or_asks_for_nothing_is_admitted() {
        let node = NodeFeatures { allowed_unsafe_sysctls: vec!["net.core.*".into()], ..NodeFeatures::default() };
        for spec in [
            json!({"os": {"name": "linux"}, "hostUsers": true, "runtimeClassName": "with-runc", "resources": {"limits": {"cpu": "1"}}}),
            of_pod(
                &json!({"appArmorProfile": {"type": "Unconfined"}, "supplementalGroupsPolicy": "Merge", "seLinuxOptions": {"level": "s0"}}),
            ),
            of_pod(&json!({"sysctls": [{"name": "kernel/shm_rmid_forced", "value": "1"}, {"name": "net.core.somaxconn", "value": "1"}]})),
            of_container("volumeMounts", &json!([{"recursiveReadOnly": "IfPossible"}])),
        ] {
            assert_eq!(check(&spec, &node), Ok(()), "{spec}");
        }
        let node = NodeFeatures { apparmor: true, selinux: true, ..node };
        assert_eq!(check(&of_pod(&json!({"appArmorProfile": {"type": "RuntimeDefault"}, "seLinuxOptions": {}})), &node), Ok(()));
    }
}
