//! The keys of the latest revisions. Most watches that start just in the past, after a list or a failover, have missed nothing; this shows
//! that without a task, a thread or a disk read.

use crate::watch::hub::Published;
use std::collections::VecDeque;
use tricorn_mvcc::Span;

/// The changes that are kept. Apply may wait while all of them are searched.
const MAX_CHANGES: usize = 512;
/// A longer key is not kept, and so neither is any change before it.
const MAX_KEY_BYTES: usize = 1 << 10;

/// The keys of the newest revisions.
#[derive(Default)]
pub(crate) struct RecentKeys {
    /// Oldest first. The keys are copied out of the events' larger buffers.
    changes: VecDeque<(i64, Box<[u8]>)>,
    /// Every change after this revision is known.
    forgotten: i64,
}

impl RecentKeys {
    /// Starts with no knowledge of `forgotten` and earlier revisions.
    pub fn behind(forgotten: i64) -> Self {
        Self { changes: VecDeque::new(), forgotten }
    }

    /// Records the next revision.
    pub fn note(&mut self, Published { revision, events }: &Published) {
        let keys = || events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key[..]);
        if events.len() > MAX_CHANGES || keys().any(|key| key.len() > MAX_KEY_BYTES) {
            *self = Self::behind(*revision);
            return;
        }
        for key in keys() {
            if self.changes.len() == MAX_CHANGES
                && let Some((oldest, _)) = self.changes.pop_front()
            {
                self.forgotten = oldest;
            }
            self.changes.push_back((*revision, key.into()));
        }
    }

    /// Whether it is certain that no key in `span` has changed since revision `from`, inclusive.
    pub fn is_unchanged(&self, span: Span<'_>, from: i64) -> bool {
        from > self.forgotten && !self.changes.iter().rev().take_while(|(revision, _)| *revision >= from).any(|(_, key)| span.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    fn changed(revision: i64, key: &[u8], times: usize) -> Published {
        let event = Event { kv: Some(KeyValue { key: key.to_vec().into(), ..KeyValue::default() }), ..Event::default() };
        Published { revision, events: vec![event; times].into() }
    }

    #[test]
    fn keys_count_as_unchanged_only_as_far_back_as_all_changes_are_known() {
        let mut recent_keys = RecentKeys::behind(5);
        for (next, quiet_from) in [
            (changed(6, b"other", 2), 6),
            (changed(7, b"k", 1), 8),
            (changed(8, b"other", 2), 8),
            (changed(9, b"other", MAX_CHANGES - 2), 8),
            (changed(10, b"other", 1), 9),
            (changed(11, b"other", MAX_CHANGES + 1), 12),
            (changed(12, &[0; MAX_KEY_BYTES + 1], 1), 13),
        ] {
            recent_keys.note(&next);
            assert_eq!((0..20).find(|from| recent_keys.is_unchanged(Span::One(b"k"), *from)), Some(quiet_from), "after {}", next.revision);
        }
    }
}
