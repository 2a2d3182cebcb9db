//! Checks the owners of one object, and deletes it if it is proved to have none.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, Preconditions};
use serde_json::json;
use tracing::debug;
use tricorn_client::{Next, RequestError};

use super::graph::{Location, Node, group_of};
use super::plan::{Decision, FOREGROUND, OwnerState, decide, is_deleting_with, propagation};
use super::{Collector, RECHECK_INTERVAL};
use crate::lifecycle::dynamic::DynamicApi;

impl Collector {
    pub(super) async fn collect(&self, uid: &str) -> Result<Next, RequestError> {
        let node = self.graph.lock().get(uid).cloned();
        let Some(node) = node.filter(|node| node.meta().deletion_timestamp.is_none()) else { return Ok(Next::Done) };
        let mut owners = Vec::new();
        for reference in node.owners() {
            owners.push(self.owner_state(&node, reference).await?);
        }
        let decision = decide(&owners);
        if decision == Decision::Delete && node.resource.label() == "pods" {
            // Pods are many, and the precondition proves that the cached version is the latest, so one is read only after a conflict.
            match self.delete(&node, node.meta(), &owners).await {
                Err(error) if error.is_conflict() => {}
                result => return result.map(|()| Next::Done),
            }
        }
        if decision != Decision::Keep {
            // The object is read after its owners: an owner that orphaned it has removed its reference by now.
            let Some(latest) = self.api(&node).get(node.name(), uid).await? else { return Ok(Next::Done) };
            if latest.owner_references != node.meta().owner_references || latest.deletion_timestamp.is_some() {
                return Ok(Next::After(RECHECK_INTERVAL));
            }
            if decision == Decision::Delete {
                self.delete(&node, &latest, &owners).await?;
            } else {
                let kept = node.owners().iter().zip(&owners).filter(|(_, state)| !state.releases()).map(|(reference, _)| reference);
                self.patch_metadata(&node, &latest, json!({"ownerReferences": Vec::from_iter(kept)})).await?;
            }
        }
        let must_poll = owners.iter().any(|state| matches!(state, OwnerState::Unwatched | OwnerState::Unknown));
        Ok(if must_poll { Next::After(RECHECK_INTERVAL) } else { Next::Done })
    }

    /// Deletes the object. Conflicts unless `read` is still its latest version.
    async fn delete(&self, node: &Node, read: &ObjectMeta, owners: &[OwnerState]) -> Result<(), RequestError> {
        let has_dependents = self.graph.lock().dependents(node.uid()).next().is_some();
        let params = DeleteParams {
            propagation_policy: Some(propagation(read, owners, has_dependents)),
            preconditions: Some(Preconditions { uid: read.uid.clone(), resource_version: read.resource_version.clone() }),
            ..DeleteParams::default()
        };
        self.api(node).delete(node.name(), &params).await
    }

    /// The graph is enough to keep a dependent. Only the API server can release it, as long as it serves the owner's kind.
    async fn owner_state(&self, dependent: &Node, reference: &OwnerReference) -> Result<OwnerState, RequestError> {
        let namespace = dependent.namespace();
        let (is_elsewhere, if_not_served) = {
            let graph = self.graph.lock();
            if graph.owner(reference, namespace).is_some_and(|owner| !owner.is_waiting()) {
                return Ok(OwnerState::Watched);
            }
            // A CustomResourceDefinition is removed right after its last object, and then the owner can no longer be looked up.
            let if_not_served = if graph.saw_deleted(reference, namespace) { OwnerState::Absent } else { OwnerState::Unknown };
            (graph.get(&reference.uid).is_some_and(|owner| !owner.can_own_in(namespace)), if_not_served)
        };
        let resource = self.resources.read().get(&(group_of(reference).to_owned(), reference.kind.clone())).cloned();
        let Some(resource) = resource else {
            debug!(api_version = reference.api_version, kind = reference.kind, dependent = dependent.name(), "owner's kind is not served");
            return Ok(if_not_served);
        };
        let is_invalid = resource.namespaced && namespace.is_empty();
        if is_invalid || is_elsewhere {
            let OwnerReference { api_version, kind, name, uid, .. } = reference;
            let owner = format!("[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]");
            self.warn(dependent, "OwnerRefInvalidNamespace", format!("ownerRef {owner} does not exist in namespace {namespace:?}"));
        }
        if is_invalid {
            return Ok(OwnerState::Invalid);
        }
        let location = Location { resource: resource.label(), namespace: namespace.to_owned(), name: reference.name.clone() };
        if self.graph.lock().is_absent(&reference.uid, &location) {
            return Ok(OwnerState::Absent);
        }
        match DynamicApi::new(&self.client, &resource, namespace).get(&reference.name, &reference.uid).await {
            Ok(Some(owner)) if is_deleting_with(&owner, FOREGROUND) => Ok(OwnerState::Waiting),
            Ok(Some(_)) => Ok(OwnerState::Unwatched),
            Ok(None) => {
                self.graph.lock().mark_absent(&reference.uid, location);
                Ok(OwnerState::Absent)
            }
            Err(error) if error.is_not_found() => Ok(if_not_served),
            Err(error) => Err(error),
        }
    }
}
