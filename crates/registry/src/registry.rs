//! The [`Registry`], with its gets, lists and watches. Writes are in `write.rs`.

use crate::cache::{self, WatchCache};
use crate::continue_token::now_seconds;
use crate::decoder::Decoder;
use crate::encryption::Encryption;
use crate::error::{store_error, too_old};
use crate::keys::{StoredResource, prefix_end};
use crate::lease_manager::LeaseManager;
use crate::list::{Freshness, ListOutcome, ListQuery, PageBuilder, start_key};
use crate::object::Object;
use crate::predicate::Predicate;
use crate::range_pager::RangePager;
use crate::watch::Watch;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::mvccpb::KeyValue;
use tricorn_store::{Store, WatchMessage, WatchOptions};

/// The time limit for reading a watch's backlog from the store's history.
const BACKLOG_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A watch with a larger backlog than these two limits gets a 410 and must relist, because the backlog is held in memory for it alone.
const MAX_BACKLOG_CHANGES: usize = 20_000;
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// The limit for the backlogs of all watches of a server.
const MAX_TOTAL_BACKLOG_BYTES: usize = 8 * MAX_BACKLOG_BYTES;
/// The page size of a historical list with a selector, where it is unknown how many objects must be read.
const HISTORY_PAGE_BYTES: usize = 1 << 20;

/// The Kubernetes objects of the cluster, as this server sees them. Clones share all state.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    encryption: Encryption,
    caches: RwLock<HashMap<Arc<str>, Arc<WatchCache>>>,
    /// One task per watch cache. It ends with the registry, or after its cache is dropped.
    cachers: Mutex<JoinSet<()>>,
    leases: LeaseManager,
    /// The bytes that remain of `MAX_TOTAL_BACKLOG_BYTES`.
    backlog_budget: Arc<Semaphore>,
}

impl Registry {
    /// Creates a registry over a running store. Nothing is read until a resource is first used.
    pub fn new(store: Store, encryption: Encryption) -> Self {
        let ((caches, cachers, leases), backlog_budget) = (Default::default(), Arc::new(Semaphore::new(MAX_TOTAL_BACKLOG_BYTES)));
        Self { inner: Arc::new(Inner { store, encryption, caches, cachers, leases, backlog_budget }) }
    }

    /// The underlying store.
    pub fn store(&self) -> &Store {
        &self.inner.store
    }

    /// The storage transformer that encrypts objects at rest.
    pub fn encryption(&self) -> &Encryption {
        &self.inner.encryption
    }

    pub(crate) fn decoder<'a>(&'a self, resource: &'a StoredResource) -> Decoder<'a> {
        Decoder { encryption: &self.inner.encryption, resource }
    }

    pub(crate) fn leases(&self) -> &LeaseManager {
        &self.inner.leases
    }

    /// Returns the watch cache of a resource, and starts it on first use. Must be called within a Tokio runtime.
    pub fn cache(&self, resource: &StoredResource) -> Arc<WatchCache> {
        if let Some(cache) = self.started_cache(resource) {
            return cache;
        }
        let mut caches = self.inner.caches.write();
        let new = || {
            let cache = Arc::new(WatchCache::new(resource.clone()));
            let mut cachers = self.inner.cachers.lock();
            while cachers.try_join_next().is_some() {}
            cachers.spawn(cache::run(self.inner.store.clone(), self.inner.encryption.clone(), cache.clone()));
            cache
        };
        caches.entry(resource.prefix.clone()).or_insert_with(new).clone()
    }

    /// Drops the watch cache of a resource that is no longer served. Its current users get updates for a few more seconds, and a later use starts
    /// a new cache.
    pub fn drop_cache(&self, resource: &StoredResource) {
        self.inner.caches.write().remove(&resource.prefix).inspect(|cache| cache.dropped.notify_one());
    }

    pub(crate) fn started_cache(&self, resource: &StoredResource) -> Option<Arc<WatchCache>> {
        self.inner.caches.read().get(&resource.prefix).cloned()
    }

