//! Watchers who can only care about objects with one value in one field: those of a namespace, the pods of a node, the ConfigMap of a name.
//! There are thousands of them and a change is for few, so each value has a bell, and the others are not woken to find that out.

use super::change::ChangeKind;
use super::state::{Position, State};
use crate::list::{Narrowing, ReadField};
use crate::object::Object;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The place of the first change for those who fell asleep before it, once there is one. Nothing between concerns them, so it is no matter how far
/// the ring has moved on meanwhile. It is set while the state is locked for writing.
pub(crate) type Alarm = Arc<OnceLock<Position>>;

/// What all who want the same value listen to.
#[derive(Debug, Default)]
pub(crate) struct Bell {
    alarm: Mutex<Alarm>,
    /// The revision of the cache when it was last rung.
    pub rung: watch::Sender<i64>,
}

impl Bell {
    /// For a watcher at `place`, if it has seen all that `state` has.
    pub fn alarm(&self, state: &State, place: Position) -> Option<Alarm> {
        (place == state.end()).then(|| self.alarm.lock().clone())
    }

    fn ring(&self, place: Position, revision: i64) {
        let mut alarm = self.alarm.lock();
        if Arc::strong_count(&alarm) > 1 {
            std::mem::take(&mut *alarm).get_or_init(|| place);
        }
        self.rung.send_replace(revision);
    }
}

/// Those who look at the same field, by the value that they want there.
struct Field {
    read: Arc<ReadField>,
    by_value: HashMap<String, Arc<Bell>>,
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
    /// The bell of a value, for one more watcher.
    pub fn join(&self, Narrowing { field, value, read }: &Narrowing) -> Arc<Bell> {
        let mut fields = self.0.lock();
        let field = fields.entry(field.clone()).or_insert_with(|| Field { read: read.clone(), by_value: HashMap::new() });
        field.by_value.entry(value.clone()).or_default().clone()
    }

    /// Takes it back. It goes with its last watcher.
    pub fn leave(&self, Narrowing { field, value, .. }: &Narrowing, bell: Arc<Bell>) {
        let mut fields = self.0.lock();
        drop(bell);
        let Some(Field { by_value, .. }) = fields.get_mut(field) else { return };
        if by_value.get(value).is_some_and(|bell| Arc::strong_count(bell) == 1) {
            by_value.remove(value);
        }
        if by_value.is_empty() {
            fields.remove(field);
        }
    }

    /// Has an object remember the fields that [`Bells::ring`] will ask it for: that may take parsing, for which no reader of the state should wait.
    pub fn look_ahead(&self, object: &Object) {
        for Field { read, .. } in self.0.lock().values() {
            read(object);
        }
    }

    /// Rings for the changes from `from` on: for who wanted an object as it was, and for who wants it as it is.
    pub fn ring(&self, state: &State, from: Position) {
        for Field { read, by_value } in self.0.lock().values() {
            let Some(changes) = state.all_from(from) else {
                // More came at once than the ring holds, or it was emptied, and nobody knows whom the first were for.
                by_value.values().for_each(|bell| bell.ring(from, state.revision()));
                continue;
            };
            for (change, place) in changes.zip(from..) {
                let before = change.previous.as_deref().map(&**read);
                let now = (change.kind != ChangeKind::Deleted).then(|| read(&change.object)).filter(|now| Some(*now) != before);
                before.into_iter().chain(now).filter_map(|value| by_value.get(value)).for_each(|bell| bell.ring(place, state.revision()));
            }
        }
    }
}
