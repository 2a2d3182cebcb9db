//! Exponential back-off.

use std::time::Duration;

/// Retry delays that start at `first` and double up to `max`.
///
/// Code that counts failures itself calls [`Backoff::delay`]. A retry loop passes [`Backoff::delays`] to `backon::Retryable::retry`.
/// The formula is ours because backon's is computed in `f32`, and Kubernetes prints these delays (`back-off 5m0s`).
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Delays from `first` up to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// The delay after it has doubled `doublings` times: `first` for 0.
    #[must_use]
    pub fn delay(self, doublings: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// All delays in order. Limit the number of retries with [`Iterator::take`].
    pub fn delays(self) -> impl Iterator<Item = Duration> + Send + Sync + Unpin {
        (0..=u32::MAX).map(move |doublings| self.delay(doublings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_never_overflow() {
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));
        assert_eq!(backoff.delays().take(5).map(|delay| delay.as_millis()).collect::<Vec<_>>(), [10, 20, 40, 50, 50]);
        assert_eq!(backoff.delay(u32::MAX), Duration::from_millis(50));
    }
}
