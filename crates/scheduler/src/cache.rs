//! The scheduler's own view of the cluster. It includes assumed pods: those that have been given a node but are not bound yet.

mod devices;
mod node_info;
mod node_matcher;
mod nodes;
mod pod_counts;
mod pod_info;
mod pod_selector;
mod services;
mod storage;
mod store;
mod template;
mod topology;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use ahash::HashSet;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, ReplicationController};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use tricorn_client::Key;
pub(crate) use tricorn_client::pod_resources::Resources;

pub(crate) use self::devices::{
    AssumedAllocation, Claims, DeviceInfo, Devices, Pool, PoolState, allocation_of, amount, is_same_allocation,
};
pub(crate) use self::node_info::NodeInfo;
pub(crate) use self::node_matcher::NodeMatcher;
pub(crate) use self::nodes::{NodeId, Nodes};
use self::pod_counts::PodCounts;
pub(crate) use self::pod_counts::{TermHolders, TermKind};
pub(crate) use self::pod_info::{PodInfo, not_scheduled_condition};
pub(crate) use self::pod_selector::{AffinityTerm, NamespaceLabels, PodSelector, parse_selector, required_label};
use self::services::Services;
pub(crate) use self::storage::{Assumption, Storage, claim_of};
pub(crate) use self::store::{Counts, Delta, Store, version_of};
pub(crate) use self::template::{SpreadConstraint, Template, Templates};
pub(crate) use self::topology::{DomainSums, Topology};

/// A pod with its node. It is looked up by the pod's own key, which saves a copy of that.
#[derive(Clone)]
struct Placement {
    pod: Arc<PodInfo>,
    node: NodeId,
}

impl Borrow<Key> for Placement {
    fn borrow(&self) -> &Key {
        &self.pod.key
    }
}

impl Hash for Placement {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.pod.key.hash(state);
    }
}

impl PartialEq for Placement {
    fn eq(&self, other: &Self) -> bool {
        self.pod.key == other.pod.key
    }
}

impl Eq for Placement {}

/// Nodes with their pods, and the other objects that plugins read.
#[derive(Clone, Default)]
pub(crate) struct Cache {
    pub(crate) nodes: Nodes,
    /// Assigned and assumed pods.
    pods: HashSet<Placement>,
    /// The pods that [`Cache::with_nominated`] has put on nodes.
    nominated: Vec<Placement>,
    pod_counts: PodCounts,
    /// The number of pods with each priority.
    priorities: Counts<i32>,
    /// The number of pods that use each claim.
    claim_users: Counts<Key>,
    namespaces: NamespaceLabels,
    pub(crate) storage: Storage,
    pub(crate) devices: Devices,
    pub(crate) budgets: Store<PodDisruptionBudget>,
    pub(crate) services: Services,
    pub(crate) replica_sets: Store<ReplicaSet>,
    pub(crate) replication_controllers: Store<ReplicationController>,
    pub(crate) stateful_sets: Store<StatefulSet>,
}

