//! How closely rounds follow each other: groups of writes, and the questions of readers.
//!
//! Where members are near each other a round is all work and disks, and one at a time is the cheapest way and no slower. Where they are far
//! apart it is mostly waiting, and who came just too late would wait for a whole round more. So the next round leaves when the last one would
//! have been back but for the distance. Under load rounds take longer, and so become fewer and larger by themselves.
//!
//! A near round that is overdue may have lost a packet, which TCP learns soonest from the next one: so a few follow it.
//!
//! What a follower forwards is no round of the disks: the leader makes entries of it. One at a time there too would have a write wait twice.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Rounds that leave in the time of the distance, at most: more would cost more than they save.
const FINEST: u32 = 16;
/// Rounds under way at once, at most.
const MOST: usize = 2 * FINEST as usize;
/// A round that takes so many times the distance is mostly work.
const MOSTLY_WORK: u32 = 3;
/// The usual time rises by this part of what a round takes longer. It falls at once: a hiccup must not slow down those after it.
const RISE: u32 = 8;
/// After so many times the usual time a round is overdue. A leader then lets another follow, since a packet may be lost. A follower keeps
/// the next ones back, since the leader may be gone: what is sent to it then fails, and what is kept back can go to the next one.
const OVERDUE: u32 = 4;
/// Rounds that follow one which is overdue, at most: what is sent again may be lost again.
const FOLLOWING: usize = 6;
/// No round is overdue sooner: a busy processor makes such delays.
const HICCUP: Duration = Duration::from_millis(10);

/// The rounds that are under way, and how long they take.
#[derive(Default)]
pub(crate) struct Stride {
    /// When they left. They count as coming back in that order.
    left: VecDeque<Instant>,
    usual: Duration,
}

impl Stride {
    /// A round leaves.
    pub fn left(&mut self, now: Instant) {
        self.left.push_back(now);
    }

    /// A round is back. Whether it was the last one that was known to be under way.
    pub fn back(&mut self, now: Instant) -> bool {
        let Some(left) = self.left.pop_front() else { return false };
        self.usual = (now - left).min(self.usual + (now - left).saturating_sub(self.usual) / RISE);
        self.left.is_empty()
    }

    /// Whether rounds do not wait for each other. `distance` is the time that the network takes of each.
    pub fn is_far(&self, distance: Duration) -> bool {
        distance * MOSTLY_WORK > self.usual
    }

    /// When the next round may leave, `now` at the earliest. None: not before another is back.
    pub fn due(&self, now: Instant, distance: Duration) -> Option<Instant> {
        self.due_by_distance(now, distance).or_else(|| {
            let last = self.left.back().filter(|_| self.left.len() <= FOLLOWING && !self.usual.is_zero())?;
            Some(now.max(*last + HICCUP.max(self.usual * OVERDUE)))
        })
    }

    fn due_by_distance(&self, now: Instant, distance: Duration) -> Option<Instant> {
        let Some(last) = self.left.back() else { return Some(now) };
        let stride = self.usual.saturating_sub(distance).max(distance / FINEST);
        (self.is_far(distance) && self.left.len() < MOST).then(|| now.max(*last + stride))
    }

    /// The same for what is forwarded.
    pub fn due_to_leader(&self, now: Instant, distance: Duration) -> Option<Instant> {
        let goes_well = self.left.len() < MOST && self.left.front().is_some_and(|first| now - *first < self.usual * OVERDUE);
        if goes_well && !self.is_far(distance) { Some(now) } else { self.due_by_distance(now, distance) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(rounds: impl IntoIterator<Item = u32>, now: Instant) -> Stride {
        let mut stride = Stride::default();
        for round in rounds {
            stride.left(now);
            assert!(stride.back(now + MS * round));
        }
        stride
    }

    #[test]
    fn the_next_leaves_when_the_last_would_be_back_but_for_the_distance() {
        for (distance, round, next, why) in [
            (0, 2, None, "side by side"),
            (2, 12, None, "a slow disk"),
            (20, 100, None, "overload"),
            (20, 25, Some(5), "some work"),
            (80, 81, Some(5), "hardly any"),
            (160, 81, Some(10), "it is not as far as was thought"),
        ] {
            let now = Instant::now();
            let mut stride = after([round; 200], now);
            assert_eq!(stride.due(now, MS * distance), Some(now), "{why}: none is under way");
            stride.left(now);
            let due = stride.due_by_distance(now, MS * distance).map(|due| (due - now + MS / 2).as_millis());
            assert_eq!(due, next, "{why}");
        }
    }

    #[test]
    fn what_is_forwarded_leaves_at_once_unless_the_leader_is_far_late_or_has_much() {
        for (distance, under_way, since, next, why) in [
            (0, 1, 0, Some(0), "side by side"),
            (2, MOST - 1, 47, Some(0), "a slow disk"),
            (2, MOST, 0, None, "much"),
            (2, 1, 48, None, "late"),
            (8, 1, 0, Some(4), "far"),
        ] {
            let begun = Instant::now();
            let (mut stride, now) = (after([12; 200], begun), begun + MS * since);
            (0..under_way).for_each(|_| stride.left(begun));
            assert_eq!(stride.due_to_leader(now, MS * distance).map(|due| (due - now + MS / 2).as_millis()), next, "{why}");
        }
    }

    #[test]
    fn a_few_follow_a_near_one_that_is_overdue() {
        for (rounds, every, count, why) in [(&[][..], 0, 0, "nothing is usual yet"), (&[1], 10, 6, "quick"), (&[12; 200], 48, 6, "slow")] {
            let begun = Instant::now();
            let mut stride = after(rounds.iter().copied(), begun);
            stride.left(begun);
            let next = || stride.due(begun, Duration::ZERO).inspect(|due| stride.left(*due)).map(|due| (due - begun + MS / 2).as_millis());
            assert_eq!(Vec::from_iter(std::iter::from_fn(next).take(MOST)), Vec::from_iter((1..=count).map(|nth| nth * every)), "{why}");
        }
    }

    #[test]
    fn a_hiccup_is_forgotten_with_the_next_round() {
        let now = Instant::now();
        assert!(!after([21, 7000], now).is_far(MS * 20));
        assert!(after([21, 7000, 21], now).is_far(MS * 20));
    }

    #[test]
    fn few_follow_one_that_does_not_come_back() {
        let (mut now, mut stride) = (Instant::now(), Stride::default());
        while let Some(due) = stride.due(now, MS * 20) {
            now = due;
            stride.left(now);
            assert!(stride.left.len() <= MOST);
        }
        assert!(!stride.back(now) && stride.due(now, MS * 20).is_some());
    }
}
