//! Which objects own which, across all kinds. Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Resource;

use super::plan::{FOREGROUND, ORPHAN, is_deleting_with};
use crate::framework::discovery::ServedResource;

/// An item of the collector's queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum WorkItem {
    /// Check the owners of the object with this UID.
    Collect(String),
    /// Finish the foreground and orphan deletions in this namespace, which is empty for cluster-scoped owners.
    Finalize(String),
}

impl fmt::Display for WorkItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Collect(uid) => write!(f, "object {uid}"),
            Self::Finalize(namespace) if namespace.is_empty() => f.write_str("cluster-scoped owners"),
            Self::Finalize(namespace) => write!(f, "owners in namespace {namespace}"),
        }
    }
}

/// An object of any kind, so that the graph can share it with the informer that holds it.
pub(super) trait AnyObject: fmt::Debug + Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
}

impl<K: Resource + fmt::Debug + Send + Sync> AnyObject for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }
}

/// An object in the graph.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) resource: Arc<ServedResource>,
    pub(super) object: Arc<dyn AnyObject>,
}

/// The API group that a reference names. Its version does not matter: all versions serve the same objects.
pub(super) fn group_of(reference: &OwnerReference) -> &str {
    reference.api_version.split_once('/').map_or("", |(group, _)| group)
}

impl Node {
    pub(super) fn meta(&self) -> &ObjectMeta {
        self.object.metadata()
    }

    /// Empty for a cluster-scoped object.
    pub(super) fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    pub(super) fn uid(&self) -> &str {
        self.meta().uid.as_deref().unwrap_or_default()
    }

    pub(super) fn owners(&self) -> &[OwnerReference] {
        self.meta().owner_references.as_deref().unwrap_or_default()
    }

    /// Whether the object is being deleted in the foreground, and so waits for its dependents.
    pub(super) fn is_waiting(&self) -> bool {
        is_deleting_with(self.meta(), FOREGROUND)
    }

    /// Whether the object is being deleted with the `orphan` finalizer, which keeps its dependents.
    pub(super) fn is_orphaning(&self) -> bool {
        is_deleting_with(self.meta(), ORPHAN)
    }

    /// Whether objects in `namespace` can have this object as their owner.
    pub(super) fn can_own_in(&self, namespace: &str) -> bool {
        self.namespace().is_empty() || self.namespace() == namespace
    }

    /// Whether `reference`, in an object of `namespace`, means this object.
    fn is_target_of(&self, reference: &OwnerReference, namespace: &str) -> bool {
        let resource = &self.resource.resource;
        (self.uid(), self.name()) == (reference.uid.as_str(), reference.name.as_str())
            && (resource.group.as_str(), &resource.kind) == (group_of(reference), &reference.kind)
            && self.can_own_in(namespace)
    }
}

/// Where an owner was looked for. An owner that is absent in one place may exist in another under the same UID.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Location {
    pub(super) resource: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// What is known about a UID that owner references name. It is dropped with the last such reference.
#[derive(Debug, Default)]
struct Referenced {
    dependents: BTreeSet<String>,
    /// Where the API server said that the owner does not exist, so that its other dependents need not ask.
    absent: HashSet<Location>,
    /// The owner, if a watch reported its deletion.
    deleted: Option<Node>,
}

/// All watched objects and the references between them.
#[derive(Debug, Default)]
pub(super) struct Graph {
    nodes: HashMap<String, Node>,
    referenced: HashMap<String, Referenced>,
    /// Namespace and UID of the objects that are waiting or orphaning.
    finalizing: BTreeSet<(String, String)>,
}

impl Graph {
    pub(super) fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// The owner that `reference`, in an object of `namespace`, means.
    pub(super) fn owner(&self, reference: &OwnerReference, namespace: &str) -> Option<&Node> {
        self.get(&reference.uid).filter(|owner| owner.is_target_of(reference, namespace))
    }

    /// Whether a watch reported the deletion of that owner.
    pub(super) fn saw_deleted(&self, reference: &OwnerReference, namespace: &str) -> bool {
        let deleted = self.referenced.get(&reference.uid).and_then(|referenced| referenced.deleted.as_ref());
        deleted.is_some_and(|owner| owner.is_target_of(reference, namespace))
    }

    pub(super) fn is_absent(&self, uid: &str, location: &Location) -> bool {
        self.referenced.get(uid).is_some_and(|referenced| referenced.absent.contains(location))
    }

    pub(super) fn mark_absent(&mut self, uid: &str, location: Location) {
        if let Some(referenced) = self.referenced.get_mut(uid) {
            referenced.absent.insert(location);
        }
    }

