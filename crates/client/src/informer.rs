//! The cache of one watched kind, shared by all its readers.

mod index;

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::Arc;

use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::decode::{Decoder, Whole};
use crate::reflector::reflect_with;

pub use index::Index;

/// The key of an object in a cache or a work queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// Namespace, empty for cluster-scoped kinds.
    pub namespace: String,
    /// Name.
    pub name: String,
}

impl Key {
    /// A key from its two parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// The key of an object.
    pub fn of<K: Resource>(object: &K) -> Self {
        let meta = object.meta();
        Self::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }

    /// The namespace as requests take it: none for cluster-scoped kinds.
    pub fn namespace(&self) -> Option<&str> {
        Some(self.namespace.as_str()).filter(|namespace| !namespace.is_empty())
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.namespace.is_empty() { f.write_str(&self.name) } else { write!(f, "{}/{}", self.namespace, self.name) }
    }
}

/// A change to one object of the cache.
#[derive(Debug)]
pub enum Change<K> {
    /// The object is new to the cache.
    Added(Arc<K>),
    /// It changed from `old` to `new`.
    Updated {
        /// Before.
        old: Arc<K>,
        /// After.
        new: Arc<K>,
    },
    /// The object was deleted. This is its last known version.
    Deleted(Arc<K>),
}

impl<K> Change<K> {
    /// The newest version that is known.
    pub fn latest(&self) -> &Arc<K> {
        match self {
            Self::Added(object) | Self::Deleted(object) | Self::Updated { new: object, .. } => object,
        }
    }

    /// The previous version, for an update.
    pub fn old(&self) -> Option<&Arc<K>> {
        match self {
            Self::Updated { old, .. } => Some(old),
            _ => None,
        }
    }
}

type Handler<K> = Arc<dyn Fn(&Change<K>) + Send + Sync>;

/// The resource version of each object.
pub(crate) type Versions = BTreeMap<Key, Option<String>>;

/// Removes a handler when it is dropped. It must not be dropped inside a handler of the same informer.
#[must_use = "the handler is removed when this is dropped"]
pub struct Subscription(Box<dyn Fn() + Send + Sync>);

impl Drop for Subscription {
    fn drop(&mut self) {
        (self.0)();
    }
}

struct State<K> {
    objects: BTreeMap<Key, Arc<K>>,
    by_owner: HashMap<String, BTreeSet<Key>>,
    unowned: BTreeSet<Key>,
    indexes: HashMap<TypeId, index::Entries<K>>,
}

struct Inner<K> {
    state: RwLock<State<K>>,
    /// Locked while an event is stored and delivered, so that a handler added later misses and repeats nothing. `None` once the watch
    /// has ended, which breaks the reference cycle from handler to controller to informer.
    handlers: Mutex<Option<Vec<Handler<K>>>>,
    synced: watch::Sender<bool>,
}

