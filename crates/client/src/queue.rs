//! The work queue: a key is queued at most once, held by at most one worker, and retried with back-off.

mod holds;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};
use tricorn_net::Backoff;

use self::holds::Holds;
use crate::metrics::QueueMetrics;
use crate::{Clock, RequestError};

/// Delay after a key's first failure; it doubles with each one that follows.
const BACKOFF_FIRST: Duration = Duration::from_millis(10);
/// Longest delay between two tries of the same key.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Consecutive failures after which a key is reported as stuck: about a second of retries.
const FAILURES_BEFORE_REMINDER: u32 = 8;
/// The same for errors that a stale cache causes: about two minutes of retries.
const STALE_FAILURES_BEFORE_WARNING: u32 = 15;
/// Once the burst is used up, a queue retries one key per interval, however many keys are failing.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Retries that a queue makes before its rate limit applies.
const RETRY_BURST: u32 = 100;
/// Longest delay that is scheduled. Delays come from users' objects, and must not overflow an `Instant`.
const DELAY_MAX: Duration = Duration::from_hours(24 * 365);
/// While other keys wait too, one of this many keys is taken from the backlog, so that it cannot starve.
const BACKLOG_SHARE: u64 = 4;
/// How often the gauges of work in progress are refreshed while there is any.
const GAUGE_INTERVAL: Duration = Duration::from_millis(500);

/// What to do with a key that was reconciled without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Nothing until something changes.
    Done,
    /// Reconcile again after this time, or earlier if something changes.
    After(Duration),
}

impl Next {
    /// Reconcile again after the shortest of `delays`, if there is one.
    pub fn earliest(delays: impl IntoIterator<Item = Option<Duration>>) -> Self {
        delays.into_iter().flatten().min().map_or(Self::Done, Self::After)
    }
}

struct State<K> {
    /// Keys waiting for a worker, and since when.
    ready: VecDeque<(K, Instant)>,
    queued: HashSet<K>,
    /// Keys that give way to those in `ready`. An entry is void once its key has left `deferred`.
    backlog: VecDeque<(K, Instant)>,
    deferred: HashSet<K>,
    /// How many keys workers have taken.
    taken: u64,
    holds: Holds<K>,
    /// Keys held by a worker, and since when.
    working: HashMap<K, Instant>,
    /// Keys that were added while a worker held them.
    dirty: HashSet<K>,
    timers: BTreeMap<(Instant, u64), K>,
    timer_of: HashMap<K, (Instant, u64)>,
    failures: HashMap<K, u32>,
    sequence: u64,
    /// When the token bucket of retries is full again.
    bucket_full_at: Instant,
    metrics: QueueMetrics,
}

struct Inner<K> {
    name: &'static str,
    clock: Clock,
    state: Mutex<State<K>>,
    wake: Notify,
}

