//! Watching one resource: a cursor in its cache's ring.

pub use crate::cache::{Batch, WatchEvent};

use crate::cache::{Alarm, Audience, Bell, Cache, Change, ChangeKind, Position, Told};
use crate::error::too_old;
use crate::list::{Narrowing, Predicate};
use crate::object::Object;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};
use tricorn_meta::Status;
use tricorn_store::Pacing;

/// A watcher takes this many changes at once, and the rest of the last one's revision: a client that goes on behind it would miss that.
const BATCH: usize = 256;
/// Between two batches of a busy watch, at least.
const GAP: Duration = Duration::from_millis(8);

/// A watch of one resource, or of a part of it. Dropping it ends it.
pub struct Watch {
    cache: Arc<Cache>,
    reached: watch::Receiver<i64>,
    position: Position,
    /// Changes from before the ring, read from the store's history.
    history: VecDeque<Arc<Change>>,
    /// Their share of what all watches may have, until they are told.
    room: Option<OwnedSemaphorePermit>,
    scope: String,
    predicate: Predicate,
    /// Those who see the same; none with a selector.
    audience: Option<Arc<Audience>>,
    /// Where the scope or the predicate allows it: `reached` is this bell's then, and tells only of changes that may be seen.
    bell: Option<Arc<Bell>>,
    /// While one who has a bell sleeps: where it goes on, in the place of `position`.
    alarm: Option<Alarm>,
    /// Where the watcher comes from. A cache that is behind that goes through changes which the watcher knows already.
    from: i64,
    seen: i64,
    pacing: Pacing,
}

impl Watch {
    pub(crate) fn new(
        cache: Arc<Cache>,
        position: Position,
        history: VecDeque<Arc<Change>>,
        scope: String,
        mut predicate: Predicate,
        seen: i64,
    ) -> Self {
        predicate.narrowing = predicate.narrowing.or_else(|| Narrowing::of_scope(&cache.resource().prefix, &scope).map(Arc::new));
        let bell = predicate.narrowing.as_ref().map(|narrowing| cache.bells.join(narrowing));
        let mut reached = bell.as_ref().map_or_else(|| cache.changes(), |bell| bell.rung.subscribe());
        reached.mark_changed();
        let audience = predicate.is_all().then(|| cache.audience(&scope));
        Self {
            cache,
            reached,
            position,
            history,
            room: None,
            scope,
            predicate,
            audience,
            bell,
            alarm: None,
            from: seen,
            seen,
            pacing: Pacing::new(GAP),
        }
    }

    pub(crate) fn holding(mut self, room: OwnedSemaphorePermit) -> Self {
        self.room = Some(room);
        self
    }

    /// The next events, or an empty batch when only the revision moved. An error means that the watcher was too slow and must list again.
    pub async fn next(&mut self) -> Result<Batch, Status> {
        self.next_shared().await.map(Arc::unwrap_or_clone)
    }

    /// The same for somebody who hands the events on: those who see the same are mostly told the very same batch.
    pub async fn next_shared(&mut self) -> Result<Arc<Batch>, Status> {
        if let Some(last) = self.history.iter().take(BATCH).next_back() {
            let take = self.history.partition_point(|change| change.revision <= last.revision);
            let changes: Vec<_> = self.history.drain(..take).collect();
            let batch = self.collect(&changes);
            self.seen = batch.revision;
            return Ok(Arc::new(batch));
        }
        self.room = None;
        loop {
            self.pacing.rest().await;
            let tick = self.pacing.tick();
            let may_be_kept = self.audience.is_some() && Instant::now() < tick;
            if let Some(audience) = &self.audience {
                audience.forget();
            }
            let changed = tokio::select! {
                biased;
                changed = self.reached.changed() => changed,
                () = sleep_until(tick), if may_be_kept => continue,
            };
            if changed.is_err() {
                return Err(Status::service_unavailable("the server is shutting down".to_owned()));
            }
            let reached = *self.reached.borrow_and_update();
            self.wake_up();
            let Told { batch, next, more } = self.told(reached)?;
            self.position = next;
            self.fall_asleep();
            // Others may have been told this before the cache came so far.
            if more || batch.revision < reached {
                self.reached.mark_changed();
            }
            if !batch.events.is_empty() && !more {
                self.pacing.sent(batch.events.len(), self.mates());
            }
            if batch.revision > self.seen || !batch.events.is_empty() {
                self.seen = batch.revision;
                return Ok(batch);
            }
        }
    }

