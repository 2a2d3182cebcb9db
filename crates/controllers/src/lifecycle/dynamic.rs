//! Requests on the metadata of objects whose kind is known only from discovery.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::Value;
use tricorn_client::{Context as _, Key, PartialObjectMetadata, RequestError};

use crate::framework::discovery::ServedResource;

/// Objects in one page of a list.
pub(super) const PAGE_SIZE: u32 = 500;

/// One resource in one namespace.
pub(super) struct DynamicApi<'a> {
    api: Api<PartialObjectMetadata>,
    resource: &'a ServedResource,
    namespace: &'a str,
}

impl<'a> DynamicApi<'a> {
    /// An empty `namespace` lists all namespaces. The namespace is ignored for a cluster-scoped resource.
    pub(super) fn new(client: &Client, resource: &'a ServedResource, namespace: &'a str) -> Self {
        let namespace = if resource.namespaced { namespace } else { "" };
        let api = match namespace {
            "" => Api::all_with(client.clone(), &resource.resource),
            _ => Api::namespaced_with(client.clone(), namespace, &resource.resource),
        };
        Self { api, resource, namespace }
    }

    /// Reads the latest version of an object. `None` proves that the object with this name and UID does not exist.
    pub(super) async fn get(&self, name: &str, uid: &str) -> Result<Option<ObjectMeta>, RequestError> {
        let object = self.unless_absent("get", name, self.api.get(name).await)?;
        Ok(object.map(|object| object.metadata).filter(|meta| meta.uid.as_deref() == Some(uid)))
    }

    /// Lists the latest version of the objects that pass `filter`.
    pub(super) async fn list(&self, filter: impl Fn(&ObjectMeta) -> bool) -> Result<Vec<PartialObjectMetadata>, RequestError> {
        let mut params = ListParams::default().limit(PAGE_SIZE);
        let mut objects = Vec::new();
        loop {
            let page = self.api.list(&params).await.context("list", || match self.namespace {
                "" => self.resource.label(),
                namespace => format!("{} in namespace {namespace}", self.resource.label()),
            })?;
            objects.extend(page.items.into_iter().filter(|object| filter(&object.metadata)));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(objects);
            }
        }
    }

    /// Applies a merge patch, unless the object is gone.
    pub(super) async fn patch(&self, name: &str, field_manager: &str, patch: Value) -> Result<(), RequestError> {
        let params = PatchParams { field_manager: Some(field_manager.to_owned()), ..PatchParams::default() };
        self.unless_absent("patch", name, self.api.patch(name, &params, &Patch::Merge(patch)).await).map(drop)
    }

    /// Deletes an object, unless it is gone.
    pub(super) async fn delete(&self, name: &str, params: &DeleteParams) -> Result<(), RequestError> {
        self.unless_absent("delete", name, self.api.delete(name, params).await).map(drop)
    }

    fn unless_absent<T>(&self, operation: &'static str, name: &str, result: kube::Result<T>) -> Result<Option<T>, RequestError> {
        match result {
            Err(error) if is_absent(&error, name) => Ok(None),
            other => other.map(Some).context(operation, || format!("{} {}", self.resource.resource.kind, Key::new(self.namespace, name))),
        }
    }
}

/// A 404 says that an object is absent only if it names the object. Otherwise the path is not served, for example because a
/// CustomResourceDefinition has just dropped this version, and the object may well exist.
pub(super) fn is_absent(error: &kube::Error, name: &str) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404 && status.details.as_ref().is_some_and(|about| about.name == name))
}
