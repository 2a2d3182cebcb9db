//! The back-off for container restarts and image pulls. The caller supplies the time.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tricorn_net::Backoff;

const DELAYS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
/// The back-off starts over after this long without an attempt.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// The back-off of one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffEntry {
    doublings: u32,
    /// The time of the latest attempt.
    pub updated: Timestamp,
}

impl BackoffEntry {
    /// The entry after an attempt at `now`.
    pub fn next(previous: Option<Self>, now: Timestamp) -> Self {
        let recent = previous.filter(|previous| since(previous.updated, now) <= RESET_AFTER);
        Self { doublings: recent.map_or(0, |previous| previous.doublings.saturating_add(1)), updated: now }
    }

    /// The delay before the next attempt.
    pub fn delay(self) -> Duration {
        DELAYS.delay(self.doublings)
    }

    /// When the back-off after a failure at `event` ends. `None` if it has ended by `now`.
    pub fn until(self, event: Timestamp, now: Timestamp) -> Option<Timestamp> {
        if since(self.updated, now) > RESET_AFTER {
            return None;
        }
        let end = event.checked_add(self.delay()).ok()?;
        (now < end).then_some(end)
    }
}

fn since(earlier: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(earlier)).unwrap_or_default()
}

/// A duration as Go prints it: `10s`, `1m20s`, `5m0s`.
pub fn go_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_to_five_minutes_and_start_over_after_ten_quiet_ones() {
        let mut now = Timestamp::UNIX_EPOCH;
        let mut backoff = None;
        let mut delays = Vec::new();
        for _ in 0..7 {
            let next = BackoffEntry::next(backoff, now);
            delays.push(go_duration(next.delay()));
            backoff = Some(next);
            now += next.delay();
        }
        assert_eq!(delays, ["10s", "20s", "40s", "1m20s", "2m40s", "5m0s", "5m0s"]);
        now += Duration::from_secs(601);
        assert_eq!(BackoffEntry::next(backoff, now).delay(), Duration::from_secs(10));
    }
}
