//! Who watches what: every applied revision is handed, once and shared, to those whose keys it touched.
//!
//! Each watcher has a bounded queue. One that does not keep up is taken off the live feed and reads history until it has
//! caught up; it never holds up apply, and it misses nothing. Nor may all queues together keep much: what has lain in them for long is dropped.

use crate::counters::{Counters, Mark};
use crate::events::Events;
use crate::interests::{Interests, Keys};
use crate::lately::Lately;
use crate::mutation::{Mutation, active};
use crate::past::Past;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use tokio::runtime::Handle;
use tricorn_mvcc::Span;

/// Revisions a watcher may be behind before it is sent to read history.
const QUEUE: usize = 512;
/// Bytes that their events take, as long as there is more than one.
const QUEUE_BYTES: usize = 16 << 20;
/// Each time that events of so many bytes have been handed out, queues are emptied that still have some from before the last time. Events are shared,
/// so no sum over the queues says what they keep: this way it is twice as much at most.
const GENERATION_BYTES: usize = 16 << 20;
/// A queue is not emptied if its share of what it keeps is no more than this: each who shares an event would read a copy of its own.
const LITTLE_BYTES: usize = 16 << 10;
/// Revisions that a queue keeps room for while its watcher sleeps: there may be a million of them.
const USUAL: usize = 8;
/// Watchers that apply wakes itself, one by one.
const FEW: usize = 2;

/// One applied revision.
pub(crate) struct Published {
    pub revision: i64,
    pub events: Events,
}

#[derive(Clone)]
pub(crate) enum Item {
    Events(i64, Events),
    Progress(i64),
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    /// It has history to read.
    unsynced: Option<Mark>,
    /// The first revision that is neither queued nor delivered.
    next: i64,
    progress_wanted: bool,
    closed: bool,
    /// It is in [`Inner::laden`].
    is_laden: bool,
    /// Of its watcher, which has found nothing to do.
    sleeper: Option<Waker>,
}

/// What one watcher is fed from.
pub(crate) struct Feed {
    id: u64,
    keys: Keys,
    queue: Mutex<Queue>,
    /// Watchers that the newest events went to.
    audience: AtomicUsize,
}

/// What a watcher should do next.
pub(crate) enum Step {
    Deliver(Item),
    /// Read history from this revision on.
    CatchUp(i64),
    Wait,
    Closed,
}

impl Item {
    fn bytes(&self) -> usize {
        match self {
            Self::Events(_, events) => events.weight(),
            Self::Progress(_) => 0,
        }
    }
}

impl Queue {
    /// On the live feed: everything from `next` on will be queued.
    fn is_live(&self) -> bool {
        self.unsynced.is_none()
    }

    /// Takes it off the live feed: its watcher is to read history from `next` on.
    fn fall_back(&mut self, next: i64, counters: &Counters) {
        (self.next, self.unsynced) = (next, Some(counters.unsynced_watchers.mark()));
    }

    /// Whether what comes next has to be read from history.
    fn is_full(&self) -> bool {
        self.items.len() >= QUEUE || self.bytes >= QUEUE_BYTES
    }

    fn keeps_much(&self, audience: usize) -> bool {
        self.bytes > LITTLE_BYTES.saturating_mul(audience)
    }

    /// Sends its watcher to read history in the place of what is queued, if that begins no later than `old`.
    fn drop_if_as_old(&mut self, old: i64, counters: &Counters) {
        let first = self.items.iter().find_map(|item| if let Item::Events(revision, _) = item { Some(*revision) } else { None });
        let Some(first) = first.filter(|first| *first <= old) else { return };
        counters.slow_watchers.add(self.is_live().into());
        self.progress_wanted |= std::mem::take(&mut self.items).iter().any(|item| matches!(item, Item::Progress(_)));
        self.bytes = 0;
        self.fall_back(first, counters);
    }

    fn pop(&mut self) -> Option<Item> {
        self.items.pop_front().inspect(|item| self.bytes -= item.bytes())
    }
}

