//! A watch of one resource: a cursor into the ring buffer of its watch cache.

use crate::cache::{Batch, Change, Delivery, IndexBucket, Position, ResumePoint, WatchCache, WatcherGroup};
use crate::error::too_old;
use crate::predicate::{IndexSelector, Predicate};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};
use tricorn_meta::Status;
use tricorn_store::EventCoalescer;

/// The most changes in a batch, except that a revision is never split: a client that resumed from that revision would miss the rest.
const MAX_BATCH_CHANGES: usize = 256;
/// The minimum interval between two batches of a busy watch.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(8);

/// A watch of one resource, optionally limited to a namespace and a selector. It ends when it is dropped.
pub struct Watch {
    cache: Arc<WatchCache>,
    reached: watch::Receiver<i64>,
    position: Position,
    /// Changes from before `position` that are delivered first, mostly read from the store's history.
    backlog: VecDeque<Arc<Change>>,
    /// The backlog's share of the server's budget, held until the backlog is delivered.
    backlog_permit: Option<OwnedSemaphorePermit>,
    scope: String,
    predicate: Predicate,
    /// The watchers that receive the same events. `None` with a selector.
    group: Option<Arc<WatcherGroup>>,
    /// Set if the scope or the predicate can be indexed. `reached` then subscribes to this bucket and fires only for changes that may match.
    bucket: Option<Arc<IndexBucket>>,
    /// Set while an indexed watcher is idle. It replaces `position` when the watcher wakes up.
    resume_point: Option<ResumePoint>,
    /// The revision that the watch starts after. If the cache is still behind it, the changes up to it are skipped.
    from: i64,
    /// Everything up to this revision has been delivered.
    delivered: i64,
    /// Delays the batches of a busy watch until a tick that all watchers share, so that they are fewer and larger.
    coalescer: EventCoalescer,
}

impl Watch {
    pub(crate) fn new(
        cache: Arc<WatchCache>,
        position: Position,
        backlog: VecDeque<Arc<Change>>,
        scope: String,
        mut predicate: Predicate,
        from: i64,
    ) -> Self {
        predicate.index_selector =
            predicate.index_selector.or_else(|| IndexSelector::for_namespace(&cache.resource().prefix, &scope).map(Arc::new));
        let bucket = predicate.index_selector.as_ref().map(|index_selector| cache.watcher_index.register(index_selector));
        let mut reached = bucket.as_ref().map_or_else(|| cache.subscribe(), |bucket| bucket.notified.subscribe());
        reached.mark_changed();
        let group = predicate.is_all().then(|| cache.watcher_group(&scope));
        Self {
            cache,
            reached,
            position,
            backlog,
            backlog_permit: None,
            scope,
            predicate,
            group,
            bucket,
            resume_point: None,
            from,
            delivered: from,
            coalescer: EventCoalescer::new(MIN_BATCH_INTERVAL),
        }
    }

    pub(crate) fn with_backlog_permit(mut self, permit: OwnedSemaphorePermit) -> Self {
        self.backlog_permit = Some(permit);
        self
    }

    /// Returns the next events, or an empty batch if only the revision advanced. After an error, such as a 410 for a slow watcher, the caller
    /// must relist.
    pub async fn next(&mut self) -> Result<Batch, Status> {
        self.next_shared().await.map(Arc::unwrap_or_clone)
    }

