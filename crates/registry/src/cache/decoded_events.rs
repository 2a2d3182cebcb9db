//! The decoded-event cache keeps the parsed form of objects that were just changed. Tables, CBOR and other versions are built from the
//! parsed form, so it is parsed once for all watchers. It is freed soon, because it takes ten times the memory of the JSON.

use crate::object::Object;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};

/// An object stays for one to two times this long. Watchers that keep up have sent it by then.
const ROTATION_INTERVAL: Duration = Duration::from_millis(250);
/// A generation that holds this much JSON is rotated early.
const MAX_GENERATION_BYTES: usize = 512 << 10;

/// The most recently changed objects of one watch cache.
pub(super) struct DecodedEvents {
    /// The newer generation, then the one that is evicted next.
    generations: [Generation; 2],
    ticks: Interval,
}

#[derive(Default)]
struct Generation {
    objects: Vec<Arc<Object>>,
    bytes: usize,
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.objects.iter().for_each(|object| object.keep_transient_value(false));
    }
}

impl DecodedEvents {
    pub(super) fn new() -> Self {
        let mut ticks = tokio::time::interval(ROTATION_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { generations: Default::default(), ticks }
    }

    /// Adds an object, before any watcher can see it.
    pub(super) fn add(&mut self, object: &Arc<Object>) {
        if self.generations[0].bytes >= MAX_GENERATION_BYTES {
            self.rotate();
        }
        object.keep_transient_value(true);
        let [newer, _] = &mut self.generations;
        newer.bytes += object.body().len();
        newer.objects.push(object.clone());
    }

    /// Waits for the next rotation and evicts the older generation. Never returns while the cache is empty, so an idle task is not woken.
    pub(super) async fn evict_next(&mut self) {
        if self.generations.iter().all(|generation| generation.objects.is_empty()) {
            return std::future::pending().await;
        }
        self.ticks.tick().await;
        self.rotate();
    }

    fn rotate(&mut self) {
        self.generations[1] = std::mem::take(&mut self.generations[0]);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Encoding;

    fn object(bytes: usize) -> Arc<Object> {
        let stored = format!(r#"{{"metadata":{{}},"data":"{}"}}"#, "x".repeat(bytes));
        Arc::new(Object::decode("/registry/pods/n/a".into(), stored.as_bytes(), 1).unwrap())
    }

    fn is_shared(object: &Object) -> bool {
        Arc::ptr_eq(&object.parse_uncached(), &object.parse_uncached())
    }

    #[tokio::test(start_paused = true)]
    async fn encodings_and_fields_share_one_parse_that_expires() {
        let (mut decoded_events, object, start) = (DecodedEvents::new(), object(1), tokio::time::Instant::now());
        decoded_events.add(&object);
        let parsed = Arc::downgrade(&object.parse_uncached());
        let is_same = |value: &_| std::ptr::eq(value, parsed.as_ptr()).to_string();
        assert_eq!(is_same(&*object.excerpt(&["spec.nodeName"])), "true");
        for encoding in [Encoding::Protobuf, Encoding::Cbor] {
            assert_eq!(object.encoded(encoding, || Ok::<_, ()>(is_same(&*object.parse_uncached()).into())).unwrap(), "true");
        }
        while parsed.strong_count() > 0 {
            decoded_events.evict_next().await;
        }
        assert_eq!((start.elapsed(), is_shared(&object)), (ROTATION_INTERVAL, false));
        assert!(tokio::time::timeout(ROTATION_INTERVAL * 4, decoded_events.evict_next()).await.is_err(), "an idle cache is not woken");
    }

    #[tokio::test]
    async fn a_burst_evicts_early_and_dropping_the_cache_frees_everything() {
        let (mut decoded_events, objects) = (DecodedEvents::new(), [MAX_GENERATION_BYTES / 2; 6].map(object));
        objects.iter().for_each(|object| decoded_events.add(object));
        assert_eq!(objects.each_ref().map(|object| is_shared(object)), [false, false, true, true, true, true]);
        drop(decoded_events);
        assert!(!objects.iter().any(|object| is_shared(object)));
    }
}
