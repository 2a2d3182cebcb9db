//! The front of the registry: reading, listing and watching; writing is in `write`.

use crate::cache::{self, Cache, Reader};
use crate::encryption::Encryption;
use crate::error::{store_error, too_old};
use crate::keys::{StoredResource, prefix_end};
use crate::leases::Leases;
use crate::list::{CONTINUATION_EXPIRED, ListQuery, Page, Paged, Predicate, Version, start_key};
use crate::object::Object;
use crate::pages::Pages;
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

/// Reading a watch's past from the store's history takes at most this long.
const HISTORY_DEADLINE: Duration = Duration::from_secs(10);
/// A watch that would begin with more changes than this, or more bytes of them, is told to list instead: they are kept for it alone.
const HISTORY_CHANGES: usize = 20_000;
const HISTORY_BYTES: usize = 32 << 20;
/// The same for all watches of a server together.
const ALL_HISTORY_BYTES: usize = 8 * HISTORY_BYTES;
/// Of the past of a resource about so many bytes are read at once, where it is not known how many objects are wanted.
const PAST_BYTES: usize = 1 << 20;

/// All Kubernetes objects of the cluster, as this server sees them. Clones share everything.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    encryption: Encryption,
    caches: RwLock<HashMap<Arc<str>, Arc<Cache>>>,
    /// One task a cache; they end with the registry, or when it is forgotten.
    feeds: Mutex<JoinSet<()>>,
    leases: Leases,
    /// Bytes of history that watches may still begin with.
    histories: Arc<Semaphore>,
}

impl Registry {
    /// The registry over a running store. Nothing is read until somebody asks.
    pub fn new(store: Store, encryption: Encryption) -> Self {
        let ((caches, feeds, leases), histories) = (Default::default(), Arc::new(Semaphore::new(ALL_HISTORY_BYTES)));
        Self { inner: Arc::new(Inner { store, encryption, caches, feeds, leases, histories }) }
    }

    /// The store beneath.
    pub fn store(&self) -> &Store {
        &self.inner.store
    }

    /// How objects are encrypted there.
    pub fn encryption(&self) -> &Encryption {
        &self.inner.encryption
    }

    pub(crate) fn reader<'a>(&'a self, resource: &'a StoredResource) -> Reader<'a> {
        Reader { encryption: &self.inner.encryption, resource }
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.inner.leases
    }

    /// The cache of a resource, started if this is the first time anybody asks. Must be called within a runtime.
    pub fn cache(&self, resource: &StoredResource) -> Arc<Cache> {
        if let Some(cache) = self.started_cache(resource) {
            return cache;
        }
        let mut caches = self.inner.caches.write();
        let new = || {
            let cache = Arc::new(Cache::new(resource.clone()));
            let mut feeds = self.inner.feeds.lock();
            while feeds.try_join_next().is_some() {}
            feeds.spawn(cache::run(self.inner.store.clone(), self.inner.encryption.clone(), cache.clone()));
            cache
        };
        caches.entry(resource.prefix.clone()).or_insert_with(new).clone()
    }

    /// Lets go of the cache of a resource that is served no more. Who has it still is served for some seconds; who asks again gets a new one.
    pub fn forget(&self, resource: &StoredResource) {
        self.inner.caches.write().remove(&resource.prefix).inspect(|cache| cache.forgotten.notify_one());
    }

    pub(crate) fn started_cache(&self, resource: &StoredResource) -> Option<Arc<Cache>> {
        self.inner.caches.read().get(&resource.prefix).cloned()
    }

    /// How many objects a resource has, if its cache knows: none is filled for this.
    pub fn count(&self, resource: &StoredResource) -> Option<usize> {
        let cache = self.started_cache(resource).filter(|cache| cache.is_ready())?;
        Some(cache.state.read().objects().len())
    }

    /// Ends all caches; watches and waiting readers end with an error.
    pub async fn shutdown(&self) {
        let mut feeds = std::mem::take(&mut *self.inner.feeds.lock());
        feeds.shutdown().await;
    }

    /// The cache of a resource, as fresh as a read that starts now must be.
    async fn fresh(&self, resource: &StoredResource) -> Result<Arc<Cache>, Status> {
        let cache = self.cache(resource);
        let (revision, ready) = tokio::join!(self.inner.store.read_index(), cache.ready());
        ready?;
        let revision = revision.map_err(|error| store_error("read", &resource.prefix, &error))?;
        cache.wait_for(revision).await?;
        Ok(cache)
    }

