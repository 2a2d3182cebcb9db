//! Fans applied revisions out to the watchers whose keys they touch. Events are shared, not copied.
//!
//! Each watcher has a bounded queue. One that falls behind becomes unsynced and reads history until it has caught up, so it neither blocks
//! apply nor misses an event. The total memory is bounded too: old events are dropped from large queues.

use crate::metrics::{Counters, GaugeGuard};
use crate::runtime::mutation::{Mutation, active};
use crate::watch::catch_up::CatchUp;
use crate::watch::events::Events;
use crate::watch::interval_tree::{IntervalTree, Keys};
use crate::watch::recent_keys::RecentKeys;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use tokio::runtime::Handle;
use tricorn_mvcc::Span;

/// Queued revisions beyond which a watcher becomes unsynced.
const MAX_QUEUED_REVISIONS: usize = 512;
/// The same limit in bytes. A single revision may exceed it.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// After each generation of this many published bytes, queues that still hold events of the previous generation are emptied. Events are
/// shared, so summing the queues would not measure memory; this bounds it to two generations.
const GENERATION_BYTES: usize = 16 << 20;
/// A queue is not emptied if its share of its events is this small: each sharer would otherwise read its own copy from history.
const SMALL_QUEUE_BYTES: usize = 16 << 10;
/// The capacity that an idle watcher's queue keeps. There may be a million of them.
const IDLE_CAPACITY: usize = 8;
/// The most watchers that the apply thread wakes directly.
const MAX_DIRECT_WAKEUPS: usize = 2;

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
    /// Set while the watcher has history to read.
    unsynced: Option<GaugeGuard>,
    /// The first revision that is neither queued nor delivered.
    next: i64,
    progress_wanted: bool,
    closed: bool,
    /// It is listed in `Inner::large_queues`.
    is_large: bool,
    /// The waker of the idle watcher.
    waker: Option<Waker>,
}

/// The hub's side of one watcher.
pub(crate) struct Feed {
    id: u64,
    keys: Keys,
    queue: Mutex<Queue>,
    /// How many watchers got the latest events.
    fan_out: AtomicUsize,
}

/// What a watcher should do next.
pub(crate) enum NextAction {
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
    /// Whether everything from `next` on will be queued.
    fn is_synced(&self) -> bool {
        self.unsynced.is_none()
    }

    /// Makes the watcher unsynced: it must read history from `next` on.
    fn unsync(&mut self, next: i64, counters: &Counters) {
        (self.next, self.unsynced) = (next, Some(counters.unsynced_watchers.guard()));
    }

    /// Whether further events must be read from history.
    fn is_full(&self) -> bool {
        self.items.len() >= MAX_QUEUED_REVISIONS || self.bytes >= MAX_QUEUED_BYTES
    }

    fn exceeds_share(&self, fan_out: usize) -> bool {
        self.bytes > SMALL_QUEUE_BYTES.saturating_mul(fan_out)
    }

    /// Empties the queue and makes the watcher unsynced, if its first event is no later than revision `old`.
    fn drop_if_as_old(&mut self, old: i64, counters: &Counters) {
        let first = self.items.iter().find_map(|item| if let Item::Events(revision, _) = item { Some(*revision) } else { None });
        let Some(first) = first.filter(|first| *first <= old) else { return };
        counters.slow_watchers.add(self.is_synced().into());
        self.progress_wanted |= std::mem::take(&mut self.items).iter().any(|item| matches!(item, Item::Progress(_)));
        self.bytes = 0;
        self.unsync(first, counters);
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

    /// What the watcher should do next. After [`NextAction::Wait`], `waker` is woken once.
    pub fn next_action(&self, waker: &Waker) -> NextAction {
        let mut queue = self.queue.lock();
        if let Some(item) = queue.pop() {
            return NextAction::Deliver(item);
        }
        if queue.closed {
            return NextAction::Closed;
        }
        if !queue.is_synced() {
            return NextAction::CatchUp(queue.next);
        }
        if queue.items.capacity() > IDLE_CAPACITY {
            queue.items.shrink_to_fit();
        }
        queue.waker = Some(waker.clone());
        NextAction::Wait
    }

    /// How many watchers got the latest events that this one got.
    pub fn fan_out(&self) -> usize {
        self.fan_out.load(Ordering::Relaxed)
    }

    /// Queues the revisions of one apply batch under one lock. Returns the waker if the watcher is idle.
    fn push(self: &Arc<Self>, revisions_of: &[(i64, Events)], counters: &Counters, large_queues: &mut Vec<Weak<Self>>) -> Option<Waker> {
        let mut queue = self.queue.lock();
        for (revision, events) in revisions_of {
            if !queue.is_synced() || *revision < queue.next {
                continue;
            }
            if queue.is_full() {
                // Resume from here, not from `next`: the quiet revisions in between may be compacted.
                queue.unsync(*revision, counters);
                counters.slow_watchers.add(1);
            } else {
                queue.bytes += events.weight();
                queue.items.push_back(Item::Events(*revision, events.clone()));
                queue.next = revision + 1;
            }
        }
        if queue.exceeds_share(self.fan_out()) && !std::mem::replace(&mut queue.is_large, true) {
            large_queues.push(Arc::downgrade(self));
        }
        if queue.items.is_empty() { None } else { queue.waker.take() }
    }
}

/// Wakes its watchers when dropped.
#[derive(Default)]
struct Wakers(Vec<Waker>);

impl Wakers {
    /// Wakes many watchers from their own runtime. From another thread each wakeup would be a system call, and the first watcher would send
    /// its event before the next one on the same connection is awake.
    fn wake(self, runtime: Option<&Handle>) {
        if let Some(runtime) = runtime.filter(|_| self.0.len() > MAX_DIRECT_WAKEUPS && Handle::try_current().is_err()) {
            runtime.spawn(async move { drop(self) });
        }
    }
}

impl Drop for Wakers {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Waker::wake);
    }
}

