//! Decides when the next round (a write batch or a read-index request) may start while others are in flight.
//!
//! With low network latency, a round is all CPU and disk, and one at a time is cheapest and no slower. With high latency it is mostly
//! waiting, and a request that just misses a round would wait for a whole extra one. So the next round starts when the last would have
//! completed without the network latency. Under load, rounds take longer and so become fewer and larger.
//!
//! An overdue round on a fast network may have lost a packet, which TCP detects soonest from the next packet, so a few rounds follow it.
//!
//! Forwarded commands are not limited to one round at a time: the leader batches them, and a write would otherwise wait twice.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The most rounds that start within one network round trip. More would cost more than they save.
const MAX_ROUNDS_PER_LATENCY: u32 = 16;
/// The most rounds in flight.
const MAX_IN_FLIGHT: usize = 2 * MAX_ROUNDS_PER_LATENCY as usize;
/// A round that takes this many times the network latency is mostly work.
const WORK_BOUND_FACTOR: u32 = 3;
/// The typical duration rises by this fraction of a slower round's excess. It falls at once, so that one spike does not slow later rounds.
const RISE_DIVISOR: u32 = 8;
/// After this many typical durations a round is overdue. A leader then starts another, in case a packet was lost. A follower holds the next
/// ones back, in case the leader is gone: what is sent to it fails, but what is held back can go to its successor.
const OVERDUE_FACTOR: u32 = 4;
/// The most rounds that follow an overdue one. A retransmission may be lost too.
const MAX_AFTER_OVERDUE: usize = 6;
/// No round is overdue sooner than this: a busy CPU causes such delays.
const MIN_OVERDUE: Duration = Duration::from_millis(10);

/// The rounds in flight, and their typical duration.
#[derive(Default)]
pub(crate) struct Pipelining {
    /// Their start times. They are assumed to complete in this order.
    sent: VecDeque<Instant>,
    typical: Duration,
}

impl Pipelining {
    /// Records the start of a round.
    pub fn sent(&mut self, now: Instant) {
        self.sent.push_back(now);
    }

    /// Records a completed round. Returns whether it was the last one in flight.
    pub fn completed(&mut self, now: Instant) -> bool {
        let Some(sent) = self.sent.pop_front() else { return false };
        self.typical = (now - sent).min(self.typical + (now - sent).saturating_sub(self.typical) / RISE_DIVISOR);
        self.sent.is_empty()
    }

    /// Whether rounds are pipelined. `latency` is the network's share of each round.
    pub fn is_pipelined(&self, latency: Duration) -> bool {
        latency * WORK_BOUND_FACTOR > self.typical
    }

    /// When the next round may start, `now` at the earliest. `None`: not before another completes.
    pub fn due(&self, now: Instant, latency: Duration) -> Option<Instant> {
        self.due_by_latency(now, latency).or_else(|| {
            let last = self.sent.back().filter(|_| self.sent.len() <= MAX_AFTER_OVERDUE && !self.typical.is_zero())?;
            Some(now.max(*last + MIN_OVERDUE.max(self.typical * OVERDUE_FACTOR)))
        })
    }

    fn due_by_latency(&self, now: Instant, latency: Duration) -> Option<Instant> {
        let Some(last) = self.sent.back() else { return Some(now) };
        let pipelining = self.typical.saturating_sub(latency).max(latency / MAX_ROUNDS_PER_LATENCY);
        (self.is_pipelined(latency) && self.sent.len() < MAX_IN_FLIGHT).then(|| now.max(*last + pipelining))
    }

    /// [`Self::due`] for commands that a follower forwards.
    pub fn due_for_forward(&self, now: Instant, latency: Duration) -> Option<Instant> {
        let goes_well =
            self.sent.len() < MAX_IN_FLIGHT && self.sent.front().is_some_and(|first| now - *first < self.typical * OVERDUE_FACTOR);
        if goes_well && !self.is_pipelined(latency) { Some(now) } else { self.due_by_latency(now, latency) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(rounds: impl IntoIterator<Item = u32>, now: Instant) -> Pipelining {
        let mut pipelining = Pipelining::default();
        for round in rounds {
            pipelining.sent(now);
            assert!(pipelining.completed(now + MS * round));
        }
        pipelining
    }

    #[test]
    fn the_next_round_starts_when_the_last_would_complete_without_latency() {
        for (latency, round, next, why) in [
            (0, 2, None, "side by side"),
            (2, 12, None, "a slow disk"),
            (20, 100, None, "overload"),
            (20, 25, Some(5), "some work"),
            (80, 81, Some(5), "hardly any"),
            (160, 81, Some(10), "it is not as far as was thought"),
        ] {
            let now = Instant::now();
            let mut pipelining = after([round; 200], now);
            assert_eq!(pipelining.due(now, MS * latency), Some(now), "{why}: none is under way");
            pipelining.sent(now);
            let due = pipelining.due_by_latency(now, MS * latency).map(|due| (due - now + MS / 2).as_millis());
            assert_eq!(due, next, "{why}");
        }
    }

    #[test]
    fn forwarding_is_immediate_unless_the_leader_is_distant_overdue_or_saturated() {
        for (latency, in_flight, since, next, why) in [
            (0, 1, 0, Some(0), "side by side"),
            (2, MAX_IN_FLIGHT - 1, 47, Some(0), "a slow disk"),
            (2, MAX_IN_FLIGHT, 0, None, "much"),
            (2, 1, 48, None, "late"),
            (8, 1, 0, Some(4), "far"),
        ] {
            let started = Instant::now();
            let (mut pipelining, now) = (after([12; 200], started), started + MS * since);
            (0..in_flight).for_each(|_| pipelining.sent(started));
            assert_eq!(pipelining.due_for_forward(now, MS * latency).map(|due| (due - now + MS / 2).as_millis()), next, "{why}");
        }
    }

    #[test]
    fn a_few_rounds_follow_an_overdue_one_on_a_fast_network() {
        for (rounds, every, count, why) in [(&[][..], 0, 0, "nothing is usual yet"), (&[1], 10, 6, "quick"), (&[12; 200], 48, 6, "slow")] {
            let started = Instant::now();
            let mut pipelining = after(rounds.iter().copied(), started);
            pipelining.sent(started);
            let next = || {
                pipelining.due(started, Duration::ZERO).inspect(|due| pipelining.sent(*due)).map(|due| (due - started + MS / 2).as_millis())
            };
            assert_eq!(
                Vec::from_iter(std::iter::from_fn(next).take(MAX_IN_FLIGHT)),
                Vec::from_iter((1..=count).map(|nth| nth * every)),
                "{why}"
            );
        }
    }

    #[test]
    fn a_latency_spike_is_forgotten_after_one_round() {
        let now = Instant::now();
        assert!(!after([21, 7000], now).is_pipelined(MS * 20));
        assert!(after([21, 7000, 21], now).is_pipelined(MS * 20));
    }

    #[test]
    fn rounds_in_flight_are_bounded() {
        let (mut now, mut pipelining) = (Instant::now(), Pipelining::default());
        while let Some(due) = pipelining.due(now, MS * 20) {
            now = due;
            pipelining.sent(now);
            assert!(pipelining.sent.len() <= MAX_IN_FLIGHT);
        }
        assert!(!pipelining.completed(now) && pipelining.due(now, MS * 20).is_some());
    }
}
