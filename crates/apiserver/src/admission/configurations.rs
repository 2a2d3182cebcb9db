//! The compiled form of all webhook configurations, policies or bindings of one resource, kept in step with its watch cache.

use super::CONFIGURATION_GROUP;
use crate::blocking;
use arc_swap::ArcSwapOption;
use serde_json::Value;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;
use tricorn_admission::AdmissionAttributes;
use tricorn_meta::Status;
use tricorn_registry::{Object, Registry, StoredResource, WatchCache};

/// Compiles the objects of a resource when a request first needs them after a change. No task is involved, so a write through this server
/// applies to the very next request.
pub(crate) struct Configurations<T> {
    registry: Registry,
    resource: StoredResource,
    compile: Box<dyn Fn(&Value) -> T + Send + Sync>,
    cache: OnceLock<Arc<WatchCache>>,
    current: ArcSwapOption<Compiled<T>>,
    /// The last generation of the cache that had no objects.
    empty_generation: AtomicU64,
    /// Held while compiling, so that concurrent requests wait for one result.
    compiling: Mutex<()>,
}

/// The objects of one generation of the watch cache, in name order.
pub(crate) struct Compiled<T> {
    generation: u64,
    entries: Vec<(Arc<Object>, Arc<T>)>,
}

impl<T> Compiled<T> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<T>> + Clone {
        self.entries.iter().map(|(_, compiled)| compiled)
    }

    fn entry(&self, name: &str) -> Option<&(Arc<Object>, Arc<T>)> {
        self.entries.get(self.entries.binary_search_by(|(object, _)| object.name().cmp(name)).ok()?)
    }

    /// The compiled form of `object`, if at most its metadata and status have changed.
    fn reusable(&self, object: &Object) -> Option<Arc<T>> {
        let (before, compiled) = self.entry(object.name())?;
        let is_same = |field: &&str| before.value()[field] == object.value()[field];
        let is_unchanged =
            before.revision() == object.revision() || (before.uid() == object.uid() && ["spec", "webhooks"].iter().all(is_same));
        is_unchanged.then(|| compiled.clone())
    }
}

impl<T> Configurations<T> {
    /// `plural` is a resource of `admissionregistration.k8s.io`. `compile` may read the object's name, UID, `spec` and `webhooks`. It
    /// cannot fail: what is wrong with a stored object must fail the requests that the object applies to, and no others.
    pub(crate) fn new(registry: &Registry, plural: &str, compile: impl Fn(&Value) -> T + Send + Sync + 'static) -> Self {
        Self {
            registry: registry.clone(),
            resource: StoredResource::builtin(CONFIGURATION_GROUP, plural, false),
            compile: Box::new(compile),
            cache: OnceLock::new(),
            current: ArcSwapOption::empty(),
            empty_generation: AtomicU64::new(u64::MAX),
            compiling: Mutex::new(()),
        }
    }

    /// Whether it is certain that there are no objects. False until [`Self::load`] has found none.
    pub(crate) fn is_empty(&self) -> bool {
        self.cache.get().and_then(|cache| cache.generation()) == Some(self.empty_generation.load(Ordering::Relaxed))
    }

    /// Returns the current objects, or none for a request about a configuration.
    /// If the watch cache does not deliver them in time, the error rejects `request`.
    pub(crate) async fn load(&self, request: &AdmissionAttributes<'_>) -> Result<Arc<Compiled<T>>, Status> {
        if request.resource.group == CONFIGURATION_GROUP {
            return Ok(Arc::new(Compiled { generation: 0, entries: Vec::new() }));
        }
        let cache = self.cache.get_or_init(|| self.registry.cache(&self.resource));
        if let Some(current) = self.current.load_full().filter(|current| cache.generation() == Some(current.generation)) {
            return Ok(current);
        }
        Box::pin(self.refresh(cache)).await.map_err(|err| request.forbidden(format_args!("not yet ready to handle request: {err}")))
    }

    async fn refresh(&self, cache: &WatchCache) -> Result<Arc<Compiled<T>>, Status> {
        // Before the lock, so that requests time out together and not one after another.
        let (generation, objects) = cache.all_with_generation().await?;
        let _compiling = self.compiling.lock().await;
        let previous = self.current.load_full();
        if let Some(current) = previous.as_ref().filter(|current| current.generation >= generation) {
            return Ok(current.clone());
        }
        let entry = |object: Arc<Object>| {
            let reused = previous.as_ref().and_then(|previous| previous.reusable(&object));
            let compiled = reused.unwrap_or_else(|| blocking::run(|| Arc::new((self.compile)(object.value()))));
            (object, compiled)
        };
        let compiled = Arc::new(Compiled { generation, entries: objects.into_iter().map(entry).collect() });
        if compiled.entries.is_empty() {
            self.empty_generation.store(generation, Ordering::Relaxed);
        }
        self.current.store(Some(compiled.clone()));
        Ok(compiled)
    }
}
