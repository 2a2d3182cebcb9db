//! Applies objects, and watches their metadata for changes that others make.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures::StreamExt;
use kube::api::{Api, DynamicObject, ObjectMeta, PartialObjectMeta, Patch, PatchParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::discovery::{Scope, pinned_kind};
use kube::runtime::watcher::{self, Event, watcher};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::directory::Manifest;
use super::stamp::{ANNOTATION, Stamp};

const FIELD_MANAGER: &str = "tricorn-manifests";
/// On every applied object, so that one watch for each kind sees them and no others.
const LABEL: &str = "tricorn.dev/manifest";
/// Longer than a webhook may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// A failure is logged once it has lasted this long. A new CRD or a new cluster refuses objects for a moment.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// An object's identity, whatever its API version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    group: String,
    kind: String,
    namespace: Option<String>,
    name: String,
}

/// An object that needs no work while its manifest and its [`fingerprint`] stay the same.
struct Settled {
    stamp: Stamp,
    fingerprint: u64,
    /// Whether a watch has seen something else.
    is_suspect: bool,
}

/// What the watches share with the applier.
#[derive(Default)]
struct Objects {
    settled: HashMap<Key, Settled>,
    /// The object that is being applied, and the last fingerprint that a watch has seen of it meanwhile.
    in_flight: Option<(Key, Option<u64>)>,
}

struct Kind {
    resource: ApiResource,
    is_namespaced: bool,
    _watch: AbortOnDropHandle<()>,
}

struct Failure {
    since: Instant,
    logged: Option<String>,
}

pub(super) struct Applier {
    client: kube::Client,
    server: String,
    kinds: HashMap<GroupVersionKind, Kind>,
    objects: Arc<Mutex<Objects>>,
    drift: Arc<Notify>,
    /// By file and object, so that each is logged once.
    failures: HashMap<String, Failure>,
}

impl Applier {
    pub fn new(client: kube::Client, server: &str) -> Self {
        let (objects, drift) = (Arc::default(), Arc::default());
        Self { client, server: server.to_owned(), kinds: HashMap::new(), objects, drift, failures: HashMap::new() }
    }

    /// Waits until `earliest`, and until an object may have been changed or deleted.
    pub async fn drifted(&self, earliest: Instant) {
        tokio::time::sleep_until(earliest).await;
        self.drift.notified().await;
    }

    /// Applies the objects that need it, and stops watching all others. Returns when the newest of the current failures began.
    pub async fn apply(&mut self, manifests: &[Manifest]) -> Option<Instant> {
        let (mut keys, mut earlier) = (HashSet::new(), std::mem::take(&mut self.failures));
        for manifest in manifests {
            let applied = tokio::time::timeout(REQUEST_TIMEOUT, self.apply_one(manifest, &mut keys)).await;
            let Err(error) = applied.unwrap_or_else(|_| Err(anyhow!("the request timed out"))) else { continue };
            let (file, object, error) = (manifest.file.display(), describe(manifest), explain(&error));
            let id = format!("{file} {object}");
            let mut failure = earlier.remove(&id).unwrap_or(Failure { since: Instant::now(), logged: None });
            if failure.since.elapsed() >= QUIET_TIME && failure.logged.as_ref() != Some(&error) {
                tracing::error!(%file, object, error, "failed to apply a manifest; retrying");
                failure.logged = Some(error);
            }
            self.failures.insert(id, failure);
        }
        self.objects.lock().settled.retain(|key, _| keys.contains(key));
        let kinds: HashSet<_> = manifests.iter().map(|manifest| &manifest.document.kind).collect();
        self.kinds.retain(|kind, _| kinds.contains(kind));
        self.failures.values().map(|failure| failure.since).max()
    }

    async fn apply_one(&mut self, manifest: &Manifest, keys: &mut HashSet<Key>) -> Result<()> {
        let document = &manifest.document;
        let (resource, is_namespaced) = self.resolve(&document.kind).await?;
        let namespace = is_namespaced.then(|| document.namespace.clone().unwrap_or_else(|| "default".to_owned()));
        let key = Key { group: resource.group.clone(), kind: resource.kind.clone(), namespace, name: document.name.clone() };
        if !keys.insert(key.clone()) {
            bail!("an earlier manifest has the same object: remove one of them");
        }
        let file = manifest.file.display().to_string();
        let stamp = Stamp { server: self.server.clone(), file, modified: manifest.modified.clone(), digest: manifest.digest.clone() };
        let known = {
            let mut objects = self.objects.lock();
            if objects.settled.get(&key).is_some_and(|settled| settled.stamp == stamp && !settled.is_suspect) {
                return Ok(());
            }
            objects.in_flight = Some((key.clone(), None));
            objects.settled.remove(&key).filter(|settled| settled.stamp == stamp).map(|settled| settled.fingerprint)
        };
        let api = match &key.namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        };
        let fingerprint = match reconcile(&api, manifest, &stamp, known).await {
            Ok(fingerprint) => fingerprint,
            Err(error) => {
                if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 404) {
                    // Its CRD may be gone, and may come back with another plural or scope.
                    self.kinds.remove(&document.kind);
                }
                return Err(error);
            }
        };
        let mut objects = self.objects.lock();
        let is_suspect = objects.in_flight.take().and_then(|(_, seen)| seen).is_some_and(|seen| seen != fingerprint);
        objects.settled.insert(key, Settled { stamp, fingerprint, is_suspect });
        if is_suspect {
            self.drift.notify_one();
        }
        Ok(())
    }

    /// The resource of a kind, and whether it is namespaced. The first call starts its watch.
    async fn resolve(&mut self, kind: &GroupVersionKind) -> Result<(ApiResource, bool)> {
        if let Some(known) = self.kinds.get(kind) {
            return Ok((known.resource.clone(), known.is_namespaced));
        }
        let unknown = || anyhow!("the cluster has no kind {} in {}: check the spelling, or install its CRD", kind.kind, kind.api_version());
        let (resource, capabilities) = pinned_kind(&self.client, kind).await.map_err(|error| match error {
            kube::Error::Discovery(_) => unknown(),
            kube::Error::Api(status) if status.code == 404 => unknown(),
            error => error.into(),
        })?;
        let is_namespaced = capabilities.scope == Scope::Namespaced;
        let watch = tokio::spawn(watch(self.client.clone(), resource.clone(), self.objects.clone(), self.drift.clone()));
        self.kinds.insert(kind.clone(), Kind { resource: resource.clone(), is_namespaced, _watch: AbortOnDropHandle::new(watch) });
        Ok((resource, is_namespaced))
    }
}

