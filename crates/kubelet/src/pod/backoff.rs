//! The back-off for container restarts and image pulls. The caller supplies the time.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tricorn_net::Backoff;

const DELAYS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
/// The back-off starts over after this long without an attempt.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// The back-off of one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "(u32, i64)", from = "(u32, i64)")]
pub struct BackoffEntry {
    doublings: u32,
    /// The time of the latest attempt.
    pub updated: Timestamp,
}

impl From<BackoffEntry> for (u32, i64) {
    fn from(entry: BackoffEntry) -> Self {
        (entry.doublings, entry.updated.as_second())
    }
}

impl From<(u32, i64)> for BackoffEntry {
    fn from((doublings, second): (u32, i64)) -> Self {
        Self { doublings, updated: Timestamp::from_second(second).unwrap_or_default() }
    }
}

impl BackoffEntry {
    /// The entry after an attempt at `now`.
    pub fn next(previous: Option<Self>, now: Timestamp) -> Self {
        Self::after_exit(previous, now, now)
    }

    /// The entry after a restart at `now`. Only the time that the container ran, until `finished`, counts towards starting over.
    pub fn after_exit(previous: Option<Self>, finished: Timestamp, now: Timestamp) -> Self {
        let recent = previous.filter(|previous| since(previous.updated, finished) <= RESET_AFTER);
        Self { doublings: recent.map_or(0, |previous| previous.doublings.saturating_add(1)), updated: now }
    }

    /// The delay before the next attempt.
    pub fn delay(self) -> Duration {
        DELAYS.delay(self.doublings)
    }

    /// When the back-off after a failure at `event` ends. `None` if it has ended by `now`.
    pub fn until(self, event: Timestamp, now: Timestamp) -> Option<Timestamp> {
        if since(self.updated, event) > RESET_AFTER {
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

    #[test]
    fn the_time_in_back_off_does_not_count_as_running() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let longest = BackoffEntry::from((9, 0));
        assert_eq!(longest.until(at(400), at(650)), Some(at(700)));
        assert_eq!(BackoffEntry::after_exit(Some(longest), at(400), at(700)).delay(), Duration::from_secs(300));
        assert_eq!(longest.until(at(601), at(601)), None);
    }
}
