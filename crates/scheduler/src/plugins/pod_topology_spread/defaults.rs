//! The constraints of a pod that has none of its own. They spread the pods of the same Services and the same controller.

use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use kube::ResourceExt;
use kube::core::{Expression, Selector};
use serde::Deserialize;
use tricorn_client::Key;

use super::HOSTNAME;
use crate::cache::{Cache, PodInfo, SpreadConstraint, parse_selector};
use crate::framework::args::{check_each, check_name, ensure, strict};

/// The topology keys and maximum skews of the built-in constraints, which are soft.
const BUILT_IN: [(&str, i32); 2] = [(HOSTNAME, 3), ("topology.kubernetes.io/zone", 5)];

/// The plugin's arguments.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Defaults {
    defaulting_type: Defaulting,
    #[serde(deserialize_with = "strict")]
    default_constraints: Vec<TopologySpreadConstraint>,
}

#[derive(Default, Deserialize, PartialEq)]
enum Defaulting {
    #[default]
    System,
    List,
}

impl Defaults {
    pub(super) fn is_built_in(&self) -> bool {
        self.defaulting_type == Defaulting::System
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let all = &self.default_constraints;
        ensure(all.is_empty() || !self.is_built_in(), "defaultingType", "must be List, since there are defaultConstraints")?;
        check_each(all, "defaultConstraints", |at, constraint| {
            let (key, action) = (&constraint.topology_key, constraint.when_unsatisfiable.as_str());
            check_name(key, "topologyKey")?;
            ensure(constraint.max_skew > 0, "maxSkew", "must be greater than 0")?;
            ensure(["DoNotSchedule", "ScheduleAnyway"].contains(&action), "whenUnsatisfiable", "must be DoNotSchedule or ScheduleAnyway")?;
            let is_repeated = all[..at].iter().any(|other| other.topology_key == *key && other.when_unsatisfiable == action);
            ensure(!is_repeated, "topologyKey", format!("is listed twice with {action}"))?;
            let is_usable = constraint.min_domains.is_none_or(|count| count > 0 && action == "DoNotSchedule");
            ensure(is_usable, "minDomains", "must be greater than 0, and needs DoNotSchedule")?;
            for (field, policy) in
                [("nodeAffinityPolicy", &constraint.node_affinity_policy), ("nodeTaintsPolicy", &constraint.node_taints_policy)]
            {
                ensure(matches!(policy.as_deref(), None | Some("Honor" | "Ignore")), field, "must be Honor or Ignore")?;
            }
            let derived = "remove it: the selector is that of the pod's Services and controller";
            ensure(constraint.label_selector.is_none(), "labelSelector", derived)?;
            ensure(constraint.match_label_keys.is_none(), "matchLabelKeys", derived)
        })
    }

    /// The hard or the soft constraints. There are none for a pod that has neither a Service nor a controller.
    pub(super) fn constraints(&self, pod: &PodInfo, cache: &Cache, hard: bool) -> Vec<SpreadConstraint> {
        let built_in = BUILT_IN.iter().filter(|_| self.is_built_in() && !hard).map(|(key, max_skew)| TopologySpreadConstraint {
            topology_key: (*key).to_owned(),
            max_skew: *max_skew,
            ..TopologySpreadConstraint::default()
        });
        let listed = self.default_constraints.iter().filter(|constraint| (constraint.when_unsatisfiable == "DoNotSchedule") == hard);
        let all: Vec<TopologySpreadConstraint> = built_in.chain(listed.cloned()).collect();
        let Some(selector) = (!all.is_empty()).then(|| group_selector(pod, cache)).flatten() else { return Vec::new() };
        all.iter().map(|constraint| SpreadConstraint::new(constraint, &pod.key.namespace, Some(selector.clone()))).collect()
    }
}

fn group_selector(pod: &PodInfo, cache: &Cache) -> Option<Selector> {
    let mut expressions: Vec<Expression> = cache.services.selecting(pod);
    expressions.extend(controller_selector(pod, cache).into_iter().flatten());
    // Equal selectors share their counts.
    expressions.sort();
    expressions.dedup();
    (!expressions.is_empty()).then(|| expressions.into_iter().collect())
}

fn controller_selector(pod: &PodInfo, cache: &Cache) -> Option<Selector> {
    let owner = pod.pod.owner_references().iter().find(|owner| owner.controller == Some(true))?;
    let key = Key::new(&pod.key.namespace, &owner.name);
    match owner.kind.as_str() {
        "ReplicaSet" => parse_selector(Some(&cache.replica_sets.get(&key)?.spec.selector)),
        "StatefulSet" => parse_selector(Some(&cache.stateful_sets.get(&key)?.spec.selector)),
        "ReplicationController" => Some(cache.replication_controllers.get(&key)?.spec.as_ref()?.selector.clone()?.into_iter().collect()),
        _ => None,
    }
}