    /// Asks the store how far it has come; the answer shows in [`Watch::seen`].
    pub fn want_progress(&self) {
        self.cache.want_progress();
    }

    /// Waits until there is nothing more to hear of up to `revision`, but for what has not been asked for yet.
    pub async fn await_cache(&self, revision: i64) -> Result<(), Status> {
        self.cache.wait_for(revision).await
    }

    /// The revision up to which everything has been told, as long as somebody asks for the next events.
    pub fn seen(&self) -> i64 {
        let Some(alarm) = &self.alarm else { return self.seen };
        let state = self.cache.state.read();
        if alarm.get().is_none() { self.seen.max(state.revision()) } else { self.seen }
    }

    /// Goes past what has been slept through.
    fn wake_up(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            let state = self.cache.state.read();
            self.position = alarm.get().copied().unwrap_or(state.end());
        }
    }

    /// Leaves it to the bell to say where to go on. Who has not seen all yet looks again, since no bell may ring before the ring has moved past it.
    fn fall_asleep(&mut self) {
        let Some(bell) = &self.bell else { return };
        self.alarm = bell.alarm(&self.cache.state.read(), self.position);
        if self.alarm.is_none() {
            self.reached.mark_changed();
        }
    }

    /// How many are woken together with this one.
    fn mates(&self) -> usize {
        self.bell.as_ref().map_or_else(|| self.cache.watches(), |bell| bell.rung.receiver_count())
    }

    /// What has happened behind the watcher's place, of which the cache says that it has `reached` a revision.
    fn told(&self, reached: i64) -> Result<Told, Status> {
        match &self.audience {
            // Who is alone has nobody to share with.
            Some(audience) if Arc::strong_count(audience) > 1 && self.is_all_news() => {
                audience.tell(self.position, || self.pacing.next_tick(self.mates()), || self.gather(reached))
            }
            _ => self.gather(reached),
        }
    }

    /// Whether the watcher knows nothing of what lies behind its place. One that came from ahead of the cache does.
    fn is_all_news(&self) -> bool {
        let next = || Some(self.cache.state.read().all_from(self.position)?.next()?.revision);
        self.seen > self.from || next().is_some_and(|next| next > self.from)
    }

    fn gather(&self, reached: i64) -> Result<Told, Status> {
        let state = self.cache.state.read();
        let changes = state.changes_from(self.position, BATCH).ok_or_else(|| too_old(self.seen, state.complete_since()))?;
        let next = self.position + changes.len() as u64;
        let more = next < state.end();
        drop(state);
        let mut batch = self.collect(&changes);
        if !more {
            batch.revision = batch.revision.max(reached);
        }
        Ok(Told { batch: Arc::new(batch), next, more })
    }

    /// What the watcher is told of these changes, which are the next ones.
    fn collect(&self, changes: &[Arc<Change>]) -> Batch {
        let mut events = Vec::with_capacity(changes.len());
        let mut revision = self.seen;
        for change in changes {
            revision = revision.max(change.revision);
            if change.revision > self.from && change.object.key().starts_with(&self.scope) {
                events.extend(seen_through(change, &self.predicate));
            }
        }
        Batch::new(events, revision)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let (Some(narrowing), Some(bell)) = (&self.predicate.narrowing, self.bell.take()) {
            self.cache.bells.leave(narrowing, bell);
        }
    }
}