    /// The cache of a resource, as fresh as `version` asks for.
    async fn cache_at(&self, resource: &StoredResource, version: Version) -> Result<Arc<Cache>, Status> {
        match version {
            Version::Latest => self.fresh(resource).await,
            Version::Any => {
                let cache = self.cache(resource);
                cache.ready().await?;
                Ok(cache)
            }
            Version::Own => {
                let cache = self.cache(resource);
                cache.wait_for(cache.written.load(Ordering::Relaxed)).await?;
                Ok(cache)
            }
            Version::NotOlderThan(revision) | Version::Exact(revision) => {
                let cache = self.cache(resource);
                cache.wait_for(revision).await?;
                Ok(cache)
            }
        }
    }

    /// A revision that the cache of a resource has reached, as fresh as `version` asks for.
    pub async fn revision(&self, resource: &StoredResource, version: Version) -> Result<i64, Status> {
        Ok(self.cache_at(resource, version).await?.revision())
    }

    /// One object, as of now or later.
    pub fn read<'a>(
        &'a self,
        resource: &'a StoredResource,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Arc<Object>, Status>> {
        Box::pin(self.get(resource, namespace, name, Version::Latest))
    }

    /// One object, as fresh as `version` asks for.
    pub async fn get(&self, resource: &StoredResource, namespace: &str, name: &str, version: Version) -> Result<Arc<Object>, Status> {
        let cache = self.cache_at(resource, version).await?;
        cache.get(&resource.key(namespace, name)).ok_or_else(|| Status::not_found(&resource.group, &resource.plural, name))
    }

    /// One key straight from the store.
    pub(crate) fn read_key<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<KeyValue>, Status>> {
        Box::pin(async move {
            let request = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() };
            let answer = self.inner.store.range(request).await.map_err(|error| store_error("read", key, &error))?;
            Ok(answer.kvs.into_iter().next())
        })
    }

    /// A list, or a page of one.
    pub fn list<'a>(&'a self, resource: &'a StoredResource, query: &'a ListQuery) -> BoxFuture<'a, Result<Paged, Status>> {
        Box::pin(async move {
            let continued = query.continuation.as_ref();
            let version = match continued {
                Some(at) => at.revision.map_or(Version::Latest, Version::Exact),
                None => query.version,
            };
            let cache = self.cache_at(resource, version).await?;
            let scope = resource.scope(query.namespace.as_deref());
            let start = start_key(&cache, query);
            let page = {
                let state = cache.state.read();
                let revision = if let Version::Exact(revision) = version { revision } else { state.revision() };
                let page = Page { prefix: &resource.prefix, query, revision };
                state.snapshot(&scope, &start, revision).map(|objects| page.cut(objects))
            };
            if let Some(page) = page {
                return Ok(Paged::Page(page));
            }
            let Version::Exact(revision) = version else {
                return Err(Status::internal(format!("list {}: the cache has lost its present", resource.prefix)));
            };
            match self.list_past(resource, start.max(scope.clone()), revision, query).await {
                Ok((objects, behind)) => {
                    let mut page = Page { prefix: &resource.prefix, query, revision }.cut(objects.iter());
                    page.remaining = page.remaining.map(|read| read + behind);
                    Ok(Paged::Page(page))
                }
                Err(refusal) if refusal.code() == 410 => match continued {
                    Some(at) => {
                        let token = crate::Continuation { revision: None, start: at.start.clone() }.encode();
                        Ok(Paged::Expired { message: CONTINUATION_EXPIRED, token })
                    }
                    None => Err(refusal),
                },
                Err(refusal) => Err(refusal),
            }
        })
    }

    /// The objects from `start` on that are wanted, as the store's history has them: no more than a page takes, and one by which to see
    /// that it is not the last. Where all are wanted, also how many lie behind them.
    async fn list_past(
        &self,
        resource: &StoredResource,
        start: String,
        revision: i64,
        query: &ListQuery,
    ) -> Result<(Vec<Arc<Object>>, usize), Status> {
        let scope = &resource.scope(query.namespace.as_deref());
        let most = if query.limit == 0 { usize::MAX } else { query.limit.saturating_add(1) };
        let (limit, bytes) = if query.predicate.is_all() { (i64::try_from(most).unwrap_or(0), usize::MAX) } else { (0, PAST_BYTES) };
        let range_end = prefix_end(scope.as_bytes()).into();
        let request = RangeRequest { key: start.into(), range_end, limit, revision, serializable: true, ..RangeRequest::default() };
        let (mut pages, mut objects, mut behind) = (Pages::new(&self.inner.store, request, bytes), Vec::new(), 0);
        while objects.len() < most
            && let Some(page) = pages.next().await.map_err(|error| store_error("list", scope, &error))?
        {
            behind = usize::try_from(page.count).unwrap_or(0).saturating_sub(page.kvs.len());
            // The past may be under a key that has been given up.
            let read = self.reader(resource).all(page.kvs).await.map_err(|refusal| Status::expired(refusal.message()))?;
            objects.extend(read.into_iter().filter(|object| query.predicate.matches(object)));
        }
        Ok((objects, behind))
    }

    /// A watch of everything that happens after `from`. A revision that this server has not come to is not waited for.
    pub async fn watch(
        &self,
        resource: &StoredResource,
        namespace: Option<&str>,
        from: Version,
        predicate: Predicate,
    ) -> Result<Watch, Status> {
        let (version, from) = (from.revision().map_or(from, |_| Version::Any), from.revision());
        let cache = self.cache_at(resource, version).await?;
        let scope = resource.scope(namespace);
        let (from, until, ring, end) = {
            let state = cache.state.read();
            let (from, until) = (from.unwrap_or(state.revision()), state.complete_since());
            if let Some(position) = state.position_after(from) {
                drop(state);
                return Ok(Watch::new(cache, position, VecDeque::new(), scope, predicate, from));
            }
            // It takes the ring along: the beginning of that moves on with every write, and would be gone before the history is told.
            let ring = state.position_after(until).and_then(|first| state.all_from(first)).into_iter().flatten();
            (from, until, ring.filter(|change| change.object.key().starts_with(&scope)).cloned().collect::<Vec<_>>(), state.end())
        };
        let (mut history, mut room) = self.history(resource, &scope, from, until).await?;
        room.merge(self.room_for(ring.iter().map(|change| change.bytes()).sum()).ok_or_else(|| too_old(from, until))?);
        history.extend(ring);
        Ok(Watch::new(cache, end, history, scope, predicate, from).holding(room))
    }

    /// A share of the history that all watches may have, if there is so much left.
    fn room_for(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.inner.histories.clone().try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// A watch that begins with the objects as they are, at least as fresh as `version` says: those objects, their revision, and the watch of what follows.
    pub async fn watch_list(
        &self,
        resource: &StoredResource,
        namespace: Option<&str>,
        version: Version,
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

    /// The changes under `scope` after `from`, up to and including `until`, from the store's history; and the room that they take.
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
        let (mut changes, mut room) = (VecDeque::new(), self.room_for(0).ok_or_else(|| too_old(from, until))?);
        let read = async {
            loop {
                match watcher.next().await {
                    Some(WatchMessage::Events { revision, .. } | WatchMessage::Progress { revision }) if revision > until => return Ok(()),
                    Some(WatchMessage::Events { revision, events }) => {
                        // Where nobody knows any more what an object was before, nobody knows who has seen it.
                        if events.iter().any(|event| event.prev_kv.is_none() && event.kv.as_ref().is_some_and(|kv| kv.version != 1)) {
                            return Err(too_old(from, revision));
                        }
                        for event in events.iter() {
                            changes.extend(self.reader(resource).change(event).await.map_err(|_| too_old(from, revision))?.map(Arc::new));
                        }
                        room.merge(self.room_for(events.bytes()).ok_or_else(|| too_old(from, revision))?);
                        if changes.len() > HISTORY_CHANGES || room.num_permits() > HISTORY_BYTES {
                            return Err(too_old(from, revision));
                        }
                    }
                    Some(WatchMessage::Progress { revision }) if revision >= until => return Ok(()),
                    Some(WatchMessage::Progress { .. }) => {}
                    Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision > 0 => {
                        return Err(too_old(from, compact_revision));
                    }
                    Some(WatchMessage::Canceled { reason, .. }) => return Err(Status::internal(format!("watch {scope}: {reason}"))),
                    None => return Err(Status::internal(format!("watch {scope}: the store ended it"))),
                }
            }
        };
        match tokio::time::timeout(HISTORY_DEADLINE, read).await {
            Ok(Ok(())) => Ok((changes, room)),
            Ok(Err(refusal)) => Err(refusal),
            Err(_) => Err(Status::timeout(format_args!("watch {scope}: reading the history from revision {from} took too long"), 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{ChangeKind, Step, WriteOptions};
    use serde_json::json;
    use tricorn_proto::etcdserverpb::{CompactionRequest, PutRequest};
    use tricorn_store::{MemoryDisk, StoreConfig};

    async fn alone() -> Store {
        Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap()
    }

    /// Writes beneath the registry, and says at which revision.
    async fn put(store: &Store, key: String, value: &'static str) -> i64 {
        let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        store.put(request, None).await.unwrap().header.unwrap().revision
    }

    /// What a watch tells up to a revision.
    async fn told(watch: &mut Watch, until: i64) -> Vec<ChangeKind> {
        let mut kinds = Vec::new();
        while watch.seen() < until {
            let batch = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.unwrap().unwrap();
            kinds.extend(batch.events.iter().map(|event| event.kind));
        }
        kinds
    }

    /// All pages of a list, by the names in them, and how many objects are said to come behind each.
    async fn pages(registry: &Registry, maps: &StoredResource, mut query: ListQuery) -> Vec<(String, Option<usize>)> {
        let mut pages = Vec::new();
        loop {
            let Paged::Page(page) = registry.list(maps, &query).await.unwrap() else { panic!("it is not that old") };
            pages.push((page.objects.iter().map(|object| object.name()).collect(), page.remaining));
            query.continuation = page.continuation;
            if query.continuation.is_none() {
                return pages;
            }
        }
    }

    /// A page of ten once took all there was.
    #[tokio::test(flavor = "multi_thread")]
    async fn no_more_of_the_past_is_read_than_is_asked_for() {
        let store = alone().await;
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        let (maps, early) = (StoredResource::builtin("", "configmaps", true), Registry::new(store.clone(), Encryption::default()));
        let mut revision = 0;
        for name in ["a", "b", "c", "d", "e"] {
            // Some fit into what is read at once.
            let map = json!({"metadata": {"name": name, "namespace": "n"}, "data": {"a": "x".repeat(PAST_BYTES / 2)}});
            revision = early.create(&maps, "n", name, map, WriteOptions::default()).await.unwrap().revision();
        }
        early.update(&maps, "n", "c", WriteOptions::default(), |_| async { Ok(Step::Delete) }).await.unwrap();

        // Whoever comes later has nothing of that in a cache.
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
            let query = ListQuery { version: Version::Exact(revision), limit, predicate, ..ListQuery::default() };
            let (objects, _) = late.list_past(&maps, maps.scope(None), revision, &query).await.unwrap();
            assert!(objects.len() <= read, "{} objects for a page of {limit}", objects.len());
            let expected: Vec<_> = expected.into_iter().map(|(names, behind)| (names.to_owned(), behind)).collect();
            assert_eq!(pages(&late, &maps, query).await, expected, "by {limit}");
        }
        early.shutdown().await;
        late.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_does_not_begin_with_more_history_than_there_is_room_for() {
        let store = alone().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        let before = store.revision();
        for name in (0..33).map(|number| number.to_string()) {
            let map = json!({"metadata": {"name": name}, "data": "x".repeat(HISTORY_BYTES / 32)});
            registry.create(&maps, "n", &name, map, WriteOptions::default()).await.unwrap();
        }
        for (from, refusal) in [(before, Some(410)), (before + 2, None)] {
            let watch = registry.watch(&maps, None, Version::Exact(from), Predicate::all()).await;
            assert_eq!(watch.err().map(|refusal| refusal.code()), refusal, "from {from}");
        }
        let watch =
            async || registry.watch(&maps, None, Version::Exact(before + 2), Predicate::all()).await.map_err(|refusal| refusal.code());
        let mut unread = Vec::new();
        for _ in 0..ALL_HISTORY_BYTES / HISTORY_BYTES {
            unread.push(watch().await.unwrap());
        }
        assert_eq!(watch().await.err(), Some(410));
        unread.pop();
        assert_eq!(watch().await.err(), None);
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_that_begins_in_history_goes_on_though_the_ring_does() {
        let store = alone().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        let before = registry.revision(&maps, Version::Latest).await.unwrap();
        let write = async |count| {
            for _ in 0..count {
                put(&store, maps.key("n", "a"), r#"{"metadata":{}}"#).await;
            }
            registry.revision(&maps, Version::Latest).await.unwrap()
        };
        write(5000).await;
        let mut watch = registry.watch(&maps, None, Version::Exact(before), Predicate::all()).await.unwrap();
        assert_eq!(told(&mut watch, write(10).await).await.len(), 5010);
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_of_what_is_forgotten_cannot_be_told() {
        let store = alone().await;
        let (registry, maps) = (Registry::new(store.clone(), Encryption::default()), StoredResource::builtin("", "configmaps", true));
        put(&store, maps.key("n", "a"), r#"{"metadata":{"labels":{"selected":"yes"}}}"#).await;
        let revision = put(&store, maps.key("n", "a"), r#"{"metadata":{}}"#).await;
        store.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        let watch = registry.watch(&maps, None, Version::Exact(revision - 1), Predicate::all()).await;
        assert_eq!(watch.err().map(|refusal| refusal.code()), Some(410));
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_becomes_no_object_is_gone_for_all_servers() {
        let (store, maps) = (alone().await, StoredResource::builtin("", "configmaps", true));
        let [early, late] = [(); 2].map(|()| Registry::new(store.clone(), Encryption::default()));
        let before = early.revision(&maps, Version::Latest).await.unwrap();
        for (name, nonsense) in [("a", "garbage"), ("b", "[]")] {
            put(&store, maps.key("n", name), r#"{"metadata":{}}"#).await;
            put(&store, maps.key("n", name), nonsense).await;
        }
        for registry in [early, late] {
            assert_eq!(pages(&registry, &maps, ListQuery::default()).await, [(String::new(), None)]);
            let mut watch = registry.watch(&maps, None, Version::Exact(before), Predicate::all()).await.unwrap();
            assert_eq!(told(&mut watch, before + 4).await, [ChangeKind::Added, ChangeKind::Deleted].repeat(2));
            registry.shutdown().await;
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pages_are_of_one_revision_whatever_is_written_or_compacted_between_them() {
        for (compacts, later, expected) in [(false, 0, &["a1", "b1", "c1"][..]), (true, 2, &["a1 b1 c2 d2"])] {
            let (store, mut revision) = (alone().await, 0);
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
            let (at, pages) = crate::pages::all(store, &request, 1, read).await.unwrap();
            assert_eq!(pages, expected);
            assert_eq!(at, revision + later);
            store.shutdown().await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_is_given_up_when_it_is_gone_and_not_for_any_other_refusal() {
        let (store, events) = (alone().await, StoredResource::builtin("", "events", true));
        let registry = Registry::new(store.clone(), Encryption::default());
        let leases = async || store.leases().await.unwrap().leases;
        let create = async |name, bytes| {
            let event = json!({"metadata": {"name": name, "namespace": "n"}, "message": "x".repeat(bytes)});
            registry.create(&events, "n", name, event, WriteOptions::default()).await.map(drop).map_err(|refusal| refusal.code())
        };
        assert_eq!([create("a", 2 << 20).await, create("b", 1).await, create("c", 2 << 20).await], [Err(413), Ok(()), Err(413)]);
        assert_eq!(leases().await.len(), 1);
        store.lease_revoke(leases().await[0].id).await.unwrap();
        assert_eq!((create("d", 1).await, leases().await.len()), (Ok(()), 1));
        registry.shutdown().await;
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_is_shared_by_a_thousand() {
        let (store, leases, mut handed) = (alone().await, Leases::default(), Vec::new());
        for _ in 0..1001 {
            handed.push(leases.get(Duration::from_hours(1), |request| store.lease_grant(request)).await.unwrap());
        }
        assert_eq!(handed.chunk_by(i64::eq).map(<[_]>::len).collect::<Vec<_>>(), [1000, 1]);
        store.shutdown().await.unwrap();
    }
}
