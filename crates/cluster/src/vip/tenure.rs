//! When a confirmed leader announces the virtual IP, and when it leaves it to a machine that will not give it up.

use std::time::{Duration, Instant};

/// The kernel counts lifetimes in whole seconds, and one would leave no margin for a busy host.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
/// The kernel looks for expired addresses at most once a second.
const KERNEL_EXPIRY_DELAY: Duration = Duration::from_secs(1);
/// Repairs the cache of a neighbor that missed the first announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// The intervals that follow from the address's lifetime.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// How long the kernel keeps the address without a renewal.
    pub(super) lifetime: Duration,
}

impl Timing {
    /// Slow networks have a longer election timeout, and need longer to confirm a leader too.
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { lifetime: Duration::from_secs((election_timeout * 4).as_secs_f64().ceil() as u64).max(MIN_LIFETIME) }
    }

    pub(super) fn renew_interval(self) -> Duration {
        self.lifetime / 4
    }

    /// A confirmation that takes longer is not used.
    pub(super) fn confirm_timeout(self) -> Duration {
        self.lifetime / 2
    }

    /// The longest that a server keeps the address after it has lost its quorum.
    fn max_overlap(self) -> Duration {
        self.confirm_timeout() + self.lifetime + KERNEL_EXPIRY_DELAY
    }
}

/// What to do after a confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Add or renew the address.
    Hold { announce: bool, probe: bool },
    /// Remove it, because another machine has it for good.
    Yield,
    /// Ask whether that machine still has it.
    Wait,
}

/// One leader's time with the address.
#[derive(Debug)]
pub(super) struct Tenure {
    timing: Timing,
    claimed: Instant,
    announce_at: Instant,
    /// When another machine's current run of claims began, and when it was last heard.
    rival: Option<(Instant, Instant)>,
    has_yielded: bool,
}

impl Tenure {
    pub(super) fn new(timing: Timing, now: Instant) -> Self {
        Self { timing, claimed: now, announce_at: now, rival: None, has_yielded: false }
    }

    /// `heard_rival` is whether another machine has claimed the address since the last step.
    pub(super) fn step(&mut self, heard_rival: bool, now: Instant) -> Step {
        self.rival = self.rival.filter(|(_, last)| now - *last < self.timing.lifetime);
        if heard_rival {
            self.rival = Some((self.rival.map_or(now, |(first, _)| first), now));
        }
        if self.has_yielded {
            if self.rival.is_some() {
                return Step::Wait;
            }
            *self = Self::new(self.timing, now);
        }
        // The kernel of the previous holder may still answer for the address. It is outvoted, and not probed: over IPv6, its answer would
        // point all neighbors back at it.
        if now - self.claimed <= self.timing.max_overlap() {
            self.rival = None;
            return Step::Hold { announce: true, probe: false };
        }
        if self.rival.is_some_and(|(first, last)| last - first >= self.timing.max_overlap()) {
            self.has_yielded = true;
            return Step::Yield;
        }
        let is_due = self.rival.is_some() || now >= self.announce_at;
        if is_due {
            self.announce_at = now + ANNOUNCE_INTERVAL;
        }
        Step::Hold { announce: is_due, probe: is_due }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

    /// One step for each character, with a rival at each `x`. Returns a letter for each step.
    fn steps(rivals: &str) -> String {
        let (timing, start) = (Timing::new(ELECTION_TIMEOUT), Instant::now());
        let mut tenure = Tenure::new(timing, start);
        let letter = |(number, heard)| match tenure.step(heard == 'x', start + timing.renew_interval() * number) {
            Step::Hold { announce: true, probe: false } => 'a',
            Step::Hold { probe: true, .. } => 'p',
            Step::Hold { .. } => '.',
            Step::Yield => 'Y',
            Step::Wait => 'w',
        };
        (0..).zip(rivals.chars()).map(letter).collect()
    }

    #[test]
    fn the_lifetime_grows_with_the_election_timeout() {
        let seconds = [50, 500, 600, 5000].map(|millis| Timing::new(Duration::from_millis(millis)).lifetime.as_secs());
        assert_eq!(seconds, [2, 2, 3, 20]);
        assert_eq!(Timing::new(ELECTION_TIMEOUT).max_overlap(), Duration::from_secs(4));
    }

    #[test]
    fn the_previous_holder_is_outvoted_until_its_address_has_expired() {
        assert_eq!(steps("xxxxxxxx............."), "aaaaaaaaap.........p.");
    }

    #[test]
    fn a_brief_rival_is_answered_with_announcements() {
        assert_eq!(steps("...........xx......"), "aaaaaaaaap.ppppp...");
    }

    #[test]
    fn a_lasting_rival_gets_the_address_until_it_is_silent() {
        assert_eq!(steps("..........xxxxxxxxx.xx....."), "aaaaaaaaapppppppppYwwwwwwaa");
    }
}
