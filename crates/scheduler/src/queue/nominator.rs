//! The pods that have preempted others or were given a `nominatedNodeName`, and the nodes on which capacity is kept for them.

use std::collections::HashMap;
use std::sync::Arc;

use tricorn_client::Key;

use crate::cache::PodInfo;

#[derive(Default)]
pub(crate) struct Nominator(HashMap<Key, (String, Arc<PodInfo>)>);

impl Nominator {
    /// Returns whether this ends a nomination on another node.
    pub(crate) fn nominate(&mut self, pod: &Arc<PodInfo>, node: &str) -> bool {
        self.0.insert(pod.key.clone(), (node.to_owned(), pod.clone())).is_some_and(|(old, _)| old != node)
    }

    /// Returns whether the pod had a nomination. That of another pod with the same name stays.
    pub(crate) fn remove(&mut self, pod: &PodInfo) -> bool {
        self.0.get(&pod.key).is_some_and(|(_, nominated)| nominated.is_same_pod(pod)) && self.0.remove(&pod.key).is_some()
    }

    /// Ends the nominations of pods of lower priority on a node, and returns those pods.
    pub(crate) fn remove_below(&mut self, priority: i32, node: &str) -> Vec<Arc<PodInfo>> {
        self.0.extract_if(|_, (nominated, pod)| nominated == node && pod.priority < priority).map(|(_, (_, pod))| pod).collect()
    }

    /// The nominations that `pod` must respect: those of other pods with at least its priority.
    pub(crate) fn ahead_of(&self, pod: &PodInfo) -> Vec<(&str, &Arc<PodInfo>)> {
        let others = self.0.values().filter(|(_, other)| other.priority >= pod.priority && other.key != pod.key);
        others.map(|(node, other)| (node.as_str(), other)).collect()
    }
}
