//! The cached objects of one kind, each with its own watch: the Node authorizer allows no wider one.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::core::NamespaceResourceScope;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Resource};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Shared, request};
use crate::pod::spec;
use crate::sources::checkpoints::Checkpoints;

/// How often an object is fetched while all watches are taken.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// ConfigMap or Secret.
pub(super) trait Kind:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    fn is_immutable(&self) -> bool;
}

impl Kind for ConfigMap {
    fn is_immutable(&self) -> bool {
        self.immutable == Some(true)
    }
}

impl Kind for Secret {
    fn is_immutable(&self) -> bool {
        self.immutable == Some(true)
    }
}

/// Namespace and name.
type Key = (String, String);

struct Entry<K> {
    /// `None` if it does not exist.
    object: Option<Arc<K>>,
    /// Counts the changes of `object`.
    generation: u64,
    /// The UIDs of the pods that use it, and whether each has read it since the kubelet started.
    users: HashMap<String, bool>,
    watch: Option<AbortOnDropHandle<()>>,
}

/// Where a version of an object comes from.
#[derive(Clone, Copy)]
enum Origin {
    /// A list, which wins even with a lower resource version, as after a restore.
    List,
    /// A watch event, which may lag behind a get.
    Event,
    /// A get that was sent at this generation of the entry. It may have been overtaken since.
    Get(Option<u64>),
}

fn version<K: Kind>(object: Option<&K>) -> Option<u64> {
    object.map(|object| object.meta().resource_version.as_ref().and_then(|version| version.parse().ok()).unwrap_or_default())
}

impl<K: Kind> Entry<K> {
    fn is_replaced_by(&self, object: Option<&K>, origin: Origin) -> bool {
        match (version(self.object.as_deref()), version(object), origin) {
            (old, new, _) if old == new => false,
            (_, _, Origin::List) => true,
            (_, _, Origin::Get(generation)) if generation == Some(self.generation) => true,
            (Some(old), Some(new), _) => new > old,
            (_, _, origin) => matches!(origin, Origin::Event),
        }
    }
}

pub(super) struct Store<K> {
    shared: Arc<Shared>,
    checkpoints: Option<Checkpoints>,
    entries: Mutex<HashMap<Key, Entry<K>>>,
}

impl<K: Kind> Store<K> {
    /// A store with the objects in `checkpoints`.
    pub fn new(shared: Arc<Shared>, checkpoints: Option<Checkpoints>) -> Arc<Self> {
        let saved = checkpoints.iter().flat_map(|checkpoints| checkpoints.load::<(Key, Vec<String>, Option<K>)>(&K::plural(&())));
        let entries = saved.map(|(key, users, object)| {
            let users = users.into_iter().map(|uid| (uid, false)).collect();
            (key, Entry { object: object.map(Arc::new), generation: 0, users, watch: None })
        });
        Arc::new(Self { entries: Mutex::new(entries.collect()), shared, checkpoints })
    }

    /// An object in the pod's namespace. A pod's first read goes to the API, since it may have been created because the object changed.
    pub async fn get(self: &Arc<Self>, pod: &Pod, name: &str) -> Result<Option<K>, String> {
        let (key, uid) = ((spec::namespace(pod).to_owned(), name.to_owned()), spec::uid(pod));
        let (generation, has_fallback) = match self.entries.lock().get(&key) {
            Some(entry) if entry.users.get(uid) == Some(&true) => return Ok(entry.object.as_deref().cloned()),
            // An immutable object that another pod has read may have been replaced since, and no watch would correct that.
            Some(entry) => (Some(entry.generation), entry.watch.is_some() || entry.users.contains_key(uid)),
            None => (None, false),
        };
        let api = self.api(&key);
        let response = request(has_fallback, || api.get_opt(name)).await;
        let mut entries = self.entries.lock();
        let failed = |message: &str| format!("get {} {}/{name}: {message}", K::kind(&()), key.0);
        let entry = match response {
            Ok(object) => {
                let generation = if entries.contains_key(&key) { generation } else { Some(0) };
                let entry = entries.entry(key.clone()).or_insert(Entry { object: None, generation: 0, users: HashMap::new(), watch: None });
                self.replace(&key, entry, object, Origin::Get(generation));
                entry
            }
            Err(failure) => {
                entries.get_mut(&key).filter(|_| has_fallback && failure.is_temporary).ok_or_else(|| failed(&failure.message))?
            }
        };
        if entry.users.insert(uid.to_owned(), true).is_none() {
            self.save(&key);
        }
        self.ensure_watch(&key, entry);
        Ok(entry.object.as_deref().cloned())
    }