/// All objects of one kind, kept current by one watch. Clones share the same cache.
pub struct Informer<K> {
    inner: Arc<Inner<K>>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<K: Resource + Send + Sync + 'static> Default for Informer<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Resource + Send + Sync + 'static> Informer<K> {
    /// An empty cache. [`Informer::run`] fills it.
    pub fn new() -> Self {
        let state = State { objects: BTreeMap::new(), by_owner: HashMap::new(), unowned: BTreeSet::new(), indexes: HashMap::new() };
        Self {
            inner: Arc::new(Inner { state: RwLock::new(state), handlers: Mutex::new(Some(Vec::new())), synced: watch::Sender::new(false) }),
        }
    }

    /// One object.
    pub fn get(&self, key: &Key) -> Option<Arc<K>> {
        self.inner.state.read().objects.get(key).cloned()
    }

    /// One object of a cluster-scoped kind.
    pub fn named(&self, name: &str) -> Option<Arc<K>> {
        self.get(&Key::new("", name))
    }

    /// All objects, ordered by namespace and name.
    pub fn all(&self) -> Vec<Arc<K>> {
        self.inner.state.read().objects.values().cloned().collect()
    }

    /// All objects of a namespace, ordered by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        let state = self.inner.state.read();
        state
            .objects
            .range(Key::new(namespace, "")..)
            .take_while(|(key, _)| key.namespace == namespace)
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// The objects whose controller has this uid.
    pub fn controlled_by(&self, uid: &str) -> Vec<Arc<K>> {
        let state = self.inner.state.read();
        let keys = state.by_owner.get(uid);
        keys.into_iter().flatten().filter_map(|key| state.objects.get(key).cloned()).collect()
    }

    /// The objects of a namespace that no controller owns.
    pub fn uncontrolled_in(&self, namespace: &str) -> Vec<Arc<K>> {
        let state = self.inner.state.read();
        state
            .unowned
            .range(Key::new(namespace, "")..)
            .take_while(|key| key.namespace == namespace)
            .filter_map(|key| state.objects.get(key).cloned())
            .collect()
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.inner.state.read().objects.len()
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `handler` with `Added` for every cached object, and then with every change, in order. The handler runs on the watch's task
    /// and must not block. It typically adds a key to a work queue.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.add_handler(Arc::new(handler));
    }

    /// Like [`Informer::on_change`], until the subscription is dropped.
    pub fn subscribe(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) -> Subscription {
        let handler: Handler<K> = Arc::new(handler);
        let (inner, own) = (Arc::downgrade(&self.inner), Arc::downgrade(&handler));
        self.add_handler(handler);
        Subscription(Box::new(move || {
            // `own` outlives the lock, since the handler may hold other subscriptions.
            let (Some(inner), Some(own)) = (inner.upgrade(), own.upgrade()) else { return };
            if let Some(handlers) = inner.handlers.lock().as_mut() {
                handlers.retain(|handler| !Arc::ptr_eq(handler, &own));
            }
        }))
    }

    fn add_handler(&self, handler: Handler<K>) {
        let mut handlers = self.inner.handlers.lock();
        for object in self.all() {
            handler(&Change::Added(object));
        }
        if let Some(handlers) = handlers.as_mut() {
            handlers.push(handler.clone());
        }
    }

    /// Returns a function that reads the cached resource versions between two events. It does not keep the cache alive.
    pub(crate) fn versions(&self) -> impl Fn() -> Option<Versions> + Clone + Send + Sync + use<K> {
        let inner = Arc::downgrade(&self.inner);
        move || {
            let inner = inner.upgrade().filter(|inner| *inner.synced.borrow())?;
            let (_between_events, state) = (inner.handlers.lock(), inner.state.read());
            Some(state.objects.iter().map(|(key, object)| (key.clone(), object.meta().resource_version.clone())).collect())
        }
    }

    /// Whether the first list has arrived.
    pub fn is_synced(&self) -> bool {
        *self.inner.synced.borrow()
    }

    /// Waits until the first list has arrived.
    pub async fn synced(&self) {
        let mut synced = self.inner.synced.subscribe();
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = synced.wait_for(|synced| *synced).await;
    }

    /// Stores one object and calls the handlers. Public for tests and for sources other than a watch.
    pub fn apply(&self, mut object: K) {
        object.meta_mut().managed_fields = None;
        let handlers = self.inner.handlers.lock();
        let new = Arc::new(object);
        let old = self.inner.state.write().insert(new.clone());
        let change = match old {
            Some(old) => Change::Updated { old, new },
            None => Change::Added(new),
        };
        handlers.iter().flatten().for_each(|handler| handler(&change));
    }

    /// Removes one object and calls the handlers.
    pub fn remove(&self, object: K) {
        let handlers = self.inner.handlers.lock();
        if self.inner.state.write().remove(&Key::of(&object)).is_some() {
            let change = Change::Deleted(Arc::new(object));
            handlers.iter().flatten().for_each(|handler| handler(&change));
        }
    }

    /// Makes the cache equal to `objects`, calls the handlers for the differences, and marks the cache as synced.
    pub fn replace_all(&self, objects: Vec<K>) {
        let mut absent: BTreeSet<Key> = self.inner.state.read().objects.keys().cloned().collect();
        for object in objects {
            let key = Key::of(&object);
            absent.remove(&key);
            match self.get(&key) {
                // The object was recreated. Handlers that keep state for the old one must see its deletion.
                Some(known) if known.meta().uid != object.meta().uid => self.remove_by_key(&key),
                Some(known) if known.meta().resource_version == object.meta().resource_version => continue,
                _ => {}
            }
            self.apply(object);
        }
        absent.iter().for_each(|key| self.remove_by_key(key));
        self.inner.synced.send_replace(true);
    }

    /// Removes an object, and calls the handlers with its last cached version.
    fn remove_by_key(&self, key: &Key) {
        let handlers = self.inner.handlers.lock();
        let gone = self.inner.state.write().remove(key);
        if let Some(object) = gone {
            let change = Change::Deleted(object);
            handlers.iter().flatten().for_each(|handler| handler(&change));
        }
    }
}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static> Informer<K> {
    /// Keeps the cache current with a list and a watch until `shutdown`. Failures are retried.
    pub async fn run(self, api: Api<K>, config: watcher::Config, shutdown: CancellationToken) {
        self.run_with::<Whole>(api, config, shutdown).await;
    }

    pub(crate) async fn run_with<D: Decoder<K>>(self, api: Api<K>, config: watcher::Config, shutdown: CancellationToken) {
        let mut listed: Option<Vec<K>> = None;
        reflect_with::<K, D>(api, config, shutdown, |event| self.handle_event(event, &mut listed)).await;
        // Dropped after the lock is released, since a handler may hold subscriptions.
        let _handlers = self.inner.handlers.lock().take();
    }

    fn handle_event(&self, event: Event<K>, listed: &mut Option<Vec<K>>) {
        match event {
            Event::Init => *listed = Some(Vec::new()),
            Event::InitApply(object) => listed.get_or_insert_with(Vec::new).push(object),
            Event::InitDone => self.replace_all(listed.take().unwrap_or_default()),
            Event::Apply(object) => self.apply(object),
            Event::Delete(object) => self.remove(object),
        }
    }
}

/// The uid of the owner that is marked as the controller.
fn controller_uid<K: Resource>(object: &K) -> Option<&str> {
    let owners = object.meta().owner_references.as_deref().unwrap_or_default();
    owners.iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

impl<K: Resource> State<K> {
    fn insert(&mut self, object: Arc<K>) -> Option<Arc<K>> {
        let key = Key::of(object.as_ref());
        // Most changes keep the owner.
        if let Some(slot) = self.objects.get_mut(&key).filter(|old| controller_uid(old.as_ref()) == controller_uid(object.as_ref())) {
            self.indexes.values_mut().for_each(|index| index.update(&key, Some(slot), Some(&object)));
            return Some(std::mem::replace(slot, object));
        }
        let old = self.remove_unindexed(&key);
        self.indexes.values_mut().for_each(|index| index.update(&key, old.as_deref(), Some(&object)));
        match controller_uid(object.as_ref()) {
            Some(uid) => {
                self.by_owner.entry(uid.to_owned()).or_default().insert(key.clone());
            }
            None => {
                self.unowned.insert(key.clone());
            }
        }
        self.objects.insert(key, object);
        old
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<K>> {
        let old = self.remove_unindexed(key)?;
        self.indexes.values_mut().for_each(|index| index.update(key, Some(&old), None));
        Some(old)
    }

    /// Removes an object but leaves the secondary indexes to the caller.
    fn remove_unindexed(&mut self, key: &Key) -> Option<Arc<K>> {
        let old = self.objects.remove(key)?;
        match controller_uid(old.as_ref()) {
            Some(uid) => {
                if let Some(keys) = self.by_owner.get_mut(uid) {
                    keys.remove(key);
                    if keys.is_empty() {
                        self.by_owner.remove(uid);
                    }
                }
            }
            None => {
                self.unowned.remove(key);
            }
        }
        Some(old)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use k8s_openapi::api::core::v1::ConfigMap;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

    fn map(name: &str, version: &str, controller: Option<&str>) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("default".into());
        object.metadata.name = Some(name.into());
        object.metadata.uid = Some(format!("uid-{name}"));
        object.metadata.resource_version = Some(version.into());
        object.metadata.owner_references =
            controller.map(|uid| vec![OwnerReference { uid: uid.into(), controller: Some(true), ..Default::default() }]);
        object
    }

    fn record(informer: &Informer<ConfigMap>) -> Arc<Mutex<Vec<String>>> {
        let log = Arc::new(Mutex::new(Vec::new()));
        let sink = log.clone();
        informer.on_change(move |change| {
            let word = match change {
                Change::Added(_) => "added",
                Change::Updated { .. } => "updated",
                Change::Deleted(_) => "deleted",
            };
            sink.lock().push(format!("{word} {}", Key::of(change.latest().as_ref()).name));
        });
        log
    }

    #[test]
    fn a_relist_reports_only_differences() {
        let informer = Informer::new();
        let log = record(&informer);
        informer.replace_all(vec![map("a", "1", None), map("b", "1", None), map("c", "1", None)]);
        log.lock().clear();
        informer.replace_all(vec![map("a", "1", None), map("b", "2", None), map("d", "1", None)]);
        assert_eq!(*log.lock(), ["updated b", "added d", "deleted c"]);
        assert!(informer.is_synced());
    }

    #[test]
    fn a_relist_reports_a_recreated_object_as_deleted_and_added() {
        let (informer, mut another) = (Informer::new(), map("a", "2", None));
        another.metadata.uid = Some("another".into());
        let log = record(&informer);
        informer.replace_all(vec![map("a", "1", None)]);
        informer.replace_all(vec![another]);
        assert_eq!(*log.lock(), ["added a", "deleted a", "added a"]);
    }

    #[test]
    fn a_late_handler_sees_all_cached_objects() {
        let informer = Informer::new();
        informer.apply(map("a", "1", None));
        let log = record(&informer);
        informer.remove(map("a", "2", None));
        assert_eq!(*log.lock(), ["added a", "deleted a"]);
    }

    #[test]
    fn objects_are_found_by_their_controller() {
        let informer = Informer::new();
        informer.apply(map("a", "1", Some("x")));
        informer.apply(map("b", "1", None));
        assert_eq!(informer.controlled_by("x").len(), 1);
        assert_eq!(informer.uncontrolled_in("default").len(), 1);
        informer.apply(map("a", "2", None));
        assert!(informer.controlled_by("x").is_empty());
        assert_eq!(informer.uncontrolled_in("default").len(), 2);
        assert!(informer.uncontrolled_in("other").is_empty());
    }

    #[test]
    fn an_index_covers_existing_objects_and_follows_changes() {
        let informer = Informer::new();
        informer.apply(map("a", "1", None));
        let index = informer.index(|map: &ConfigMap| map.metadata.resource_version.iter().cloned().collect());
        informer.apply(map("b", "1", None));
        assert_eq!(index.count("1"), 2);
        informer.apply(map("a", "2", None));
        informer.remove(map("b", "3", None));
        assert_eq!((index.values(), index.get("2")), (vec!["2".to_owned()], informer.all()));
    }

    #[test]
    fn a_dropped_subscription_removes_only_its_own_handler() {
        let (informer, calls) = (Informer::new(), Arc::new(Mutex::new(0)));
        let (log, counted) = (record(&informer), calls.clone());
        let subscription = informer.subscribe(move |_| *counted.lock() += 1);
        informer.apply(map("a", "1", None));
        drop(subscription);
        informer.apply(map("b", "1", None));
        assert_eq!((*calls.lock(), log.lock().len(), Arc::strong_count(&calls)), (1, 2, 1));
    }

    #[tokio::test]
    async fn a_stopped_informer_is_freed_although_its_handlers_reference_it() {
        let (informer, shutdown) = (Informer::<ConfigMap>::new(), CancellationToken::new());
        let hold = |own: Informer<ConfigMap>| informer.on_change(move |_| assert!(!own.is_empty()));
        hold(informer.clone());
        shutdown.cancel();
        let unreachable = tower::service_fn(async |_| Err::<http::Response<kube::client::Body>, _>(std::io::Error::other("unreachable")));
        informer.clone().run(Api::all(kube::Client::new(unreachable, "default")), watcher::Config::default(), shutdown).await;
        hold(informer.clone());
        assert_eq!(Arc::strong_count(&informer.inner), 1);
    }
}
