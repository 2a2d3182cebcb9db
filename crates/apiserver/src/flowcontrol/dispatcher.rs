//! Who is worked on, and who waits. No I/O and no clock: how long a request took is told by who leaves.
//!
//! Inside a level, queues take turns by start-time fair queuing (Goyal, Vin and Cheng, 1996), over seats times seconds. Between levels, seats are lent
//! at the moment at which they are wanted, where kube-apiserver adjusts limits every ten seconds. A level never waits for what it has lent: until the
//! borrower is done, that seat is taken twice.

use super::priority_level::LevelConfig;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A request is taken to last so long until it has ended.
const ESTIMATED_DURATION: Duration = Duration::from_millis(3);

/// Seats times microseconds.
type Work = u128;

/// A request that has come and not left. It is to be handed back to [`Seating::leave`] once.
#[derive(Debug)]
pub(super) struct Ticket {
    level: Arc<str>,
    queue: usize,
    number: u64,
    pub seats: usize,
}

/// Why a request is turned away, as the metrics say it.
pub(super) type RejectReason = &'static str;

/// All priority levels. `W` is what a request that waits is woken by.
pub(super) struct Dispatcher<W> {
    levels: BTreeMap<Arc<str>, PriorityLevel<W>>,
    tickets: u64,
}

/// One priority level.
pub(super) struct PriorityLevel<W> {
    pub limit: LevelConfig,
    /// It is no longer configured, and goes when its last request has.
    pub is_quiescing: bool,
    /// Seats that its requests have.
    pub taken: usize,
    pub waiting: usize,
    /// Those that have requests, by their numbers. A level that does not queue keeps its account in the first.
    pub queues: BTreeMap<usize, FairQueue<W>>,
    /// The virtual time: where the request began that was seated last.
    now: Work,
}

/// The requests of the flows that have chosen one queue.
pub(super) struct FairQueue<W> {
    pub waiting: VecDeque<Queued<W>>,
    pub executing: usize,
    /// Where its next request begins.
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

    /// Goes by these limits from now on. Answers who has got seats by that.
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

    /// A request of a flow wants so many seats. With its ticket comes `true` if it has them; else it has been queued with what `wake` makes.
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
        // Nobody saves up turns by asking for none.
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

    /// A request has ended after it had its seats for so long, or waits no more. Answers who has got seats by that.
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

    /// Seats all for whom there is room. Of those who borrow, the level goes first that has borrowed least for its size.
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

    /// A level always works on one request, however few seats it has.
    fn has_capacity(&self, seats: usize, spare: usize) -> bool {
        let LevelConfig { is_exempt, nominal, lendable, borrowable, .. } = self.limit;
        let borrowed = (self.taken + seats).saturating_sub(nominal);
        // Its own idle seats are among the spare ones, and it is about to take them.
        let of_others = spare.saturating_sub(nominal.saturating_sub(self.taken).min(lendable));
        is_exempt || self.taken == 0 || (borrowed <= borrowable && borrowed - self.borrowed() <= of_others)
    }

    /// The least busy queue of a flow's hand.
    fn choose(&self, flow: u64) -> usize {
        let busy = |number: &usize| self.queues.get(number).map_or((0, 0), |queue| (queue.waiting.len(), queue.executing));
        self.limit.queuing.and_then(|queuing| queuing.hand(flow).into_iter().min_by_key(busy)).unwrap_or(0)
    }

    /// The queue whose turn it is, if there is room for its first request. Nobody goes before that one, or a wide one would wait for ever.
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
