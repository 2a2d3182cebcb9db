//! The contents of a watch cache: the current objects, and a ring buffer of recent changes. No I/O.
//!
//! The ring buffer serves two purposes. A watcher is a cursor into it, so it needs no queue of its own. And a snapshot at an older revision is
//! the current objects with the later changes undone.

use super::change::{Change, ChangeKind};
use crate::keys::prefix_end;
use crate::object::Object;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// The most changes that the ring buffer holds.
const MAX_RING_CHANGES: usize = 4096;
/// The approximate size limit of the ring buffer, counting objects in all cached encodings.
const MAX_RING_BYTES: usize = 32 << 20;
/// The ring buffer keeps this many changes regardless of their size and age.
pub(super) const MIN_RING_CHANGES: usize = 64;
/// A watcher's batch ends once it has this size.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The sequence number of a change in the ring buffer. A watcher's position is its next change. Numbers only grow, also across a relist.
pub(crate) type Position = u64;

/// A change in the ring buffer, and its size when it was last measured.
#[derive(Debug)]
struct Entry {
    change: Arc<Change>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    objects: BTreeMap<Arc<str>, Arc<Object>>,
    ring: VecDeque<Entry>,
    ring_bytes: usize,
    /// The index in `ring` of the next change to measure again.
    remeasure_index: usize,
    /// The position of the oldest change in `ring`.
    first: Position,
    /// `ring` holds every change after this revision.
    complete_since: i64,
    revision: i64,
}

impl State {
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn complete_since(&self) -> i64 {
        self.complete_since
    }

    pub(crate) fn object(&self, key: &str) -> Option<Arc<Object>> {
        self.objects.get(key).cloned()
    }