/// Applies `manifest` unless the object still has the fingerprint `known`, or a newer version. Returns its fingerprint afterwards.
async fn reconcile(api: &Api<DynamicObject>, manifest: &Manifest, own: &Stamp, known: Option<u64>) -> Result<u64> {
    let (name, file, object) = (&manifest.document.name, manifest.file.display(), describe(manifest));
    let live = api.get_metadata_opt(name).await?.map(|live| live.metadata);
    if let Some(unchanged) = live.as_ref().map(fingerprint).filter(|found| Some(*found) == known) {
        return Ok(unchanged);
    }
    let live_stamp = live.as_ref().and_then(|live| serde_json::from_str::<Stamp>(live.annotations.as_ref()?.get(ANNOTATION)?).ok());
    let Some(stamp) = own.over(live_stamp.as_ref()) else {
        let newer = live_stamp.map(|stamp| format!("{}:{} of {}", stamp.server, stamp.file, stamp.modified));
        tracing::warn!(%file, object, newer, "another server has applied a newer manifest of this object; update or remove this file");
        return Ok(live.as_ref().map_or(GONE, fingerprint));
    };
    let version = live.and_then(|live| live.resource_version);
    let mut body: Value = serde_json::from_str(&manifest.document.json)?;
    body["metadata"]["labels"][LABEL] = "true".into();
    body["metadata"]["annotations"][ANNOTATION] = serde_json::to_string(&stamp)?.into();
    if let Some(version) = &version {
        // The decision above holds only for the version that was read.
        body["metadata"]["resourceVersion"] = version.as_str().into();
    }
    let applied = api.patch_metadata(name, &PatchParams::apply(FIELD_MANAGER).force().validation_strict(), &Patch::Apply(body)).await?;
    if applied.metadata.resource_version != version {
        tracing::info!(%file, object, "applied a manifest");
    }
    Ok(fingerprint(&applied.metadata))
}

/// The fingerprint of an object that was deleted or has lost its label.
const GONE: u64 = 0;

/// Changes when an applied field does, since the API then moves that field to the writer's field manager. Status updates leave it alone.
fn fingerprint(object: &ObjectMeta) -> u64 {
    let own = object.managed_fields.iter().flatten().find(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER));
    let fields = own.and_then(|entry| entry.fields_v1.as_ref()).map(|fields| fields.0.to_string());
    let mut hasher = DefaultHasher::new();
    (&object.uid, fields, object.annotations.as_ref().and_then(|annotations| annotations.get(ANNOTATION))).hash(&mut hasher);
    hasher.finish()
}

/// Marks the objects of `resource` that may have changed.
async fn watch(client: kube::Client, resource: ApiResource, objects: Arc<Mutex<Objects>>, drift: Arc<Notify>) {
    let api = Api::<PartialObjectMeta<DynamicObject>>::all_with(client, &resource);
    let mut events = tricorn_client::retry_watch(&resource.plural, watcher(api, watcher::Config::default().labels(LABEL)).boxed());
    while let Some(event) = events.next().await {
        let is_of_kind = |key: &Key| (&key.group, &key.kind) == (&resource.group, &resource.kind);
        let mut objects = objects.lock();
        let (keys, seen): (Vec<Key>, u64) = match event {
            Event::Init | Event::InitApply(_) => continue,
            // A list does not show what was deleted before it.
            Event::InitDone => {
                let keys = objects.settled.keys().chain(objects.in_flight.as_ref().map(|(key, _)| key));
                (keys.filter(|key| is_of_kind(key)).cloned().collect(), GONE)
            }
            Event::Apply(object) => (vec![key_of(&resource, &object.metadata)], fingerprint(&object.metadata)),
            Event::Delete(object) => (vec![key_of(&resource, &object.metadata)], GONE),
        };
        for key in keys {
            if let Some((_, last)) = objects.in_flight.as_mut().filter(|(applying, _)| *applying == key) {
                *last = Some(seen);
            }
            if let Some(settled) = objects.settled.get_mut(&key).filter(|settled| settled.fingerprint != seen) {
                settled.is_suspect = true;
                drift.notify_one();
            }
        }
    }
}

fn key_of(resource: &ApiResource, object: &ObjectMeta) -> Key {
    let (namespace, name) = (object.namespace.clone(), object.name.clone().unwrap_or_default());
    Key { group: resource.group.clone(), kind: resource.kind.clone(), namespace, name }
}

/// The API's own message, without the dump of its Status that kube adds.
fn explain(error: &anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.message.clone(),
        _ => format!("{error:#}"),
    }
}

/// Such as `Deployment web/frontend`.
fn describe(manifest: &Manifest) -> String {
    let document = &manifest.document;
    let namespace = document.namespace.as_ref().map(|namespace| format!("{namespace}/")).unwrap_or_default();
    format!("{} {namespace}{}", document.kind.kind, document.name)
}
