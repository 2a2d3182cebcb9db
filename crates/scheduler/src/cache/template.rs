//! What the pods of one workload have in common. They share one copy of it.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use ahash::HashSet;
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, TopologySpreadConstraint, WeightedPodAffinityTerm};
use kube::core::Selector;
use tricorn_client::pod_resources::{HostPort, host_ports, pod_non_zero_requests, pod_requests_with_status};
use tricorn_client::volumes;

use super::{AffinityTerm, PodSelector, Resources, TermKind, parse_selector};

/// Unused templates are not looked for while there are fewer than this.
const MIN_SWEEP_TEMPLATES: usize = 64;

/// One topology spread constraint.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SpreadConstraint {
    pub(crate) topology_key: String,
    pub(crate) max_skew: i64,
    pub(crate) min_domains: Option<usize>,
    pub(crate) selector: PodSelector,
    /// `DoNotSchedule`, as opposed to `ScheduleAnyway`.
    pub(crate) hard: bool,
    /// Only nodes that match the pod's node affinity count.
    pub(crate) honors_affinity: bool,
    /// Only nodes whose taints the pod tolerates count.
    pub(crate) honors_taints: bool,
}

impl SpreadConstraint {
    /// The constraint of a pod in `namespace`. `selector` takes the place of the constraint's own.
    pub(crate) fn new(constraint: &TopologySpreadConstraint, namespace: &str, selector: Option<Selector>) -> Self {
        Self {
            topology_key: constraint.topology_key.clone(),
            max_skew: i64::from(constraint.max_skew),
            min_domains: constraint.min_domains.and_then(|count| usize::try_from(count).ok()),
            // As upstream, an empty selector counts no pods.
            selector: PodSelector::in_namespace(namespace, selector.filter(|selector| !selector.selects_all())),
            hard: constraint.when_unsatisfiable == "DoNotSchedule",
            honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) priority: i32,
    pub(crate) requests: Resources,
    /// The requests that scoring uses, with defaults for containers that have none.
    pub(crate) non_zero_requests: Resources,
    pub(crate) ports: Vec<HostPort>,
    pub(crate) has_claims: bool,
    pub(crate) affinity: Vec<AffinityTerm>,
    pub(crate) anti_affinity: Vec<AffinityTerm>,
    /// Preferred terms with their weights, which are negative for anti-affinity.
    pub(crate) preferred: Vec<(i64, AffinityTerm)>,
    pub(crate) spread: Vec<SpreadConstraint>,
}

impl Template {
    pub(super) fn of(pod: &Pod) -> Self {
        let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
        let (near, apart) = affinity.map(|all| (all.pod_affinity.as_ref(), all.pod_anti_affinity.as_ref())).unwrap_or_default();
        let terms = |terms: Option<&Vec<PodAffinityTerm>>| terms.into_iter().flatten().map(|term| AffinityTerm::of(term, pod)).collect();
        let weighted = |terms: Option<&Vec<WeightedPodAffinityTerm>>, sign: i64| {
            let read = |term: &WeightedPodAffinityTerm| (sign * i64::from(term.weight), AffinityTerm::of(&term.pod_affinity_term, pod));
            terms.into_iter().flatten().map(read).collect::<Vec<_>>()
        };
        let mut preferred = weighted(near.and_then(|near| near.preferred_during_scheduling_ignored_during_execution.as_ref()), 1);
        preferred.extend(weighted(apart.and_then(|apart| apart.preferred_during_scheduling_ignored_during_execution.as_ref()), -1));
        Self {
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            requests: pod_requests_with_status(pod),
            non_zero_requests: pod_non_zero_requests(pod),
            ports: host_ports(pod),
            has_claims: volumes::claim_names(pod).next().is_some(),
            affinity: terms(near.and_then(|near| near.required_during_scheduling_ignored_during_execution.as_ref())),
            anti_affinity: terms(apart.and_then(|apart| apart.required_during_scheduling_ignored_during_execution.as_ref())),
            preferred,
            spread: spread(pod),
        }
    }

    /// All pod affinity and anti-affinity terms.
    pub(crate) fn terms(&self) -> impl Iterator<Item = (TermKind, &AffinityTerm)> {
        let affinity = self.affinity.iter().map(|term| (TermKind::Affinity, term));
        let anti_affinity = self.anti_affinity.iter().map(|term| (TermKind::AntiAffinity, term));
        affinity.chain(anti_affinity).chain(self.preferred.iter().map(|(weight, term)| (TermKind::Preferred(*weight), term)))
    }
}

impl Hash for Template {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Resources { milli_cpu, memory, ephemeral, others } = &self.requests;
        (self.priority, milli_cpu, memory, ephemeral, others).hash(state);
        (&self.affinity, &self.anti_affinity, &self.preferred, &self.spread).hash(state);
        self.ports.iter().for_each(|port| port.port.hash(state));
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
        SpreadConstraint::new(constraint, pod.metadata.namespace.as_deref().unwrap_or(""), parse_selector(selector.as_ref()))
    };
    spec.topology_spread_constraints.iter().flatten().map(read).collect()
}

/// Interns templates. Those that no pod uses are dropped whenever their number has doubled.
#[derive(Default)]
pub(crate) struct Templates {
    all: HashSet<Arc<Template>>,
    sweep_at: usize,
}

impl Templates {
    pub(super) fn intern(&mut self, template: Template) -> Arc<Template> {
        if let Some(known) = self.all.get(&template) {
            return known.clone();
        }
        if self.all.len() >= self.sweep_at {
            self.all.retain(|template| Arc::strong_count(template) > 1);
            self.sweep_at = MIN_SWEEP_TEMPLATES.max(2 * self.all.len());
        }
        let template = Arc::new(template);
        self.all.insert(template.clone());
        template
    }
}