    /// Like [`Watch::next`], for a caller that only forwards the events. Watchers of one group usually get the same batch, and so share its
    /// serialization.
    pub async fn next_shared(&mut self) -> Result<Arc<Batch>, Status> {
        if let Some(last) = self.backlog.iter().take(MAX_BATCH_CHANGES).next_back() {
            let take = self.backlog.partition_point(|change| change.revision <= last.revision);
            let changes: Vec<_> = self.backlog.drain(..take).collect();
            let batch = self.to_batch(&changes);
            self.delivered = batch.revision;
            return Ok(Arc::new(batch));
        }
        self.backlog_permit = None;
        loop {
            self.coalescer.wait().await;
            let tick = self.coalescer.tick();
            let may_have_cached_batch = self.group.is_some() && Instant::now() < tick;
            if let Some(group) = &self.group {
                group.evict_expired();
            }
            let changed = tokio::select! {
                biased;
                changed = self.reached.changed() => changed,
                () = sleep_until(tick), if may_have_cached_batch => continue,
            };
            if changed.is_err() {
                return Err(Status::service_unavailable("the server is shutting down".to_owned()));
            }
            let reached = *self.reached.borrow_and_update();
            self.resume();
            let Delivery { batch, next, more } = self.next_delivery(reached)?;
            self.position = next;
            self.go_idle();
            // A shared batch may have been built before the cache reached this revision.
            if more || batch.revision < reached {
                self.reached.mark_changed();
            }
            if !batch.events.is_empty() && !more {
                self.coalescer.sent(batch.events.len(), self.peer_count());
            }
            if batch.revision > self.delivered || !batch.events.is_empty() {
                self.delivered = batch.revision;
                return Ok(batch);
            }
        }
    }

    /// Requests a progress notification from the store. Its effect shows in [`Watch::delivered_revision`].
    pub fn request_progress(&self) {
        self.cache.request_progress();
    }

    /// Waits until the watch cache has reached `revision`. Events up to it may still be waiting for [`Watch::next`].
    pub async fn wait_for_cache(&self, revision: i64) -> Result<(), Status> {
        self.cache.wait_for(revision).await
    }

    /// The revision up to which all events have been delivered. It advances only while the caller keeps polling for events.
    pub fn delivered_revision(&self) -> i64 {
        let Some(resume_point) = &self.resume_point else { return self.delivered };
        let state = self.cache.state.read();
        if resume_point.get().is_none() { self.delivered.max(state.revision()) } else { self.delivered }
    }

    /// Skips the changes that did not concern this indexed watcher while it was idle.
    fn resume(&mut self) {
        if let Some(resume_point) = self.resume_point.take() {
            let state = self.cache.state.read();
            self.position = resume_point.get().copied().unwrap_or(state.end());
        }
    }

    /// Lets the watcher index track where this watcher resumes. A watcher that has not caught up polls again instead, because the ring buffer
    /// could drop its position before the next notification.
    fn go_idle(&mut self) {
        let Some(bucket) = &self.bucket else { return };
        self.resume_point = bucket.resume_point(&self.cache.state.read(), self.position);
        if self.resume_point.is_none() {
            self.reached.mark_changed();
        }
    }

    /// The number of watchers that are woken with this one.
    fn peer_count(&self) -> usize {
        self.bucket.as_ref().map_or_else(|| self.cache.subscriber_count(), |bucket| bucket.notified.receiver_count())
    }

    /// Returns the next batch from `position` on. `reached` is the revision that the cache last reported.
    fn next_delivery(&self, reached: i64) -> Result<Delivery, Status> {
        match &self.group {
            // The only member of a group has no one to share with.
            Some(group) if Arc::strong_count(group) > 1 && self.can_share_batches() => {
                group.get_or_build(self.position, || self.coalescer.next_tick(self.peer_count()), || self.build_delivery(reached))
            }
            _ => self.build_delivery(reached),
        }
    }

    /// Whether no change from `position` on must be skipped. A watcher that started ahead of the cache skips some, so it cannot share batches.
    fn can_share_batches(&self) -> bool {
        let next = || Some(self.cache.state.read().all_from(self.position)?.next()?.revision);
        self.delivered > self.from || next().is_some_and(|next| next > self.from)
    }

    fn build_delivery(&self, reached: i64) -> Result<Delivery, Status> {
        let state = self.cache.state.read();
        let changes =
            state.changes_from(self.position, MAX_BATCH_CHANGES).ok_or_else(|| too_old(self.delivered, state.complete_since()))?;
        let next = self.position + changes.len() as u64;
        let more = next < state.end();
        drop(state);
        let mut batch = self.to_batch(&changes);
        if !more {
            batch.revision = batch.revision.max(reached);
        }
        Ok(Delivery { batch: Arc::new(batch), next, more })
    }

