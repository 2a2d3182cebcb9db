//! Finishes foreground and orphan deletions by removing the owners' finalizers.
//!
//! The graph may lack a dependent that was created just before its owner was deleted. Releasing the owner then would get an orphan
//! deleted, so the dependents are listed from the API server first. All owners of a namespace that are ready share one such listing.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use tricorn_client::{Next, RequestError};

use super::graph::{Graph, Node};
use super::monitors::is_collected;
use super::plan::{FOREGROUND, ORPHAN, has_finalizer};
use super::{Collector, RECHECK_INTERVAL};
use crate::framework::discovery;
use crate::framework::parallelize;
use crate::lifecycle::dynamic::DynamicApi;

/// How many times a patch is tried on an object that keeps changing.
const PATCH_ATTEMPTS: usize = 5;

/// Some owners and their dependents, as the API server listed them.
struct Listing {
    graph: Graph,
    /// Why dependents may be missing.
    failure: Option<String>,
}

impl Collector {
    pub(super) async fn finalize(&self, namespace: &str) -> Result<Next, RequestError> {
        let owners = self.graph.lock().ready_to_finalize(namespace);
        if owners.is_empty() {
            return Ok(Next::Done);
        }
        let owners: HashMap<&str, &Node> = owners.iter().map(|owner| (owner.uid(), owner)).collect();
        let listing = self.list_dependents(namespace, &owners).await?;
        let confirmed = listing.graph.ready_to_finalize(namespace).into_iter().filter(|node| owners.contains_key(node.uid()));
        let (orphaning, mut released): (Vec<Node>, Vec<Node>) = confirmed.partition(Node::is_orphaning);
        // A dependent that foreground deletion overlooks is only deleted late, so those owners do not wait for a complete listing.
        let mut failures = match &listing.failure {
            Some(failure) => orphaning.iter().map(|owner| (owner.uid().to_owned(), failure.clone())).collect(),
            None => self.orphan_dependents(&listing.graph, &orphaning).await,
        };
        for owner in orphaning {
            match failures.remove(owner.uid()) {
                Some(cause) => {
                    self.warn(&owner, "OrphanDependentsFailed", format!("Deletion waits until all dependents are orphaned: {cause}"))
                }
                None => released.push(owner),
            }
        }
        let next = if released.len() < owners.len() { Next::After(RECHECK_INTERVAL) } else { Next::Done };
        let results = parallelize::each(released, |owner| async move { self.remove_finalizer(&owner).await }).await;
        results.into_iter().collect::<Result<(), _>>().map(|()| next)
    }

    async fn list_dependents(&self, namespace: &str, owners: &HashMap<&str, &Node>) -> Result<Listing, RequestError> {
        // Discovery is repeated too, because a dependent's kind may be as new as the dependent.
        let (mut resources, _) = discovery::resources(&self.client).await?;
        resources.retain(|resource| is_collected(resource) && (resource.namespaced || namespace.is_empty()));
        // An unavailable aggregated API must not hold up other kinds, so its objects are taken from the cache, if that has them.
        let cached = resources.extract_if(.., |found| found.is_stale && self.informers.metadata(&found.resource).is_synced());
        let cached: HashSet<String> = cached.map(|found| found.label()).collect();
        let is_dependent = |meta: &ObjectMeta| meta.owner_references.iter().flatten().any(|owner| owners.contains_key(owner.uid.as_str()));
        let lists = parallelize::each(resources, |resource| async move {
            let objects = DynamicApi::new(&self.client, &resource, namespace).list(is_dependent).await;
            (Arc::new(resource), objects)
        });
        let mut graph = Graph::default();
        let mut failure = None;
        for uid in owners.keys() {
            for node in self.graph.lock().dependents(uid).filter(|node| cached.contains(&node.resource.label())) {
                graph.insert(node.clone());
            }
        }
        for (resource, objects) in lists.await {
            for object in objects.inspect_err(|error| failure = Some(error.to_string())).unwrap_or_default() {
                graph.insert(Node { resource: resource.clone(), object: Arc::new(object) });
            }
        }
        // Last, so that each owner has the finalizer that it had before the listing began.
        for owner in owners.values() {
            graph.insert((*owner).clone());
        }
        Ok(Listing { graph, failure })
    }

    /// Removes all references to `owners`. Returns, by the owner's UID, why some remain.
    async fn orphan_dependents(&self, graph: &Graph, owners: &[Node]) -> HashMap<String, String> {
        let uids: HashSet<&str> = owners.iter().map(Node::uid).collect();
        let dependents: HashMap<&str, &Node> = uids.iter().flat_map(|uid| graph.dependents(uid)).map(|node| (node.uid(), node)).collect();
        let without_owners = |meta: &ObjectMeta| {
            let kept = meta.owner_references.iter().flatten().filter(|owner| !uids.contains(owner.uid.as_str()));
            Some(json!({"ownerReferences": Vec::from_iter(kept)}))
        };
        let dependents: Vec<Node> = dependents.into_values().cloned().collect();
        let results = parallelize::each(dependents, |dependent| async move { (self.edit(&dependent, without_owners).await, dependent) });
        let mut failures = HashMap::new();
        for (result, dependent) in results.await {
            if let Err(error) = result {
                failures.extend(dependent.owners().iter().map(|owner| (owner.uid.clone(), error.to_string())));
            }
        }
        failures
    }

    async fn remove_finalizer(&self, owner: &Node) -> Result<(), RequestError> {
        let finalizer = if owner.is_orphaning() { ORPHAN } else { FOREGROUND };
        let without_finalizer = |meta: &ObjectMeta| {
            let kept = meta.finalizers.iter().flatten().filter(|name| *name != finalizer);
            has_finalizer(meta, finalizer).then(|| json!({"finalizers": Vec::from_iter(kept)}))
        };
        self.edit(owner, without_finalizer).await
    }

    /// Patches the metadata with the fields that `change` returns, and reads the object again after a conflict.
    async fn edit(&self, node: &Node, change: impl Fn(&ObjectMeta) -> Option<Value>) -> Result<(), RequestError> {
        let mut latest = Some(node.meta().clone());
        let mut attempts = 1;
        while let Some(meta) = latest
            && let Some(fields) = change(&meta)
        {
            match self.patch_metadata(node, &meta, fields).await {
                Err(error) if error.is_conflict() && attempts < PATCH_ATTEMPTS => attempts += 1,
                result => return result,
            }
            latest = self.api(node).get(node.name(), node.uid()).await?;
        }
        Ok(())
    }
}
