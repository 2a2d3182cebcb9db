//! Rejects nodes with taints that the pod does not tolerate, and prefers nodes with fewer `PreferNoSchedule` taints.

use tricorn_client::scheduling::{find_untolerated_taint, tolerates};

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, Scorer, filter_with, normalize_reversed};

const WEIGHT: i64 = 3;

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
            let Some(taint) = find_untolerated_taint(&info.node, &pod.pod, &["NoSchedule", "NoExecute"]) else { return Ok(()) };
            let value = taint.value.as_deref().unwrap_or("");
            Err(Rejection::unresolvable(format!("node(s) had untolerated taint {{{}: {value}}}", taint.key)))
        })
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, _: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let untolerated_taints = |info: &NodeInfo| {
            let taints = info.node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
            let soft = taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
            soft.map(|taint| i64::from(!pod.tolerations().iter().any(|toleration| tolerates(toleration, taint)))).sum()
        };
        Some(Scorer::new(WEIGHT, untolerated_taints).normalized_by(normalize_reversed))
    }
}