#[derive(Default)]
struct Inner {
    revision: i64,
    next_id: u64,
    closed: bool,
    feeds: IntervalTree<Arc<Feed>>,
    recent_keys: RecentKeys,
    /// Watchers that start in the future and have requested progress, which they get only once they start. By start revision and id.
    future_watchers: BTreeMap<(i64, u64), Arc<Feed>>,
    /// The revision at which the current generation started, and its bytes so far: see [`GENERATION_BYTES`].
    generation: (i64, usize),
    /// The queues that have exceeded their share during this generation.
    large_queues: Vec<Weak<Feed>>,
    /// The runtime of the newest watcher.
    runtime: Option<Handle>,
    counters: Arc<Counters>,
}

impl Inner {
    /// Queues a progress notification after all earlier events, and returns true. For a watcher that is unsynced or starts in the future,
    /// it only records the request.
    fn report_progress(&mut self, feed: &Arc<Feed>, queue: &mut Queue) -> bool {
        if queue.is_synced() && queue.is_full() {
            // Deferred requests are served on resync, so unsync it. It has missed nothing up to here.
            queue.unsync(queue.next.max(self.revision + 1), &self.counters);
        }
        let future_watchers = queue.is_synced() && queue.next > self.revision + 1;
        if future_watchers {
            self.future_watchers.insert((queue.next, feed.id), feed.clone());
        }
        let now = queue.is_synced() && !future_watchers;
        queue.progress_wanted = !now;
        if now {
            queue.items.push_back(Item::Progress(self.revision));
        }
        now
    }

    /// Sends progress to the future watchers whose start has been reached.
    fn report_to_future_watchers(&mut self, wakers: &mut Wakers) {
        while let Some(due) = self.future_watchers.first_entry().filter(|first| first.key().0 <= self.revision + 1) {
            let feed = due.remove();
            let mut queue = feed.queue.lock();
            if std::mem::take(&mut queue.progress_wanted) && self.report_progress(&feed, &mut queue) {
                wakers.0.extend(queue.waker.take());
            }
        }
    }

    /// Accounts for published bytes, and starts a new generation when due.
    fn age(&mut self, bytes: usize) {
        self.generation.1 += bytes;
        if self.generation.1 >= GENERATION_BYTES {
            let (old, _) = std::mem::replace(&mut self.generation, (self.revision, 0));
            self.large_queues.retain(|feed| {
                let Some(feed) = feed.upgrade() else { return false };
                let mut queue = feed.queue.lock();
                if queue.exceeds_share(feed.fan_out()) {
                    queue.drop_if_as_old(old, &self.counters);
                }
                queue.is_large = queue.exceeds_share(feed.fan_out());
                queue.is_large
            });
        }
    }
}

/// All watchers of one member.
pub(crate) struct Hub {
    inner: Mutex<Inner>,
    pub catch_up: CatchUp,
    /// The number of watchers that want previous values. While it is zero, apply does not read the large values that it replaces.
    pub recalling: AtomicUsize,
}

impl Hub {
    pub fn new(revision: i64, counters: Arc<Counters>) -> Self {
        let inner = Mutex::new(Inner { revision, recent_keys: RecentKeys::behind(revision), counters, ..Inner::default() });
        Self { inner, catch_up: CatchUp::default(), recalling: AtomicUsize::new(0) }
    }