/// A queue of keys. It holds a key at most once, so it is bounded by the number of objects.
pub struct Queue<K> {
    inner: Arc<Inner<K>>,
}

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<K: Clone + Eq + Hash + Debug> Queue<K> {
    /// An empty queue; `name` labels its metrics and log lines.
    pub fn new(name: &'static str) -> Self {
        Self::with_clock(name, Clock::default())
    }

    /// An empty queue whose delays follow `clock`.
    pub fn with_clock(name: &'static str, clock: Clock) -> Self {
        let state = State {
            ready: VecDeque::new(),
            queued: HashSet::new(),
            backlog: VecDeque::new(),
            deferred: HashSet::new(),
            taken: 0,
            holds: Holds::new(),
            working: HashMap::new(),
            dirty: HashSet::new(),
            timers: BTreeMap::new(),
            timer_of: HashMap::new(),
            failures: HashMap::new(),
            sequence: 0,
            bucket_full_at: clock.instant(),
            metrics: QueueMetrics::of(name),
        };
        Self { inner: Arc::new(Inner { name, clock, state: Mutex::new(state), wake: Notify::new() }) }
    }

    /// Queues `key` now, or at the end of its [hold](Queue::hold).
    pub fn add(&self, key: K) {
        if self.inner.state.lock().add(key) {
            self.inner.wake.notify_one();
        }
    }

    /// Queues `key` now, even if it is [held](Queue::hold).
    pub fn add_urgent(&self, key: K) {
        self.inner.state.lock().holds.remove(&key);
        self.add(key);
    }

    /// Keeps `key` from being queued for `interval`. If it is added meanwhile, however often, it is queued once at the end.
    pub fn hold(&self, key: K, interval: Duration) {
        let end = self.inner.clock.instant() + interval.min(DELAY_MAX);
        self.inner.state.lock().holds.insert(key, end);
        self.inner.wake.notify_one();
    }

    /// How many keys are [held](Queue::hold).
    pub fn held(&self) -> usize {
        self.inner.state.lock().holds.len()
    }

    /// Makes the keys that wait now give way to those that are added later. Adding one of them again restores its priority.
    pub fn defer_waiting(&self) {
        let state = &mut *self.inner.state.lock();
        state.deferred.extend(std::mem::take(&mut state.queued));
        state.backlog.extend(std::mem::take(&mut state.ready));
    }

    /// Queues `key` after `delay`; the earliest of several delays wins.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let at = self.inner.clock.instant() + delay.min(DELAY_MAX);
        let mut state = self.inner.state.lock();
        if let Some(known) = state.timer_of.get(&key).copied() {
            if known.0 <= at {
                return;
            }
            state.timers.remove(&known);
        }
        state.sequence += 1;
        let slot = (at, state.sequence);
        state.timers.insert(slot, key.clone());
        state.timer_of.insert(key, slot);
        self.inner.wake.notify_one();
    }

    /// How many keys wait for a worker, delayed ones not counted.
    pub fn len(&self) -> usize {
        self.inner.state.lock().waiting()
    }

    /// Whether no key waits for a worker.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether no key is waiting for a worker or for the end of its hold, due, or being worked on.
    pub fn is_idle(&self) -> bool {
        let state = self.inner.state.lock();
        state.waiting() == 0
            && !state.holds.has_added()
            && state.working.is_empty()
            && state.next_timer().is_none_or(|at| at > self.inner.clock.instant())
    }

    /// The next key, which the caller holds until [`Queue::done`].
    pub async fn next(&self) -> K {
        loop {
            let next_timer = {
                let mut state = self.inner.state.lock();
                state.release_due(self.inner.clock.instant());
                if let Some(key) = state.take() {
                    return key;
                }
                state.next_timer().into_iter().chain(state.holds.next_end()).min()
            };
            match next_timer {
                Some(at) => tokio::select! {
                    () = self.inner.clock.sleep_until(at) => {}
                    () = self.inner.wake.notified() => {}
                },
                None => self.inner.wake.notified().await,
            }
        }
    }

    /// Releases a key; it is queued again at once if it was added meanwhile.
    pub fn done(&self, key: &K) {
        let mut state = self.inner.state.lock();
        if let Some(since) = state.working.remove(key) {
            state.metrics.work_duration.observe(since.elapsed().as_secs_f64());
        }
        state.refresh_gauges();
        if state.dirty.remove(key) && state.add(key.clone()) {
            self.inner.wake.notify_one();
        }
    }

    /// Resets the back-off of a key.
    pub fn forget(&self, key: &K) {
        self.inner.state.lock().failures.remove(key);
    }

    /// Counts a failure of `key` and queues it after its back-off, within the queue's rate limit. Returns its failures in a row.
    pub fn retry(&self, key: K) -> u32 {
        let rate_limit = self.inner.state.lock().take_retry_token(self.inner.clock.instant());
        self.retry_no_sooner(key, rate_limit)
    }

    fn retry_no_sooner(&self, key: K, least: Duration) -> u32 {
        let failures = {
            let mut state = self.inner.state.lock();
            state.metrics.retries.inc();
            let count = state.failures.entry(key.clone()).or_insert(0);
            *count = count.saturating_add(1);
            *count
        };
        self.add_after(key, Backoff::new(BACKOFF_FIRST, BACKOFF_MAX).delay(failures - 1).max(least));
        failures
    }
}

