//! Coalesces the syncs of an object that keeps changing. The first change of an idle object is still acted on at once.

use std::time::Duration;

use tricorn_client::{Key, Queue};

/// The least time between a sync that wrote and the next sync of the same object.
const AFTER_WRITE: Duration = Duration::from_millis(100);
/// Added to that for each other object that is held, so that writes are coalesced more while many objects change at once.
const PER_BUSY_OBJECT: Duration = Duration::from_millis(4);
/// Added for each pod or node that a sync has looked at, so that a large object cannot keep a core busy.
const PER_ITEM: Duration = Duration::from_micros(100);
/// A sync that wrote nothing and looked at fewer items than this does not delay the next.
const MIN_PACED_ITEMS: usize = 100;
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Spaces out the syncs of each key of one queue.
pub(crate) struct Pacer(pub(super) Queue<Key>);

impl Pacer {
    /// Call it during a sync that has looked at `items` pods or nodes.
    pub(crate) fn synced(&self, key: &Key, items: usize, has_written: bool) {
        if has_written || items >= MIN_PACED_ITEMS {
            self.0.hold(key.clone(), interval(items, has_written.then(|| self.0.held())));
        }
    }
}

/// `each` times `count`.
pub(crate) fn times(each: Duration, count: usize) -> Duration {
    each.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

/// `busy_objects` is `None` after a sync that wrote nothing.
fn interval(items: usize, busy_objects: Option<usize>) -> Duration {
    let after_write = busy_objects.map_or_default(|count| AFTER_WRITE + times(PER_BUSY_OBJECT, count));
    (after_write + times(PER_ITEM, items)).min(MAX_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_size_and_load_up_to_a_limit() {
        for (items, busy_objects, millis) in [(20, Some(0), 102), (20, Some(50), 302), (5000, None, 500), (150_000, Some(5000), 1000)] {
            assert_eq!(interval(items, busy_objects), Duration::from_millis(millis));
        }
    }
}