impl Feed {
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn span(&self) -> Span<'_> {
        self.keys.span()
    }

    /// The next item, if one is queued.
    pub fn pop(&self) -> Option<Item> {
        self.queue.lock().pop()
    }

    /// What its watcher should do. One that is to wait is woken by `waker`, once.
    pub fn step(&self, waker: &Waker) -> Step {
        let mut queue = self.queue.lock();
        if let Some(item) = queue.pop() {
            return Step::Deliver(item);
        }
        if queue.closed {
            return Step::Closed;
        }
        if !queue.is_live() {
            return Step::CatchUp(queue.next);
        }
        if queue.items.capacity() > USUAL {
            queue.items.shrink_to_fit();
        }
        queue.sleeper = Some(waker.clone());
        Step::Wait
    }

    /// How many watchers got the newest events that this one got.
    pub fn audience(&self) -> usize {
        self.audience.load(Ordering::Relaxed)
    }

    /// Queues what is new to it: one lock and one call for all that was applied together. Gives what wakes its watcher, if that sleeps.
    fn push(self: &Arc<Self>, news: &[(i64, Events)], counters: &Counters, laden: &mut Vec<Weak<Self>>) -> Option<Waker> {
        let mut queue = self.queue.lock();
        for (revision, events) in news {
            if !queue.is_live() || *revision < queue.next {
                continue;
            }
            if queue.is_full() {
                // It lacks nothing before this, however long its keys were quiet: that time may be compacted.
                queue.fall_back(*revision, counters);
                counters.slow_watchers.add(1);
            } else {
                queue.bytes += events.weight();
                queue.items.push_back(Item::Events(*revision, events.clone()));
                queue.next = revision + 1;
            }
        }
        if queue.keeps_much(self.audience()) && !std::mem::replace(&mut queue.is_laden, true) {
            laden.push(Arc::downgrade(self));
        }
        if queue.items.is_empty() { None } else { queue.sleeper.take() }
    }
}

/// Watchers that are woken when this is dropped.
#[derive(Default)]
struct Sleepers(Vec<Waker>);

impl Sleepers {
    /// From another thread each would cost a system call, and the first would have sent its event before the next on the same connection
    /// is awake. So many are woken from where they run.
    fn wake(self, runtime: Option<&Handle>) {
        if let Some(runtime) = runtime.filter(|_| self.0.len() > FEW && Handle::try_current().is_err()) {
            runtime.spawn(async move { drop(self) });
        }
    }
}

impl Drop for Sleepers {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Waker::wake);
    }
}

#[derive(Default)]
struct Inner {
    revision: i64,
    next_id: u64,
    closed: bool,
    feeds: Interests<Arc<Feed>>,
    lately: Lately,
    /// Watchers of a time to come that want to hear of progress: there is none before they begin. By that time, and their numbers.
    early: BTreeMap<(i64, u64), Arc<Feed>>,
    /// See [`GENERATION_BYTES`]: the revision of the last time, and the bytes since then.
    generation: (i64, usize),
    /// Those that have kept much since the last time.
    laden: Vec<Weak<Feed>>,
    /// Where the newest watcher runs.
    runtime: Option<Handle>,
    counters: Arc<Counters>,
}

impl Inner {
    /// Queues a progress report behind every event before it, or notes that it is wanted: of a time before it begins a watch is told
    /// nothing, and one that reads history is told when it has read it. Whether it was queued.
    fn report_progress(&mut self, feed: &Arc<Feed>, queue: &mut Queue) -> bool {
        if queue.is_live() && queue.is_full() {
            // Only one that has read history is told of what was wanted meanwhile; there is nothing for it up to here.
            queue.fall_back(queue.next.max(self.revision + 1), &self.counters);
        }
        let early = queue.is_live() && queue.next > self.revision + 1;
        if early {
            self.early.insert((queue.next, feed.id), feed.clone());
        }
        let now = queue.is_live() && !early;
        queue.progress_wanted = !now;
        if now {
            queue.items.push_back(Item::Progress(self.revision));
        }
        now
    }