/// Whether a key's failure number `failures` deserves a warning.
fn should_warn(error: &RequestError, failures: u32) -> bool {
    if error.is_namespace_terminating() {
        false
    } else if error.is_conflict() || error.is_gone() || error.is_already_exists() {
        failures == STALE_FAILURES_BEFORE_WARNING
    } else {
        failures == 1 || failures == FAILURES_BEFORE_REMINDER
    }
}

impl<K: Clone + Eq + Hash> State<K> {
    /// Returns whether the key has become ready for a worker.
    fn add(&mut self, key: K) -> bool {
        if self.working.contains_key(&key) {
            self.dirty.insert(key);
            return false;
        }
        let Some(key) = self.holds.intercept(key).filter(|key| !self.queued.contains(key)) else { return false };
        if !self.deferred.remove(&key) {
            self.metrics.adds.inc();
            self.metrics.depth.inc();
        }
        self.queued.insert(key.clone());
        self.ready.push_back((key, Instant::now()));
        true
    }

    fn take(&mut self) -> Option<K> {
        let is_backlogs_turn = self.ready.is_empty() || (self.taken + 1).is_multiple_of(BACKLOG_SHARE);
        let (key, since) = is_backlogs_turn.then(|| self.pop_backlog()).flatten().or_else(|| self.ready.pop_front())?;
        self.taken += 1;
        self.metrics.depth.dec();
        self.metrics.queue_duration.observe(since.elapsed().as_secs_f64());
        self.queued.remove(&key);
        self.working.insert(key.clone(), Instant::now());
        Some(key)
    }

    fn pop_backlog(&mut self) -> Option<(K, Instant)> {
        let found = std::iter::from_fn(|| self.backlog.pop_front()).find(|(key, _)| self.deferred.remove(key));
        if self.deferred.is_empty() {
            // Frees the memory, which was sized for all objects.
            (self.backlog, self.deferred) = Default::default();
        }
        found
    }

    fn next_timer(&self) -> Option<Instant> {
        self.timers.keys().next().map(|(at, _)| *at)
    }

    fn release_due(&mut self, now: Instant) {
        while let Some(key) = self.holds.pop_due(now) {
            self.add(key);
        }
        while let Some(timer) = self.timers.first_entry().filter(|timer| timer.key().0 <= now) {
            let key = timer.remove();
            self.timer_of.remove(&key);
            self.add(key);
        }
    }

    /// Returns how long the rate limit delays one more retry. The debt is capped, so that the queue recovers soon after an outage.
    fn take_retry_token(&mut self, now: Instant) -> Duration {
        let burst_end = now + RETRY_INTERVAL * RETRY_BURST;
        self.bucket_full_at = (self.bucket_full_at.max(now) + RETRY_INTERVAL).min(burst_end + BACKOFF_MAX);
        self.bucket_full_at.saturating_duration_since(burst_end)
    }
}

impl<K> State<K> {
    fn waiting(&self) -> usize {
        self.ready.len() + self.deferred.len()
    }

    fn refresh_gauges(&self) {
        let ages = || self.working.values().map(Instant::elapsed);
        self.metrics.unfinished_work.set(ages().sum::<Duration>().as_secs_f64());
        self.metrics.longest_running.set(ages().max().unwrap_or_default().as_secs_f64());
    }
}

impl<K> Drop for State<K> {
    /// A server that has lost leadership must not keep reporting a backlog.
    fn drop(&mut self) {
        self.metrics.depth.dec_by(self.waiting().try_into().unwrap_or(0));
        self.working.clear();
        self.refresh_gauges();
    }
}

