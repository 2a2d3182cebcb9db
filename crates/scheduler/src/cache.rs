//! The scheduler's own view of the cluster. It includes assumed pods: those that have been given a node but are not bound yet.

mod affinity_term;
mod devices;
mod node_info;
mod pod_info;
mod storage;
mod store;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use tricorn_client::Key;
pub(crate) use tricorn_client::pod_resources::Resources;

pub(crate) use self::affinity_term::{AffinityTerm, NamespaceLabels, parse_selector};
pub(crate) use self::devices::{
    AssumedAllocation, Claims, DeviceInfo, Devices, Pool, PoolState, allocation_of, amount, is_same_allocation,
};
pub(crate) use self::node_info::NodeInfo;
pub(crate) use self::pod_info::{PodInfo, SpreadConstraint};
pub(crate) use self::storage::{Assumption, Storage, claim_of};
pub(crate) use self::store::{Counts, Delta, Store, version_of};

/// Nodes with their pods, and the other objects that plugins read.
#[derive(Clone, Default)]
pub(crate) struct Cache {
    nodes: BTreeMap<String, NodeInfo>,
    node_count: usize,
    /// Assigned and assumed pods, with their nodes.
    pods: HashMap<Key, (String, Arc<PodInfo>)>,
    pods_with_affinity: usize,
    /// The number of pods that use each claim.
    claim_users: Counts<Key>,
    /// The number of nodes that have each image.
    image_nodes: Counts<String>,
    pub(crate) namespaces: NamespaceLabels,
    pub(crate) storage: Storage,
    pub(crate) devices: Devices,
    pub(crate) budgets: Store<PodDisruptionBudget>,
    pub(crate) services: Store<Service>,
    pub(crate) replica_sets: Store<ReplicaSet>,
    pub(crate) replication_controllers: Store<ReplicationController>,
    pub(crate) stateful_sets: Store<StatefulSet>,
}

impl Cache {
    /// Adds or updates a node.
    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        let name = node.name_any();
        self.remove_node(&name);
        let info = self.nodes.entry(name).or_default();
        info.set_node(node);
        info.images.keys().for_each(|image| self.image_nodes.increment(image));
        self.node_count += 1;
    }

    /// Removes a node. Its pods stay in the cache until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(info) = self.nodes.get_mut(name).filter(|info| info.exists) else { return };
        info.exists = false;
        info.images.keys().for_each(|image| self.image_nodes.decrement(image));
        self.node_count -= 1;
        if info.pods.is_empty() {
            self.nodes.remove(name);
        }
    }

    /// Adds a pod to a node, and returns the version that it replaces.
    pub(crate) fn set_pod(&mut self, pod: Arc<PodInfo>, node: &str) -> Option<Arc<PodInfo>> {
        let old = self.remove_pod(&pod.key);
        self.add_to_node(&pod, node);
        self.pods.insert(pod.key.clone(), (node.to_owned(), pod));
        old
    }

    /// Removes a pod, and returns it if it was there.
    pub(crate) fn remove_pod(&mut self, key: &Key) -> Option<Arc<PodInfo>> {
        let (node, pod) = self.pods.remove(key)?;
        self.remove_from_node(&pod, &node);
        Some(pod)
    }

    /// Calls `read` on the cache as it would be if nominated pods were on their nodes already.
    pub(crate) fn with_nominated<T>(&mut self, nominated: &[(&str, &Arc<PodInfo>)], read: impl FnOnce(&Self) -> T) -> T {
        nominated.iter().for_each(|(node, pod)| self.add_to_node(pod, node));
        let result = read(self);
        nominated.iter().rev().for_each(|(node, pod)| self.remove_from_node(pod, node));
        result
    }

    fn add_to_node(&mut self, pod: &Arc<PodInfo>, node: &str) {
        self.pods_with_affinity += usize::from(pod.has_affinity());
        pod.claims.iter().for_each(|claim| self.claim_users.increment(claim));
        self.nodes.entry(node.to_owned()).or_default().add_pod(pod.clone());
    }

    fn remove_from_node(&mut self, pod: &Arc<PodInfo>, node: &str) {
        self.pods_with_affinity -= usize::from(pod.has_affinity());
        pod.claims.iter().for_each(|claim| self.claim_users.decrement(claim));
        let Some(info) = self.nodes.get_mut(node) else { return };
        info.remove_pod(pod);
        if !info.exists && info.pods.is_empty() {
            self.nodes.remove(node);
        }
    }

    /// An assigned or assumed pod.
    pub(crate) fn pod(&self, key: &Key) -> Option<&Arc<PodInfo>> {
        self.pods.get(key).map(|(_, pod)| pod)
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name).filter(|info| info.exists)
    }

    /// All nodes, ordered by name.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeInfo> + Clone {
        self.nodes.values().filter(|info| info.exists)
    }

    pub(crate) fn node_count(&self) -> usize {
        self.node_count
    }

    /// Whether any pod has pod affinity or anti-affinity terms.
    pub(crate) fn has_pods_with_affinity(&self) -> bool {
        self.pods_with_affinity > 0
    }

    /// The number of assigned and assumed pods that use a claim.
    pub(crate) fn claim_users(&self, claim: &Key) -> i64 {
        self.claim_users.get(claim)
    }

    /// The number of nodes that have an image.
    pub(crate) fn nodes_with_image(&self, image: &String) -> i64 {
        self.image_nodes.get(image)
    }
}