    /// Tells those whose time has come.
    fn report_to_early(&mut self, sleepers: &mut Sleepers) {
        while let Some(due) = self.early.first_entry().filter(|first| first.key().0 <= self.revision + 1) {
            let feed = due.remove();
            let mut queue = feed.queue.lock();
            if std::mem::take(&mut queue.progress_wanted) && self.report_progress(&feed, &mut queue) {
                sleepers.0.extend(queue.sleeper.take());
            }
        }
    }

    /// Hears that events of so many bytes have been handed out.
    fn age(&mut self, bytes: usize) {
        self.generation.1 += bytes;
        if self.generation.1 >= GENERATION_BYTES {
            let (old, _) = std::mem::replace(&mut self.generation, (self.revision, 0));
            self.laden.retain(|feed| {
                let Some(feed) = feed.upgrade() else { return false };
                let mut queue = feed.queue.lock();
                if queue.keeps_much(feed.audience()) {
                    queue.drop_if_as_old(old, &self.counters);
                }
                queue.is_laden = queue.keeps_much(feed.audience());
                queue.is_laden
            });
        }
    }
}

/// All watchers of one member.
pub(crate) struct Hub {
    inner: Mutex<Inner>,
    pub past: Past,
    /// Watchers that want to know what keys were before. While there are none, apply reads no large value that it replaces.
    pub recalling: AtomicUsize,
}

impl Hub {
    pub fn new(revision: i64, counters: Arc<Counters>) -> Self {
        let inner = Mutex::new(Inner { revision, lately: Lately::behind(revision), counters, ..Inner::default() });
        Self { inner, past: Past::default(), recalling: AtomicUsize::new(0) }
    }

    /// Feeds a new watcher from `start` on; 0 for what happens from now on.
    pub fn add(&self, keys: Keys, start: i64) -> Arc<Feed> {
        let mut inner = self.inner.lock();
        inner.next_id += 1;
        inner.runtime = Handle::try_current().ok();
        let next = if start > 0 { start } else { inner.revision + 1 };
        let unsynced = (next <= inner.revision).then(|| inner.counters.unsynced_watchers.mark());
        let queue = Queue { unsynced, next, closed: inner.closed, ..Queue::default() };
        let feed = Arc::new(Feed { id: inner.next_id, keys: keys.clone(), queue: Mutex::new(queue), audience: AtomicUsize::new(1) });
        inner.feeds.add(keys, feed.id, feed.clone());
        feed
    }

    pub fn remove(&self, feed: &Feed) {
        let mut inner = self.inner.lock();
        // One whose time has come may be there under an earlier one, until the next revision.
        inner.early.remove(&(feed.queue.lock().next, feed.id));
        inner.feeds.remove(&feed.keys, feed.id);
    }

    /// Hears that a feed has read history up to but without `next`, and takes it back on the live one if that is all. False when more may have happened
    /// to its keys.
    pub fn caught_up_to(&self, feed: &Arc<Feed>, next: i64) -> bool {
        let mut inner = self.inner.lock();
        let mut queue = feed.queue.lock();
        queue.next = queue.next.max(next);
        if !inner.lately.is_quiet(feed.span(), queue.next) {
            return false;
        }
        (queue.next, queue.unsynced) = (queue.next.max(inner.revision + 1), None);
        if std::mem::take(&mut queue.progress_wanted) {
            inner.report_progress(feed, &mut queue);
        }
        true
    }

