//! Limits on what clients can make the server hold or log.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::AHashMap;
use parking_lot::Mutex;

/// The least time between two log lines of one kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Lets through one log line in each [`LOG_INTERVAL`]. The global log limiter formats a line before it drops it, which costs too much for
/// each packet of a flood.
#[derive(Default)]
pub(crate) struct LogLimiter(Mutex<(Option<Instant>, u64)>);

impl LogLimiter {
    /// If a line may be logged now, the number of those that were suppressed since the last one.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let (last, suppressed) = &mut *self.0.lock();
        if last.is_some_and(|last| now.duration_since(last) < LOG_INTERVAL) {
            *suppressed += 1;
            return None;
        }
        *last = Some(now);
        Some(std::mem::take(suppressed))
    }
}

/// A number of permits, of which no client gets more than half, so that one pod cannot starve the others.
pub(crate) struct Quota {
    capacity: usize,
    used: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_client: AHashMap<IpAddr, usize>,
}

/// One permit, given back when it is dropped.
pub(crate) struct Permit {
    client: IpAddr,
    used: Arc<Mutex<Usage>>,
}

impl Quota {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, used: Arc::default() }
    }

    pub fn try_acquire(&self, client: IpAddr) -> Option<Permit> {
        let mut used = self.used.lock();
        if used.total >= self.capacity || used.by_client.get(&client).is_some_and(|held| *held >= self.capacity / 2) {
            return None;
        }
        used.total += 1;
        *used.by_client.entry(client).or_default() += 1;
        Some(Permit { client, used: self.used.clone() })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.total -= 1;
        if let Some(held @ 2..) = used.by_client.remove(&self.client) {
            used.by_client.insert(self.client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_counted() {
        let (limiter, start) = (LogLimiter::default(), Instant::now());
        assert_eq!(
            [0, 1, 9, 10, 11].map(|seconds| limiter.admit(start + Duration::from_secs(seconds))),
            [Some(0), None, None, Some(2), None]
        );
    }

    #[test]
    fn no_client_takes_more_than_half() {
        let quota = Quota::new(4);
        let acquire = |client: u8| quota.try_acquire(IpAddr::from([10, 0, 0, client]));
        let permits = [1, 1, 1, 2, 3, 4].map(acquire);
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false, true, true, false]);
        drop(permits);
        assert!(quota.used.lock().by_client.is_empty());
        assert!(acquire(4).is_some());
    }
}
