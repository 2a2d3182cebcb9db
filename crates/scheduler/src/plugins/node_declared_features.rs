//! Keeps a pod that needs a newer kubelet feature off the nodes that do not declare it.

use k8s_openapi::api::core::v1::PodSpec;

use crate::cache::{Cache, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, filter_with};

/// The only declared feature that a valid pod can need in order to start. The others concern updates and connections.
const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

pub(super) struct NodeDeclaredFeatures;

impl Plugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatures"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        *event == ClusterEvent::NodeDeclaredFeatures
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, _: &'a Cache) -> PreFilterResult<'a> {
        if !pod.pod.spec.as_ref().is_some_and(restarts_all_containers) {
            return Ok(None);
        }
        filter_with(|info| {
            let mut declared = info.node.status.iter().flat_map(|status| status.declared_features.iter().flatten());
            let is_declared = declared.any(|feature| feature == RESTART_ALL_CONTAINERS);
            is_declared.ok_or_else(|| Rejection::unresolvable("node(s) didn't match Pod's required features"))
        })
    }
}

fn restarts_all_containers(spec: &PodSpec) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.flat_map(|container| container.restart_policy_rules.iter().flatten()).any(|rule| rule.action == "RestartAllContainers")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{Driver, node, pod, with};

    #[test]
    fn a_pod_waits_for_a_node_that_declares_its_feature() {
        let containers = json!([{"name": "a", "restartPolicyRules": [{"action": "RestartAllContainers"}]}]);
        let mut driver = Driver::new([with(pod("p", 0, "1"), "/spec/containers", containers)]);
        driver.expect(&["2 node(s) didn't match Pod's required features"]);
        driver.apply(with(node("w2"), "/status/declaredFeatures", json!([RESTART_ALL_CONTAINERS])));
        driver.wait(1);
        driver.expect(&["p: bind w2"]);
    }
}
