//! Tells a Deployment's new ReplicaSet from its old ones, and numbers their revisions.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;

use super::scaling::{DESIRED_REPLICAS, MAX_REPLICAS};

/// Annotation: the revision of a ReplicaSet or Deployment.
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation: earlier revisions that the same template has had, separated by commas.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// Label that distinguishes the pods of different templates.
pub(super) const POD_TEMPLATE_HASH: &str = "pod-template-hash";
/// Maximum length of the revision history annotation.
const MAX_HISTORY_BYTES: usize = 2000;
/// Annotations of the Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];

/// The ReplicaSets of a Deployment: `new` has the current template, and `old` holds the others, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaSets {
    pub(super) new: Option<Arc<ReplicaSet>>,
    pub(super) old: Vec<Arc<ReplicaSet>>,
}

impl ReplicaSets {
    /// Sorts the owned ReplicaSets by age and finds the current one.
    pub(super) fn of(deployment: &Deployment, mut owned: Vec<Arc<ReplicaSet>>) -> Self {
        owned.sort_by(|a, b| created(a).cmp(&created(b)));
        let at = owned.iter().position(|set| same_template(set, &deployment.spec.template));
        let new = at.map(|at| owned.remove(at));
        Self { new, old: owned }
    }

    /// The old ReplicaSets, then the new one.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(self.new.as_ref())
    }
}

/// Sort key: creation time, then name.
pub(super) fn created(set: &ReplicaSet) -> (Option<i64>, Option<&str>) {
    (set.metadata.creation_timestamp.as_ref().map(|time| time.0.as_second()), set.metadata.name.as_deref())
}

/// Whether the ReplicaSet has this template, ignoring the hash label.
pub(super) fn same_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let Some(own) = &set.spec.template else { return false };
    if own.spec != template.spec {
        return false;
    }
    let strip = |template: &PodTemplateSpec| {
        let mut meta = template.metadata.clone().unwrap_or_default();
        if let Some(labels) = &mut meta.labels {
            labels.remove(POD_TEMPLATE_HASH);
        }
        meta.creation_timestamp = None;
        meta.labels = meta.labels.filter(|labels| !labels.is_empty());
        meta.annotations = meta.annotations.filter(|annotations| !annotations.is_empty());
        meta
    };
    strip(own) == strip(template)
}

/// A ReplicaSet's revision, or 0 if it has no such annotation.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    let annotations = set.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(REVISION)).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The revision that the newest ReplicaSet must have: one above all others.
pub(super) fn next_revision(old: &[Arc<ReplicaSet>]) -> i64 {
    old.iter().map(|set| revision(set)).max().unwrap_or(0) + 1
}

/// The annotations that the new ReplicaSet should have: its own, those copied from the Deployment, and revision `next`.
/// Its previous revision moves to the history annotation.
pub(super) fn annotations(deployment: &Deployment, set: Option<&ReplicaSet>, next: i64) -> BTreeMap<String, String> {
    let mut all = set.and_then(|set| set.metadata.annotations.clone()).unwrap_or_default();
    for (name, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&name.as_str()) {
            all.insert(name.clone(), value.clone());
        }
    }
    let current: i64 = all.get(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0);
    if current < next
        && let Some(former) = all.insert(REVISION.to_owned(), next.to_string()).filter(|_| current > 0)
    {
        let history = all.entry(REVISION_HISTORY.to_owned()).or_default();
        *history = if history.is_empty() { former } else { format!("{history},{former}") };
        if let Some(surplus) = history.len().checked_sub(MAX_HISTORY_BYTES + 1)
            && let Some((comma, _)) = history.match_indices(',').find(|(at, _)| *at >= surplus)
        {
            history.drain(..=comma);
        }
    }
    all
}