    /// Registers a watcher that starts at revision `start`; 0 for the next revision.
    pub fn add(&self, keys: Keys, start: i64) -> Arc<Feed> {
        let mut inner = self.inner.lock();
        inner.next_id += 1;
        inner.runtime = Handle::try_current().ok();
        let next = if start > 0 { start } else { inner.revision + 1 };
        let unsynced = (next <= inner.revision).then(|| inner.counters.unsynced_watchers.guard());
        let queue = Queue { unsynced, next, closed: inner.closed, ..Queue::default() };
        let feed = Arc::new(Feed { id: inner.next_id, keys: keys.clone(), queue: Mutex::new(queue), fan_out: AtomicUsize::new(1) });
        inner.feeds.add(keys, feed.id, feed.clone());
        feed
    }

    pub fn remove(&self, feed: &Feed) {
        let mut inner = self.inner.lock();
        // One whose start has been reached may stay listed under an earlier revision until the next publish.
        inner.future_watchers.remove(&(feed.queue.lock().next, feed.id));
        inner.feeds.remove(&feed.keys, feed.id);
    }

    /// Records that a feed has read history up to `next`, exclusive. Returns true and resyncs it if its keys have not changed since.
    pub fn caught_up_to(&self, feed: &Arc<Feed>, next: i64) -> bool {
        let mut inner = self.inner.lock();
        let mut queue = feed.queue.lock();
        queue.next = queue.next.max(next);
        if !inner.recent_keys.is_unchanged(feed.span(), queue.next) {
            return false;
        }
        (queue.next, queue.unsynced) = (queue.next.max(inner.revision + 1), None);
        if std::mem::take(&mut queue.progress_wanted) {
            inner.report_progress(feed, &mut queue);
        }
        true
    }

    /// Queues a progress notification for each feed. Returns whether all got one at once, and so for the same revision.
    pub fn request_progress<'a>(&self, feeds: impl IntoIterator<Item = &'a Arc<Feed>>) -> bool {
        let mut wakers = Wakers::default();
        let mut inner = self.inner.lock();
        let mut are_queued = true;
        for feed in feeds {
            let mut queue = feed.queue.lock();
            are_queued &= inner.report_progress(feed, &mut queue);
            wakers.0.extend(queue.waker.take());
        }
        are_queued
    }

    pub fn watchers(&self) -> usize {
        self.inner.lock().feeds.len()
    }

    /// Publishes applied revisions, in order.
    pub fn publish(&self, batch: &[Published]) {
        let Some(last) = batch.last() else { return };
        let mut inner = self.inner.lock();
        inner.revision = last.revision;
        batch.iter().for_each(|published| inner.recent_keys.note(published));
        let mut wakers = Wakers::default();
        if !inner.feeds.is_empty() {
            let (Inner { feeds, large_queues, counters, .. }, mut bytes) = (&mut *inner, 0);
            feeds.for_each_match(&by_key(batch), &mut |group, inside| {
                let revisions_of = revisions_of(batch, inside);
                bytes += revisions_of.iter().map(|(_, events)| events.weight()).sum::<usize>();
                for feed in group.values() {
                    feed.fan_out.store(group.len(), Ordering::Relaxed);
                    wakers.0.extend(feed.push(&revisions_of, counters, large_queues));
                }
            });
            // Groups share keys and values, so count no more than the batch holds.
            inner.age(bytes.min(batch.iter().map(|published| published.events.weight()).sum()));
        }
        inner.report_to_future_watchers(&mut wakers);
        wakers.wake(inner.runtime.as_ref());
    }

    /// A snapshot has replaced the state: every watcher must read history from where it is.
    pub fn replaced(&self, revision: i64) {
        self.catch_up.forget();
        let mut wakers = Wakers::default();
        let mut inner = self.inner.lock();
        let before = inner.revision;
        (inner.revision, inner.recent_keys) = (revision, RecentKeys::behind(revision));
        if active(Mutation::WatchMissesSnapshot) {
            return;
        }
        for feed in inner.feeds.values() {
            let mut queue = feed.queue.lock();
            if queue.is_synced() {
                let next = queue.next.max(before + 1);
                queue.unsync(next, &inner.counters);
            }
            wakers.0.extend(queue.waker.take());
        }
    }

    /// Ends every watch.
    pub fn close(&self) {
        let mut wakers = Wakers::default();
        let mut inner = self.inner.lock();
        inner.closed = true;
        for feed in inner.feeds.values() {
            let mut queue = feed.queue.lock();
            queue.closed = true;
            wakers.0.extend(queue.waker.take());
        }
    }
}