    /// Filters the watcher's next `changes` into a batch.
    fn to_batch(&self, changes: &[Arc<Change>]) -> Batch {
        let mut events = Vec::with_capacity(changes.len());
        let mut revision = self.delivered;
        for change in changes {
            revision = revision.max(change.revision);
            if change.revision > self.from && change.object.key().starts_with(&self.scope) {
                events.extend(change.to_event(&self.predicate));
            }
        }
        Batch::new(events, revision)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let (Some(index_selector), Some(bucket)) = (&self.predicate.index_selector, self.bucket.take()) {
            self.cache.watcher_index.unregister(index_selector, bucket);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cache::{ChangeKind, State};
    use crate::keys::StoredResource;
    use crate::object::Object;
    use std::sync::Weak;

    /// A cache of ConfigMaps at revision 1.
    fn cache() -> Arc<WatchCache> {
        let cache = Arc::new(WatchCache::new(StoredResource::builtin("", "configmaps", true)));
        cache.modify(|state| state.replace(1, Vec::new()));
        cache
    }

    /// Writes the object at `path`, which is `namespace/name`.
    fn write(cache: &WatchCache, path: &str, revision: i64) {
        let key = format!("{}{path}", cache.resource().prefix);
        let object = Object::decode(key.into(), br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{}}"#, revision).unwrap();
        cache.modify(|state| {
            state.put(Arc::new(object));
            state.advance(revision);
        });
    }

    /// A watch from the end of the ring buffer, by a client that has seen everything up to `seen`.
    fn watch(cache: &Arc<WatchCache>, namespace: Option<&str>, predicate: &Predicate, seen: i64) -> Watch {
        let (position, scope) = (cache.state.read().end(), cache.resource().scope(namespace));
        Watch::new(cache.clone(), position, VecDeque::new(), scope, predicate.clone(), seen)
    }

    fn revisions(batch: &Batch) -> Vec<i64> {
        batch.events.iter().map(|event| event.object.revision()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn watchers_at_the_same_position_share_a_batch_until_the_next_tick() {
        let cache = cache();
        let [mut prompt, mut late] = [(), ()].map(|()| watch(&cache, Some("n"), &Predicate::all(), 1));
        write(&cache, "n/a", 2);
        for watch in [&mut prompt, &mut late] {
            assert_eq!(revisions(&watch.next_shared().await.unwrap()), [2]);
        }

        // A change between the two calls goes into the next batch.
        write(&cache, "n/a", 3);
        let received = prompt.next_shared().await.unwrap();
        write(&cache, "n/a", 4);
        assert!(Arc::ptr_eq(&received, &late.next_shared().await.unwrap()));
        assert_eq!((revisions(&received), received.revision), (vec![3], 3));
        let received = late.next_shared().await.unwrap();
        assert!(Arc::ptr_eq(&received, &prompt.next_shared().await.unwrap()));
        assert_eq!(revisions(&received), [4]);

        // A watcher that misses a tick gets everything at the next one.
        write(&cache, "n/a", 5);
        assert_eq!(revisions(&prompt.next_shared().await.unwrap()), [5]);
        tokio::time::advance(Duration::from_millis(100)).await;
        write(&cache, "n/a", 6);
        assert_eq!(revisions(&late.next_shared().await.unwrap()), [5, 6]);
        assert_eq!(revisions(&prompt.next_shared().await.unwrap()), [6]);
    }

    #[tokio::test(start_paused = true)]
    async fn shared_batches_are_freed_at_the_next_tick_without_further_changes() {
        let cache = cache();
        let mut watchers = [(), ()].map(|()| watch(&cache, None, &Predicate::all(), 1));
        let mut received = Vec::new();
        for revision in [2, 3] {
            write(&cache, "n/a", revision);
            for watch in &mut watchers {
                received.push(Arc::downgrade(&watch.next_shared().await.unwrap()));
            }
        }
        let held = || received.iter().map(Weak::strong_count).collect::<Vec<_>>();
        assert_eq!(held(), [1; 4]);
        assert!(tokio::time::timeout(Duration::from_secs(1), watchers[0].next()).await.is_err());
        assert_eq!(held(), [0, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn each_watcher_gets_the_events_of_its_scope_and_selector() {
        let cache = cache();
        let selected = Predicate::new(|object| object.key().ends_with("/b"));
        let selections =
            [(Some("n"), Predicate::all(), vec![0_i64, 1]), (None, Predicate::all(), vec![0, 1, 2]), (Some("n"), selected, vec![1])];
        // Two of each, so that batches are shared.
        let twice = selections.iter().chain(&selections);
        let mut watchers: Vec<_> =
            twice.map(|(namespace, predicate, expected_offsets)| (watch(&cache, *namespace, predicate, 1), expected_offsets)).collect();
        for round in [10_i64, 20, 30] {
            for (revision, path) in (round..).zip(["n/a", "n/b", "m/b"]) {
                write(&cache, path, revision);
            }
            for (watch, expected_offsets) in &mut watchers {
                let expected: Vec<i64> = expected_offsets.iter().map(|nth| round + nth).collect();
                let received = watch.next_shared().await.unwrap();
                assert_eq!((revisions(&received), received.revision), (expected, round + 2));
            }
        }
    }

    /// Writes an object with a `node` label, or deletes it if `node` is `None`.
    fn assign(state: &mut State, name: &str, node: Option<&str>, revision: i64) {
        let key = format!("/registry/configmaps/n/{name}");
        let text = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"labels": {"node": node}}}).to_string();
        match node {
            Some(_) => state.put(Arc::new(Object::decode(key.into(), text.as_bytes(), revision).unwrap())),
            None => drop(state.delete(&key, revision)),
        }
        state.advance(revision);
    }

    /// Selects the objects of a node: once without and once with the watcher index.
    fn on_node(node: &'static str) -> [Predicate; 2] {
        let plain = Predicate::new(move |object| object.label("node") == Some(node));
        [plain.clone(), plain.with_index("node".into(), |object| object.label("node").unwrap_or_default(), node.into())]
    }

    /// Receives all pending events.
    async fn receive_all(watch: &mut Watch) -> Result<Vec<(ChangeKind, i64)>, Status> {
        let mut received = Vec::new();
        while let Ok(batch) = tokio::time::timeout(Duration::from_secs(1), watch.next()).await {
            received.extend(batch?.events.iter().map(|event| (event.kind, event.object.revision())));
        }
        Ok(received)
    }

    #[tokio::test(start_paused = true)]
    async fn an_indexed_watcher_gets_the_same_events_as_a_plain_one() {
        let cache = cache();
        let [mut plain, mut indexed] = on_node("a").map(|predicate| watch(&cache, None, &predicate, 1));
        let mut revision = 1;
        for at_once in [1, 1, 2, 1, 7, 3 * MAX_BATCH_CHANGES, 1, 1, 5] {
            for _ in 0..at_once {
                revision += 1;
                // Three objects are created, updated, moved and deleted in turn.
                let node = [Some("a"), Some("b"), None, Some("a"), Some("a"), Some("c"), None][revision as usize % 7];
                cache.modify(|state| assign(state, &format!("o{}", revision % 3), node, revision));
            }
            assert!(indexed.delivered_revision() == revision || indexed.reached.has_changed().unwrap());
            assert_eq!(receive_all(&mut indexed).await.unwrap(), receive_all(&mut plain).await.unwrap());
            assert_eq!((indexed.delivered_revision(), plain.delivered_revision()), (revision, revision));
        }
        drop(indexed);
        assert_eq!(format!("{:?}", cache.watcher_index), "[]");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_indexed_watcher_survives_ring_overflow_unless_one_update_overflows() {
        let cache = cache();
        let [_, mut indexed] = on_node("a").map(|predicate| watch(&cache, None, &predicate, 1));
        assert_eq!(receive_all(&mut indexed).await.unwrap(), []);
        (2..5000).for_each(|revision| cache.modify(|state| assign(state, "other", Some("b"), revision)));
        assert!(!indexed.reached.has_changed().unwrap());
        assert_eq!(indexed.delivered_revision(), 4999);
        cache.modify(|state| assign(state, "own", Some("a"), 5000));
        assert_eq!(indexed.delivered_revision(), 1, "a bookmark must not pass an undelivered event");
        assert_eq!(receive_all(&mut indexed).await.unwrap(), [(ChangeKind::Added, 5000)]);

        cache.modify(|state| {
            assign(state, "own", None, 5001);
            (5002..10_000).for_each(|revision| assign(state, "other", Some("b"), revision));
        });
        assert_eq!(receive_all(&mut indexed).await.unwrap_err().code(), 410);
    }

    #[tokio::test(start_paused = true)]
    async fn watchers_of_a_namespace_share_batches_and_are_not_woken_for_others() {
        let cache = cache();
        let [mut prompt, mut late] = [(), ()].map(|()| watch(&cache, Some("n"), &Predicate::all(), 1));
        write(&cache, "n/a", 2);
        for watch in [&mut prompt, &mut late] {
            assert_eq!(revisions(&watch.next_shared().await.unwrap()), [2]);
        }
        write(&cache, "m/a", 3);
        write(&cache, "n/a", 4);
        let received = prompt.next_shared().await.unwrap();
        // This wakes no watcher, and comes after the batch that the late watcher gets.
        write(&cache, "m/a", 5);
        assert!(Arc::ptr_eq(&received, &late.next_shared().await.unwrap()));
        assert_eq!(revisions(&received), [4]);
        assert_eq!(receive_all(&mut late).await.unwrap(), []);

        (6..5000).for_each(|revision| write(&cache, "m/a", revision));
        assert!([&prompt, &late].iter().all(|watch| !watch.reached.has_changed().unwrap() && watch.delivered_revision() == 4999));
        drop(prompt);
        write(&cache, "n/a", 5000);
        assert_eq!(receive_all(&mut late).await.unwrap(), [(ChangeKind::Modified, 5000)]);
        drop(late);
        assert_eq!(format!("{:?}", cache.watcher_index), "[]");
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_ahead_of_the_cache_gets_no_duplicates() {
        let cache = cache();
        let mut others = [(), ()].map(|()| watch(&cache, None, &Predicate::all(), 1));
        write(&cache, "n/a", 2);
        for watch in &mut others {
            assert_eq!(revisions(&watch.next().await.unwrap()), [2]);
        }
        let mut ahead = watch(&cache, None, &Predicate::all(), 3);
        for revision in [3, 4] {
            write(&cache, "n/a", revision);
        }
        assert_eq!(revisions(&others[0].next().await.unwrap()), [3, 4]);
        assert_eq!(revisions(&ahead.next().await.unwrap()), [4]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_delivered_completely_and_in_order() {
        let cache = cache();
        let mut watchers = [(), ()].map(|()| watch(&cache, None, &Predicate::all(), 1));
        let last = 2 * MAX_BATCH_CHANGES as i64 + 10;
        (2..=last).for_each(|revision| write(&cache, "n/a", revision));
        for watch in &mut watchers {
            let mut received = Vec::new();
            while received.last() != Some(&last) {
                received.extend(revisions(&watch.next().await.unwrap()));
            }
            assert!(received.into_iter().eq(2..=last));
        }
        // A watcher that falls behind the ring buffer must relist.
        (0..10_000).for_each(|more| write(&cache, "n/a", last + 1 + more));
        let error = watchers[0].next().await.unwrap_err();
        let oldest = cache.state.read().complete_since();
        assert_eq!((error.code(), error.message()), (410, format!("too old resource version: {last} ({oldest})").as_str()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_relist_of_the_cache_ends_watches_with_410() {
        for namespace in [None, Some("n")] {
            let cache = cache();
            let mut watch = watch(&cache, namespace, &Predicate::all(), 1);
            assert!(tokio::time::timeout(MIN_BATCH_INTERVAL, watch.next()).await.is_err(), "the watch should be idle");
            cache.modify(|state| state.replace(9, Vec::new()));
            assert_eq!(tokio::time::timeout(MIN_BATCH_INTERVAL, watch.next()).await.unwrap().unwrap_err().code(), 410, "{namespace:?}");
        }
    }
}
