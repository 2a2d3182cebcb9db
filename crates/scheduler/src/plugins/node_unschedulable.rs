//! Rejects cordoned nodes, unless the pod tolerates the taint that stands for `spec.unschedulable`.

use k8s_openapi::api::core::v1::Taint;
use tricorn_client::scheduling::find_toleration;

use crate::cache::{Cache, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, filter_with};

pub(super) struct NodeUnschedulable;

impl Plugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        "NodeUnschedulable"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        *event == ClusterEvent::NodeTaints
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, _: &'a Cache) -> PreFilterResult<'a> {
        let taint = Taint { key: "node.kubernetes.io/unschedulable".to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        if find_toleration(&pod.pod, &taint).is_some() {
            return Ok(None);
        }
        filter_with(|info| (!info.is_cordoned).ok_or_else(|| Rejection::unresolvable("node(s) were unschedulable")))
    }
}