/// What a watcher that only sees objects which match is told of a change.
fn seen_through(change: &Change, predicate: &Predicate) -> Option<WatchEvent> {
    let seen_as = |kind: ChangeKind, object: &Arc<Object>| WatchEvent { kind, object: object.clone() };
    let after = change.kind != ChangeKind::Deleted && predicate.matches(&change.object);
    let before = change.previous.as_ref().is_some_and(|previous| predicate.matches(previous));
    match (before, after) {
        (false, false) => None,
        (true, true) => Some(seen_as(change.kind, &change.object)),
        (false, true) => Some(seen_as(ChangeKind::Added, &change.object)),
        (true, false) if change.kind == ChangeKind::Deleted => Some(seen_as(change.kind, &change.object)),
        (true, false) => {
            let last = change.previous.as_ref()?.at(change.revision).ok()?;
            Some(seen_as(ChangeKind::Deleted, &Arc::new(last)))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cache::State;
    use crate::keys::StoredResource;
    use std::sync::Weak;

    /// A cache of ConfigMaps at revision 1.
    fn cache() -> Arc<Cache> {
        let cache = Arc::new(Cache::new(StoredResource::builtin("", "configmaps", true)));
        cache.change(|state| state.fill(1, Vec::new()));
        cache
    }

    /// Writes an object, by its namespace and name.
    fn write(cache: &Cache, path: &str, revision: i64) {
        let key = format!("{}{path}", cache.resource().prefix);
        let object = Object::decode(key.into(), br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{}}"#, revision).unwrap();
        cache.change(|state| {
            state.put(Arc::new(object));
            state.advance(revision);
        });
    }

    /// A watch from where the cache is, by a client that knows everything up to `seen`.
    fn watch(cache: &Arc<Cache>, namespace: Option<&str>, predicate: &Predicate, seen: i64) -> Watch {
        let (position, scope) = (cache.state.read().end(), cache.resource().scope(namespace));
        Watch::new(cache.clone(), position, VecDeque::new(), scope, predicate.clone(), seen)
    }

    fn revisions(batch: &Batch) -> Vec<i64> {
        batch.events.iter().map(|event| event.object.revision()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn who_stands_at_the_same_place_is_told_the_same_until_the_next_tick() {
        let cache = cache();
        let [mut prompt, mut late] = [(), ()].map(|()| watch(&cache, Some("n"), &Predicate::all(), 1));
        write(&cache, "n/a", 2);
        for watch in [&mut prompt, &mut late] {
            assert_eq!(revisions(&watch.next_shared().await.unwrap()), [2]);
        }

        // What comes between the two is for the next batch.
        write(&cache, "n/a", 3);
        let told = prompt.next_shared().await.unwrap();
        write(&cache, "n/a", 4);
        assert!(Arc::ptr_eq(&told, &late.next_shared().await.unwrap()));
        assert_eq!((revisions(&told), told.revision), (vec![3], 3));
        let told = late.next_shared().await.unwrap();
        assert!(Arc::ptr_eq(&told, &prompt.next_shared().await.unwrap()));
        assert_eq!(revisions(&told), [4]);

        // Who misses a tick is told everything at the next one.
        write(&cache, "n/a", 5);
        assert_eq!(revisions(&prompt.next_shared().await.unwrap()), [5]);
        tokio::time::advance(Duration::from_millis(100)).await;
        write(&cache, "n/a", 6);
        assert_eq!(revisions(&late.next_shared().await.unwrap()), [5, 6]);
        assert_eq!(revisions(&prompt.next_shared().await.unwrap()), [6]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_told_is_kept_until_the_next_tick_though_nothing_follows() {
        let cache = cache();
        let mut watches = [(), ()].map(|()| watch(&cache, None, &Predicate::all(), 1));
        let mut told = Vec::new();
        for revision in [2, 3] {
            write(&cache, "n/a", revision);
            for watch in &mut watches {
                told.push(Arc::downgrade(&watch.next_shared().await.unwrap()));
            }
        }
        let held = || told.iter().map(Weak::strong_count).collect::<Vec<_>>();
        assert_eq!(held(), [1; 4]);
        assert!(tokio::time::timeout(Duration::from_secs(1), watches[0].next()).await.is_err());
        assert_eq!(held(), [0, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn each_is_told_what_it_sees() {
        let cache = cache();
        let selected = Predicate::new(|object| object.key().ends_with("/b"));
        let sights =
            [(Some("n"), Predicate::all(), vec![0_i64, 1]), (None, Predicate::all(), vec![0, 1, 2]), (Some("n"), selected, vec![1])];
        // Each twice, so that there is somebody to share with.
        let twice = sights.iter().chain(&sights);
        let mut watches: Vec<_> = twice.map(|(namespace, predicate, sees)| (watch(&cache, *namespace, predicate, 1), sees)).collect();
        for round in [10_i64, 20, 30] {
            for (revision, path) in (round..).zip(["n/a", "n/b", "m/b"]) {
                write(&cache, path, revision);
            }
            for (watch, sees) in &mut watches {
                let expected: Vec<i64> = sees.iter().map(|nth| round + nth).collect();
                let told = watch.next_shared().await.unwrap();
                assert_eq!((revisions(&told), told.revision), (expected, round + 2));
            }
        }
    }

    /// Writes an object on a node, or deletes it.
    fn place(state: &mut State, name: &str, node: Option<&str>, revision: i64) {
        let key = format!("/registry/configmaps/n/{name}");
        let text = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"labels": {"node": node}}}).to_string();
        match node {
            Some(_) => state.put(Arc::new(Object::decode(key.into(), text.as_bytes(), revision).unwrap())),
            None => drop(state.delete(&key, revision)),
        }
        state.advance(revision);
    }

    /// What is on a node: for a watcher without a bell, and for one with.
    fn on_node(node: &'static str) -> [Predicate; 2] {
        let plain = Predicate::new(move |object| object.label("node") == Some(node));
        [plain.clone(), plain.only_where("node".into(), |object| object.label("node").unwrap_or_default(), node.into())]
    }

    /// All that there is to be told.
    async fn drained(watch: &mut Watch) -> Result<Vec<(ChangeKind, i64)>, Status> {
        let mut told = Vec::new();
        while let Ok(batch) = tokio::time::timeout(Duration::from_secs(1), watch.next()).await {
            told.extend(batch?.events.iter().map(|event| (event.kind, event.object.revision())));
        }
        Ok(told)
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_a_bell_is_told_what_others_are() {
        let cache = cache();
        let [mut plain, mut belled] = on_node("a").map(|predicate| watch(&cache, None, &predicate, 1));
        let mut revision = 1;
        for at_once in [1, 1, 2, 1, 7, 3 * BATCH, 1, 1, 5] {
            for _ in 0..at_once {
                revision += 1;
                // Three objects, each of which comes, stays, moves and goes in its turn.
                let node = [Some("a"), Some("b"), None, Some("a"), Some("a"), Some("c"), None][revision as usize % 7];
                cache.change(|state| place(state, &format!("o{}", revision % 3), node, revision));
            }
            assert!(belled.seen() == revision || belled.reached.has_changed().unwrap());
            assert_eq!(drained(&mut belled).await.unwrap(), drained(&mut plain).await.unwrap());
            assert_eq!((belled.seen(), plain.seen()), (revision, revision));
        }
        drop(belled);
        assert_eq!(format!("{:?}", cache.bells), "[]");
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_a_bell_sleeps_through_more_than_the_ring_holds_unless_it_comes_at_once() {
        let cache = cache();
        let [_, mut belled] = on_node("a").map(|predicate| watch(&cache, None, &predicate, 1));
        assert_eq!(drained(&mut belled).await.unwrap(), []);
        (2..5000).for_each(|revision| cache.change(|state| place(state, "other", Some("b"), revision)));
        assert!(!belled.reached.has_changed().unwrap());
        assert_eq!(belled.seen(), 4999);
        cache.change(|state| place(state, "own", Some("a"), 5000));
        assert_eq!(belled.seen(), 1, "no bookmark goes past what has not been told");
        assert_eq!(drained(&mut belled).await.unwrap(), [(ChangeKind::Added, 5000)]);

        cache.change(|state| {
            place(state, "own", None, 5001);
            (5002..10_000).for_each(|revision| place(state, "other", Some("b"), revision));
        });
        assert_eq!(drained(&mut belled).await.unwrap_err().code(), 410);
    }

    #[tokio::test(start_paused = true)]
    async fn those_of_a_namespace_share_what_they_are_told_and_sleep_through_the_rest() {
        let cache = cache();
        let [mut prompt, mut late] = [(), ()].map(|()| watch(&cache, Some("n"), &Predicate::all(), 1));
        write(&cache, "n/a", 2);
        for watch in [&mut prompt, &mut late] {
            assert_eq!(revisions(&watch.next_shared().await.unwrap()), [2]);
        }
        write(&cache, "m/a", 3);
        write(&cache, "n/a", 4);
        let told = prompt.next_shared().await.unwrap();
        // It rings no bell, and is behind what the late one is told.
        write(&cache, "m/a", 5);
        assert!(Arc::ptr_eq(&told, &late.next_shared().await.unwrap()));
        assert_eq!(revisions(&told), [4]);
        assert_eq!(drained(&mut late).await.unwrap(), []);

        (6..5000).for_each(|revision| write(&cache, "m/a", revision));
        assert!([&prompt, &late].iter().all(|watch| !watch.reached.has_changed().unwrap() && watch.seen() == 4999));
        drop(prompt);
        write(&cache, "n/a", 5000);
        assert_eq!(drained(&mut late).await.unwrap(), [(ChangeKind::Modified, 5000)]);
        drop(late);
        assert_eq!(format!("{:?}", cache.bells), "[]");
    }

    #[tokio::test(start_paused = true)]
    async fn who_knows_more_than_the_cache_is_not_told_it_again() {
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
    async fn a_burst_is_told_whole_and_in_order() {
        let cache = cache();
        let mut watches = [(), ()].map(|()| watch(&cache, None, &Predicate::all(), 1));
        let last = 2 * BATCH as i64 + 10;
        (2..=last).for_each(|revision| write(&cache, "n/a", revision));
        for watch in &mut watches {
            let mut told = Vec::new();
            while told.last() != Some(&last) {
                told.extend(revisions(&watch.next().await.unwrap()));
            }
            assert!(told.into_iter().eq(2..=last));
        }
        // Who fell out of the ring has to list again.
        (0..10_000).for_each(|more| write(&cache, "n/a", last + 1 + more));
        let refusal = watches[0].next().await.unwrap_err();
        let oldest = cache.state.read().complete_since();
        assert_eq!((refusal.code(), refusal.message()), (410, format!("too old resource version: {last} ({oldest})").as_str()));
    }

    #[tokio::test(start_paused = true)]
    async fn who_watches_while_the_cache_is_filled_anew_is_told_to_list() {
        for namespace in [None, Some("n")] {
            let cache = cache();
            let mut watch = watch(&cache, namespace, &Predicate::all(), 1);
            assert!(tokio::time::timeout(GAP, watch.next()).await.is_err(), "it sleeps");
            cache.change(|state| state.fill(9, Vec::new()));
            assert_eq!(tokio::time::timeout(GAP, watch.next()).await.unwrap().unwrap_err().code(), 410, "{namespace:?}");
        }
    }
}
