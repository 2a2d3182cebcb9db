//! Watchers who can only care about objects with one value in one field: the pods of a node, the ConfigMap of a name. There are thousands of
//! them and a change is for few, so each has a bell of its own, and the others are not woken to find that out.

use super::state::{Position, State};
use crate::list::{Narrowing, ReadField};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;

/// What one watcher has still to look at. It is rung while the state is locked for writing, and read while that is locked for reading.
#[derive(Debug)]
pub(crate) struct Bell {
    /// Nothing before this place is for it; none: nothing at all. So it is no matter how far the ring moves on meanwhile.
    pub unread: Mutex<Option<Position>>,
    /// How many were rung with it the last time.
    pub mates: AtomicUsize,
    /// The revision of the cache at that time.
    pub rung: watch::Sender<i64>,
}

impl Bell {
    fn ring(&self, place: Position, revision: i64, mates: usize) {
        self.unread.lock().get_or_insert(place);
        self.mates.store(mates, Ordering::Relaxed);
        self.rung.send_replace(revision);
    }

    /// What tells it from all others while it is there.
    fn id(self: &Arc<Self>) -> usize {
        Arc::as_ptr(self).addr()
    }
}

/// Those who look at the same field, by the value that they want there.
struct Field {
    read: Arc<ReadField>,
    by_value: HashMap<String, BTreeMap<usize, Arc<Bell>>>,
}

/// All bells of one cache, by the names of their fields.
#[derive(Default)]
pub(crate) struct Bells(Mutex<HashMap<String, Field>>);

impl std::fmt::Debug for Bells {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().keys()).finish()
    }
}

impl Bells {
    /// The bell of a watcher who stands at `place`.
    pub fn add(&self, Narrowing { field, value, read }: &Narrowing, place: Position) -> Arc<Bell> {
        let bell = Arc::new(Bell { unread: Mutex::new(Some(place)), mates: AtomicUsize::new(1), rung: watch::Sender::new(0) });
        let mut fields = self.0.lock();
        let field = fields.entry(field.clone()).or_insert_with(|| Field { read: read.clone(), by_value: HashMap::new() });
        field.by_value.entry(value.clone()).or_default().insert(bell.id(), bell.clone());
        bell
    }

    pub fn remove(&self, Narrowing { field, value, .. }: &Narrowing, bell: &Arc<Bell>) {
        let mut fields = self.0.lock();
        let Some(Field { by_value, .. }) = fields.get_mut(field) else { return };
        let Some(mates) = by_value.get_mut(value) else { return };
        mates.remove(&bell.id());
        if mates.is_empty() {
            by_value.remove(value);
        }
        if by_value.is_empty() {
            fields.remove(field);
        }
    }

    /// Rings for the changes from `from` on: for who wanted an object as it was, and for who wants it as it is.
    pub fn ring(&self, state: &State, from: Position) {
        for Field { read, by_value } in self.0.lock().values() {
            let ring =
                |mates: &BTreeMap<usize, Arc<Bell>>, place| mates.values().for_each(|bell| bell.ring(place, state.revision(), mates.len()));
            let Some(changes) = state.all_from(from) else {
                // More came at once than the ring holds, and nobody knows whom the first were for.
                by_value.values().for_each(|mates| ring(mates, from));
                continue;
            };
            for (change, place) in changes.zip(from..) {
                let (now, before) = (read(&change.object), change.previous.as_deref().map(&**read));
                let values = before.filter(|before| *before != now).into_iter().chain([now]);
                values.filter_map(|value| by_value.get(value)).for_each(|mates| ring(mates, place));
            }
        }
    }
}
