//! The pods that have preempted others or were given a `nominatedNodeName`, and the nodes on which capacity is kept for them.

use std::collections::HashMap;
use std::sync::Arc;

use tricorn_client::Key;

use crate::cache::PodInfo;

#[derive(Default)]
pub(crate) struct Nominator(HashMap<Key, (String, Arc<PodInfo>)>);

impl Nominator {
    /// Returns the other node on which this ends a nomination.
    pub(crate) fn nominate(&mut self, pod: &Arc<PodInfo>, node: &str) -> Option<String> {
        self.0.insert(pod.key.clone(), (node.to_owned(), pod.clone())).map(|(old, _)| old).filter(|old| old != node)
    }

    /// Returns the node that the pod was nominated for. The nomination of another pod with the same name stays.
    pub(crate) fn remove(&mut self, pod: &PodInfo) -> Option<String> {
        self.0.get(&pod.key).filter(|(_, nominated)| nominated.is_same_pod(pod))?;
        self.0.remove(&pod.key).map(|(node, _)| node)
    }

    pub(crate) fn on_node(&self, node: &str) -> impl Iterator<Item = &Key> {
        self.0.iter().filter(move |(_, (nominated, _))| nominated == node).map(|(key, _)| key)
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