    /// Queues a progress report for each, behind every event before it. Whether all have theirs at once, and so of one revision.
    pub fn request_progress<'a>(&self, feeds: impl IntoIterator<Item = &'a Arc<Feed>>) -> bool {
        let mut sleepers = Sleepers::default();
        let mut inner = self.inner.lock();
        let mut are_queued = true;
        for feed in feeds {
            let mut queue = feed.queue.lock();
            are_queued &= inner.report_progress(feed, &mut queue);
            sleepers.0.extend(queue.sleeper.take());
        }
        are_queued
    }

    pub fn watchers(&self) -> usize {
        self.inner.lock().feeds.len()
    }

    /// Hands out what has been applied, in order.
    pub fn publish(&self, batch: &[Published]) {
        let Some(last) = batch.last() else { return };
        let mut inner = self.inner.lock();
        inner.revision = last.revision;
        batch.iter().for_each(|published| inner.lately.note(published));
        let mut sleepers = Sleepers::default();
        if !inner.feeds.is_empty() {
            let (Inner { feeds, laden, counters, .. }, mut bytes) = (&mut *inner, 0);
            feeds.concerned(&by_key(batch), &mut |group, inside| {
                let news = news(batch, inside);
                bytes += news.iter().map(|(_, events)| events.weight()).sum::<usize>();
                for feed in group.values() {
                    feed.audience.store(group.len(), Ordering::Relaxed);
                    sleepers.0.extend(feed.push(&news, counters, laden));
                }
            });
            // Groups share the keys and values that they have got.
            inner.age(bytes.min(batch.iter().map(|published| published.events.weight()).sum()));
        }
        inner.report_to_early(&mut sleepers);
        sleepers.wake(inner.runtime.as_ref());
    }

    /// The state has been replaced by a snapshot: everybody reads history from where they are.
    pub fn replaced(&self, revision: i64) {
        self.past.forget();
        let mut sleepers = Sleepers::default();
        let mut inner = self.inner.lock();
        let before = inner.revision;
        (inner.revision, inner.lately) = (revision, Lately::behind(revision));
        if active(Mutation::WatchMissesSnapshot) {
            return;
        }
        for feed in inner.feeds.values() {
            let mut queue = feed.queue.lock();
            if queue.is_live() {
                let next = queue.next.max(before + 1);
                queue.fall_back(next, &inner.counters);
            }
            sleepers.0.extend(queue.sleeper.take());
        }
    }

    /// Ends every watch.
    pub fn close(&self) {
        let mut sleepers = Sleepers::default();
        let mut inner = self.inner.lock();
        inner.closed = true;
        for feed in inner.feeds.values() {
            let mut queue = feed.queue.lock();
            queue.closed = true;
            sleepers.0.extend(queue.sleeper.take());
        }
    }
}

/// An event among those that were applied together: the place of its revision, and its own place in that.
type Place = (usize, usize);

/// All events of a batch, in the order of their keys.
fn by_key(batch: &[Published]) -> Vec<(&[u8], Place)> {
    let mut keyed = Vec::with_capacity(batch.iter().map(|published| published.events.len()).sum());
    for (nth, published) in batch.iter().enumerate() {
        keyed.extend(published.events.iter().enumerate().filter_map(|(own, event)| Some((&event.kv.as_ref()?.key[..], (nth, own)))));
    }
    keyed.sort_unstable();
    keyed
}