    pub(crate) fn objects(&self) -> impl ExactSizeIterator<Item = Arc<Object>> + '_ {
        self.objects.values().cloned()
    }

    /// Replaces the contents with a list of the store at `revision`, which invalidates the position of every watcher.
    ///
    /// Watchers must relist. A diff would miss objects that were created and deleted in between, which a client may have seen on another server.
    pub(crate) fn replace(&mut self, revision: i64, fresh: Vec<Arc<Object>>) {
        let objects = fresh.into_iter().map(|object| (object.key().clone(), object)).collect();
        *self = Self { objects, first: self.end() + 1, complete_since: revision, revision, ..Self::default() };
    }

    /// Records a create or update.
    pub(crate) fn put(&mut self, object: Arc<Object>) {
        let previous = self.objects.insert(object.key().clone(), object.clone());
        let kind = if previous.is_some() { ChangeKind::Modified } else { ChangeKind::Added };
        self.push_change(Arc::new(Change::new(object.revision(), kind, object, previous)));
    }

    /// Records a deletion at `revision`. Returns the object for the `DELETED` event.
    pub(crate) fn delete(&mut self, key: &str, revision: i64) -> Option<Arc<Object>> {
        let previous = self.objects.remove(key)?;
        let log_failure =
            |error: &serde_json::Error| tracing::error!(key, %error, "failed to encode a deleted object; watchers will miss the deletion");
        let last = Arc::new(previous.with_revision(revision).inspect_err(log_failure).ok()?);
        self.push_change(Arc::new(Change::new(revision, ChangeKind::Deleted, last.clone(), Some(previous))));
        Some(last)
    }

    /// Records that all changes up to `revision` have been applied.
    pub(crate) fn advance(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    fn push_change(&mut self, change: Arc<Change>) {
        let bytes = change.bytes();
        self.ring_bytes += bytes;
        self.ring.push_back(Entry { change, bytes });
        self.remeasure();
        while self.ring.len() > MAX_RING_CHANGES || (self.ring_bytes > MAX_RING_BYTES && self.ring.len() > MIN_RING_CHANGES) {
            self.pop_oldest();
        }
    }

    fn pop_oldest(&mut self) -> Option<Arc<Change>> {
        let oldest = self.ring.pop_front()?;
        self.ring_bytes -= oldest.bytes;
        // Watchers have sent the object. It may stay current for months, and one watcher must not make the cache hold everything twice.
        oldest.change.object.clear_encodings();
        self.complete_since = self.complete_since.max(oldest.change.revision);
        self.first += 1;
        self.remeasure_index = self.remeasure_index.saturating_sub(1);
        Some(oldest.change)
    }

    /// Removes the changes before `position`, down to `MIN_RING_CHANGES`. The caller drops them after it has released the lock, because freeing
    /// them takes milliseconds.
    #[must_use]
    pub(super) fn take_before(&mut self, position: Position) -> Vec<Arc<Change>> {
        let until = position.min(self.end().saturating_sub(MIN_RING_CHANGES as u64));
        (self.first..until).filter_map(|_| self.pop_oldest()).collect()
    }

    /// Updates the recorded size of two changes. A change grows as watchers request encodings. That mostly happens soon, so each is measured again
    /// once `MIN_RING_CHANGES` newer ones have arrived. It can also happen much later, so one more is measured on each call, round-robin.
    fn remeasure(&mut self) {
        let recent = self.ring.len().checked_sub(MIN_RING_CHANGES);
        self.remeasure_index = if self.remeasure_index < self.ring.len() { self.remeasure_index } else { 0 };
        for at in recent.into_iter().chain([self.remeasure_index]) {
            if let Some(entry) = self.ring.get_mut(at) {
                let bytes = entry.change.bytes();
                self.ring_bytes = self.ring_bytes - entry.bytes + bytes;
                entry.bytes = bytes;
            }
        }
        self.remeasure_index += 1;
    }

    /// The position after the newest change.
    pub(crate) fn end(&self) -> Position {
        self.first + self.ring.len() as u64
    }

    /// The position of the first change after `revision`, or `None` if the ring buffer has dropped some of those changes.
    pub(crate) fn position_after(&self, revision: i64) -> Option<Position> {
        if revision < self.complete_since {
            return None;
        }
        Some(self.first + self.ring.partition_point(|entry| entry.change.revision <= revision) as u64)
    }

    /// The entries from `position` on, or `None` if the ring buffer has dropped that position.
    fn entries_from(&self, position: Position) -> Option<impl Iterator<Item = &Entry>> {
        Some(self.ring.iter().skip(usize::try_from(position.checked_sub(self.first)?).ok()?))
    }

    /// Returns up to `limit` changes from `position` on, or fewer if they are large. A revision is never split, even if that exceeds the limit.
    /// Returns `None` if the ring buffer has dropped that position.
    pub(crate) fn changes_from(&self, position: Position, limit: usize) -> Option<Vec<Arc<Change>>> {
        let (mut count, mut bytes, mut last) = (0, 0, 0);
        let entries = self.entries_from(position)?.take_while(|entry| {
            let belongs = (count < limit && bytes < MAX_BATCH_BYTES) || entry.change.revision == last;
            (count, bytes, last) = (count + 1, bytes + entry.bytes, entry.change.revision);
            belongs
        });
        Some(entries.map(|entry| entry.change.clone()).collect())
    }

    /// Like [`State::changes_from`], without a limit.
    pub(crate) fn all_from(&self, position: Position) -> Option<impl Iterator<Item = &Arc<Change>>> {
        Some(self.entries_from(position)?.map(|entry| &entry.change))
    }

    /// Returns the objects under the prefix `scope` as of `revision`, in key order from the full key `start` on. `scope` must end with a slash.
    /// Returns `None` if the ring buffer does not reach back to `revision`.
    pub(crate) fn snapshot<'a>(
        &'a self,
        scope: &'a str,
        start: &str,
        revision: i64,
    ) -> Option<Box<dyn Iterator<Item = &'a Arc<Object>> + 'a>> {
        let end = prefix_end(scope.as_bytes());
        let end = &*String::from_utf8_lossy(&end);
        let present = self.objects.range::<str, _>((Bound::Included(start.max(scope).min(end)), Bound::Excluded(end)));
        if revision >= self.revision {
            return Some(Box::new(present.map(|(_, object)| object)));
        }
        if revision < self.complete_since {
            return None;
        }
        // Newest first, so that the oldest change after `revision` wins.
        let mut past: BTreeMap<&Arc<str>, Option<&Arc<Object>>> = BTreeMap::new();
        for change in self.ring.iter().rev().map(|entry| &entry.change).take_while(|change| change.revision > revision) {
            let key = change.object.key();
            if key.starts_with(scope) && key.as_ref() >= start {
                past.insert(key, change.previous.as_ref());
            }
        }
        // Merge lazily, so that one page of a long list does not pay for the rest.
        let (mut present, mut past) = (present.peekable(), past.into_iter().peekable());
        let merged = std::iter::from_fn(move || match past.next_if(|(then, _)| present.peek().is_none_or(|(now, _)| then <= now)) {
            Some((key, was)) => {
                present.next_if(|(now, _)| *now == key);
                Some(was)
            }
            None => present.next().map(|(_, object)| Some(object)),
        });
        Some(Box::new(merged.flatten()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn object(name: &str, revision: i64) -> Arc<Object> {
        let stored = format!(r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"{name}"}}}}"#);
        Arc::new(Object::decode(format!("/registry/pods/ns/{name}").into(), stored.as_bytes(), revision).unwrap())
    }

    fn names(state: &State, revision: i64) -> Vec<String> {
        let objects = state.snapshot("/registry/pods/", "", revision).unwrap();
        objects.map(|object| format!("{}@{}", object.name(), object.revision())).collect()
    }

    fn filled() -> State {
        let mut state = State::default();
        state.replace(5, vec![object("a", 3), object("b", 5)]);
        state.put(object("a", 6));
        state.advance(6);
        state.delete("/registry/pods/ns/b", 7);
        state.advance(7);
        state.put(object("c", 8));
        state.advance(8);
        state
    }

    #[test]
    fn an_older_snapshot_undoes_later_changes() {
        let state = filled();
        assert_eq!(names(&state, 8), ["a@6", "c@8"]);
        assert_eq!(names(&state, 7), ["a@6"]);
        assert_eq!(names(&state, 6), ["a@6", "b@5"]);
        assert_eq!(names(&state, 5), ["a@3", "b@5"]);
        assert!(state.snapshot("/registry/pods/", "", 4).is_none());
    }

    #[test]
    fn a_snapshot_stays_within_its_scope_for_any_start_key() {
        let state = filled();
        for (scope, start, count) in
            [("ns/", "", 2), ("ns/", "ns/b", 1), ("ns/", "nt", 0), ("n/", "", 0), ("n/", "ns/a", 0), ("nt/", "", 0)]
        {
            let [scope, start] = [scope, start].map(|key| format!("/registry/pods/{key}"));
            assert_eq!(state.snapshot(&scope, &start, 8).unwrap().count(), count, "{scope} from {start}");
        }
    }

    #[test]
    fn a_watcher_is_a_cursor_in_the_ring() {
        let state = filled();
        let at = state.position_after(6).unwrap();
        let seen: Vec<_> = state.changes_from(at, 10).unwrap().iter().map(|change| (change.kind, change.revision)).collect();
        assert_eq!(seen, [(ChangeKind::Deleted, 7), (ChangeKind::Added, 8)]);
        assert!(state.position_after(4).is_none(), "changes before the initial list are unknown");
    }

    #[test]
    fn a_position_expires_when_the_ring_overflows() {
        let mut state = filled();
        let at = state.position_after(5).unwrap();
        for revision in 9..(9 + MAX_RING_CHANGES as i64) {
            state.put(object("a", revision));
        }
        assert!(state.changes_from(at, 10).is_none());
        assert!(state.position_after(8).is_some());
        assert!(state.position_after(7).is_none());
    }

    #[test]
    fn large_changes_make_smaller_batches() {
        let mut state = State::default();
        state.replace(1, Vec::new());
        let stored = format!(r#"{{"metadata":{{}},"data":"{}"}}"#, "x".repeat(MAX_BATCH_BYTES / 2));
        for revision in 2..6 {
            state.put(Arc::new(Object::decode("/registry/pods/ns/a".into(), stored.as_bytes(), revision).unwrap()));
        }
        let taken = |revision, limit| state.changes_from(state.position_after(revision).unwrap(), limit).unwrap().len();
        assert_eq!([taken(1, 10), taken(1, 1), taken(4, 10), taken(5, 10)], [2, 1, 1, 0]);
    }

    #[test]
    fn a_batch_never_splits_a_revision() {
        let mut state = filled();
        for key in ["/registry/pods/ns/a", "/registry/pods/ns/c"] {
            state.delete(key, 9);
        }
        state.put(object("d", 10));
        let taken = |limit| state.changes_from(state.position_after(7).unwrap(), limit).unwrap().len();
        assert_eq!([1, 2, 3, 4].map(taken), [1, 3, 3, 4]);
    }

    #[test]
    fn cached_encodings_count_against_the_ring_size() {
        const CHANGES: usize = 400;
        let large = bytes::Bytes::from(vec![0; MAX_RING_BYTES / 100]);
        let mut state = State::default();
        state.replace(1, Vec::new());
        for revision in 2..(2 + CHANGES as i64) {
            let object = object("a", revision);
            state.put(object.clone());
            // A watcher that keeps up.
            object.encoded(crate::Encoding::Protobuf, || Ok::<_, ()>(large.clone())).unwrap();
        }
        assert!(state.ring.len() <= 100 + MIN_RING_CHANGES, "{} changes are kept", state.ring.len());
        assert!(state.ring.len() >= MIN_RING_CHANGES);
        // A late watcher that requests another encoding of every change.
        for entry in &state.ring {
            entry.change.object.encoded(crate::Encoding::Cbor, || Ok::<_, ()>(large.clone())).unwrap();
        }
        for revision in 1000..1200 {
            state.put(object("b", revision));
        }
        let held: usize = state.ring.iter().map(|entry| entry.change.bytes()).sum();
        assert!(held <= MAX_RING_BYTES && state.ring_bytes >= held, "{held} bytes are held, {} counted", state.ring_bytes);
    }

    #[test]
    fn an_object_loses_its_encodings_when_its_change_leaves_the_ring() {
        let (mut state, watched) = (filled(), object("watched", 9));
        state.put(watched.clone());
        watched.encoded(crate::Encoding::Protobuf, || Ok::<_, ()>("encoded".into())).unwrap();
        assert!(watched.bytes() > watched.body().len());
        (0..MAX_RING_CHANGES).for_each(|_| state.put(object("a", 10)));
        assert_eq!(watched.bytes(), watched.body().len());
    }

    #[test]
    fn a_relist_invalidates_all_positions() {
        let mut state = filled();
        let at = state.end();
        state.replace(20, vec![object("a", 6), object("d", 15)]);
        assert!(state.changes_from(at, 10).is_none() && state.position_after(19).is_none());
        assert_eq!((names(&state, 20), state.position_after(20)), (vec!["a@6".to_owned(), "d@15".to_owned()], Some(state.end())));
    }
}
