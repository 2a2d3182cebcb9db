//! What strangers can cause as often as they like is not logged each time.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const GAP: Duration = Duration::from_secs(1);

/// Lets one warning a second through.
#[derive(Default)]
pub struct Seldom(Mutex<Option<Instant>>);

impl Seldom {
    /// Whether this is that one.
    pub fn is_due(&self) -> bool {
        let mut last = self.0.lock();
        last.is_none_or(|last| last.elapsed() >= GAP).then(|| *last = Some(Instant::now())).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_told_of_for_as_long_as_it_lasts() {
        let seldom = Seldom::default();
        for expected in [true, false, true, false, true] {
            assert_eq!(seldom.is_due(), expected);
            tokio::time::advance(GAP / 2).await;
        }
    }
}
