//! How plugins see the rest of the cluster.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_authz::{Attributes, Decision};
use tricorn_meta::Status;

/// Objects as they were at one revision of the store.
#[derive(Debug, Clone, Default)]
pub struct List {
    /// The objects.
    pub items: Vec<Arc<Value>>,
    /// The revision; what was written later is not there.
    pub revision: i64,
}

/// Is shown one object after the other.
pub type See<'a> = &'a mut (dyn FnMut(&Value) + Send);

/// Other objects, given by the API server. Its caches have what was written through it, and may lack what was just written through another.
#[async_trait]
pub trait Objects: Send + Sync {
    /// One object from the cache; `None` if it is not there. Cluster-scoped ones have an empty namespace.
    async fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status>;

    /// One object as fresh as a linearizable read gives it. Asked where the cache says that an object is missing.
    async fn get_fresh(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        self.get(group, resource, namespace, name).await
    }

    /// All objects of a namespace (empty: of the cluster) from the cache.
    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<List, Status>;

    /// Shows `see` the first `most` of those, in the order of their names, and says how many there are in all. For what is many and seldom wanted:
    /// nothing of them need stay at hand.
    async fn glance(&self, group: &str, resource: &str, namespace: &str, most: usize, see: See<'_>) -> Result<usize, Status> {
        let all = self.list(group, resource, namespace).await?.items;
        all.iter().take(most).for_each(|object| see(object));
        Ok(all.len())
    }

    /// Asks the server's authorizer.
    fn authorize(&self, request: &Attributes<'_>) -> Decision;
}
