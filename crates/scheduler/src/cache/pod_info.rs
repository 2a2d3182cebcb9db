//! A pod with everything that plugins need of it, computed once.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, TopologySpreadConstraint, Volume, WeightedPodAffinityTerm};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::core::Selector;
use tricorn_client::pod_resources::{HostPort, host_ports, pod_non_zero_requests, pod_requests_with_status};
use tricorn_client::{Key, volumes};

use super::{AffinityTerm, Resources, parse_selector};
use crate::SCHEDULER_NAME;

/// One topology spread constraint.
#[derive(Clone, Debug)]
pub(crate) struct SpreadConstraint {
    pub(crate) topology_key: String,
    pub(crate) max_skew: i64,
    pub(crate) min_domains: Option<usize>,
    pub(crate) selector: Option<Selector>,
    /// `DoNotSchedule`, as opposed to `ScheduleAnyway`.
    pub(crate) hard: bool,
    /// Only nodes that match the pod's node affinity count.
    pub(crate) honors_affinity: bool,
    /// Only nodes whose taints the pod tolerates count.
    pub(crate) honors_taints: bool,
}

impl SpreadConstraint {
    /// `selector` takes the place of the constraint's own.
    pub(crate) fn new(constraint: &TopologySpreadConstraint, selector: Option<Selector>) -> Self {
        Self {
            topology_key: constraint.topology_key.clone(),
            max_skew: i64::from(constraint.max_skew),
            min_domains: constraint.min_domains.and_then(|count| usize::try_from(count).ok()),
            // As upstream, an empty selector counts no pods.
            selector: selector.filter(|selector| !selector.selects_all()),
            hard: constraint.when_unsatisfiable == "DoNotSchedule",
            honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PodInfo {
    pub(crate) pod: Arc<Pod>,
    pub(crate) key: Key,
    pub(crate) priority: i32,
    pub(crate) requests: Resources,
    /// The requests that scoring uses, with defaults for containers that have none.
    pub(crate) non_zero_requests: Resources,
    pub(crate) ports: Vec<HostPort>,
    /// The claims of its volumes, generic ephemeral ones included, each once.
    pub(crate) claims: Vec<Key>,
    pub(crate) affinity: Vec<AffinityTerm>,
    pub(crate) anti_affinity: Vec<AffinityTerm>,
    /// Preferred terms with their weights, which are negative for anti-affinity.
    pub(crate) preferred: Vec<(i64, AffinityTerm)>,
    pub(crate) spread: Vec<SpreadConstraint>,
}

impl PodInfo {
    pub(crate) fn new(pod: Arc<Pod>) -> Self {
        let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.clone()).unwrap_or_default();
        let pod_affinity = affinity.pod_affinity.unwrap_or_default();
        let anti_affinity = affinity.pod_anti_affinity.unwrap_or_default();
        let terms = |terms: &Option<Vec<PodAffinityTerm>>| terms.iter().flatten().map(|term| AffinityTerm::of(term, &pod)).collect();
        let weighted = |terms: &Option<Vec<WeightedPodAffinityTerm>>, sign: i64| {
            let read = |term: &WeightedPodAffinityTerm| (sign * i64::from(term.weight), AffinityTerm::of(&term.pod_affinity_term, &pod));
            terms.iter().flatten().map(read).collect::<Vec<_>>()
        };
        let mut preferred = weighted(&pod_affinity.preferred_during_scheduling_ignored_during_execution, 1);
        preferred.extend(weighted(&anti_affinity.preferred_during_scheduling_ignored_during_execution, -1));
        let key = Key::of(pod.as_ref());
        let mut claims: Vec<Key> = volumes::claim_names(&pod).map(|name| Key::new(&key.namespace, name)).collect();
        claims.sort();
        claims.dedup();
        Self {
            key,
            claims,
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            requests: pod_requests_with_status(&pod),
            non_zero_requests: pod_non_zero_requests(&pod),
            ports: host_ports(&pod),
            affinity: terms(&pod_affinity.required_during_scheduling_ignored_during_execution),
            anti_affinity: terms(&anti_affinity.required_during_scheduling_ignored_during_execution),
            preferred,
            spread: spread(&pod),
            pod,
        }
    }

    /// Whether `other` is a version of this pod, and not another pod with the same name.
    pub(crate) fn is_same_pod(&self, other: &Self) -> bool {
        self.pod.metadata.uid == other.pod.metadata.uid
    }

    pub(crate) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or("")
    }

    pub(crate) fn scheduler_name(&self) -> &str {
        self.pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(SCHEDULER_NAME)
    }

    /// A pod that has not started counts as the youngest.
    pub(crate) fn start_time(&self) -> Timestamp {
        self.pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map_or(Timestamp::MAX, |time| time.0)
    }

    /// The node that the pod is bound to. An assumed pod has none.
    pub(crate) fn node_name(&self) -> Option<&str> {
        self.pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) fn nominated_node(&self) -> Option<&str> {
        self.pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    pub(crate) fn labels(&self) -> &BTreeMap<String, String> {
        self.pod.labels()
    }

    pub(crate) fn volumes(&self) -> &[Volume] {
        self.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
    }

    /// Whether it has pod affinity or anti-affinity terms of any kind.
    pub(crate) fn has_affinity(&self) -> bool {
        !(self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred.is_empty())
    }
}

fn spread(pod: &Pod) -> Vec<SpreadConstraint> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let read = |constraint: &TopologySpreadConstraint| {
        let mut selector = constraint.label_selector.clone();
        for key in constraint.match_label_keys.iter().flatten() {
            let value = pod.metadata.labels.as_ref().and_then(|labels| labels.get(key));
            if let (Some(selector), Some(value)) = (&mut selector, value) {
                selector.match_labels.get_or_insert_with(BTreeMap::new).insert(key.clone(), value.clone());
            }
        }
        SpreadConstraint::new(constraint, parse_selector(selector.as_ref()))
    };
    spec.topology_spread_constraints.iter().flatten().map(read).collect()
}
