//! Decides which log lines are printed, so that a retry loop or a remote client cannot flood the log.
//!
//! Each call site has a token bucket, and remembers the lines that it printed within [`REPEAT_INTERVAL`]. Memory is bounded: the number of
//! call sites is fixed at compile time, and the bucket limits how many lines each can have printed.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::time::{Duration, Instant};

/// An identical line is printed at most once in this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// After its burst, a call site prints one line in this time.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// The rate limits of all call sites, which are identified by a `Site`.
pub struct RateLimiter<Site> {
    sites: HashMap<Site, SiteState>,
}

struct SiteState {
    /// When the bucket will be full again. Each printed line moves this [`REFILL_INTERVAL`] further into the future.
    full_at: Instant,
    /// The time and hash of each recently printed line, oldest first.
    printed: VecDeque<(Instant, u64)>,
    /// Lines dropped since the last printed one.
    suppressed: u64,
}

/// What to do with a line.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// Print it, and report how many lines of its call site were dropped since the previous one.
    Print { suppressed: u64 },
    /// Drop it.
    Suppress,
}

impl<Site: Hash + Eq> RateLimiter<Site> {
    pub fn new() -> Self {
        Self { sites: HashMap::new() }
    }

    /// Decides about a line whose message and fields hash to `line_hash`. Its `site` may print `burst` different lines at once.
    pub fn decide(&mut self, site: Site, line_hash: u64, burst: u32, now: Instant) -> Decision {
        let state = self.sites.entry(site).or_insert_with(|| SiteState { full_at: now, printed: VecDeque::new(), suppressed: 0 });
        while state.printed.pop_front_if(|(at, _)| now.duration_since(*at) >= REPEAT_INTERVAL).is_some() {}
        let full_at = state.full_at.max(now) + REFILL_INTERVAL;
        if full_at > now + REFILL_INTERVAL * burst || state.printed.iter().any(|(_, hash)| *hash == line_hash) {
            state.suppressed += 1;
            return Decision::Suppress;
        }
        state.full_at = full_at;
        state.printed.push_back((now, line_hash));
        Decision::Print { suppressed: std::mem::take(&mut state.suppressed) }
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Print, Suppress};
    use super::*;

    const BURST: u32 = 20;

    #[test]
    fn a_repeated_line_is_printed_every_ten_seconds_with_a_count() {
        let (mut limiter, start) = (RateLimiter::new(), Instant::now());
        let decisions = (0..=20).map(|second| (second, limiter.decide("a", 1, BURST, start + Duration::from_secs(second))));
        let printed: Vec<_> = decisions.filter(|(_, decision)| *decision != Suppress).collect();
        assert_eq!(printed, [(0, Print { suppressed: 0 }), (10, Print { suppressed: 9 }), (20, Print { suppressed: 9 })]);
    }

    #[test]
    fn repeats_do_not_hide_other_lines_or_other_call_sites() {
        let (mut limiter, now) = (RateLimiter::new(), Instant::now());
        for _ in 0..1000 {
            limiter.decide("a", 1, BURST, now);
        }
        assert_eq!(limiter.decide("b", 1, BURST, now), Print { suppressed: 0 });
        assert_eq!(limiter.decide("a", 2, BURST, now), Print { suppressed: 999 });
        assert_eq!(limiter.decide("a", 1, BURST, now), Suppress);
    }

    #[test]
    fn a_flood_gets_a_burst_and_then_one_line_a_second_in_bounded_memory() {
        let (mut limiter, start) = (RateLimiter::new(), Instant::now());
        let (mut printed, mut reported) = (0, 0);
        for millis in 0..=60_000 {
            if let Print { suppressed } = limiter.decide("a", millis, BURST, start + Duration::from_millis(millis)) {
                printed += 1;
                reported += suppressed;
            }
            assert!(limiter.sites["a"].printed.len() <= 30);
        }
        assert_eq!((printed, printed + reported), (20 + 60, 60_001));
    }

    #[test]
    fn the_burst_recovers_but_does_not_grow() {
        let (mut limiter, start) = (RateLimiter::new(), Instant::now());
        for now in [start, start + Duration::from_hours(1)] {
            assert_eq!((0..100).filter(|line| limiter.decide("a", *line, BURST, now) != Suppress).count(), 20);
        }
    }
}
