//! The watcher index finds the watchers that a change concerns, among those that select on one value of one field: a namespace, the node of a
//! pod, or the name of a ConfigMap. There are thousands of such watchers and a change concerns few, so only the matching bucket is woken.

use super::change::ChangeKind;
use super::state::{Position, State};
use crate::object::Object;
use crate::predicate::{IndexSelector, ReadField};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// Where idle watchers resume: the position of the first change to their bucket since they went idle, once there is one. It is set under the
/// state's write lock. No earlier change concerns them, so it does not matter if the ring buffer has dropped their old position.
pub(crate) type ResumePoint = Arc<OnceLock<Position>>;

/// The wake-up channel of all watchers that select on the same value.
#[derive(Debug, Default)]
pub(crate) struct IndexBucket {
    resume_point: Mutex<ResumePoint>,
    /// The cache's revision at the last notification.
    pub notified: watch::Sender<i64>,
}

impl IndexBucket {
    /// Returns the resume point for a watcher at `position`, or `None` if it has not caught up with `state`.
    pub fn resume_point(&self, state: &State, position: Position) -> Option<ResumePoint> {
        (position == state.end()).then(|| self.resume_point.lock().clone())
    }

    fn notify(&self, position: Position, revision: i64) {
        let mut resume_point = self.resume_point.lock();
        if Arc::strong_count(&resume_point) > 1 {
            std::mem::take(&mut *resume_point).get_or_init(|| position);
        }
        self.notified.send_replace(revision);
    }
}

/// The index of one field: its buckets by value.
struct FieldIndex {
    read: Arc<ReadField>,
    by_value: HashMap<String, Arc<IndexBucket>>,
}

/// The watcher index of one watch cache, by field name.
#[derive(Default)]
pub(crate) struct WatcherIndex(Mutex<HashMap<String, FieldIndex>>);

impl std::fmt::Debug for WatcherIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().keys()).finish()
    }
}

impl WatcherIndex {
    /// Registers a watcher and returns its bucket.
    pub fn register(&self, IndexSelector { field, value, read }: &IndexSelector) -> Arc<IndexBucket> {
        let mut fields = self.0.lock();
        let field = fields.entry(field.clone()).or_insert_with(|| FieldIndex { read: read.clone(), by_value: HashMap::new() });
        field.by_value.entry(value.clone()).or_default().clone()
    }

    /// Unregisters a watcher. A bucket is removed with its last watcher.
    pub fn unregister(&self, IndexSelector { field, value, .. }: &IndexSelector, bucket: Arc<IndexBucket>) {
        let mut fields = self.0.lock();
        drop(bucket);
        let Some(FieldIndex { by_value, .. }) = fields.get_mut(field) else { return };
        if by_value.get(value).is_some_and(|bucket| Arc::strong_count(bucket) == 1) {
            by_value.remove(value);
        }
        if by_value.is_empty() {
            fields.remove(field);
        }
    }

    /// Caches the indexed fields in `object`. That may parse it, which should not happen in [`WatcherIndex::notify`] under the state's lock.
    pub fn prefetch_fields(&self, object: &Object) {
        for FieldIndex { read, .. } in self.0.lock().values() {
            read(object);
        }
    }

    /// Wakes the buckets of the old and the new field value of each change from position `from` on.
    pub fn notify(&self, state: &State, from: Position) {
        for FieldIndex { read, by_value } in self.0.lock().values() {
            let Some(changes) = state.all_from(from) else {
                // The ring buffer overflowed or was emptied, so the first changes are unknown. Wake all watchers, which then fail with a 410.
                by_value.values().for_each(|bucket| bucket.notify(from, state.revision()));
                continue;
            };
            for (change, position) in changes.zip(from..) {
                let before = change.previous.as_deref().map(&**read);
                let now = (change.kind != ChangeKind::Deleted).then(|| read(&change.object)).filter(|now| Some(*now) != before);
                before
                    .into_iter()
                    .chain(now)
                    .filter_map(|value| by_value.get(value))
                    .for_each(|bucket| bucket.notify(position, state.revision()));
            }
        }
    }
}
