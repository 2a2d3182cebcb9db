//! The informers of one client: each resource is watched once, however many components read it.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::fmt::Debug;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::Pod;
use kube::core::ApiResource;
use kube::runtime::watcher;
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::decode::{CompactPods, Decoder, Whole};
use crate::{Informer, Kind, PartialObjectMetadata};

/// A running watch, whatever its kind.
struct Watch {
    stop: CancellationToken,
    is_current: Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
}

/// A kind, and the field selector of its watch.
type TypedKey = (TypeId, Option<String>);

struct Inner {
    client: Client,
    shutdown: CancellationToken,
    typed: Mutex<HashMap<TypedKey, Box<dyn Any + Send + Sync>>>,
    metadata: Mutex<HashMap<ApiResource, Weak<MetadataWatch>>>,
    watches: Mutex<Vec<Watch>>,
    tasks: TaskTracker,
}

/// The shared informer factory. Each informer starts on first use.
#[derive(Clone)]
pub struct Informers {
    inner: Arc<Inner>,
}

struct MetadataWatch {
    informer: Informer<PartialObjectMetadata>,
    _stop: DropGuard,
}

/// A handle to the metadata informer of one resource. The watch ends when the last handle is dropped.
#[derive(Clone)]
pub struct MetadataInformer(Arc<MetadataWatch>);

impl Deref for MetadataInformer {
    type Target = Informer<PartialObjectMetadata>;

    fn deref(&self) -> &Self::Target {
        &self.0.informer
    }
}

impl Informers {
    /// Informers that watch through `client` until `shutdown`.
    pub fn new(client: Client, shutdown: CancellationToken) -> Self {
        let (typed, metadata, watches) = Default::default();
        Self { inner: Arc::new(Inner { client, shutdown, typed, metadata, watches, tasks: TaskTracker::new() }) }
    }

    /// The informer of kind `K` in all namespaces.
    pub fn of<K: Kind>(&self) -> Informer<K> {
        self.typed::<K, Whole>(None)
    }

    /// Starts the informer of all pods so that it leaves out what only a kubelet reads: commands, environments, probes, mounts, and volumes
    /// that need no storage. Call it before the first [`Informers::of`]. The spec of such a pod must not be written back.
    pub fn watch_compact_pods(&self) {
        self.typed::<Pod, CompactPods>(None);
    }

    /// The informer of the objects of kind `K` that have this name, in any namespace.
    pub fn named<K: Kind>(&self, name: &str) -> Informer<K> {
        self.selected(format!("metadata.name={name}"))
    }

    /// The informer of the objects of kind `K` that match a field selector, in any namespace.
    pub fn selected<K: Kind>(&self, field_selector: String) -> Informer<K> {
        self.typed::<K, Whole>(Some(field_selector))
    }

    /// The metadata informer of a resource that is known only at run time.
    pub fn metadata(&self, resource: &ApiResource) -> MetadataInformer {
        let mut running = self.inner.metadata.lock();
        if let Some(watch) = running.get(resource).and_then(Weak::upgrade) {
            return MetadataInformer(watch);
        }
        let stop = self.inner.shutdown.child_token();
        let informer = self.start::<_, Whole>(Api::all_with(self.inner.client.clone(), resource), None, stop.clone());
        let watch = Arc::new(MetadataWatch { informer, _stop: stop.drop_guard() });
        running.retain(|_, watch| watch.strong_count() > 0);
        running.insert(resource.clone(), Arc::downgrade(&watch));
        MetadataInformer(watch)
    }

    fn typed<K: Kind, D: Decoder<K>>(&self, field_selector: Option<String>) -> Informer<K> {
        let (mut running, id) = (self.inner.typed.lock(), (TypeId::of::<K>(), field_selector.clone()));
        if let Some(informer) = running.get(&id).and_then(|any| any.downcast_ref::<Informer<K>>()) {
            return informer.clone();
        }
        let informer = self.start::<K, D>(Api::<K>::all(self.inner.client.clone()), field_selector, self.inner.shutdown.clone());
        running.insert(id, Box::new(informer.clone()));
        informer
    }

    fn start<K, D: Decoder<K>>(&self, api: Api<K>, field_selector: Option<String>, stop: CancellationToken) -> Informer<K>
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
    {
        let informer = Informer::<K>::new();
        let config = watcher::Config { field_selector: field_selector.clone(), ..Default::default() };
        let (cache, url, client) = (informer.versions(), api.resource_url().to_owned(), self.inner.client.clone());
        self.inner.tasks.spawn(informer.clone().run_with::<D>(api, config, stop.clone()));
        let is_current = move || {
            let (cache, client, request) = (cache.clone(), client.clone(), kube::core::Request::new(url.clone()));
            let params = kube::api::ListParams { field_selector: field_selector.clone(), ..Default::default() };
            async move { crate::metadata::list_versions(&client, &request, &params).await.is_some_and(|listed| cache() == Some(listed)) }
                .boxed()
        };
        let mut watches = self.inner.watches.lock();
        watches.retain(|watch| !watch.stop.is_cancelled());
        watches.push(Watch { stop, is_current: Box::new(is_current) });
        informer
    }

    /// Whether every informer holds what the server lists now, and has run its handlers. For tests: it lists every resource.
    pub async fn are_current(&self) -> bool {
        let checks: Vec<_> =
            self.inner.watches.lock().iter().filter(|watch| !watch.stop.is_cancelled()).map(|watch| (watch.is_current)()).collect();
        join_all(checks).await.into_iter().all(|is_current| is_current)
    }

    /// Waits until every watch has stopped after `shutdown`.
    pub async fn stopped(&self) {
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}