    /// The number of objects of a resource, if its watch cache is ready. Does not start a cache.
    pub fn count(&self, resource: &StoredResource) -> Option<usize> {
        let cache = self.started_cache(resource).filter(|cache| cache.is_ready())?;
        Some(cache.state.read().objects().len())
    }

    /// Stops all cachers. Watches and waiting reads end with an error.
    pub async fn shutdown(&self) {
        let mut cachers = std::mem::take(&mut *self.inner.cachers.lock());
        cachers.shutdown().await;
    }

    /// Returns the watch cache once it has caught up with the store's read index, which makes a read from it linearizable.
    async fn linearizable_cache(&self, resource: &StoredResource) -> Result<Arc<WatchCache>, Status> {
        let cache = self.cache(resource);
        let (revision, ready) = tokio::join!(self.inner.store.read_index(), cache.ready());
        ready?;
        let revision = revision.map_err(|error| store_error("read", &resource.prefix, &error))?;
        cache.wait_for(revision).await?;
        Ok(cache)
    }

    /// Returns the watch cache once it is as fresh as `version` requires.
    async fn cache_at(&self, resource: &StoredResource, version: Freshness) -> Result<Arc<WatchCache>, Status> {
        match version {
            Freshness::Latest => self.linearizable_cache(resource).await,
            Freshness::Any => {
                let cache = self.cache(resource);
                cache.ready().await?;
                Ok(cache)
            }
            Freshness::ReadYourWrites => {
                let cache = self.cache(resource);
                cache.wait_for(cache.last_local_write.load(Ordering::Relaxed)).await?;
                Ok(cache)
            }
            Freshness::NotOlderThan(revision) | Freshness::Exact(revision) => {
                let cache = self.cache(resource);
                cache.wait_for(revision).await?;
                Ok(cache)
            }
        }
    }

    /// Returns the watch cache's revision once it is as fresh as `version` requires.
    pub async fn revision(&self, resource: &StoredResource, version: Freshness) -> Result<i64, Status> {
        Ok(self.cache_at(resource, version).await?.revision())
    }

