//! A cache of slow measurements, by pod.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A value stays valid for this many times as long as it took to measure, so that a huge tree does not keep a core busy.
const AGE_PER_COST: u32 = 10;

/// How current a measurement must be, and how long the caller waits for it.
#[derive(Debug, Clone, Copy)]
pub struct Freshness {
    /// An older value is measured again. With zero, every value is.
    pub max_age: Duration,
    /// After this the caller gets the previous value, or none if `max_age` is zero. The measurement goes on for the next caller.
    pub deadline: Instant,
}

impl Freshness {
    /// For a caller that waits up to `timeout` from now.
    pub fn new(max_age: Duration, timeout: Duration) -> Self {
        Self { max_age, deadline: Instant::now() + timeout }
    }
}

#[derive(Debug)]
struct Measurement<T> {
    value: Arc<T>,
    finished: Instant,
    cost: Duration,
}

#[derive(Debug, Default)]
struct Slot<T> {
    /// Held while measuring, so that a hung file system blocks only one thread.
    measuring: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<Measurement<T>>>,
}

#[derive(Debug, Default)]
pub(super) struct Cache<T>(Mutex<HashMap<String, Arc<Slot<T>>>>);

impl<T: Default + Send + Sync + 'static> Cache<T> {
    /// The pod's value. `None` if its first measurement does not end in time.
    pub async fn get(&self, uid: &str, freshness: Freshness, measure: impl Future<Output = T> + Send + 'static) -> Option<Arc<T>> {
        let slot = self.0.lock().entry(uid.to_owned()).or_default().clone();
        let refresh = async {
            let measuring = slot.measuring.clone().lock_owned().await;
            let is_valid = |last: &Measurement<T>| last.finished.elapsed() < freshness.max_age.max(last.cost * AGE_PER_COST);
            if !freshness.max_age.is_zero() && slot.last.lock().as_ref().is_some_and(is_valid) {
                return;
            }
            let slot = slot.clone();
            let task = tokio::spawn(async move {
                let started = Instant::now();
                let value = Arc::new(measure.await);
                *slot.last.lock() = Some(Measurement { value, finished: Instant::now(), cost: started.elapsed() });
                drop(measuring);
            });
            let _ = task.await;
        };
        if tokio::time::timeout_at(freshness.deadline, refresh).await.is_err() && freshness.max_age.is_zero() {
            return None;
        }
        slot.last.lock().as_ref().map(|last| last.value.clone())
    }

    pub fn retain(&self, uids: &HashSet<String>) {
        self.0.lock().retain(|uid, _| uids.contains(uid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_value_is_reused_until_it_is_too_old_and_a_hung_measurement_is_not_repeated() {
        let cache = Cache::<u32>::default();
        let get = async |max_age, value, takes| {
            let measure = async move {
                tokio::time::sleep(Duration::from_secs(takes)).await;
                value
            };
            cache.get("a", Freshness::new(Duration::from_secs(max_age), Duration::from_secs(5)), measure).await.map(|value| *value)
        };
        assert_eq!([get(10, 1, 0).await, get(10, 2, 0).await, get(0, 3, 0).await], [Some(1), Some(1), Some(3)]);
        assert_eq!([get(0, 4, 12).await, get(1, 5, 0).await, get(1, 6, 0).await], [None, Some(3), Some(4)]);
    }
}
