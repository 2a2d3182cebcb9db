//! Keeps a pod in the zones and regions that the labels of its bound volumes name.

use kube::ResourceExt;

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, QueueingHint, Rejection, filter_with};

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
/// Each topology label, and the node label that is used if the node lacks it.
const LABELS: [(&str, &str); 4] = [
    (ZONE, ZONE),
    (REGION, REGION),
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
];
/// Separates the zones of a volume that is available in several.
const SEPARATOR: &str = "__";

pub(super) struct VolumeZone;

impl Plugin for VolumeZone {
    fn name(&self) -> &'static str {
        "VolumeZone"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::NodeLabels | ClusterEvent::Claim(_))
    }

    fn queueing_hint(&self, event: &ClusterEvent, pod: &PodInfo) -> QueueingHint {
        match event {
            ClusterEvent::Claim(claim) if !pod.claims.contains(claim) => QueueingHint::Skip,
            _ => QueueingHint::AfterBackoff,
        }
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        // Missing claims and volumes are reported by VolumeBinding.
        let volumes = pod.claims.iter().filter_map(|claim| cache.storage.volume_of(cache.storage.claims.get(claim)?));
        let labels =
            volumes.flat_map(|volume| LABELS.iter().filter_map(|(key, fallback)| Some((*key, *fallback, volume.labels().get(*key)?))));
        // As upstream, a malformed list is ignored.
        let required: Vec<_> = labels.filter(|(_, _, zones)| !zones.split(SEPARATOR).any(str::is_empty)).collect();
        if required.is_empty() {
            return Ok(None);
        }
        filter_with(move |node: &NodeInfo| {
            let labels = node.labels();
            // Nodes of a cluster with a single zone often have no topology labels.
            let is_unlabeled = !LABELS.iter().any(|(key, _)| labels.contains_key(*key));
            let matches = required.iter().all(|(key, fallback, zones)| {
                labels.get(*key).or_else(|| labels.get(*fallback)).is_some_and(|own| zones.split(SEPARATOR).any(|zone| zone == own))
            });
            (is_unlabeled || matches).ok_or_else(|| Rejection::unresolvable("node(s) had no available volume zone"))
        })
    }
}