    /// A linearizable [`Registry::get`].
    pub fn read<'a>(
        &'a self,
        resource: &'a StoredResource,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Arc<Object>, Status>> {
        Box::pin(self.get(resource, namespace, name, Freshness::Latest))
    }

    /// Returns one object, as fresh as `version` requires.
    pub async fn get(&self, resource: &StoredResource, namespace: &str, name: &str, version: Freshness) -> Result<Arc<Object>, Status> {
        let cache = self.cache_at(resource, version).await?;
        cache.get(&resource.key(namespace, name)).ok_or_else(|| Status::not_found(&resource.group, &resource.plural, name))
    }

    /// Reads one key from the store, bypassing the watch cache.
    pub(crate) fn read_key<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<KeyValue>, Status>> {
        Box::pin(async move {
            let request = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() };
            let response = self.inner.store.range(request).await.map_err(|error| store_error("read", key, &error))?;
            Ok(response.kvs.into_iter().next())
        })
    }

    /// Returns a list, or one page of it.
    pub fn list<'a>(&'a self, resource: &'a StoredResource, query: &'a ListQuery) -> BoxFuture<'a, Result<ListOutcome, Status>> {
        Box::pin(async move {
            let continued = query.continuation.as_ref();
            let version = match continued {
                Some(at) if at.is_expired(now_seconds()) => return Ok(ListOutcome::expired(at)),
                Some(at) => at.revision.map_or(Freshness::Latest, Freshness::Exact),
                None => query.version,
            };
            let cache = self.cache_at(resource, version).await?;
            let scope = resource.scope(query.namespace.as_deref());
            let start = start_key(resource, query);
            let page = {
                let state = cache.state.read();
                let revision = if let Freshness::Exact(revision) = version { revision } else { state.revision() };
                let page = PageBuilder { prefix: &resource.prefix, query, revision };
                state.snapshot(&scope, &start, revision).map(|objects| page.build(objects))
            };
            if let Some(page) = page {
                return Ok(ListOutcome::Page(page));
            }
            let Freshness::Exact(revision) = version else {
                return Err(Status::internal(format!("list {}: the watch cache has no snapshot of its current revision", resource.prefix)));
            };
            match self.list_from_history(resource, start.max(scope.clone()), revision, query).await {
                Ok((objects, unread)) => {
                    let mut page = PageBuilder { prefix: &resource.prefix, query, revision }.build(objects.iter());
                    page.remaining = page.remaining.map(|read| read + unread);
                    Ok(ListOutcome::Page(page))
                }
                Err(error) if error.code() == 410 => continued.map(ListOutcome::expired).ok_or(error),
                Err(error) => Err(error),
            }
        })
    }

    /// Reads the matching objects from key `start` on from the store's history: one page, and one more object to show whether another page
    /// follows. Also returns the number of unread objects, which is meaningful only without a selector.
    async fn list_from_history(
        &self,
        resource: &StoredResource,
        start: String,
        revision: i64,
        query: &ListQuery,
    ) -> Result<(Vec<Arc<Object>>, usize), Status> {
        let scope = &resource.scope(query.namespace.as_deref());
        let max_objects = if query.limit == 0 { usize::MAX } else { query.limit.saturating_add(1) };
        let (limit, bytes) =
            if query.predicate.is_all() { (i64::try_from(max_objects).unwrap_or(0), usize::MAX) } else { (0, HISTORY_PAGE_BYTES) };
        let range_end = prefix_end(scope.as_bytes()).into();
        let request = RangeRequest { key: start.into(), range_end, limit, revision, serializable: true, ..RangeRequest::default() };
        let (mut pages, mut objects, mut unread) = (RangePager::new(&self.inner.store, request, bytes), Vec::new(), 0);
        while objects.len() < max_objects
            && let Some(page) = pages.next().await.map_err(|error| store_error("list", scope, &error))?
        {
            unread = usize::try_from(page.count).unwrap_or(0).saturating_sub(page.kvs.len());
            // An old revision may be encrypted with a key that has since been removed. Treat it as compacted.
            let read = self.decoder(resource).decode_all(page.kvs).await.map_err(|error| Status::expired(error.message()))?;
            objects.extend(read.into_iter().filter(|object| query.predicate.matches(object)));
        }
        Ok((objects, unread))
    }

    /// Watches the changes after `from`. It does not wait for a revision that this server has not reached yet.
    pub async fn watch(
        &self,
        resource: &StoredResource,
        namespace: Option<&str>,
        from: Freshness,
        predicate: Predicate,
    ) -> Result<Watch, Status> {
        let (version, from) = (from.revision().map_or(from, |_| Freshness::Any), from.revision());
        let cache = self.cache_at(resource, version).await?;
        let scope = resource.scope(namespace);
        let (from, until, ring, end) = {
            let state = cache.state.read();
            let (from, until) = (from.unwrap_or(state.revision()), state.complete_since());
            if let Some(position) = state.position_after(from) {
                drop(state);
                return Ok(Watch::new(cache, position, VecDeque::new(), scope, predicate, from));
            }
            // Copy the ring buffer into the backlog. Every write moves its start, which could be gone before the history is delivered.
            let ring = state.position_after(until).and_then(|first| state.all_from(first)).into_iter().flatten();
            (from, until, ring.filter(|change| change.object.key().starts_with(&scope)).cloned().collect::<Vec<_>>(), state.end())
        };
        let (mut history, mut permit) = self.history(resource, &scope, from, until).await?;
        permit.merge(self.reserve_backlog(ring.iter().map(|change| change.bytes()).sum()).ok_or_else(|| too_old(from, until))?);
        history.extend(ring);
        Ok(Watch::new(cache, end, history, scope, predicate, from).with_backlog_permit(permit))
    }

    /// Reserves `bytes` of the backlog budget, or returns `None` if too little is left.
    fn reserve_backlog(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.inner.backlog_budget.clone().try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// Returns the current objects, their revision, and a watch from that revision on. The objects are as fresh as `version` requires.
    pub async fn watch_list(
        &self,
        resource: &StoredResource,
        namespace: Option<&str>,
        version: Freshness,
        predicate: Predicate,
    ) -> Result<(Vec<Arc<Object>>, i64, Watch), Status> {
        let cache = self.cache_at(resource, version).await?;
        let scope = resource.scope(namespace);
        let (objects, revision, position) = {
            let state = cache.state.read();
            let revision = state.revision();
            let objects: Vec<_> = state
                .snapshot(&scope, "", revision)
                .map(|all| all.filter(|object| predicate.matches(object)).cloned().collect())
                .unwrap_or_default();
            (objects, revision, state.end())
        };
        Ok((objects, revision, Watch::new(cache, position, VecDeque::new(), scope, predicate, revision)))
    }

    /// Reads the changes under `scope` in the revisions `from + 1..=until` from the store's history. Returns them with their share of the backlog
    /// budget.
    async fn history(
        &self,
        resource: &StoredResource,
        scope: &str,
        from: i64,
        until: i64,
    ) -> Result<(VecDeque<Arc<cache::Change>>, OwnedSemaphorePermit), Status> {
        let options = WatchOptions {
            key: Bytes::copy_from_slice(scope.as_bytes()),
            range_end: prefix_end(scope.as_bytes()).into(),
            start_revision: from + 1,
            prev_kv: true,
            ..WatchOptions::default()
        };
        let mut watcher = self.inner.store.watch(options);
        watcher.request_progress();
        let (mut changes, mut permit) = (VecDeque::new(), self.reserve_backlog(0).ok_or_else(|| too_old(from, until))?);
        let read = async {
            loop {
                match watcher.next().await {
                    Some(WatchMessage::Events { revision, .. } | WatchMessage::Progress { revision }) if revision > until => return Ok(()),
                    Some(WatchMessage::Events { revision, events }) => {
                        // The previous value is compacted, so it is unknown whether the object matched the watcher's selector.
                        if events.iter().any(|event| event.prev_kv.is_none() && event.kv.as_ref().is_some_and(|kv| kv.version != 1)) {
                            return Err(too_old(from, revision));
                        }
                        for event in events.iter() {
                            changes.extend(
                                cache::Change::from_event(self.decoder(resource), event)
                                    .await
                                    .map_err(|_| too_old(from, revision))?
                                    .map(Arc::new),
                            );
                        }
                        permit.merge(self.reserve_backlog(events.bytes()).ok_or_else(|| too_old(from, revision))?);
                        if changes.len() > MAX_BACKLOG_CHANGES || permit.num_permits() > MAX_BACKLOG_BYTES {
                            return Err(too_old(from, revision));
                        }
                    }
                    Some(WatchMessage::Progress { revision }) if revision >= until => return Ok(()),
                    Some(WatchMessage::Progress { .. }) => {}
                    Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision > 0 => {
                        return Err(too_old(from, compact_revision));
                    }
                    Some(WatchMessage::Canceled { reason, .. }) => return Err(Status::internal(format!("watch {scope}: {reason}"))),
                    None => return Err(Status::internal(format!("watch {scope}: the store closed the watch"))),
                }
            }
        };
        match tokio::time::timeout(BACKLOG_READ_TIMEOUT, read).await {
            Ok(Ok(())) => Ok((changes, permit)),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(Status::timeout(format_args!("watch {scope}: reading the history from revision {from} took too long"), 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{ChangeKind, UpdateAction, WriteOptions};
    use serde_json::json;
    use tricorn_proto::etcdserverpb::{CompactionRequest, PutRequest};
    use tricorn_store::{MemoryDisk, StoreConfig};

    async fn single_member_store() -> Store {
        Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap()
    }

    /// Writes directly to the store and returns the revision.
    async fn put(store: &Store, key: String, value: &'static str) -> i64 {
        let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        store.put(request, None).await.unwrap().header.unwrap().revision
    }

    /// The event types that a watch delivers up to revision `until`.
    async fn event_kinds(watch: &mut Watch, until: i64) -> Vec<ChangeKind> {
        let mut kinds = Vec::new();
        while watch.delivered_revision() < until {
            let batch = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.unwrap().unwrap();
            kinds.extend(batch.events.iter().map(|event| event.kind));
        }
        kinds
    }

    /// Each page of a list: its concatenated names and its count of remaining objects.
    async fn pages(registry: &Registry, maps: &StoredResource, mut query: ListQuery) -> Vec<(String, Option<usize>)> {
        let mut pages = Vec::new();
        loop {
            let ListOutcome::Page(page) = registry.list(maps, &query).await.unwrap() else { panic!("the continue token expired") };
            pages.push((page.objects.iter().map(|object| object.name()).collect(), page.remaining));
            query.continuation = page.continuation;
            if query.continuation.is_none() {
                return pages;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_historical_list_reads_only_what_its_page_needs() {
        let store = single_member_store().await;
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        let (maps, early) = (StoredResource::builtin("", "configmaps", true), Registry::new(store.clone(), Encryption::default()));
        let mut revision = 0;
        for name in ["a", "b", "c", "d", "e"] {
            // Two objects fill a page of the store.
            let map = json!({"metadata": {"name": name, "namespace": "n"}, "data": {"a": "x".repeat(HISTORY_PAGE_BYTES / 2)}});
            revision = early.create(&maps, "n", name, map, WriteOptions::default()).await.unwrap().revision();
        }
        early.guaranteed_update(&maps, "n", "c", WriteOptions::default(), |_| async { Ok(UpdateAction::Delete) }).await.unwrap();

        // A registry that starts later does not have these revisions in its watch cache.
        let late = Registry::new(store.clone(), Encryption::default());
        let only = |names: &'static str| Predicate::new(move |object| names.contains(object.name()));
        for (limit, predicate, expected, read) in [
            (0, Predicate::all(), vec![("abcde", None)], 5),
            (2, Predicate::all(), vec![("ab", Some(3)), ("cd", Some(1)), ("e", None)], 3),
            (5, Predicate::all(), vec![("abcde", None)], 5),
            (0, only("ace"), vec![("ace", None)], 3),
            (2, only("ace"), vec![("ac", None), ("e", None)], 3),
            (1, only("abcde"), vec![("a", None), ("b", None), ("c", None), ("d", None), ("e", None)], 3),
            (2, only("ac"), vec![("ac", None)], 2),
        ] {
            let query = ListQuery { version: Freshness::Exact(revision), limit, predicate, ..ListQuery::default() };
            let (objects, _) = late.list_from_history(&maps, maps.scope(None), revision, &query).await.unwrap();
            assert!(objects.len() <= read, "{} objects for a page of {limit}", objects.len());
            let expected: Vec<_> = expected.into_iter().map(|(names, unread)| (names.to_owned(), unread)).collect();
            assert_eq!(pages(&late, &maps, query).await, expected, "by {limit}");
        }
        early.shutdown().await;
        late.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_whose_backlog_exceeds_the_budget_is_rejected() {
        let store = single_member_store().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        let before = store.revision();
        for name in (0..33).map(|number| number.to_string()) {
            let map = json!({"metadata": {"name": name}, "data": "x".repeat(MAX_BACKLOG_BYTES / 32)});
            registry.create(&maps, "n", &name, map, WriteOptions::default()).await.unwrap();
        }
        for (from, error) in [(before, Some(410)), (before + 2, None)] {
            let watch = registry.watch(&maps, None, Freshness::Exact(from), Predicate::all()).await;
            assert_eq!(watch.err().map(|error| error.code()), error, "from {from}");
        }
        let watch =
            async || registry.watch(&maps, None, Freshness::Exact(before + 2), Predicate::all()).await.map_err(|error| error.code());
        let mut unread = Vec::new();
        for _ in 0..MAX_TOTAL_BACKLOG_BYTES / MAX_BACKLOG_BYTES {
            unread.push(watch().await.unwrap());
        }
        assert_eq!(watch().await.err(), Some(410));
        unread.pop();
        assert_eq!(watch().await.err(), None);
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_from_history_misses_nothing_while_the_ring_advances() {
        let store = single_member_store().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        let before = registry.revision(&maps, Freshness::Latest).await.unwrap();
        let write = async |count| {
            for _ in 0..count {
                put(&store, maps.key("n", "a"), r#"{"metadata":{}}"#).await;
            }
            registry.revision(&maps, Freshness::Latest).await.unwrap()
        };
        write(5000).await;
        let mut watch = registry.watch(&maps, None, Freshness::Exact(before), Predicate::all()).await.unwrap();
        assert_eq!(event_kinds(&mut watch, write(10).await).await.len(), 5010);
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_expires_if_a_previous_value_is_compacted() {
        let store = single_member_store().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        put(&store, maps.key("n", "a"), r#"{"metadata":{"labels":{"selected":"yes"}}}"#).await;
        let revision = put(&store, maps.key("n", "a"), r#"{"metadata":{}}"#).await;
        store.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        let watch = registry.watch(&maps, None, Freshness::Exact(revision - 1), Predicate::all()).await;
        assert_eq!(watch.err().map(|error| error.code()), Some(410));
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_value_that_is_not_an_object_counts_as_deleted_on_all_servers() {
        let (store, maps) = (single_member_store().await, StoredResource::builtin("", "configmaps", true));
        let [early, late] = [(); 2].map(|()| Registry::new(store.clone(), Encryption::default()));
        let before = early.revision(&maps, Freshness::Latest).await.unwrap();
        for (name, invalid) in [("a", "garbage"), ("b", "[]")] {
            put(&store, maps.key("n", name), r#"{"metadata":{}}"#).await;
            put(&store, maps.key("n", name), invalid).await;
        }
        for registry in [early, late] {
            assert_eq!(pages(&registry, &maps, ListQuery::default()).await, [(String::new(), None)]);
            let mut watch = registry.watch(&maps, None, Freshness::Exact(before), Predicate::all()).await.unwrap();
            assert_eq!(event_kinds(&mut watch, before + 4).await, [ChangeKind::Added, ChangeKind::Deleted].repeat(2));
            registry.shutdown().await;
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn range_pages_share_one_revision_despite_writes_and_compaction() {
        for (compacts, later, expected) in [(false, 0, &["a1", "b1", "c1"][..]), (true, 2, &["a1 b1 c2 d2"])] {
            let (store, mut revision) = (single_member_store().await, 0);
            for key in ["a", "b", "c"] {
                revision = put(&store, key.into(), "1").await;
            }
            let store = &store;
            let read = |kvs: Vec<KeyValue>| async move {
                put(store, "c".into(), "2").await;
                let revision = put(store, "d".into(), "2").await;
                if compacts {
                    store.compact(CompactionRequest { revision, physical: false }).await.unwrap();
                }
                let words = kvs.into_iter().map(|kv| String::from_utf8([kv.key, kv.value].concat()).unwrap());
                Ok(vec![words.collect::<Vec<_>>().join(" ")])
            };
            let request = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
            let (at, pages) = crate::range_pager::read_all(store, &request, 1, read).await.unwrap();
            assert_eq!(pages, expected);
            assert_eq!(at, revision + later);
            store.shutdown().await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_is_replaced_only_when_it_is_not_found() {
        let (store, events) = (single_member_store().await, StoredResource::builtin("", "events", true));
        let registry = Registry::new(store.clone(), Encryption::default());
        let leases = async || store.leases().await.unwrap().leases;
        let create = async |name, bytes| {
            let event = json!({"metadata": {"name": name, "namespace": "n"}, "message": "x".repeat(bytes)});
            registry.create(&events, "n", name, event, WriteOptions::default()).await.map(drop).map_err(|error| error.code())
        };
        assert_eq!([create("a", 2 << 20).await, create("b", 1).await, create("c", 2 << 20).await], [Err(413), Ok(()), Err(413)]);
        assert_eq!(leases().await.len(), 1);
        store.lease_revoke(leases().await[0].id).await.unwrap();
        assert_eq!((create("d", 1).await, leases().await.len()), (Ok(()), 1));
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_is_shared_by_at_most_1000_writes() {
        let (store, leases, mut granted) = (single_member_store().await, LeaseManager::default(), Vec::new());
        for _ in 0..1001 {
            granted.push(leases.get(Duration::from_hours(1), |request| store.lease_grant(request)).await.unwrap());
        }
        assert_eq!(granted.chunk_by(i64::eq).map(<[_]>::len).collect::<Vec<_>>(), [1000, 1]);
        store.shutdown().await.unwrap();
    }
}
