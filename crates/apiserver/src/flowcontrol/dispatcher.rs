//! Decides which requests run and which wait. It has no I/O and no clock: the caller reports each request's duration.
//!
//! Within a level, queues take turns by start-time fair queuing (Goyal, Vin and Cheng, 1996), measured in seat-seconds. Levels lend seats
//! to each other on demand, whereas kube-apiserver adjusts limits every ten seconds. A lender never waits for a lent seat: until the
//! borrower finishes, that seat is used twice.

use super::priority_level::LevelConfig;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The duration assumed for a request until it finishes.
const ESTIMATED_DURATION: Duration = Duration::from_millis(3);

/// Seats times microseconds.
type Work = u128;

/// A queued or executing request. It must be passed to [`Dispatcher::leave`] exactly once.
#[derive(Debug)]
pub(super) struct Ticket {
    level: Arc<str>,
    queue: usize,
    number: u64,
    pub seats: usize,
}

/// The `reason` label of a rejection.
pub(super) type RejectReason = &'static str;

/// The state of all priority levels. `W` wakes a queued request.
pub(super) struct Dispatcher<W> {
    levels: BTreeMap<Arc<str>, PriorityLevel<W>>,
    tickets: u64,
}

/// One priority level.
pub(super) struct PriorityLevel<W> {
    pub limit: LevelConfig,
    /// The level is no longer configured, and is removed after its last request.
    pub is_quiescing: bool,
    /// The seats in use.
    pub taken: usize,
    pub waiting: usize,
    /// The non-empty queues, by index. A level without queuing counts its requests in queue 0.
    pub queues: BTreeMap<usize, FairQueue<W>>,
    /// The virtual time: the start tag of the last dispatched request.
    now: Work,
}

/// One queue of a level.
pub(super) struct FairQueue<W> {
    pub waiting: VecDeque<Queued<W>>,
    pub executing: usize,
    /// The start tag of its next request.
    next: Work,
}

pub(super) struct Queued<W> {
    number: u64,
    seats: usize,
    wake: W,
}

fn work(seats: usize, time: Duration) -> Work {
    seats as Work * time.as_micros()
}

impl<W> Default for Dispatcher<W> {
    fn default() -> Self {
        Self { levels: BTreeMap::new(), tickets: 0 }
    }
}

impl<W> Dispatcher<W> {
    pub(super) fn levels(&self) -> impl Iterator<Item = (&str, &PriorityLevel<W>)> {
        self.levels.iter().map(|(name, level)| (&**name, level))
    }

    /// Replaces the levels' limits. Returns the requests that this dispatches.
    pub(super) fn configure(&mut self, limits: &BTreeMap<Arc<str>, LevelConfig>) -> Vec<W> {
        for (name, limit) in limits {
            let new = || PriorityLevel { limit: *limit, is_quiescing: false, taken: 0, waiting: 0, queues: BTreeMap::new(), now: 0 };
            self.levels.entry(name.clone()).or_insert_with(new).limit = *limit;
        }
        self.levels.retain(|name, level| {
            level.is_quiescing = !limits.contains_key(name);
            !level.is_quiescing || !level.queues.is_empty()
        });
        self.dispatch_waiting()
    }

    /// Admits a request of `flow`. The flag is `true` if it was dispatched at once. Otherwise it is queued with the waker from `wake`.
    pub(super) fn arrive(
        &mut self,
        name: &Arc<str>,
        flow: u64,
        seats: usize,
        wake: impl FnOnce() -> W,
    ) -> Result<(Ticket, bool), RejectReason> {
        let spare = self.spare();
        let level = self.levels.get_mut(name).ok_or("concurrency-limit")?;
        let seats = seats.clamp(1, level.limit.max_seats());
        let is_dispatched = level.waiting == 0 && level.has_capacity(seats, spare);
        let queue = level.choose(flow);
        let waiting = level.queues.get(&queue).map_or(0, |queue| queue.waiting.len());
        match level.limit.queuing {
            None if !is_dispatched => return Err("concurrency-limit"),
            Some(queuing) if waiting >= queuing.length => return Err("queue-full"),
            _ => {}
        }
        self.tickets += 1;
        let chosen = level.queues.entry(queue).or_insert_with(|| FairQueue { waiting: VecDeque::new(), executing: 0, next: 0 });
        // An idle queue accumulates no credit.
        if chosen.waiting.is_empty() {
            chosen.next = chosen.next.max(level.now);
        }
        if is_dispatched {
            level.dispatch(queue, seats);
        } else {
            chosen.waiting.push_back(Queued { number: self.tickets, seats, wake: wake() });
            level.waiting += 1;
        }
        Ok((Ticket { level: name.clone(), queue, number: self.tickets, seats }, is_dispatched))
    }

