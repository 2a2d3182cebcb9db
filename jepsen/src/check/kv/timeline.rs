//! The ordered list of changes that a history implies.

use super::Options;
use super::observations::{Calls, Observations};
use super::replay::Replay;
use super::search::Search;
use crate::history::{History, Malformed};
use crate::kv::{KeyValue, Op, Txn};
use std::collections::BTreeMap;

/// What changed at each revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The changed keys and their new values, by revision. `None` is a deletion.
    pub changes: BTreeMap<i64, Vec<(String, Option<KeyValue>)>>,
    /// Whether all observations were explained. If not, changes may be missing.
    pub complete: bool,
}

impl Timeline {
    /// The transactions that reproduce the store, one per revision, on an empty store that has the same leases. `None` if a revision has no
    /// known change, because the revisions would then differ.
    pub fn transactions(&self) -> Option<Vec<(i64, Txn)>> {
        let mut txns = Vec::new();
        for (expected, (revision, changes)) in (2..).zip(&self.changes) {
            if *revision != expected || !self.complete {
                return None;
            }
            let op = |(key, value): &(String, Option<KeyValue>)| match value {
                Some(kv) => Op::Put { key: key.clone(), value: kv.value.clone(), lease: kv.lease },
                None => Op::Delete { key: key.clone(), end: None },
            };
            txns.push((*revision, Txn { then: changes.iter().map(op).collect(), ..Txn::default() }));
        }
        Some(txns)
    }
}

/// Replays a history and returns its changes.
pub fn timeline(history: &History, options: Options) -> Result<Timeline, Malformed> {
    let calls = Calls::of(history)?;
    let observations = Observations::of(&calls);
    let (replay, collisions) = Replay::new(&calls, &observations, options);
    let mut search = Search::new(replay);
    search.run();
    let mut timeline =
        Timeline { changes: BTreeMap::new(), complete: collisions.is_empty() && search.unexplained.is_empty() && !search.gave_up };
    let store = &search.replay.store;
    for (revision, key) in store.changes() {
        timeline.changes.entry(revision).or_default().push((key.to_owned(), store.at(key, revision).cloned()));
    }
    Ok(timeline)
}
