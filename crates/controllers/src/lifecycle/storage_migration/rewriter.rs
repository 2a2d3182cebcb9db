//! Rewrites the objects of one resource, for the migration controller and for `tricorn storage migrate`.
//!
//! Each object gets an empty patch. The API server stores it again only if its stored version or its encryption key is out of date.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::core::Status;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use tricorn_client::{Context as _, Key, PartialObjectMetadata, RequestError};
use tricorn_meta::gvk::qualify;
use tricorn_meta::json::{flag, list, text};
use tricorn_schema::discovery::storage_version_hash;

use crate::framework::parallelize;
use crate::lifecycle::dynamic::{PAGE_SIZE, is_absent};

/// How long the API server may take to follow a change of a CRD's storage version.
const STORAGE_VERSION_TIMEOUT: Duration = Duration::from_secs(10);
const STORAGE_VERSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A pass over all objects of a resource. It is safe to repeat.
#[derive(Clone)]
pub struct Rewriter {
    client: Client,
    resource: ApiResource,
    /// The CRD of a custom resource, as it was before the first object was rewritten.
    definition: Option<DynamicObject>,
    /// The resource version of the first page.
    pub(super) started_at: Option<String>,
    /// `None` after the last page.
    page: Option<ListParams>,
}

impl Rewriter {
    /// Prepares a pass. It writes nothing.
    pub async fn start(client: &Client, resource: &ApiResource) -> Result<Self, RequestError> {
        let definition = definition(client, &qualify(&resource.plural, &resource.group)).await?;
        let page = Some(ListParams::default().limit(PAGE_SIZE));
        let this = Self { client: client.clone(), resource: resource.clone(), definition, started_at: None, page };
        this.await_storage_version().await?;
        Ok(this)
    }

    fn name(&self) -> String {
        qualify(&self.resource.plural, &self.resource.group)
    }

    /// A server that has not yet seen the CRD's new storage version would leave every object in the old one, and report success.
    async fn await_storage_version(&self) -> Result<(), RequestError> {
        let Some(version) = self.definition.as_ref().map(storage_version) else { return Ok(()) };
        let expected = storage_version_hash(&self.resource.group, version, &self.resource.kind);
        let followed = async {
            loop {
                let served = self.client.list_api_group_resources(&self.resource.api_version).await?.resources;
                if served.iter().any(|one| one.name == self.resource.plural && one.storage_version_hash.as_ref() == Some(&expected)) {
                    return Ok(());
                }
                tokio::time::sleep(STORAGE_VERSION_POLL_INTERVAL).await;
            }
        };
        let timed_out = |_| {
            let message = format!("the API server does not store version {version} yet; try again");
            Err(kube::Error::Api(Status::failure(&message, "ServiceUnavailable").with_code(503).boxed()))
        };
        let followed: kube::Result<()> = tokio::time::timeout(STORAGE_VERSION_TIMEOUT, followed).await.unwrap_or_else(timed_out);
        followed.context("check the storage version of", || self.name())
    }

    /// Whether the last page has been visited.
    pub fn is_done(&self) -> bool {
        self.page.is_none()
    }

    /// Visits the next page. For each of its objects, returns whether it was rewritten.
    pub async fn next_page(&mut self) -> Result<Vec<Result<bool, RequestError>>, RequestError> {
        let Some(mut page) = self.page.clone() else { return Ok(Vec::new()) };
        let all = Api::<PartialObjectMetadata>::all_with(self.client.clone(), &self.resource);
        let listed = loop {
            let listed = all.list(&page).await;
            match listed.as_ref().err().and_then(continue_after_expiry).filter(|token| page.continue_token.as_ref() != Some(token)) {
                Some(token) => page.continue_token = Some(token),
                None => break listed.context("list", || self.name())?,
            }
        };
        let results = parallelize::each(listed.items, |object| self.rewrite(object.metadata)).await;
        self.started_at = self.started_at.take().or(listed.metadata.resource_version);
        self.page = listed.metadata.continue_.filter(|token| !token.is_empty()).map(|token| page.continue_token(&token));
        Ok(results)
    }

