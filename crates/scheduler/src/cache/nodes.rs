//! All nodes in one array, so that what is known about each node can be an array too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use ahash::HashMap;
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use kube::ResourceExt;

use super::{NodeInfo, NodeMatcher, Topology};

/// How many topology keys, and how many node selectors, are remembered.
const MAX_REMEMBERED: usize = 64;

/// A node's position in the array. It is used again once the node and its pods are gone.
pub(crate) type NodeId = u32;

#[derive(Clone, Default)]
pub(crate) struct Nodes {
    slots: Vec<NodeInfo>,
    free_slots: Vec<NodeId>,
    /// Includes the nodes of which only pods are known.
    ids: HashMap<String, NodeId>,
    /// The nodes that exist, ordered by name.
    order: Vec<NodeId>,
    /// By image name, its size in bytes on each node that has it.
    images: HashMap<String, HashMap<NodeId, i64>>,
    /// These two are computed on demand, and dropped when a node is added, removed or relabeled.
    topologies: RefCell<HashMap<String, Arc<Topology>>>,
    matchers: RefCell<Vec<Arc<NodeMatcher>>>,
}

impl Nodes {
    /// Adds or updates a node.
    pub(super) fn set(&mut self, node: Arc<Node>) {
        let name = node.name_any();
        let id = self.id_for(&name);
        let old = Some(self.at(id)).filter(|info| info.exists).map(|info| info.node.clone());
        if let Err(position) = self.position(&name) {
            self.order.insert(position, id);
        }
        if old.as_ref().is_none_or(|old| old.labels() != node.labels()) {
            self.labels_changed();
        }
        if old.as_ref().is_none_or(|old| !images_of(old).eq(images_of(&node))) {
            old.iter().for_each(|old| self.remove_images(old, id));
            for (image, bytes) in images_of(&node) {
                self.images.entry(image.clone()).or_default().insert(id, bytes);
            }
        }
        self.at_mut(id).set_node(node);
    }

    /// Removes a node. Its pods stay until they are deleted.
    pub(super) fn remove(&mut self, name: &str) {
        let Ok(position) = self.position(name) else { return };
        let id = self.order.remove(position);
        self.remove_images(&self.at(id).node.clone(), id);
        self.at_mut(id).exists = false;
        self.labels_changed();
        self.free_if_unused(id);
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.order.binary_search_by(|id| self.at(*id).name().cmp(name))
    }

    fn labels_changed(&mut self) {
        self.topologies.get_mut().clear();
        self.matchers.get_mut().clear();
    }

    fn remove_images(&mut self, node: &Node, id: NodeId) {
        for (image, _) in images_of(node) {
            let Some(nodes) = self.images.get_mut(image) else { continue };
            nodes.remove(&id);
            if nodes.is_empty() {
                self.images.remove(image);
            }
        }
    }

    /// The ID of a node, which need not exist.
    pub(super) fn id_for(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(NodeInfo::default());
            (self.slots.len() - 1) as NodeId
        });
        *self.at_mut(id) = NodeInfo::placeholder(id, name);
        self.ids.insert(name.to_owned(), id);
        id
    }

    pub(super) fn free_if_unused(&mut self, id: NodeId) {
        if !self.at(id).exists && self.at(id).pods.is_empty() {
            let unused = std::mem::take(self.at_mut(id));
            self.ids.remove(unused.name());
            self.free_slots.push(id);
        }
    }

    pub(crate) fn at(&self, id: NodeId) -> &NodeInfo {
        &self.slots[id as usize]
    }

    pub(super) fn at_mut(&mut self, id: NodeId) -> &mut NodeInfo {
        &mut self.slots[id as usize]
    }

    pub(super) fn get(&self, name: &str) -> Option<&NodeInfo> {
        self.ids.get(name).map(|id| self.at(*id)).filter(|info| info.exists)
    }

    /// The IDs of all nodes, ordered by name.
    pub(crate) fn ids(&self) -> &[NodeId] {
        &self.order
    }

    /// The size of an image on each node that has it.
    pub(crate) fn with_image(&self, image: &str) -> Option<&HashMap<NodeId, i64>> {
        self.images.get(image)
    }

    pub(crate) fn topology(&self, key: &str) -> Arc<Topology> {
        let mut known = self.topologies.borrow_mut();
        if let Some(topology) = known.get(key) {
            return topology.clone();
        }
        if known.len() >= MAX_REMEMBERED {
            known.clear();
        }
        let values = self.slots.iter().map(|info| info.labels().get(key).filter(|_| info.exists).map(String::as_str));
        known.entry(key.to_owned()).or_insert(Arc::new(Topology::new(values))).clone()
    }

    /// Matches the nodes that have all `labels` and match `selector`. Returns `None` if there is nothing to check.
    pub(crate) fn matcher(&self, labels: Option<&BTreeMap<String, String>>, selector: Option<&NodeSelector>) -> Option<Arc<NodeMatcher>> {
        if labels.is_none_or(BTreeMap::is_empty) && selector.is_none() {
            return None;
        }
        let mut known = self.matchers.borrow_mut();
        if let Some(matcher) = known.iter().find(|matcher| matcher.is_for(labels, selector)) {
            return Some(matcher.clone());
        }
        let matcher = Arc::new(NodeMatcher::new(labels, selector, self.slots.len()));
        // Each pod of a DaemonSet names another node, so its selector is not worth remembering.
        if let Some(names) = matcher.node_names() {
            matcher.limit_to(names.into_iter().filter_map(|name| self.get(name)));
        } else {
            known.truncate(MAX_REMEMBERED - 1);
            known.insert(0, matcher.clone());
        }
        Some(matcher)
    }
}

fn images_of(node: &Node) -> impl Iterator<Item = (&String, i64)> {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    images.flat_map(|image| image.names.iter().flatten().map(|name| (name, image.size_bytes.unwrap_or(0))))
}