impl Cache {
    /// Adds or updates a node.
    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        self.nodes.set(node);
    }

    /// Removes a node. Its pods stay in the cache until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        self.nodes.remove(name);
    }

    /// Sets the labels of a namespace, or removes it. Returns whether that is a change.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<&BTreeMap<String, String>>) -> bool {
        if self.namespaces.get(name) == labels {
            return false;
        }
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels.clone()),
            None => self.namespaces.remove(name),
        };
        self.pod_counts.namespace_labels_changed();
        true
    }

    /// Adds a pod to a node, and returns the version that it replaces.
    pub(crate) fn set_pod(&mut self, pod: Arc<PodInfo>, node: &str) -> Option<Arc<PodInfo>> {
        let new = Placement { pod, node: self.nodes.id_for(node) };
        let old = self.pods.replace(new.clone());
        // Most updates change only the status.
        if let Some(old) = &old
            && old.node == new.node
            && old.pod.claims == new.pod.claims
            && old.pod.counts_like(&new.pod)
            && let Some(stored) = self.nodes.at_mut(new.node).pods.iter_mut().rfind(|other| Arc::ptr_eq(other, &old.pod))
        {
            return Some(std::mem::replace(stored, new.pod));
        }
        // In this order, a node that does not exist keeps its ID.
        self.add_to_node(&new);
        old.inspect(|old| self.remove_from_node(old)).map(|old| old.pod)
    }

    /// Removes a pod. If it was there, returns it with the name of its node.
    pub(crate) fn remove_pod(&mut self, key: &Key) -> Option<(Arc<PodInfo>, String)> {
        let old = self.pods.take(key)?;
        let node = self.nodes.at(old.node).name().to_owned();
        self.remove_from_node(&old);
        Some((old.pod, node))
    }

    /// Calls `read` on the cache as it would be if nominated pods were on their nodes already.
    pub(crate) fn with_nominated<T>(&mut self, nominated: &[(&str, &Arc<PodInfo>)], read: impl FnOnce(&Self) -> T) -> T {
        for (node, pod) in nominated {
            let placement = Placement { pod: Arc::clone(pod), node: self.nodes.id_for(node) };
            self.add_to_node(&placement);
            self.nominated.push(placement);
        }
        let result = read(self);
        while let Some(placement) = self.nominated.pop() {
            self.remove_from_node(&placement);
        }
        result
    }

    fn add_to_node(&mut self, placement: &Placement) {
        self.count(placement, 1);
        self.nodes.at_mut(placement.node).add_pod(placement.pod.clone());
    }

    fn remove_from_node(&mut self, placement: &Placement) {
        self.count(placement, -1);
        self.nodes.at_mut(placement.node).remove_pod(&placement.pod);
        self.nodes.free_if_unused(placement.node);
    }

    fn count(&mut self, Placement { pod, node }: &Placement, delta: i32) {
        self.pod_counts.add(pod, *node, delta, &self.namespaces);
        self.priorities.add(&pod.priority, delta.into());
        pod.claims.iter().for_each(|claim| self.claim_users.add(claim, delta.into()));
    }

    /// An assigned or assumed pod.
    pub(crate) fn pod(&self, key: &Key) -> Option<&Arc<PodInfo>> {
        self.pods.get(key).map(|placement| &placement.pod)
    }

    /// The name of the node of an assigned or assumed pod.
    pub(crate) fn node_of(&self, key: &Key) -> Option<&str> {
        self.pods.get(key).map(|placement| self.nodes.at(placement.node).name())
    }

    /// The pods that are on a node only by nomination.
    pub(crate) fn nominated(&self) -> impl Iterator<Item = (&PodInfo, NodeId)> {
        let unassigned = self.nominated.iter().filter(|placement| !self.pods.contains(&placement.pod.key));
        unassigned.map(|placement| (placement.pod.as_ref(), placement.node))
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name)
    }

    /// All nodes, ordered by name.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeInfo> + Clone {
        self.nodes.ids().iter().map(|id| self.nodes.at(*id))
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.ids().len()
    }

    /// Matches the pod's `nodeSelector` and required node affinity. Returns `None` if it has neither.
    pub(crate) fn node_affinity(&self, pod: &PodInfo) -> Option<Arc<NodeMatcher>> {
        let spec = pod.pod.spec.as_ref()?;
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
        self.nodes.matcher(spec.node_selector.as_ref(), required)
    }

    pub(crate) fn selects(&self, selector: &PodSelector, pod: &PodInfo) -> bool {
        selector.matches(pod, &self.namespaces)
    }

    /// Calls `visit` with each node that has pods which the selector matches, and their number. The node may not exist.
    pub(crate) fn count_pods(&self, selector: &PodSelector, visit: impl FnMut(NodeId, i64)) {
        self.pod_counts.visit(selector, &self.nodes, &self.namespaces, visit);
    }

    /// The affinity terms of other pods that select this pod.
    pub(crate) fn terms_selecting(&self, pod: &PodInfo) -> Vec<&TermHolders> {
        self.pod_counts.terms_selecting(pod, &self.namespaces)
    }

    pub(crate) fn has_pods_below(&self, priority: i32) -> bool {
        self.priorities.iter().any(|(other, _)| *other < priority)
    }

    /// The number of assigned and assumed pods that use a claim.
    pub(crate) fn claim_users(&self, claim: &Key) -> i64 {
        self.claim_users.get(claim)
    }
}