    async fn rewrite(&self, listed: ObjectMeta) -> Result<bool, RequestError> {
        let key = Key::new(listed.namespace.unwrap_or_default(), listed.name.unwrap_or_default());
        let api: Api<PartialObjectMetadata> = match key.namespace() {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &self.resource),
            None => Api::all_with(self.client.clone(), &self.resource),
        };
        match api.patch(&key.name, &PatchParams::default(), &Patch::Merge(json!({}))).await {
            Err(error) if is_absent(&error, &key.name) => Ok(false),
            patched => Ok(patched.context("write", || key.to_string())?.metadata.resource_version != listed.resource_version),
        }
    }

    /// Sets a CRD's `status.storedVersions` to its storage version. Call it only if every object succeeded. Returns `false`, and changes
    /// nothing, if the CRD's spec has changed since the start: objects may have been written in another version then.
    pub async fn finish(&self) -> Result<bool, RequestError> {
        let Some(before) = &self.definition else { return Ok(true) };
        let is_same =
            |now: &DynamicObject| now.metadata.uid == before.metadata.uid && now.metadata.generation == before.metadata.generation;
        let Some(now) = definition(&self.client, &self.name()).await?.filter(is_same) else { return Ok(false) };
        patch_status(&self.client, &now, json!({"storedVersions": [storage_version(&now)]})).await.map(|()| true)
    }
}

/// A long pass can outlast the store's history. The 410 response then has a token that continues at the current revision.
fn continue_after_expiry(error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else { return None };
    status.metadata.as_ref()?.continue_.clone().filter(|token| status.code == 410 && !token.is_empty())
}

fn storage_version(definition: &DynamicObject) -> &str {
    list(&definition.data, "spec.versions").iter().find(|version| flag(version, "storage")).map_or("", |version| text(version, "name"))
}

fn definitions(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::from_gvk(&GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition")))
}

/// The CRD of a resource such as `widgets.example.com`, if it has one.
pub(super) async fn definition(client: &Client, name: &str) -> Result<Option<DynamicObject>, RequestError> {
    definitions(client).get_opt(name).await.context("get", || format!("CustomResourceDefinition {name}"))
}

/// Merges `status` into a CRD's. Fails with a conflict if the CRD has changed since it was read.
pub(super) async fn patch_status(client: &Client, definition: &DynamicObject, status: Value) -> Result<(), RequestError> {
    let (name, patch) = (definition.name_any(), json!({"metadata": {"resourceVersion": definition.resource_version()}, "status": status}));
    let patched = definitions(client).patch_status(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.map(drop).context("patch status of", || format!("CustomResourceDefinition {name}"))
}

#[cfg(test)]
mod tests {
    use http::Method;
    use kube::client::Body;

    use super::*;

    #[tokio::test]
    async fn paging_continues_after_a_compaction_and_only_a_deleted_object_is_skipped() {
        let server = tower::service_fn(async |request: http::Request<Body>| {
            let object = |name: &str, version: &str| json!({"metadata": {"name": name, "resourceVersion": version}});
            let page =
                |names: [&str; 2], token: &str| json!({"metadata": {"continue": token}, "items": names.map(|name| object(name, "1"))});
            let token = request.uri().query().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix("continue=")));
            let (code, answer) = match (request.method().clone(), request.uri().path().trim_start_matches("/api/v1/"), token) {
                (Method::GET, "nodes", None) => (200_u16, page(["stale", "current"], "expired")),
                (Method::GET, "nodes", Some("expired")) => (410, json!({"code": 410, "metadata": {"continue": "second"}})),
                (Method::GET, "nodes", Some("second")) => (200, page(["deleted", "unserved"], "")),
                (Method::PATCH, "nodes/stale", _) => (200, object("stale", "2")),
                (Method::PATCH, "nodes/current", _) => (200, object("current", "1")),
                (Method::PATCH, "nodes/deleted", _) => (404, json!({"code": 404, "reason": "NotFound", "details": {"name": "deleted"}})),
                _ => (404, json!({"code": 404, "reason": "NotFound"})),
            };
            http::Response::builder().status(code).body(Body::from(answer.to_string().into_bytes()))
        });
        let nodes = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Node"));
        let (mut rewriter, mut results) =
            (Rewriter::start(&tricorn_client::in_process(server, "default"), &nodes).await.unwrap(), Vec::new());
        while !rewriter.is_done() {
            results.extend(rewriter.next_page().await.unwrap().into_iter().map(Result::ok));
        }
        assert_eq!(results, [Some(true), Some(false), Some(false), None]);
    }
}