    /// Starts the watches of the objects from the checkpoints.
    pub fn watch_all(self: &Arc<Self>) {
        self.entries.lock().iter_mut().for_each(|(key, entry)| self.ensure_watch(key, entry));
    }

    pub fn evict_unused(&self, is_user: impl Fn(&str) -> bool) {
        let is_unused = |_: &Key, entry: &mut Entry<K>| {
            entry.users.retain(|uid, _| is_user(uid));
            entry.users.is_empty()
        };
        for ((namespace, name), _) in self.entries.lock().extract_if(is_unused) {
            self.checkpoints.iter().for_each(|checkpoints| checkpoints.remove(&K::plural(&()), &format!("{namespace}/{name}")));
        }
    }

    fn api(&self, (namespace, _): &Key) -> Api<K> {
        Api::namespaced(self.shared.client.clone(), namespace)
    }

    fn replace(self: &Arc<Self>, key: &Key, entry: &mut Entry<K>, object: Option<K>, origin: Origin) {
        if !entry.is_replaced_by(object.as_ref(), origin) {
            return;
        }
        entry.object = object.map(|mut object| {
            // `kubectl apply` keeps a second copy of the data in an annotation.
            (object.meta_mut().managed_fields, object.meta_mut().annotations) = (None, None);
            Arc::new(object)
        });
        entry.generation += 1;
        self.save(key);
        self.ensure_watch(key, entry);
        self.shared.report_change(entry.users.keys().cloned());
    }

    fn save(self: &Arc<Self>, key: &Key) {
        let Some(checkpoints) = &self.checkpoints else { return };
        let (store, key) = (Arc::downgrade(self), key.clone());
        checkpoints.save_with(&K::plural(&()), &format!("{}/{}", key.0, key.1), move || {
            let store = store.upgrade()?;
            let (users, object) =
                store.entries.lock().get(&key).map(|entry| (Vec::from_iter(entry.users.keys().cloned()), entry.object.clone()))?;
            serde_json::to_vec(&(key, users, object.as_deref())).ok()
        });
    }

    fn ensure_watch(self: &Arc<Self>, key: &Key, entry: &mut Entry<K>) {
        if entry.object.as_deref().is_some_and(K::is_immutable) {
            entry.watch = None;
        } else if entry.watch.is_none() {
            let watching = Self::watch(Arc::downgrade(self), self.shared.clone(), self.api(key), key.clone());
            entry.watch = Some(AbortOnDropHandle::new(tokio::spawn(watching)));
        }
    }

    /// Follows one object until the task is aborted.
    async fn watch(store: Weak<Self>, shared: Arc<Shared>, api: Api<K>, key: Key) {
        let update = |object: Option<K>, origin| {
            if let Some(store) = store.upgrade()
                && let Some(entry) = store.entries.lock().get_mut(&key)
            {
                store.replace(&key, entry, object, origin);
            }
        };
        let _permit = loop {
            if let Ok(permit) = tokio::time::timeout(POLL_INTERVAL, shared.watches.acquire()).await {
                break permit;
            }
            if let Ok(object) = request(false, || api.get_opt(&key.1)).await {
                update(object, Origin::Event);
            }
        };
        let mut listed = None;
        let handle = |event| match event {
            Event::Init => listed = None,
            Event::InitApply(object) => listed = Some(object),
            Event::InitDone => update(listed.take(), Origin::List),
            Event::Apply(object) => update(Some(object), Origin::Event),
            Event::Delete(_) => update(None, Origin::Event),
        };
        let by_name = Config::default().fields(&format!("metadata.name={}", key.1));
        tricorn_client::reflect(api, by_name, CancellationToken::new(), handle).await;
    }
}
