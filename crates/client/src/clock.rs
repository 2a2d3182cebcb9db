//! The time as controllers see it, which tests can move forward.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

/// The system's time plus an offset that is zero except in tests. Clones share the offset.
#[derive(Clone, Debug, Default)]
pub struct Clock {
    offset: watch::Sender<Duration>,
}

impl Clock {
    /// The wall-clock time, for comparison with timestamps in objects.
    pub fn now(&self) -> Timestamp {
        Timestamp::now().checked_add(*self.offset.borrow()).unwrap_or(Timestamp::MAX)
    }

    /// The monotonic time, for measuring intervals.
    pub fn instant(&self) -> Instant {
        Instant::now() + *self.offset.borrow()
    }

    /// How long it is until `time`; zero if it has passed.
    pub fn until(&self, time: Timestamp) -> Duration {
        Duration::try_from(time.duration_since(self.now())).unwrap_or_default()
    }

    /// Waits for `duration`.
    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.instant() + duration).await;
    }

    /// Waits until [`Clock::instant`] has reached `deadline`.
    pub async fn sleep_until(&self, deadline: Instant) {
        let mut advanced = self.offset.subscribe();
        while tokio::time::timeout(deadline.saturating_duration_since(self.instant()), advanced.changed()).await.is_ok() {}
    }

    /// Moves the clock forward and wakes the sleepers that are due. For tests.
    pub fn advance(&self, by: Duration) {
        self.offset.send_modify(|offset| *offset += by);
    }
}
