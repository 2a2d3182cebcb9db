//! The pods that wait for a node. Time is an argument, so that tests can step it.

mod event_series;
mod nominator;
mod rejections;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::HashMap;
use tricorn_client::Key;

use self::event_series::EventSeries;
pub(crate) use self::nominator::Nominator;
use self::rejections::Rejections;
use crate::cache::PodInfo;
use crate::config::Config;
use crate::framework::{ClusterEvent, EXTENDER, PodChange, QueueingHint, Stage};
use crate::plugins::PLUGINS;

/// An unschedulable pod is tried again after this time even if no event requeues it.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_mins(5);
/// How often one pod may skip its back-off. The limit keeps a stream of events from starving the other pods.
const MAX_SKIPPED_BACKOFFS: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A PreEnqueue plugin holds it back.
    Gated,
    Active,
    /// It is being scheduled or bound, or its failure is being written. The hint is the strongest that has arrived since.
    InFlight(QueueingHint),
    Backoff {
        until: Instant,
    },
    Unschedulable {
        since: Instant,
    },
}

impl State {
    /// When the pod becomes active without any event.
    fn timer(self) -> Option<Instant> {
        match self {
            Self::Backoff { until } => Some(until),
            Self::Unschedulable { since } => Some(since + MAX_UNSCHEDULABLE_DURATION),
            Self::Gated | Self::Active | Self::InFlight(_) => None,
        }
    }
}

/// One attempt to schedule a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// Counted from 1.
    pub(crate) number: u32,
    pub(crate) started: Instant,
    /// When the pod's first attempt started.
    pub(crate) first_started: Instant,
}

/// How many pods are in each state. Those in flight are in none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) active: usize,
    pub(crate) backoff: usize,
    pub(crate) unschedulable: usize,
    pub(crate) gated: usize,
}

impl Pending {
    fn count_of(&mut self, state: State) -> Option<&mut usize> {
        match state {
            State::Gated => Some(&mut self.gated),
            State::Active => Some(&mut self.active),
            State::Backoff { .. } => Some(&mut self.backoff),
            State::Unschedulable { .. } => Some(&mut self.unschedulable),
            State::InFlight(_) => None,
        }
    }
}

/// The highest priority first, then the order of arrival. A pod arrives again after each attempt, so that it cannot starve later ones.
type Rank = (Reverse<i32>, u64);

struct Entry {
    pod: Arc<PodInfo>,
    state: State,
    rank: Rank,
    /// Whether its cycles may have to wait for an extender.
    is_extended: bool,
    /// Whether its last attempt ended with an error, as opposed to a rejection.
    has_failed: bool,
    last_attempt: Option<Attempt>,
    skipped_backoffs: u32,
    events: Option<EventSeries>,
}

impl Entry {
    fn backoff(&self, config: &Config) -> Duration {
        let failures = self.last_attempt.map_or(0, |attempt| attempt.number).saturating_sub(self.skipped_backoffs);
        config.backoff.delay(failures.saturating_sub(1))
    }
}

/// Holds each pod once, from its creation until the watch shows it bound or deleted.
#[derive(Default)]
pub(crate) struct Queue {
    config: Arc<Config>,
    entries: HashMap<Key, Entry>,
    /// The active pods, indexed by [`Entry::is_extended`].
    active: [BTreeMap<Rank, Key>; 2],
    /// The pods in back-off that [`Queue::end_one_backoff`] may activate.
    skippable: BTreeMap<Rank, Key>,
    timers: BTreeSet<(Instant, Key)>,
    rejected: Rejections,
    arrivals: u64,
    pending: Pending,
}