/// Some events of a batch by their revisions, in the order in which they happened: shared where that is all of a revision.
fn news(batch: &[Published], some: &[(&[u8], Place)]) -> Vec<(i64, Events)> {
    let mut places: Vec<Place> = some.iter().map(|(_, place)| *place).collect();
    places.sort_unstable();
    let of_revision = |places: &[Place]| {
        let Published { revision, events } = batch.get(places.first()?.0)?;
        let part = || places.iter().filter_map(|(_, own)| events.get(*own).cloned()).collect();
        Some((*revision, if places.len() == events.len() { events.clone() } else { part() }))
    };
    places.chunk_by(|one, next| one.0 == next.0).filter_map(of_revision).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::task::Wake;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    fn changed(revision: i64, keys: &[&'static str]) -> Published {
        let event = |key: &&'static str| Event { kv: Some(KeyValue { key: (*key).into(), ..KeyValue::default() }), ..Event::default() };
        Published { revision, events: keys.iter().map(event).collect() }
    }

    /// Takes what is queued: revisions, and how many events each has.
    fn told(feed: &Feed) -> Vec<(i64, usize)> {
        let next = || match feed.step(Waker::noop()) {
            Step::Deliver(Item::Events(revision, events)) => Some((revision, events.len())),
            _ => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn of_what_was_applied_together_each_watch_is_told_its_part_in_order() {
        let hub = Hub::new(5, Arc::default());
        let watch = |key: &str, range_end: &str, start| hub.add(Keys::new(key.as_bytes(), range_end.as_bytes()), start);
        let (all, later, one) = (watch("a", "m", 0), watch("a", "m", 8), watch("k", "", 0));
        hub.publish(&[changed(6, &["k"]), changed(7, &["z"]), changed(8, &["b", "k", "z"]), changed(9, &["b"])]);
        assert_eq!(told(&all), [(6, 1), (8, 2), (9, 1)]);
        assert_eq!(told(&later), [(8, 2), (9, 1)]);
        assert_eq!(told(&one), [(6, 1), (8, 1)]);
        hub.publish(&[]);
        assert!(matches!(all.step(Waker::noop()), Step::Wait));
    }

    #[test]
    fn who_has_missed_nothing_of_late_need_not_read_history() {
        let hub = Hub::new(5, Arc::default());
        hub.publish(&[changed(6, &["k"]), changed(7, &["z"])]);
        let is_live = |key: &[u8], start| hub.caught_up_to(&hub.add(Keys::new(key, b""), start), start);
        assert_eq!([is_live(b"k", 6), is_live(b"k", 7), is_live(b"a", 5), is_live(b"a", 6)], [false, true, false, true]);
        hub.replaced(9);
        assert_eq!([is_live(b"a", 9), is_live(b"a", 10)], [false, true], "nothing is known of what a snapshot brings");
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn many_are_woken_by_their_runtime_or_without_it_when_it_has_ended() {
        let (hub, runtime) = (Hub::new(0, Arc::default()), tokio::runtime::Builder::new_current_thread().build().unwrap());
        let feeds: Vec<_> = runtime.block_on(async { (0..=FEW).map(|_| hub.add(Keys::new(b"k", b""), 0)).collect() });
        let wakes = Arc::new(Wakes::default());
        let sleep = || feeds.iter().for_each(|feed| assert!(matches!(feed.step(&wakes.clone().into()), Step::Wait)));
        let woken = || wakes.0.swap(0, Ordering::Relaxed);
        sleep();
        hub.publish(&[changed(1, &["k"])]);
        assert_eq!(woken(), 0);
        runtime.block_on(tokio::task::yield_now());
        assert_eq!(woken(), FEW + 1);

        drop(runtime);
        hub.publish(&[changed(2, &["k"])]);
        assert_eq!(woken(), 0, "who has something to take does not sleep");
        feeds.iter().for_each(|feed| assert_eq!(told(feed).len(), 2));
        sleep();
        hub.publish(&[changed(3, &["k"])]);
        assert_eq!(woken(), FEW + 1);
    }

    #[test]
    fn events_of_a_revision_keep_their_order_whatever_their_keys() {
        let hub = Hub::new(0, Arc::default());
        let feed = hub.add(Keys::new(b"a", b"m"), 0);
        hub.publish(&[changed(1, &["k", "z", "b", "c"])]);
        let Step::Deliver(Item::Events(_, events)) = feed.step(Waker::noop()) else { panic!("nothing was told") };
        assert_eq!(events.iter().filter_map(|event| event.kv.clone()).map(|kv| kv.key).collect::<Vec<_>>(), ["k", "b", "c"]);
    }

    #[test]
    fn whoever_has_no_room_for_all_that_was_applied_reads_the_rest_from_history() {
        let counters = Arc::new(Counters::default());
        let hub = Hub::new(0, counters.clone());
        let feed = hub.add(Keys::new(b"a", b"m"), 0);
        let batch: Vec<_> = (1..).take(QUEUE + 3).map(|revision| changed(revision, &["k"])).collect();
        hub.publish(&batch);
        assert_eq!(told(&feed).len(), QUEUE);
        let unread = batch[QUEUE].revision;
        assert!(matches!(feed.step(Waker::noop()), Step::CatchUp(next) if next == unread));
        assert_eq!(counters.slow_watchers.get(), 1, "it fell behind once");
    }

    #[test]
    fn who_falls_behind_after_a_quiet_time_reads_nothing_of_that() {
        let hub = Hub::new(0, Arc::default());
        let feed = hub.add(Keys::new(b"k", b""), 0);
        hub.publish(&Vec::from_iter((1..).take(QUEUE).map(|revision| changed(revision, &["k"]))));
        hub.publish(&[changed(5000, &["z"]), changed(5001, &["k"])]);
        assert_eq!(told(&feed).len(), QUEUE);
        assert!(matches!(feed.step(Waker::noop()), Step::CatchUp(5001)));
    }

    #[test]
    fn what_lies_in_queues_for_long_is_read_from_history_unless_it_is_little() {
        let counters = Arc::new(Counters::default());
        let hub = Hub::new(0, counters.clone());
        let [stalled, little, late, quick, sharing, _] =
            ["a", "b", "c", "d", "e", "e"].map(|key| hub.add(Keys::new(key.as_bytes(), b""), 0));
        let write = |revision, key: &'static str, bytes| {
            let kv = KeyValue { key: key.into(), value: vec![0; bytes].into(), ..KeyValue::default() };
            hub.publish(&[Published { revision, events: vec![Event { kv: Some(kv), ..Event::default() }].into() }]);
            told(&quick).len()
        };
        hub.request_progress([&stalled]);
        write(1, "b", 100);
        write(2, "a", LITTLE_BYTES);
        write(3, "e", LITTLE_BYTES);
        assert_eq!(write(4, "d", GENERATION_BYTES), 1);
        write(5, "c", LITTLE_BYTES);
        write(6, "unwatched", GENERATION_BYTES);
        assert_eq!(counters.slow_watchers.get(), 0);
        assert_eq!(write(7, "d", GENERATION_BYTES), 1);
        assert_eq!((told(&little), told(&sharing), counters.slow_watchers.get()), (vec![(1, 1)], vec![(3, 1)], 1));
        assert!(matches!(stalled.step(Waker::noop()), Step::CatchUp(2)));
        assert_eq!(write(8, "d", GENERATION_BYTES), 1);
        assert!(matches!(late.step(Waker::noop()), Step::CatchUp(5)));
        assert!(hub.caught_up_to(&stalled, 9) && matches!(stalled.pop(), Some(Item::Progress(8))), "what it was asked is not forgotten");
    }

    #[test]
    fn a_watch_of_a_time_to_come_hears_of_no_time_before_it_though_a_snapshot_came() {
        let hub = Hub::new(5, Arc::new(Counters::default()));
        let feed = hub.add(Keys::new(b"k", b""), 20);
        hub.replaced(8);
        assert!(matches!(feed.step(Waker::noop()), Step::CatchUp(20)));
        hub.request_progress([&feed]);
        assert!(hub.caught_up_to(&feed, 20));
        assert!(matches!(feed.step(Waker::noop()), Step::Wait), "revision 8 is before it begins");
        let quiet = |revision| Published { revision, events: Events::from(Vec::new()) };
        hub.publish(&[quiet(18)]);
        assert!(matches!(feed.step(Waker::noop()), Step::Wait));
        hub.publish(&[quiet(19)]);
        assert!(matches!(feed.step(Waker::noop()), Step::Deliver(Item::Progress(19))));
        assert!(matches!(feed.step(Waker::noop()), Step::Wait), "once");
        let gone = hub.add(Keys::new(b"k", b""), 99);
        hub.request_progress([&gone]);
        hub.remove(&gone);
        assert_eq!(Arc::strong_count(&gone), 1);
    }
}