/// An event's position in a batch: the index of its revision, and its index within that.
type EventIndex = (usize, usize);

/// All events of a batch, in the order of their keys.
fn by_key(batch: &[Published]) -> Vec<(&[u8], EventIndex)> {
    let mut keyed = Vec::with_capacity(batch.iter().map(|published| published.events.len()).sum());
    for (nth, published) in batch.iter().enumerate() {
        keyed.extend(published.events.iter().enumerate().filter_map(|(own, event)| Some((&event.kv.as_ref()?.key[..], (nth, own)))));
    }
    keyed.sort_unstable();
    keyed
}

/// Groups some events of a batch by revision, in their original order. A whole revision is shared instead of copied.
fn revisions_of(batch: &[Published], some: &[(&[u8], EventIndex)]) -> Vec<(i64, Events)> {
    let mut indices: Vec<EventIndex> = some.iter().map(|(_, index)| *index).collect();
    indices.sort_unstable();
    let of_revision = |indices: &[EventIndex]| {
        let Published { revision, events } = batch.get(indices.first()?.0)?;
        let part = || indices.iter().filter_map(|(_, own)| events.get(*own).cloned()).collect();
        Some((*revision, if indices.len() == events.len() { events.clone() } else { part() }))
    };
    indices.chunk_by(|one, next| one.0 == next.0).filter_map(of_revision).collect()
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

    /// Drains the queue: each revision with its number of events.
    fn drain(feed: &Feed) -> Vec<(i64, usize)> {
        let next = || match feed.next_action(Waker::noop()) {
            NextAction::Deliver(Item::Events(revision, events)) => Some((revision, events.len())),
            _ => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn each_watcher_gets_its_part_of_a_batch_in_order() {
        let hub = Hub::new(5, Arc::default());
        let watch = |key: &str, range_end: &str, start| hub.add(Keys::new(key.as_bytes(), range_end.as_bytes()), start);
        let (all, later, one) = (watch("a", "m", 0), watch("a", "m", 8), watch("k", "", 0));
        hub.publish(&[changed(6, &["k"]), changed(7, &["z"]), changed(8, &["b", "k", "z"]), changed(9, &["b"])]);
        assert_eq!(drain(&all), [(6, 1), (8, 2), (9, 1)]);
        assert_eq!(drain(&later), [(8, 2), (9, 1)]);
        assert_eq!(drain(&one), [(6, 1), (8, 1)]);
        hub.publish(&[]);
        assert!(matches!(all.next_action(Waker::noop()), NextAction::Wait));
    }

    #[test]
    fn a_watcher_whose_keys_are_unchanged_resyncs_without_reading_history() {
        let hub = Hub::new(5, Arc::default());
        hub.publish(&[changed(6, &["k"]), changed(7, &["z"])]);
        let is_synced = |key: &[u8], start| hub.caught_up_to(&hub.add(Keys::new(key, b""), start), start);
        assert_eq!([is_synced(b"k", 6), is_synced(b"k", 7), is_synced(b"a", 5), is_synced(b"a", 6)], [false, true, false, true]);
        hub.replaced(9);
        assert_eq!([is_synced(b"a", 9), is_synced(b"a", 10)], [false, true], "nothing is known of what a snapshot brings");
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn many_watchers_are_woken_through_their_runtime_or_directly_once_it_is_gone() {
        let (hub, runtime) = (Hub::new(0, Arc::default()), tokio::runtime::Builder::new_current_thread().build().unwrap());
        let feeds: Vec<_> = runtime.block_on(async { (0..=MAX_DIRECT_WAKEUPS).map(|_| hub.add(Keys::new(b"k", b""), 0)).collect() });
        let wakes = Arc::new(Wakes::default());
        let sleep = || feeds.iter().for_each(|feed| assert!(matches!(feed.next_action(&wakes.clone().into()), NextAction::Wait)));
        let woken = || wakes.0.swap(0, Ordering::Relaxed);
        sleep();
        hub.publish(&[changed(1, &["k"])]);
        assert_eq!(woken(), 0);
        runtime.block_on(tokio::task::yield_now());
        assert_eq!(woken(), MAX_DIRECT_WAKEUPS + 1);

        drop(runtime);
        hub.publish(&[changed(2, &["k"])]);
        assert_eq!(woken(), 0, "who has something to take does not sleep");
        feeds.iter().for_each(|feed| assert_eq!(drain(feed).len(), 2));
        sleep();
        hub.publish(&[changed(3, &["k"])]);
        assert_eq!(woken(), MAX_DIRECT_WAKEUPS + 1);
    }

    #[test]
    fn events_of_a_revision_keep_their_order_whatever_their_keys() {
        let hub = Hub::new(0, Arc::default());
        let feed = hub.add(Keys::new(b"a", b"m"), 0);
        hub.publish(&[changed(1, &["k", "z", "b", "c"])]);
        let NextAction::Deliver(Item::Events(_, events)) = feed.next_action(Waker::noop()) else { panic!("no events were queued") };
        assert_eq!(events.iter().filter_map(|event| event.kv.clone()).map(|kv| kv.key).collect::<Vec<_>>(), ["k", "b", "c"]);
    }

    #[test]
    fn a_full_queue_makes_the_watcher_read_the_rest_from_history() {
        let counters = Arc::new(Counters::default());
        let hub = Hub::new(0, counters.clone());
        let feed = hub.add(Keys::new(b"a", b"m"), 0);
        let batch: Vec<_> = (1..).take(MAX_QUEUED_REVISIONS + 3).map(|revision| changed(revision, &["k"])).collect();
        hub.publish(&batch);
        assert_eq!(drain(&feed).len(), MAX_QUEUED_REVISIONS);
        let unread = batch[MAX_QUEUED_REVISIONS].revision;
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::CatchUp(next) if next == unread));
        assert_eq!(counters.slow_watchers.get(), 1, "it fell behind once");
    }

    #[test]
    fn catch_up_starts_at_the_first_missed_event() {
        let hub = Hub::new(0, Arc::default());
        let feed = hub.add(Keys::new(b"k", b""), 0);
        hub.publish(&Vec::from_iter((1..).take(MAX_QUEUED_REVISIONS).map(|revision| changed(revision, &["k"]))));
        hub.publish(&[changed(5000, &["z"]), changed(5001, &["k"])]);
        assert_eq!(drain(&feed).len(), MAX_QUEUED_REVISIONS);
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::CatchUp(5001)));
    }

    #[test]
    fn old_events_are_dropped_from_large_queues_only() {
        let counters = Arc::new(Counters::default());
        let hub = Hub::new(0, counters.clone());
        let [stalled, little, late, quick, sharing, _] =
            ["a", "b", "c", "d", "e", "e"].map(|key| hub.add(Keys::new(key.as_bytes(), b""), 0));
        let write = |revision, key: &'static str, bytes| {
            let kv = KeyValue { key: key.into(), value: vec![0; bytes].into(), ..KeyValue::default() };
            hub.publish(&[Published { revision, events: vec![Event { kv: Some(kv), ..Event::default() }].into() }]);
            drain(&quick).len()
        };
        hub.request_progress([&stalled]);
        write(1, "b", 100);
        write(2, "a", SMALL_QUEUE_BYTES);
        write(3, "e", SMALL_QUEUE_BYTES);
        assert_eq!(write(4, "d", GENERATION_BYTES), 1);
        write(5, "c", SMALL_QUEUE_BYTES);
        write(6, "unwatched", GENERATION_BYTES);
        assert_eq!(counters.slow_watchers.get(), 0);
        assert_eq!(write(7, "d", GENERATION_BYTES), 1);
        assert_eq!((drain(&little), drain(&sharing), counters.slow_watchers.get()), (vec![(1, 1)], vec![(3, 1)], 1));
        assert!(matches!(stalled.next_action(Waker::noop()), NextAction::CatchUp(2)));
        assert_eq!(write(8, "d", GENERATION_BYTES), 1);
        assert!(matches!(late.next_action(Waker::noop()), NextAction::CatchUp(5)));
        assert!(hub.caught_up_to(&stalled, 9) && matches!(stalled.pop(), Some(Item::Progress(8))), "what it was asked is not forgotten");
    }

    #[test]
    fn a_future_watcher_gets_no_progress_before_its_start_even_after_a_snapshot() {
        let hub = Hub::new(5, Arc::new(Counters::default()));
        let feed = hub.add(Keys::new(b"k", b""), 20);
        hub.replaced(8);
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::CatchUp(20)));
        hub.request_progress([&feed]);
        assert!(hub.caught_up_to(&feed, 20));
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::Wait), "revision 8 is before it begins");
        let quiet = |revision| Published { revision, events: Events::from(Vec::new()) };
        hub.publish(&[quiet(18)]);
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::Wait));
        hub.publish(&[quiet(19)]);
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::Deliver(Item::Progress(19))));
        assert!(matches!(feed.next_action(Waker::noop()), NextAction::Wait), "once");
        let gone = hub.add(Keys::new(b"k", b""), 99);
        hub.request_progress([&gone]);
        hub.remove(&gone);
        assert_eq!(Arc::strong_count(&gone), 1);
    }
}
