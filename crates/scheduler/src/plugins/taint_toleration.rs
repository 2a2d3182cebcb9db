//! Rejects nodes with taints that the pod does not tolerate, and prefers nodes with fewer `PreferNoSchedule` taints.

use tricorn_client::scheduling::{find_toleration, find_untolerated_taint};

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, Scorer, filter_with, normalize_reversed};

pub(super) struct TaintToleration;

impl Plugin for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        *event == ClusterEvent::NodeTaints
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, _: &'a Cache) -> PreFilterResult<'a> {
        filter_with(|info| {
            // The message names no taint, since the pod's owner may not be allowed to read nodes.
            let is_tolerated = !info.has_taints || find_untolerated_taint(&info.node, &pod.pod, &["NoSchedule", "NoExecute"]).is_none();
            is_tolerated.ok_or_else(|| Rejection::unresolvable("node(s) had untolerated taint(s)"))
        })
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, _: &'a Cache, feasible: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        if !feasible.iter().any(|info| info.has_taints) {
            return None;
        }
        let untolerated_taints = |info: &NodeInfo| {
            if !info.has_taints {
                return 0;
            }
            let taints = info.node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
            let soft = taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
            soft.map(|taint| i64::from(find_toleration(&pod.pod, taint).is_none())).sum()
        };
        Some(Scorer::new(untolerated_taints).normalized_by(normalize_reversed))
    }
}
