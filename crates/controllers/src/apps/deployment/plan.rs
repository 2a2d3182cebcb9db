//! Plans one sync of a Deployment as a list of API writes. Pure.
//!
//! A sync scales in one direction only. The next sync continues once the ReplicaSets show the result.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;

use super::conditions::{PROGRESSING, condition, get, set};
use super::revisions::{self, POD_TEMPLATE_HASH, REVISION, ReplicaSets, next_revision};
use super::scaling::{self, DESIRED_REPLICAS, MAX_REPLICAS, available, desired_replicas, size, total};
use super::status;
use crate::framework::owners::controller_reference;
use crate::framework::pods;
use crate::framework::templates;

/// One API write.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Create the ReplicaSet for the current template.
    Create(Box<ReplicaSet>),
    /// Set a ReplicaSet's replicas and annotations.
    Scale { set: Arc<ReplicaSet>, to: i32, annotations: BTreeMap<String, String> },
    /// Copy the Deployment's annotations and `minReadySeconds` to the new ReplicaSet.
    UpdateNewSet { set: Arc<ReplicaSet>, annotations: BTreeMap<String, String>, min_ready_seconds: Option<i32> },
    /// Set the revision annotation of the Deployment.
    SetRevision(String),
    /// Delete an old ReplicaSet that exceeds `revisionHistoryLimit`.
    Delete(Arc<ReplicaSet>),
    /// Write the status.
    UpdateStatus(Box<DeploymentStatus>),
}

/// Plans one sync of a Deployment, given its ReplicaSets and all their pods.
pub(super) fn plan(deployment: &Deployment, sets: &ReplicaSets, all_pods: &[Arc<Pod>], now: Timestamp) -> Vec<Action> {
    if deployment.metadata.deletion_timestamp.is_some() {
        return status_update(deployment, status::calculate(deployment, sets, now));
    }
    let updated = with_conditions(deployment, |conditions| status::update_paused_condition(deployment, conditions, now));
    let planner = Planner { stored: deployment, deployment: &updated, sets, now };
    let paused = deployment.spec.paused.unwrap_or(false);
    if paused || planner.is_scaling_event() {
        return planner.scale_only();
    }
    if scaling::is_recreate(deployment) { planner.rollout_recreate(all_pods) } else { planner.rollout_rolling() }
}

/// The Deployment after `change` to its conditions. It is copied only if they differ.
fn with_conditions(deployment: &Deployment, change: impl FnOnce(&mut Vec<DeploymentCondition>)) -> Cow<'_, Deployment> {
    let old = deployment.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let (mut conditions, mut updated) = (old.to_vec(), Cow::Borrowed(deployment));
    change(&mut conditions);
    if conditions != old {
        updated.to_mut().status.get_or_insert_default().conditions = Some(conditions);
    }
    updated
}

fn status_update(deployment: &Deployment, status: DeploymentStatus) -> Vec<Action> {
    if deployment.status.as_ref() == Some(&status) { Vec::new() } else { vec![Action::UpdateStatus(Box::new(status))] }
}

struct Planner<'a> {
    /// The Deployment as it is stored, to tell whether its status has changed.
    stored: &'a Deployment,
    deployment: &'a Deployment,
    sets: &'a ReplicaSets,
    now: Timestamp,
}

