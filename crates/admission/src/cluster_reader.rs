//! The read access that plugins have to other objects and to the authorizer.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tricorn_authz::{Attributes, Outcome};
use tricorn_meta::Status;

/// Objects at one revision of the store.
#[derive(Debug, Clone, Default)]
pub struct ObjectList {
    /// The objects.
    pub items: Vec<Arc<Value>>,
    /// The revision of the list. Later writes are not included.
    pub revision: i64,
}

/// A callback that is called for each object.
pub type ObjectVisitor<'a> = &'a mut (dyn FnMut(&Value) + Send);

/// Read access to the cluster, implemented by the API server. Its watch caches include all writes through this server, but may lag behind writes
/// through other servers.
#[async_trait]
pub trait ClusterReader: Send + Sync {
    /// Reads one object from the watch cache. `namespace` is empty for a cluster-scoped object.
    async fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status>;

    /// Reads one object linearizably. Use it to confirm a cache miss.
    async fn get_fresh(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        self.get(group, resource, namespace, name).await
    }

    /// The labels with these `keys` that an object in the watch cache has. It is cheaper than [`Self::get`] for a large object.
    async fn labels(&self, group: &str, resource: &str, namespace: &str, name: &str, keys: &[&str]) -> Result<Map<String, Value>, Status> {
        let object = self.get(group, resource, namespace, name).await?.unwrap_or_default();
        Ok(keys.iter().filter_map(|key| Some(((*key).to_owned(), object["metadata"]["labels"].get(key)?.clone()))).collect())
    }

    /// Lists the objects of a namespace from the watch cache, or of the whole cluster if `namespace` is empty.
    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<ObjectList, Status>;

    /// Calls `visitor` for the first `limit` objects of that list, in name order, and returns the length of the whole list. Use it for large
    /// lists that are rarely needed, because the objects need not stay parsed.
    async fn visit(&self, group: &str, resource: &str, namespace: &str, limit: usize, visitor: ObjectVisitor<'_>) -> Result<usize, Status> {
        let all = self.list(group, resource, namespace).await?.items;
        all.iter().take(limit).for_each(|object| visitor(object));
        Ok(all.len())
    }

    /// Asks the server's authorizers, which may call a webhook.
    async fn authorize(&self, request: &Attributes<'_>) -> Outcome;

    /// Like [`Self::authorize`], but returns `None` instead of calling a webhook.
    fn try_authorize(&self, request: &Attributes<'_>) -> Option<Outcome>;
}