impl<K: Clone + Eq + Hash + Debug + Display + Send + Sync + 'static> Queue<K> {
    /// Runs `work` on up to `concurrency` keys at a time until `shutdown`, which drops the work in progress at its next await.
    /// A key whose work fails or panics is retried.
    pub async fn run<F, R>(self, concurrency: usize, shutdown: CancellationToken, work: F)
    where
        F: Fn(K) -> R,
        R: Future<Output = Result<Next, RequestError>> + Send + 'static,
    {
        let mut workers: JoinSet<Result<Next, RequestError>> = JoinSet::new();
        // Kept outside the tasks, since one that panics returns nothing.
        let mut keys: HashMap<Id, K> = HashMap::new();
        let mut gauges = tokio::time::interval(GAUGE_INTERVAL);
        gauges.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let free = workers.len() < concurrency;
            tokio::select! {
                () = shutdown.cancelled() => break,
                _ = gauges.tick(), if !workers.is_empty() => self.inner.state.lock().refresh_gauges(),
                Some(finished) = workers.join_next_with_id(), if !workers.is_empty() => match finished {
                    Ok((id, outcome)) => {
                        if let Some(key) = keys.remove(&id) {
                            self.finish(key, outcome);
                        }
                    }
                    Err(error) => {
                        if let Some(key) = keys.remove(&error.id()) {
                            let failures = self.retry(key.clone());
                            error!(queue = self.inner.name, %key, %error, failures, "reconcile panicked; retrying");
                            self.done(&key);
                        }
                    }
                },
                key = self.next(), if free => {
                    keys.insert(workers.spawn(work(key.clone())).id(), key);
                }
            }
        }
        workers.shutdown().await;
    }

    fn finish(&self, key: K, outcome: Result<Next, RequestError>) {
        match outcome {
            Ok(next) => {
                self.forget(&key);
                if let Next::After(delay) = next {
                    self.add_after(key.clone(), delay);
                }
            }
            Err(error) => {
                // A conflict only means that the cache was stale, so its retry is not rate-limited.
                let failures =
                    if error.is_conflict() { self.retry_no_sooner(key.clone(), Duration::ZERO) } else { self.retry(key.clone()) };
                if should_warn(&error, failures) {
                    warn!(queue = self.inner.name, %key, %error, failures, "reconcile failed; retrying");
                } else {
                    debug!(queue = self.inner.name, %key, %error, failures, "reconcile failed; retrying");
                }
            }
        }
        self.done(&key);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn expected_errors_are_no_warnings_unless_they_last() {
        let warnings = |status: serde_json::Value| {
            let source = kube::Error::Api(serde_json::from_value(status).unwrap());
            let error = RequestError { operation: "create", object: "x".into(), source };
            (1..100).filter(|failures| should_warn(&error, *failures)).collect::<Vec<_>>()
        };
        let terminating = serde_json::json!({"causes": [{"reason": "NamespaceTerminating"}]});
        assert_eq!(warnings(serde_json::json!({"code": 403, "reason": "Forbidden", "details": terminating})), [0; 0]);
        assert_eq!(warnings(serde_json::json!({"code": 409, "reason": "Conflict"})), [STALE_FAILURES_BEFORE_WARNING]);
        assert_eq!(warnings(serde_json::json!({"code": 404, "reason": "NotFound"})), [STALE_FAILURES_BEFORE_WARNING]);
        assert_eq!(warnings(serde_json::json!({"code": 403, "reason": "Forbidden"})), [1, FAILURES_BEFORE_REMINDER]);
    }

    #[tokio::test]
    async fn a_key_is_queued_once_and_worked_by_one() {
        let queue = Queue::new("test");
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.len(), 2);
        assert_eq!(queue.next().await, "a");
        queue.add("a");
        assert_eq!(queue.next().await, "b");
        assert_eq!(queue.len(), 0, "a worker holds a");
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
    }

    #[tokio::test(start_paused = true)]
    async fn additions_to_a_held_key_share_one_turn_unless_they_are_urgent() {
        let (queue, start, interval) = (Queue::new("test"), Instant::now(), Duration::from_millis(100));
        ["burst", "urgent", "quiet"].into_iter().for_each(|key| queue.hold(key, interval));
        ["burst", "burst", "urgent"].into_iter().for_each(|key| queue.add(key));
        assert!(queue.is_empty() && !queue.is_idle());
        queue.add_urgent("urgent");
        for (key, elapsed) in [("urgent", Duration::ZERO), ("burst", interval)] {
            assert_eq!((queue.next().await, start.elapsed()), (key, elapsed));
            queue.done(&key);
        }
        assert!(queue.is_idle() && queue.held() == 0);
    }

    #[tokio::test]
    async fn deferred_keys_give_way_but_do_not_starve() {
        let queue = Queue::new("test");
        (0..4).for_each(|key| queue.add(key));
        queue.defer_waiting();
        [2, 10, 11, 12].into_iter().for_each(|key| queue.add(key));
        for key in [2, 10, 11, 0, 12, 1, 3] {
            assert_eq!(queue.next().await, key);
        }
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn the_earliest_delay_wins() {
        let queue = Queue::new("test");
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(30));
        queue.add_after("a", Duration::from_millis(20));
        queue.add_after("a", Duration::from_secs(60));
        assert_eq!(queue.next().await, "a");
        assert!(start.elapsed() >= Duration::from_millis(20));
        assert!(start.elapsed() < Duration::from_secs(20));
    }

    #[tokio::test]
    async fn delays_follow_the_clock() {
        let clock = Clock::default();
        let queue = Queue::with_clock("test", clock.clone());
        queue.add_after("a", Duration::from_hours(1));
        queue.add_after("never", Duration::MAX);
        assert!(queue.is_idle());
        let (key, ()) = tokio::join!(biased; queue.next(), async { clock.advance(Duration::from_hours(1)) });
        assert_eq!((key, queue.is_idle()), ("a", false));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_beyond_the_burst_are_rate_limited() {
        let (queue, start) = (Queue::new("test"), Instant::now());
        for key in 0..RETRY_BURST + 20 {
            queue.retry(key);
        }
        for (keys, elapsed) in [(RETRY_BURST, BACKOFF_FIRST), (20, RETRY_INTERVAL * 20)] {
            for _ in 0..keys {
                queue.next().await;
            }
            assert_eq!(start.elapsed(), elapsed);
        }
    }

    #[tokio::test]
    async fn metrics_have_upstreams_names_and_a_dropped_queue_has_no_depth() {
        let assert_has = |series: &str, value: u32| {
            let (mut registry, mut text) = (prometheus_client::registry::Registry::default(), String::new());
            crate::register_metrics(&mut registry);
            prometheus_client::encoding::prometheus_text::encode(&mut text, &registry).unwrap();
            assert!(text.contains(&format!("workqueue_{series}{{name=\"measured\"}} {value}\n")), "{series} in {text}");
        };
        let queue = Queue::new("measured");
        ["a", "b", "a"].into_iter().for_each(|key| queue.add(key));
        let key = queue.next().await;
        queue.retry(key);
        queue.done(&key);
        assert_has("adds_total", 2);
        for series in ["depth", "retries_total", "queue_duration_seconds_count", "work_duration_seconds_count"] {
            assert_has(series, 1);
        }
        drop(queue);
        assert_has("depth", 0);
    }

    #[tokio::test]
    async fn failures_back_off_and_success_forgets() {
        let queue: Queue<String> = Queue::new("test");
        let calls = Arc::new(AtomicUsize::new(0));
        let shutdown = CancellationToken::new();
        queue.add("a".to_owned());
        let (seen, stop) = (calls.clone(), shutdown.clone());
        let start = Instant::now();
        queue
            .clone()
            .run(2, shutdown, move |_| {
                let (seen, stop) = (seen.clone(), stop.clone());
                async move {
                    if seen.fetch_add(1, Ordering::SeqCst) < 3 {
                        let source = kube::Error::LinesCodecMaxLineLengthExceeded;
                        return Err(RequestError { operation: "get", object: "x".into(), source });
                    }
                    stop.cancel();
                    Ok(Next::Done)
                }
            })
            .await;
        assert_eq!(calls.load(Ordering::SeqCst), 4);
        assert!(start.elapsed() >= Duration::from_millis(10 + 20 + 40));
    }

    #[tokio::test]
    async fn a_key_whose_worker_panics_is_worked_again() {
        let queue: Queue<String> = Queue::new("test");
        queue.add("a".to_owned());
        let (calls, shutdown) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
        let stop = shutdown.clone();
        let run = queue.run(1, shutdown, move |_| {
            let (calls, stop) = (calls.clone(), stop.clone());
            async move {
                assert!(calls.fetch_add(1, Ordering::SeqCst) > 0, "the first worker is lost");
                stop.cancel();
                Ok(Next::Done)
            }
        });
        tokio::time::timeout(Duration::from_secs(10), run).await.unwrap();
    }
}