impl Planner<'_> {
    /// Whether `spec.replicas` has changed since the active ReplicaSets were last scaled.
    fn is_scaling_event(&self) -> bool {
        let desired = desired_replicas(self.deployment);
        self.sets.all().filter(|set| size(set) > 0).any(|set| scaling::desired_annotation(set).is_some_and(|seen| seen != desired))
    }

    fn finish(&self, mut actions: Vec<Action>, status: DeploymentStatus) -> Vec<Action> {
        actions.extend(status_update(self.stored, status));
        actions
    }

    /// Appends the status update of a rollout. Its Progressing condition names the new ReplicaSet when that is created or first found.
    fn with_rollout_status(&self, actions: Vec<Action>) -> Vec<Action> {
        let deployment = with_conditions(self.deployment, |conditions| {
            if status::progress_deadline(self.deployment).is_none() {
                return;
            }
            let created = actions.iter().find_map(|action| match action {
                Action::Create(set) => set.metadata.name.clone(),
                _ => None,
            });
            let found = self.sets.new.as_ref().and_then(|set| set.metadata.name.clone());
            if let Some(name) = created {
                let text = format!("Created new replica set \"{name}\"");
                set(conditions, condition(PROGRESSING, "True", "NewReplicaSetCreated", text, self.now));
            } else if let Some(name) = found.filter(|_| get(conditions, PROGRESSING).is_none()) {
                let text = format!("Found new replica set \"{name}\"");
                set(conditions, condition(PROGRESSING, "True", "FoundNewReplicaSet", text, self.now));
            }
        });
        let status = status::of_rollout(&deployment, self.sets, self.now);
        self.finish(actions, status)
    }

    fn rolling_scale_actions(&self) -> Option<Vec<Action>> {
        let scaled_up = self.scale_new_set().into_iter().collect::<Vec<_>>();
        if !scaled_up.is_empty() {
            return Some(scaled_up);
        }
        let scaled_down = self.scale_down_old_sets();
        (!scaled_down.is_empty()).then_some(scaled_down)
    }

    fn rollout_rolling(&self) -> Vec<Action> {
        let mut actions = self.sync_new_set(true);
        if actions.iter().any(|action| matches!(action, Action::Create(_) | Action::UpdateNewSet { .. })) {
            return self.with_rollout_status(actions);
        }
        match self.rolling_scale_actions() {
            Some(scale_actions) => actions.extend(scale_actions),
            None => actions.extend(self.clean_up_if_complete()),
        }
        self.with_rollout_status(actions)
    }

    fn rollout_recreate(&self, all_pods: &[Arc<Pod>]) -> Vec<Action> {
        let mut actions = self.sync_new_set(false);
        let scale_downs: Vec<Action> = self.sets.old.iter().filter(|set| size(set) > 0).map(|set| self.scale(set, 0)).collect();
        if !scale_downs.is_empty() {
            actions.extend(scale_downs);
            return self.with_rollout_status(actions);
        }
        if self.has_running_old_pods(all_pods) {
            return self.with_rollout_status(actions);
        }
        if self.sets.new.is_none() {
            return self.with_rollout_status(self.sync_new_set(true));
        }
        match self.scale_new_set() {
            Some(action) => actions.push(action),
            None => actions.extend(self.clean_up_if_complete()),
        }
        self.with_rollout_status(actions)
    }

    fn has_running_old_pods(&self, all_pods: &[Arc<Pod>]) -> bool {
        let new_uid = self.sets.new.as_ref().and_then(|set| set.metadata.uid.as_deref());
        all_pods.iter().any(|pod| {
            let owner = crate::framework::owners::controller_of(&pod.metadata).map(|owner| owner.uid.as_str());
            owner != new_uid && !pods::is_terminal(pod)
        })
    }

    /// Updates the new ReplicaSet from the Deployment, or creates it if `create` is set, and updates the Deployment's revision.
    fn sync_new_set(&self, create: bool) -> Vec<Action> {
        let next = next_revision(&self.sets.old);
        let mut actions = Vec::new();
        let min_ready = self.deployment.spec.min_ready_seconds;
        let revision = match &self.sets.new {
            Some(set) => {
                let annotations = revisions::annotations(self.deployment, Some(set), next);
                let revision = annotations.get(REVISION).cloned();
                let same_annotations = set.metadata.annotations.as_ref() == Some(&annotations);
                let same_min_ready = set.spec.min_ready_seconds.unwrap_or(0) == min_ready.unwrap_or(0);
                if !same_annotations || !same_min_ready {
                    actions.push(Action::UpdateNewSet { set: set.clone(), annotations, min_ready_seconds: min_ready });
                }
                revision
            }
            None if create => {
                actions.push(Action::Create(Box::new(self.new_set(next))));
                Some(next.to_string())
            }
            None => None,
        };
        let recorded = self.deployment.metadata.annotations.as_ref().and_then(|all| all.get(REVISION));
        if let Some(revision) = revision.filter(|revision| recorded != Some(revision)) {
            actions.push(Action::SetRevision(revision));
        }
        actions
    }

    fn new_set(&self, revision: i64) -> ReplicaSet {
        let spec = self.deployment.spec.clone();
        let collisions = self.deployment.status.as_ref().and_then(|status| status.collision_count);
        let hash = templates::hash(&spec.template, collisions);
        let mut template = spec.template;
        let mut labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
        labels.insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
        template.metadata.get_or_insert_with(Default::default).labels = Some(labels.clone());
        let mut selector = spec.selector;
        selector.match_labels.get_or_insert_with(BTreeMap::new).insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
        let replicas = scaling::new_set_size(self.deployment, 0, total(self.sets.all()));
        let mut set = ReplicaSet::default();
        set.metadata.name = Some(format!("{}-{hash}", self.deployment.metadata.name.as_deref().unwrap_or("")));
        set.metadata.namespace.clone_from(&self.deployment.metadata.namespace);
        set.metadata.labels = Some(labels);
        set.metadata.owner_references = Some(vec![controller_reference(self.deployment)]);
        let mut annotations = revisions::annotations(self.deployment, None, revision);
        annotations.extend(self.scale_annotations());
        set.metadata.annotations = Some(annotations);
        set.spec =
            ReplicaSetSpec { replicas: Some(replicas), min_ready_seconds: spec.min_ready_seconds, selector, template: Some(template) };
        set
    }

    fn scale_annotations(&self) -> [(String, String); 2] {
        let desired = desired_replicas(self.deployment);
        let maximum = scaling::max_replicas(self.deployment);
        [(DESIRED_REPLICAS.to_owned(), desired.to_string()), (MAX_REPLICAS.to_owned(), maximum.to_string())]
    }

    fn scale(&self, set: &Arc<ReplicaSet>, to: i32) -> Action {
        let mut annotations = set.metadata.annotations.clone().unwrap_or_default();
        annotations.extend(self.scale_annotations());
        Action::Scale { set: set.clone(), to, annotations }
    }

    /// Like [`Planner::scale`], but `None` if the size and annotations are already correct.
    fn scale_if_needed(&self, set: &Arc<ReplicaSet>, to: i32) -> Option<Action> {
        let action = self.scale(set, to);
        let Action::Scale { annotations, .. } = &action else { return None };
        let same = size(set) == to && set.metadata.annotations.as_ref() == Some(annotations);
        (!same).then_some(action)
    }

    fn scale_new_set(&self) -> Option<Action> {
        let new = self.sets.new.as_ref()?;
        let (current, desired) = (size(new), desired_replicas(self.deployment));
        let to = if current > desired { desired } else { scaling::new_set_size(self.deployment, current, total(self.sets.all())) };
        (to != current).then(|| self.scale(new, to))
    }

    /// Scales down old ReplicaSets: first by their unavailable pods, then as far as `maxUnavailable` allows.
    fn scale_down_old_sets(&self) -> Vec<Action> {
        let Some(new) = self.sets.new.as_ref() else { return Vec::new() };
        if total(&self.sets.old) == 0 {
            return Vec::new();
        }
        let minimum = desired_replicas(self.deployment) - scaling::max_unavailable(self.deployment);
        let unavailable_new = size(new) - available(new);
        let max_scale_down = total(self.sets.all()) - minimum - unavailable_new;
        if max_scale_down <= 0 {
            return Vec::new();
        }
        let mut sizes: Vec<i32> = self.sets.old.iter().map(|set| size(set)).collect();
        let mut scaled_down = 0;
        for (set, size) in self.sets.old.iter().zip(&mut sizes) {
            let unhealthy = (*size - available(set)).max(0).min(max_scale_down - scaled_down);
            *size -= unhealthy;
            scaled_down += unhealthy;
        }
        // Available pods may be removed down to the minimum availability. The count is capped at each ReplicaSet's size, because the
        // status of one that was just scaled down still includes the pods that it is about to delete.
        let mut spare = self.sets.all().map(|set| available(set).min(size(set))).sum::<i32>() - minimum;
        for size in &mut sizes {
            let taken = (*size).min(spare).max(0);
            *size -= taken;
            spare -= taken;
        }
        let changed = self.sets.old.iter().zip(sizes).filter(|(set, to)| size(set) != *to);
        changed.map(|(set, to)| self.scale(set, to)).collect()
    }

    /// Scales without rolling out, while the Deployment is paused or after `spec.replicas` has changed.
    fn scale_only(&self) -> Vec<Action> {
        let mut actions = self.sync_new_set(false);
        actions.extend(self.scale_proportionally());
        let paused = self.deployment.spec.paused.unwrap_or(false);
        if paused {
            actions.extend(self.clean_up());
        }
        let status = status::calculate(self.deployment, self.sets, self.now);
        self.finish(actions, status)
    }

    fn scale_proportionally(&self) -> Vec<Action> {
        let mut active: Vec<&Arc<ReplicaSet>> = self.sets.all().filter(|set| size(set) > 0).collect();
        let desired = desired_replicas(self.deployment);
        let only = match active.as_slice() {
            [] => self.sets.new.as_ref().or(self.sets.old.last()),
            [one] => Some(*one),
            _ => None,
        };
        if let Some(only) = only {
            return self.scale_if_needed(only, desired).into_iter().collect();
        }
        if scaling::is_saturated(self.deployment, self.sets.new.as_ref()) {
            return self.sets.old.iter().filter(|set| size(set) > 0).map(|set| self.scale(set, 0)).collect();
        }
        if scaling::is_recreate(self.deployment) || active.is_empty() {
            return Vec::new();
        }
        let allowed = if desired > 0 { scaling::max_replicas(self.deployment) } else { 0 };
        let to_add = allowed - total(active.iter().copied());
        // Larger ReplicaSets come first. Among equals, scaling up prefers the newer and scaling down the older.
        active.sort_by_key(|set| Reverse(size(set)));
        if to_add > 0 {
            active.sort_by(|a, b| size(b).cmp(&size(a)).then_with(|| revisions::created(b).cmp(&revisions::created(a))));
        }
        let mut added = 0;
        let mut sizes = Vec::with_capacity(active.len());
        for set in &active {
            let share = scaling::proportion(self.deployment, set, to_add, added);
            added += share;
            sizes.push(size(set) + share);
        }
        if let Some(first) = sizes.first_mut().filter(|_| to_add != 0) {
            *first = (*first + to_add - added).max(0);
        }
        active.iter().zip(sizes).filter_map(|(set, to)| self.scale_if_needed(set, to)).collect()
    }

    fn clean_up_if_complete(&self) -> Vec<Action> {
        let status = status::calculate(self.deployment, self.sets, self.now);
        if status::is_complete(self.deployment, &status) { self.clean_up() } else { Vec::new() }
    }

    /// Deletes empty old ReplicaSets beyond `revisionHistoryLimit`, lowest revision first.
    fn clean_up(&self) -> Vec<Action> {
        let limit = self.deployment.spec.revision_history_limit;
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else { return Vec::new() };
        let mut old: Vec<&Arc<ReplicaSet>> = self.sets.old.iter().filter(|set| set.metadata.deletion_timestamp.is_none()).collect();
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_by_key(|set| revisions::revision(set));
        let is_idle = |set: &ReplicaSet| {
            let status = set.status.clone().unwrap_or_default();
            status.replicas == 0 && size(set) == 0 && status.observed_generation >= set.metadata.generation
        };
        old.into_iter().take(surplus).filter(|set| is_idle(set)).map(|set| Action::Delete(set.clone())).collect()
    }
}

#[cfg(test)]
mod tests;