    /// Removes a request that ran for `took` or gave up waiting. Returns the requests that this dispatches.
    pub(super) fn leave(&mut self, ticket: &Ticket, took: Duration) -> Vec<W> {
        if let Some(level) = self.levels.get_mut(&ticket.level) {
            level.leave(ticket, took);
            if level.is_quiescing && level.queues.is_empty() {
                self.levels.remove(&ticket.level);
            }
        }
        self.dispatch_waiting()
    }

    /// Seats that can be borrowed now.
    fn spare(&self) -> usize {
        let limited = || self.levels.values().filter(|level| !level.is_quiescing);
        let idle: usize = limited().map(|level| level.limit.nominal.saturating_sub(level.taken).min(level.limit.lendable)).sum();
        idle.saturating_sub(limited().map(PriorityLevel::borrowed).sum())
    }

    /// Dispatches every queued request that fits. Among borrowers, the level that has borrowed least relative to its size goes first.
    pub(super) fn dispatch_waiting(&mut self) -> Vec<W> {
        let mut dispatched = Vec::new();
        while self.levels.values().any(|level| level.waiting > 0) {
            let spare = self.spare();
            let next = self.levels.values_mut().filter_map(|level| Some((level.next_in_turn(spare)?, level)));
            let Some((queue, level)) = next.min_by_key(|(_, level)| (level.taken << 16) / level.limit.nominal.max(1)) else { break };
            let Some(first) = level.queues.get_mut(&queue).and_then(|queue| queue.waiting.pop_front()) else { break };
            level.waiting -= 1;
            level.dispatch(queue, first.seats);
            dispatched.push(first.wake);
        }
        dispatched
    }
}

impl<W> PriorityLevel<W> {
    fn borrowed(&self) -> usize {
        self.taken.saturating_sub(self.limit.nominal)
    }

    /// Whether a request for `seats` fits. An idle level always accepts one request, however few seats it has.
    fn has_capacity(&self, seats: usize, spare: usize) -> bool {
        let LevelConfig { is_exempt, nominal, lendable, borrowable, .. } = self.limit;
        let borrowed = (self.taken + seats).saturating_sub(nominal);
        // `spare` includes this level's own idle seats, which are not borrowed.
        let lent_by_others = spare.saturating_sub(nominal.saturating_sub(self.taken).min(lendable));
        is_exempt || self.taken == 0 || (borrowed <= borrowable && borrowed - self.borrowed() <= lent_by_others)
    }

    /// The least busy queue of a flow's hand.
    fn choose(&self, flow: u64) -> usize {
        let busy = |number: &usize| self.queues.get(number).map_or((0, 0), |queue| (queue.waiting.len(), queue.executing));
        self.limit.queuing.and_then(|queuing| queuing.hand(flow).into_iter().min_by_key(busy)).unwrap_or(0)
    }

    /// The queue whose turn it is, if its first request fits. No other request may overtake that one, or a wide request would starve.
    fn next_in_turn(&self, spare: usize) -> Option<usize> {
        let firsts = self.queues.iter().filter_map(|(number, queue)| Some((queue.next, queue.waiting.front()?, *number)));
        let (_, first, number) = firsts.min_by_key(|(begins, first, _)| (*begins, first.number))?;
        self.has_capacity(first.seats, spare).then_some(number)
    }

    fn dispatch(&mut self, queue: usize, seats: usize) {
        let Some(queue) = self.queues.get_mut(&queue) else { return };
        self.taken += seats;
        self.now = self.now.max(queue.next);
        queue.executing += 1;
        queue.next += work(seats, ESTIMATED_DURATION);
    }

    fn leave(&mut self, ticket: &Ticket, took: Duration) {
        let Some(queue) = self.queues.get_mut(&ticket.queue) else { return };
        if let Ok(position) = queue.waiting.binary_search_by_key(&ticket.number, |waiting| waiting.number) {
            queue.waiting.remove(position);
            self.waiting -= 1;
        } else {
            self.taken -= ticket.seats;
            queue.executing -= 1;
            queue.next = (queue.next + work(ticket.seats, took)).saturating_sub(work(ticket.seats, ESTIMATED_DURATION));
        }
        if queue.executing == 0 && queue.waiting.is_empty() {
            self.queues.remove(&ticket.queue);
        }
    }
}

#[cfg(test)]
mod tests;
