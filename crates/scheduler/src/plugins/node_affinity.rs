//! Applies `nodeSelector` and node affinity: the pod's own, and that which its profile adds.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{self, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PreferredSchedulingTerm};
use serde::Deserialize;

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::args::{Args, check_each, check_name, decode, ensure, strict};
use crate::framework::{ClusterEvent, Plugin, PreFilterResult, Rejection, Scorer, filter_with, normalize};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct NodeAffinity {
    #[serde(deserialize_with = "strict")]
    added_affinity: v1::NodeAffinity,
}

impl Plugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        if let Some(required) = &plugin.added_affinity.required_during_scheduling_ignored_during_execution {
            let path = "addedAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
            ensure(!required.node_selector_terms.is_empty(), path, "must have at least one term")?;
            check_each(&required.node_selector_terms, path, |_, term| check_term(term))?;
        }
        check_each(preferred(&plugin.added_affinity), "addedAffinity.preferredDuringSchedulingIgnoredDuringExecution", |_, term| {
            ensure((1..=100).contains(&term.weight), "weight", "must be from 1 to 100")?;
            check_term(&term.preference).map_err(|error| format!("preference.{error}"))
        })?;
        Ok(Arc::new(plugin))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        *event == ClusterEvent::NodeLabels
    }

    fn pre_filter<'a>(&'a self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let added = cache.nodes.matcher(None, self.added_affinity.required_during_scheduling_ignored_during_execution.as_ref());
        let own = cache.node_affinity(pod);
        if added.is_none() && own.is_none() {
            return Ok(None);
        }
        filter_with(move |info| {
            if added.as_ref().is_some_and(|added| !added.matches(info)) {
                return Err(Rejection::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
            }
            let matches = own.as_ref().is_none_or(|own| own.matches(info));
            matches.ok_or_else(|| Rejection::unresolvable("node(s) didn't match Pod's node affinity/selector"))
        })
    }

    fn pre_score<'a>(&'a self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let own = pod.pod.spec.as_ref()?.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let read = |term: &PreferredSchedulingTerm| {
            let selector = NodeSelector { node_selector_terms: vec![term.preference.clone()] };
            Some((i64::from(term.weight), cache.nodes.matcher(None, Some(&selector))?))
        };
        let terms: Vec<_> = own.into_iter().chain([&self.added_affinity]).flat_map(preferred).filter_map(read).collect();
        if terms.is_empty() {
            return None;
        }
        let matching_weight = move |info: &NodeInfo| terms.iter().filter(|(_, nodes)| nodes.matches(info)).map(|(weight, _)| weight).sum();
        Some(Scorer::new(matching_weight).normalized_by(normalize))
    }
}

fn preferred(affinity: &v1::NodeAffinity) -> &[PreferredSchedulingTerm] {
    affinity.preferred_during_scheduling_ignored_during_execution.as_deref().unwrap_or_default()
}

/// An invalid requirement would match no node, and leave all pods of the profile Pending.
fn check_term(term: &NodeSelectorTerm) -> Result<(), String> {
    check_each(term.match_expressions.as_deref().unwrap_or_default(), "matchExpressions", |_, expression| check_requirement(expression))?;
    check_each(term.match_fields.as_deref().unwrap_or_default(), "matchFields", |_, field| {
        ensure(field.key == "metadata.name", "key", "must be metadata.name")?;
        ensure(["In", "NotIn"].contains(&field.operator.as_str()), "operator", "must be In or NotIn")?;
        check_requirement(field)
    })
}

fn check_requirement(requirement: &NodeSelectorRequirement) -> Result<(), String> {
    check_name(&requirement.key, "key")?;
    let values = requirement.values.as_deref().unwrap_or_default();
    match requirement.operator.as_str() {
        "In" | "NotIn" => ensure(!values.is_empty(), "values", "must not be empty"),
        "Exists" | "DoesNotExist" => ensure(values.is_empty(), "values", "must be empty for this operator"),
        "Gt" | "Lt" => ensure(matches!(values, [bound] if bound.parse::<i64>().is_ok()), "values", "must be one integer"),
        _ => Err("operator: must be In, NotIn, Exists, DoesNotExist, Gt or Lt".to_owned()),
    }
}
