//! Accessors for a pod's spec and metadata.

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, ObjectReference, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use sha2::{Digest, Sha256};

const RESTART_ALL_CONTAINERS: &str = "RestartAllContainers";

/// The role of a container in its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Runs to completion before the next container starts.
    Init,
    /// An init container that keeps running alongside the regular containers.
    Sidecar,
    /// A regular container, from `spec.containers`.
    Main,
    /// Added to a running pod for debugging.
    Ephemeral,
}

/// A container of a pod, with its role.
#[derive(Debug, Clone)]
pub struct PodContainer {
    /// Its spec. An ephemeral container is converted, and loses its `targetContainerName`.
    pub container: Container,
    /// Its role.
    pub role: Role,
}

impl PodContainer {
    /// Its postStart hook.
    pub fn post_start(&self) -> Option<&LifecycleHandler> {
        self.container.lifecycle.as_ref()?.post_start.as_ref()
    }

    /// Its preStop hook.
    pub fn pre_stop(&self) -> Option<&LifecycleHandler> {
        self.container.lifecycle.as_ref()?.pre_stop.as_ref()
    }
}

/// Restart policies of pods and containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartPolicy {
    /// Restart whatever the exit code.
    Always,
    /// Restart after a failure.
    OnFailure,
    /// Never restart.
    Never,
}

impl RestartPolicy {
    fn parse(text: Option<&str>) -> Self {
        match text {
            Some("Never") => Self::Never,
            Some("OnFailure") => Self::OnFailure,
            _ => Self::Always,
        }
    }
}

/// The involved object of an event about the pod, or about one of its containers.
pub fn reference(pod: &Pod, container: Option<&str>) -> ObjectReference {
    let field_path = container.zip(pod.spec.as_ref()).map(|(name, spec)| {
        let list = if spec.init_containers.iter().flatten().any(|init| init.name == name) {
            "initContainers"
        } else if spec.ephemeral_containers.iter().flatten().any(|ephemeral| ephemeral.name == name) {
            "ephemeralContainers"
        } else {
            "containers"
        };
        format!("spec.{list}{{{name}}}")
    });
    ObjectReference { field_path, resource_version: pod.metadata.resource_version.clone(), ..pod.object_ref(&()) }
}

/// The pod's restart policy.
pub fn restart_policy(pod: &Pod) -> RestartPolicy {
    RestartPolicy::parse(pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()))
}

/// The restart policy of one container: its own, or the pod's.
pub fn container_restart_policy(pod: &Pod, pod_container: &PodContainer) -> RestartPolicy {
    match (pod_container.role, &pod_container.container.restart_policy) {
        (Role::Sidecar, _) => RestartPolicy::Always,
        (Role::Ephemeral, _) => RestartPolicy::Never,
        (_, Some(own)) => RestartPolicy::parse(Some(own)),
        (Role::Init, None) if restart_policy(pod) != RestartPolicy::Never => RestartPolicy::OnFailure,
        (_, None) => restart_policy(pod),
    }
}

/// The action of the first of a container's `restartPolicyRules` that matches an exit code.
fn rule_action(container: &Container, exit_code: i32) -> Option<&str> {
    let mut rules = container.restart_policy_rules.iter().flatten();
    let rule = rules.find(|rule| {
        rule.exit_codes
            .as_ref()
            .is_some_and(|codes| (codes.operator == "In") == codes.values.iter().flatten().any(|code| *code == exit_code))
    });
    rule.map(|rule| rule.action.as_str())
}

/// Whether a container's exit with this code restarts all containers of its pod.
pub fn restarts_all(container: &Container, exit_code: i32) -> bool {
    rule_action(container, exit_code) == Some(RESTART_ALL_CONTAINERS)
}

/// Whether any exit of a container can restart all containers of its pod.
pub fn may_restart_all(container: &Container) -> bool {
    container.restart_policy_rules.iter().flatten().any(|rule| rule.action == RESTART_ALL_CONTAINERS)
}

/// Whether a container that exited with this code must be restarted.
pub fn should_restart(pod: &Pod, pod_container: &PodContainer, exit_code: i32) -> bool {
    if rule_action(&pod_container.container, exit_code).is_some() {
        return true;
    }
    match container_restart_policy(pod, pod_container) {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => exit_code != 0,
        RestartPolicy::Never => false,
    }
}

/// All of a pod's containers, init containers first.
pub fn all_containers(pod: &Pod) -> Vec<PodContainer> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let mut all = Vec::new();
    for container in spec.init_containers.iter().flatten() {
        let role = if container.restart_policy.as_deref() == Some("Always") { Role::Sidecar } else { Role::Init };
        all.push(PodContainer { container: container.clone(), role });
    }
    all.extend(spec.containers.iter().map(|container| PodContainer { container: container.clone(), role: Role::Main }));
    for ephemeral in spec.ephemeral_containers.iter().flatten() {
        // Ephemeral containers have every field of a container and one more.
        let Ok(mut value) = serde_json::to_value(ephemeral) else { continue };
        if let Some(fields) = value.as_object_mut() {
            fields.remove("targetContainerName");
        }
        if let Ok(container) = serde_json::from_value(value) {
            all.push(PodContainer { container, role: Role::Ephemeral });
        }
    }
    all
}

/// A short hash of the container's name and image. A running container is restarted when it changes.
pub fn container_hash(container: &Container) -> String {
    let mut hash = Sha256::new();
    hash.update(container.name.as_bytes());
    hash.update([0]);
    hash.update(container.image.as_deref().unwrap_or_default().as_bytes());
    crate::images::archive::hex(&hash.finalize()[..4])
}

/// `NAME_NAMESPACE(UID)`, as messages name a pod.
pub fn display(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// The pod's name.
pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

/// The pod's namespace.
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}

/// The pod's UID.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Whether the pod shares the node's network.
pub fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
}

/// The name of the pod's RuntimeClass.
pub fn runtime_class(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.runtime_class_name.as_deref().filter(|name| !name.is_empty())
}

/// The grace period of a pod that is being deleted, in seconds.
pub fn deletion_grace_seconds(pod: &Pod) -> i64 {
    pod.metadata
        .deletion_grace_period_seconds
        .or_else(|| pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds))
        .unwrap_or(30)
        .max(0)
}

/// Whether the pod's phase in the API is terminal. A static pod runs whatever its mirror pod says.
pub fn is_terminal(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(super::phase::is_terminal) && !crate::sources::is_static(pod)
}

/// When the `activeDeadlineSeconds` of a pod that started at `start` expire.
pub fn deadline(pod: &Pod, start: Timestamp) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    start.checked_add(std::time::Duration::from_secs(seconds.max(0) as u64)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_names_the_list_that_its_container_is_in() {
        let spec =
            serde_json::json!({"initContainers": [{"name": "a"}], "containers": [{"name": "b"}], "ephemeralContainers": [{"name": "c"}]});
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {"name": "web"}, "spec": spec})).unwrap();
        let paths = [None, Some("a"), Some("b"), Some("c")].map(|name| reference(&pod, name).field_path.unwrap_or_default());
        assert_eq!(paths, ["", "spec.initContainers{a}", "spec.containers{b}", "spec.ephemeralContainers{c}"]);
    }
}
