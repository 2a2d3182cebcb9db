//! Counts the pods of each load, from the simulated nodes' pod watch.

use std::collections::HashMap;
use std::time::Instant;

use super::manifests::GROUP_LABEL;
use super::nodes::PodEvent;
use super::wire::Pod;

/// The pods of all loads, by the value of [`GROUP_LABEL`].
#[derive(Default)]
pub(super) struct Tracker {
    groups: HashMap<String, Group>,
    /// The number of lists so far.
    lists: u32,
}

/// The pods of one load.
#[derive(Default)]
pub(super) struct Group {
    /// By UID.
    pods: HashMap<Box<str>, PodState>,
    /// The name of each pod that became ready or finished, and when that was first seen.
    pub started: Vec<(Box<str>, Instant)>,
    /// When each deleted pod was seen to be gone.
    pub deleted: Vec<Instant>,
}

struct PodState {
    has_started: bool,
    /// The value of [`Tracker::lists`] when the pod was last seen.
    list: u32,
}

impl Group {
    /// The number of pods that exist.
    pub fn existing(&self) -> usize {
        self.pods.len()
    }
}

impl Tracker {
    pub fn group(&mut self, name: &str) -> &mut Group {
        self.groups.entry(name.to_owned()).or_default()
    }

    /// The number of pods that exist in all groups.
    pub fn existing(&self) -> usize {
        self.groups.values().map(Group::existing).sum()
    }

    pub fn observe(&mut self, event: &PodEvent<'_>, now: Instant) {
        let list = self.lists;
        match event {
            PodEvent::ListStarted => self.lists += 1,
            PodEvent::ListEnded => {
                for Group { pods, deleted, .. } in self.groups.values_mut() {
                    deleted.extend(pods.extract_if(|_, state| state.list != list).map(|_| now));
                }
            }
            PodEvent::Applied(pod) => {
                let Some(group) = self.group_of(pod) else { return };
                let state = group.pods.entry(pod.metadata.uid.as_str().into()).or_insert(PodState { has_started: false, list });
                state.list = list;
                if !state.has_started && (pod.is_ready() || pod.has_finished()) {
                    state.has_started = true;
                    group.started.push((pod.metadata.name.as_str().into(), now));
                }
            }
            PodEvent::Deleted(pod) => {
                let Some(group) = self.group_of(pod) else { return };
                group.deleted.extend(group.pods.remove(pod.metadata.uid.as_str()).map(|_| now));
            }
        }
    }

    fn group_of(&mut self, pod: &Pod) -> Option<&mut Group> {
        Some(self.group(pod.metadata.labels.get(GROUP_LABEL)?))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::wire::test_pod;

    #[test]
    fn a_second_list_repeats_no_start_and_finds_missed_deletions() {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let [kept, gone] =
            ["a", "b"].map(|uid| test_pod(json!({"metadata": {"uid": uid, "labels": {GROUP_LABEL: "g"}}, "status": status})));
        let mut tracker = Tracker::default();
        let before = [PodEvent::Applied(&kept), PodEvent::Applied(&gone)];
        for event in before.into_iter().chain([PodEvent::ListStarted, PodEvent::Applied(&kept), PodEvent::ListEnded]) {
            tracker.observe(&event, Instant::now());
        }
        let group = tracker.group("g");
        assert_eq!((group.existing(), group.started.len(), group.deleted.len()), (1, 2, 1));
    }
}
