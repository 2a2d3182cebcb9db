//! The objects that watchers are being told of. Each encoding wants the tree of such an object, so it is parsed once for all
//! of them; and is forgotten soon, since a tree takes ten times the room of its text.

use crate::object::Object;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};

/// An object is news for so long, or twice as long: watchers that keep up have had their tick by then.
const LASTS: Duration = Duration::from_millis(250);
/// Or until one or two times so many bytes of others have come.
const BYTES: usize = 512 << 10;

/// The latest objects of one cache.
pub(super) struct News {
    /// The newer ones, and those that are forgotten next.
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
        self.objects.iter().for_each(|object| object.share_glances(false));
    }
}

impl News {
    pub(super) fn new() -> Self {
        let mut ticks = tokio::time::interval(LASTS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { generations: Default::default(), ticks }
    }

    /// An object that nobody has been told of yet.
    pub(super) fn add(&mut self, object: &Arc<Object>) {
        if self.generations[0].bytes >= BYTES {
            self.turn();
        }
        object.share_glances(true);
        let [newer, _] = &mut self.generations;
        newer.bytes += object.body().len();
        newer.objects.push(object.clone());
    }

    /// Waits until some have grown old, and forgets their trees. Never ends while there are none.
    pub(super) async fn age(&mut self) {
        if self.generations.iter().all(|generation| generation.objects.is_empty()) {
            return std::future::pending().await;
        }
        self.ticks.tick().await;
        self.turn();
    }

    fn turn(&mut self) {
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
        Arc::ptr_eq(&object.glance(), &object.glance())
    }

    #[tokio::test(start_paused = true)]
    async fn all_encodings_and_fields_are_made_of_one_tree_that_goes_soon() {
        let (mut news, object, began) = (News::new(), object(1), tokio::time::Instant::now());
        news.add(&object);
        let tree = Arc::downgrade(&object.glance());
        let is_it = |value: &_| std::ptr::eq(value, tree.as_ptr()).to_string();
        assert_eq!(is_it(&*object.excerpt(&["spec.nodeName"])), "true");
        for encoding in [Encoding::Protobuf, Encoding::Cbor] {
            assert_eq!(object.encoded(encoding, |value| Ok::<_, ()>(is_it(value).into())).unwrap(), "true");
        }
        while tree.strong_count() > 0 {
            news.age().await;
        }
        assert_eq!((began.elapsed(), is_shared(&object)), (LASTS, false));
        assert!(tokio::time::timeout(LASTS * 4, news.age()).await.is_err(), "an idle cache is not woken");
    }

    #[tokio::test]
    async fn a_burst_keeps_few_trees_and_none_outlives_the_news() {
        let (mut news, objects) = (News::new(), [BYTES / 2; 6].map(object));
        objects.iter().for_each(|object| news.add(object));
        assert_eq!(objects.each_ref().map(|object| is_shared(object)), [false, false, true, true, true, true]);
        drop(news);
        assert!(!objects.iter().any(|object| is_shared(object)));
    }
}