    /// The objects with a reference to this UID, valid or not.
    pub(super) fn dependents(&self, uid: &str) -> impl Iterator<Item = &Node> + use<'_> {
        self.referenced.get(uid).into_iter().flat_map(|referenced| &referenced.dependents).filter_map(|uid| self.get(uid))
    }

    /// Adds or updates an object, and returns the work that this causes.
    pub(super) fn insert(&mut self, node: Node) -> Vec<WorkItem> {
        let uid = node.uid().to_owned();
        let old = self.nodes.insert(uid.clone(), node.clone());
        let mut work = Vec::new();
        if old.as_ref().map_or(&[][..], Node::owners) != node.owners() {
            for reference in node.owners() {
                self.referenced.entry(reference.uid.clone()).or_default().dependents.insert(uid.clone());
            }
            if let Some(old) = &old {
                self.unlink(old, node.owners(), &mut work);
            }
            if !node.owners().iter().all(|reference| self.owner(reference, node.namespace()).is_some_and(|owner| !owner.is_waiting())) {
                work.push(WorkItem::Collect(uid.clone()));
            }
        }
        let state = |node: &Node| (node.is_waiting(), node.is_orphaning());
        if old.as_ref().map(state).unwrap_or_default() != state(&node) {
            if node.is_waiting() {
                work.extend(self.collect_dependents(&uid));
            }
            let entry = (node.namespace().to_owned(), uid);
            if node.is_waiting() || node.is_orphaning() {
                work.push(WorkItem::Finalize(entry.0.clone()));
                self.finalizing.insert(entry);
            } else {
                self.finalizing.remove(&entry);
            }
        }
        work
    }

    /// Removes an object whose deletion a watch reported.
    pub(super) fn delete(&mut self, uid: &str) -> Vec<WorkItem> {
        if let Some(referenced) = self.referenced.get_mut(uid) {
            referenced.deleted = self.nodes.get(uid).cloned();
        }
        self.remove(uid)
    }

    /// Removes the objects of a resource that is no longer watched. They may still exist.
    pub(super) fn forget_resource(&mut self, resource: &Arc<ServedResource>) -> Vec<WorkItem> {
        let of_resource = self.nodes.values().filter(|node| Arc::ptr_eq(&node.resource, resource));
        let uids: Vec<String> = of_resource.map(|node| node.uid().to_owned()).collect();
        uids.iter().flat_map(|uid| self.remove(uid)).collect()
    }

    fn remove(&mut self, uid: &str) -> Vec<WorkItem> {
        let Some(node) = self.nodes.remove(uid) else { return Vec::new() };
        self.finalizing.remove(&(node.namespace().to_owned(), uid.to_owned()));
        let mut work = self.collect_dependents(uid).collect();
        self.unlink(&node, &[], &mut work);
        work
    }

    fn collect_dependents(&self, uid: &str) -> impl Iterator<Item = WorkItem> + use<'_> {
        self.dependents(uid).map(|dependent| WorkItem::Collect(dependent.uid().to_owned()))
    }

    /// Drops the references of `old` that are not in `kept`. A waiting owner may be unblocked by either kind.
    fn unlink(&mut self, old: &Node, kept: &[OwnerReference], work: &mut Vec<WorkItem>) {
        let kept: HashSet<&String> = kept.iter().map(|reference| &reference.uid).collect();
        for reference in old.owners() {
            let waiting = self.get(&reference.uid).filter(|owner| owner.is_waiting());
            work.extend(waiting.map(|owner| WorkItem::Finalize(owner.namespace().to_owned())));
            if !kept.contains(&reference.uid)
                && let Some(referenced) = self.referenced.get_mut(&reference.uid)
            {
                referenced.dependents.remove(old.uid());
                if referenced.dependents.is_empty() {
                    self.referenced.remove(&reference.uid);
                }
            }
        }
    }

    /// The dependents that `owner` must wait for. An invalid reference blocks nothing, since its object is never deleted for this owner.
    fn blockers<'a>(&'a self, owner: &'a Node) -> impl Iterator<Item = &'a Node> {
        self.dependents(owner.uid()).filter(|dependent| {
            let mut blocking = dependent.owners().iter().filter(|reference| reference.block_owner_deletion == Some(true));
            blocking.any(|reference| owner.is_target_of(reference, dependent.namespace()))
        })
    }

    /// The owners in `namespace` whose deletion can be finished: those that orphan, those that wait for nothing, and those that are
    /// deadlocked because every chain of their blockers ends in a cycle of waiting objects.
    pub(super) fn ready_to_finalize(&self, namespace: &str) -> Vec<Node> {
        let entries = self.finalizing.range((namespace.to_owned(), String::new())..).take_while(|(of, _)| of == namespace);
        let mut ready = Vec::new();
        // Owners that wait only for other waiting owners, and the owners that each of those blocks.
        let mut deadlocked = HashMap::new();
        let mut awaited_by: HashMap<&str, Vec<&str>> = HashMap::new();
        let mut progressing = Vec::new();
        for owner in entries.filter_map(|(_, uid)| self.get(uid)) {
            if !owner.is_waiting() || self.blockers(owner).next().is_none() {
                ready.push(owner.clone());
                progressing.push(owner.uid());
            } else if self.blockers(owner).all(|blocker| blocker.is_waiting() && blocker.namespace() == namespace) {
                deadlocked.insert(owner.uid(), owner);
                self.blockers(owner).for_each(|blocker| awaited_by.entry(blocker.uid()).or_default().push(owner.uid()));
            } else {
                progressing.push(owner.uid());
            }
        }
        while let Some(uid) = progressing.pop() {
            deadlocked.remove(uid);
            progressing.extend(awaited_by.remove(uid).unwrap_or_default());
        }
        ready.extend(deadlocked.into_values().cloned());
        ready
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::lifecycle::garbage_collector::tests::resource;
    use serde_json::json;

    /// A ConfigMap whose UID is its name, with blocking references to `owners`, being deleted if it has a finalizer.
    fn node(key: &str, owners: &[&str], finalizer: Option<&str>) -> Node {
        let (namespace, name) = key.split_once('/').unwrap_or(("default", key));
        let reference = |name| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": name, "blockOwnerDeletion": true});
        let metadata = json!({
            "namespace": namespace, "name": name, "uid": name, "ownerReferences": Vec::from_iter(owners.iter().map(reference)),
            "finalizers": Vec::from_iter(finalizer), "deletionTimestamp": finalizer.map(|_| "2026-01-01T00:00:00Z"),
        });
        Node {
            resource: resource("v1", "ConfigMap"),
            object: Arc::new(serde_json::from_value::<tricorn_client::PartialObjectMetadata>(json!({"metadata": metadata})).unwrap()),
        }
    }

    fn collect(uid: &str) -> WorkItem {
        WorkItem::Collect(uid.to_owned())
    }

    fn ready(nodes: impl IntoIterator<Item = Node>) -> Vec<String> {
        let mut graph = Graph::default();
        nodes.into_iter().for_each(|node| drop(graph.insert(node)));
        let names: BTreeSet<String> = graph.ready_to_finalize("default").iter().map(|node| node.name().to_owned()).collect();
        names.into_iter().collect()
    }

    #[test]
    fn a_dependent_is_checked_unless_its_owners_are_known_to_exist() {
        let mut graph = Graph::default();
        assert_eq!(graph.insert(node("early", &["owner"], None)), [collect("early")]);
        assert_eq!(graph.insert(node("owner", &[], None)), []);
        assert_eq!(graph.insert(node("late", &["owner"], None)), []);
        assert_eq!(graph.insert(node("other/remote", &["owner"], None)), [collect("remote")]);
        assert_eq!(graph.delete("owner"), ["early", "late", "remote"].map(collect));
    }

    #[test]
    fn an_absent_owner_is_cached_per_location_until_its_last_dependent_is_gone() {
        let mut graph = Graph::default();
        let child = node("child", &["owner"], None);
        graph.insert(node("owner", &[], None));
        graph.insert(child.clone());
        let location = |namespace: &str| Location { resource: "configmaps".into(), namespace: namespace.into(), name: "owner".into() };
        graph.mark_absent("owner", location("other"));
        assert!(graph.is_absent("owner", &location("other")) && !graph.is_absent("owner", &location("default")));
        graph.delete("owner");
        assert!(graph.saw_deleted(&child.owners()[0], "default") && !graph.saw_deleted(&child.owners()[0], ""));
        graph.delete("child");
        assert!(graph.nodes.is_empty() && graph.referenced.is_empty());
    }

    #[test]
    fn an_owner_that_is_no_longer_watched_does_not_count_as_deleted() {
        let mut graph = Graph::default();
        let (owner, child) = (node("owner", &[], None), node("child", &["owner"], None));
        graph.insert(owner.clone());
        graph.insert(child.clone());
        assert_eq!(graph.forget_resource(&owner.resource), [collect("child")]);
        assert!(!graph.saw_deleted(&child.owners()[0], "default"));
    }

    #[test]
    fn a_waiting_owner_is_requeued_when_it_loses_a_dependent() {
        let mut graph = Graph::default();
        let finalize = WorkItem::Finalize("default".to_owned());
        graph.insert(node("a", &["owner"], None));
        graph.insert(node("b", &["owner"], None));
        assert_eq!(graph.insert(node("owner", &[], Some(FOREGROUND))), [collect("a"), collect("b"), finalize.clone()]);
        assert_eq!(graph.insert(node("a", &[], None)), std::slice::from_ref(&finalize));
        assert!(graph.ready_to_finalize("default").is_empty());
        assert_eq!(graph.delete("b"), std::slice::from_ref(&finalize));
        assert_eq!(graph.ready_to_finalize("default").len(), 1);
        assert_eq!(graph.insert(node("owner", &[], Some(ORPHAN))), [finalize]);
    }

    #[test]
    fn waiting_owners_are_finalized_bottom_up_unless_they_are_deadlocked() {
        let waiting = |name, owners: &[&str]| node(name, owners, Some(FOREGROUND));
        assert_eq!(ready([waiting("a", &[]), waiting("b", &["a"]), waiting("c", &["b"])]), ["c"]);
        assert_eq!(ready([waiting("a", &["c"]), waiting("b", &["a"]), waiting("c", &["b"])]), ["a", "b", "c"]);
        assert_eq!(ready([waiting("a", &["a"])]), ["a"]);
        assert_eq!(ready([waiting("a", &["b"]), waiting("b", &["a"]), node("leaf", &["b"], None)]), [""; 0]);
        assert_eq!(ready([waiting("a", &[]), node("other/remote", &["a"], None)]), ["a"]);
    }
}
