//! Decides when a volume may be detached, and words the events of a volume that cannot be attached yet.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::volume::{self, NodeState};
use crate::framework::pods;

/// How long an unhealthy node has to unmount a volume before it is detached anyway.
pub(super) const FORCE_DETACH_AFTER: Duration = Duration::from_mins(6);

/// What to do with an attachment that no pod needs.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Detach {
    /// The kubelet has unmounted the volume.
    Now,
    /// The volume may still be mounted, but its node is given up.
    Force,
    /// Wait for a change of the Node, or for this long.
    Wait(Option<Duration>),
}

/// Decides for the volume `name`, which no pod has needed on `node` for `unneeded_for`. The node is `None` if it was deleted.
pub(super) fn detach(name: &str, node: Option<&Node>, unneeded_for: Duration) -> Detach {
    if let Some(node) = node {
        match NodeState::of(node) {
            NodeState { is_managed: false, .. } => return Detach::Wait(None),
            _ if !volume::in_use(node).any(|used| used == name) => return Detach::Now,
            NodeState { is_out_of_service: true, .. } => return Detach::Force,
            NodeState { is_ready: true, .. } => return Detach::Wait(None),
            _ => {}
        }
    }
    // The machine of a deleted Node may still be writing, so it counts as an unhealthy node that uses the volume.
    if unneeded_for >= FORCE_DETACH_AFTER { Detach::Force } else { Detach::Wait(Some(FORCE_DETACH_AFTER.saturating_sub(unneeded_for))) }
}

/// Tells `pod` why its volume stays on another node, where `users` need it. Pods of other namespaces are not named.
pub(super) fn multi_attach_message(volume: &str, pod: &Pod, users: &[Arc<Pod>]) -> String {
    let is_local = |user: &&Arc<Pod>| user.metadata.namespace == pod.metadata.namespace;
    let names: Vec<&str> = users.iter().filter(is_local).map(|user| pods::name(user)).collect();
    let cause = match (names.join(", "), users.len() - names.len()) {
        _ if users.is_empty() => "exclusively attached to one node, waiting on detach before it can be attached to another node".to_owned(),
        (names, 0) => format!("used by pod(s) {names}"),
        (names, others) if names.is_empty() => format!("used by {others} pod(s) in different namespaces"),
        (names, others) => format!("used by pod(s) {names} and {others} pod(s) in different namespaces"),
    };
    format!("Waiting for detach for volume {volume:?} Volume is already {cause}")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_mounted_volume_is_detached_only_from_a_node_that_is_given_up() {
        let (minute, late) = (Duration::from_mins(1), FORCE_DETACH_AFTER);
        for (in_use, ready, taint, unneeded_for, expected) in [
            ("other", "True", "a", minute, Detach::Now),
            ("other", "Unknown", "a", minute, Detach::Now),
            ("v", "True", "a", late, Detach::Wait(None)),
            ("v", "Unknown", "a", minute, Detach::Wait(Some(5 * minute))),
            ("v", "Unknown", "a", late, Detach::Force),
            ("v", "Unknown", "node.kubernetes.io/out-of-service", minute, Detach::Force),
        ] {
            let mut node: Node = from_value(json!({
                "metadata": {"annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}},
                "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"volumesInUse": [in_use], "conditions": [{"type": "Ready", "status": ready}]},
            }))
            .unwrap();
            assert_eq!(detach("v", Some(&node), unneeded_for), expected, "{in_use} {ready} {taint} {unneeded_for:?}");
            node.metadata.annotations = None;
            assert_eq!(detach("v", Some(&node), unneeded_for), Detach::Wait(None));
        }
        assert_eq!([minute, late].map(|time| detach("v", None, time)), [Detach::Wait(Some(5 * minute)), Detach::Force]);
    }

    #[test]
    fn pods_of_other_namespaces_are_only_counted() {
        let pod =
            |namespace: &str, name: &str| Arc::new(from_value::<Pod>(json!({"metadata": {"namespace": namespace, "name": name}})).unwrap());
        let message = multi_attach_message("v", &pod("a", "new"), &[pod("a", "old"), pod("b", "hidden")]);
        assert_eq!(
            message,
            "Waiting for detach for volume \"v\" Volume is already used by pod(s) old and 1 pod(s) in different namespaces"
        );
    }
}