impl Queue {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self { config, ..Self::default() }
    }

    /// The latest version of a pod.
    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<PodInfo>> {
        self.entries.get(key).map(|entry| &entry.pod)
    }

    /// Adds a pod, or updates it. A change of its spec, its labels or the names of its generated claims makes it active.
    pub(crate) fn upsert(&mut self, pod: Arc<PodInfo>) {
        let key = pod.key.clone();
        let Some(entry) = self.entries.get_mut(&key) else {
            self.arrivals += 1;
            let rank = (Reverse(pod.priority), self.arrivals);
            let is_extended = self.config.extenders.checks_nodes(&pod) || self.config.extenders.checks_victims(&pod);
            let entry = Entry {
                pod,
                state: State::Gated,
                rank,
                is_extended,
                has_failed: false,
                last_attempt: None,
                skipped_backoffs: 0,
                events: None,
            };
            self.entries.insert(key.clone(), entry);
            self.pending.gated += 1;
            return self.activate(&key);
        };
        let [old_claims, new_claims] = [&entry.pod, &pod].map(|pod| pod.pod.status.as_ref()?.resource_claim_statuses.as_ref());
        let changed = entry.pod.pod.spec != pod.pod.spec || entry.pod.labels() != pod.labels() || old_claims != new_claims;
        self.rejected.update(&pod);
        entry.pod = pod;
        match entry.state {
            State::Gated | State::Unschedulable { .. } if changed => self.activate(&key),
            State::InFlight(hint) if changed => entry.state = State::InFlight(hint.max(QueueingHint::AfterBackoff)),
            _ => {}
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        self.set_state(key, State::Gated);
        self.pending.gated -= usize::from(self.entries.remove(key).is_some());
    }

    /// Takes the next pod to schedule. It stays in flight until [`Queue::done`] or [`Queue::remove`].
    pub(crate) fn pop(&mut self, extenders_are_free: bool, now: Instant) -> Option<Arc<PodInfo>> {
        while let Some((_, key)) = self.timers.first().filter(|(at, _)| *at <= now).cloned() {
            self.activate(&key);
        }
        let usable = self.active.iter_mut().take(if extenders_are_free { 2 } else { 1 });
        let key = usable.filter_map(BTreeMap::first_entry).min_by_key(|first| *first.key())?.remove();
        let entry = self.entries.get_mut(&key)?;
        entry.state = State::InFlight(QueueingHint::Skip);
        self.pending.active -= 1;
        let (before, first_started) = entry.last_attempt.map_or((0, now), |last| (last.number, last.first_started));
        entry.last_attempt = Some(Attempt { number: before.saturating_add(1), started: now, first_started });
        Some(entry.pod.clone())
    }

    /// For a scheduler with nothing to do: activates a pod that was rejected and that an event may have helped. Returns whether there was one.
    /// The back-off after an error is never cut short, since it protects the API server or an extender.
    pub(crate) fn end_one_backoff(&mut self) -> bool {
        let Some((_, key)) = self.skippable.pop_first() else { return false };
        self.entries.entry(key.clone()).and_modify(|entry| entry.skipped_backoffs += 1);
        self.activate(&key);
        true
    }

    pub(crate) fn last_attempt(&self, key: &Key) -> Option<Attempt> {
        self.entries.get(key)?.last_attempt
    }

    pub(crate) fn pending(&self) -> Pending {
        self.pending
    }

    /// When a pod becomes active if no event comes first.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Records which plugins rejected a pod in flight. Their events count from now on.
    pub(crate) fn reject(&mut self, key: &Key, plugins: &BTreeSet<&'static str>) {
        if let Some(entry) = self.entries.get(key) {
            self.rejected.insert(&entry.pod, plugins);
        }
    }

    /// Counts a rejection with this message, and returns how many of them are to be written as an event now.
    pub(crate) fn events_to_write(&mut self, key: &Key, message: &str, now: Instant) -> u32 {
        let Some(entry) = self.entries.get_mut(key) else { return 0 };
        EventSeries::record(&mut entry.events, message, entry.pod.is_unschedulable_with(message), now)
    }

    /// Ends a failed attempt. The pod is requeued by `hint` or by an event that arrived in the meantime, or else waits for one.
    pub(crate) fn done(&mut self, pod: &PodInfo, hint: QueueingHint, now: Instant) {
        let Some(State::InFlight(arrived)) = self.entries.get(&pod.key).filter(|entry| entry.pod.is_same_pod(pod)).map(|entry| entry.state)
        else {
            return;
        };
        self.arrivals += 1;
        self.entries
            .entry(pod.key.clone())
            .and_modify(|entry| (entry.rank.1, entry.has_failed) = (self.arrivals, hint != QueueingHint::Skip));
        self.set_state(&pod.key, State::Unschedulable { since: now });
        self.requeue(&pod.key, hint.max(arrived), now);
    }

    /// Requeues the pods that the event may help.
    pub(crate) fn on_event(&mut self, event: &ClusterEvent, now: Instant) {
        let mut hints: Vec<(Key, QueueingHint)> = Vec::new();
        if *event == ClusterEvent::NodeAdded {
            let waiting = self.entries.iter().filter(|(_, entry)| matches!(entry.state, State::Unschedulable { .. } | State::InFlight(_)));
            hints.extend(waiting.map(|(key, _)| (key.clone(), QueueingHint::AfterBackoff)));
        }
        // What an extender depends on is not known.
        hints.extend(self.rejected.take_helped(|plugin, _| plugin == EXTENDER).into_iter().map(|key| (key, QueueingHint::AfterBackoff)));
        let claim = if let ClusterEvent::Claim(claim) = event { Some(claim) } else { None };
        for plugin in PLUGINS.iter().map(|known| &known.plugin).filter(|plugin| plugin.requeues_on(event)) {
            let entries = self.rejected.by(plugin.name(), claim).into_iter().filter_map(|key| self.entries.get(key));
            for entry in entries {
                match (plugin.queueing_hint(event, &entry.pod), entry.state) {
                    (QueueingHint::Skip, _) | (QueueingHint::AfterBackoff, State::Backoff { .. }) => {}
                    (hint, _) => hints.push((entry.pod.key.clone(), hint)),
                }
            }
        }
        hints.into_iter().for_each(|(key, hint)| self.requeue(&key, hint, now));
    }

    /// Requeues the pods that the change of another pod may help.
    pub(crate) fn on_pod_change(&mut self, change: &PodChange, now: Instant) {
        let helped = self.rejected.take_helped(|name, template| {
            // The queue does not know which profile's arguments apply, so it asks them all.
            let stages = self.config.profiles.iter().flat_map(|profile| profile.plugins(Stage::Filter));
            name == EXTENDER || stages.filter(|plugin| plugin.name() == name).any(|plugin| plugin.requeues_on_pod(change, template))
        });
        helped.iter().for_each(|key| self.requeue(key, QueueingHint::AfterBackoff, now));
    }

    pub(crate) fn requeue(&mut self, key: &Key, hint: QueueingHint, now: Instant) {
        let Some(entry) = self.entries.get_mut(key).filter(|_| hint != QueueingHint::Skip) else { return };
        let until = match entry.state {
            State::Gated | State::Active => return,
            State::InFlight(arrived) => {
                entry.state = State::InFlight(arrived.max(hint));
                return;
            }
            State::Backoff { until } => until,
            State::Unschedulable { since } => since + entry.backoff(&self.config),
        };
        if until <= now {
            self.activate(key);
        } else if hint == QueueingHint::Immediately && entry.skipped_backoffs < MAX_SKIPPED_BACKOFFS {
            entry.skipped_backoffs += 1;
            self.activate(key);
        } else {
            self.set_state(key, State::Backoff { until });
        }
    }

    /// Runs PreEnqueue, and makes the pod active if it passes.
    fn activate(&mut self, key: &Key) {
        let Some(entry) = self.entries.get(key) else { return };
        let profile = self.config.profile(&entry.pod);
        let passes = profile.is_some_and(|profile| profile.plugins(Stage::PreEnqueue).all(|plugin| plugin.pre_enqueue(&entry.pod)));
        self.set_state(key, if passes { State::Active } else { State::Gated });
    }

    /// Changes the state and keeps the indexes in step with it.
    fn set_state(&mut self, key: &Key, state: State) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        let old = std::mem::replace(&mut entry.state, state);
        if let Some(count) = self.pending.count_of(old) {
            *count -= 1;
        }
        if let Some(count) = self.pending.count_of(state) {
            *count += 1;
        }
        let active = &mut self.active[usize::from(entry.is_extended)];
        active.remove(&entry.rank);
        self.skippable.remove(&entry.rank);
        if let Some(at) = old.timer() {
            self.timers.remove(&(at, key.clone()));
        }
        if state == State::Active {
            active.insert(entry.rank, key.clone());
        }
        if matches!(state, State::Backoff { .. }) && !entry.has_failed && entry.skipped_backoffs < MAX_SKIPPED_BACKOFFS {
            self.skippable.insert(entry.rank, key.clone());
        }
        if let Some(at) = state.timer() {
            self.timers.insert((at, key.clone()));
        } else {
            self.rejected.remove(key);
        }
    }
}
