//! Compares a response with the model, and classifies the unobserved change that could explain a difference.

use super::observations::Observation;
use super::store::{Store, branch, covers, is_past_the_limit};
use crate::kv::{Compare, KeyValue, Op, OpResult, Range, RangeResult, Txn};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// The kind of unobserved change that could explain a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// None can: a read of a key shows its latest change.
    Nothing,
    /// A deletion of the keys.
    Delete,
    /// A put of the keys.
    Put,
    /// Any change.
    Any,
}

/// The keys on which a response and the model disagree.
#[derive(Debug, Clone, Default)]
pub(super) struct Difference {
    pub(super) keys: BTreeSet<String>,
    need: Option<Need>,
}

impl Difference {
    pub(super) fn is_none(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn need(&self) -> Need {
        self.need.unwrap_or(Need::Nothing)
    }

    pub(super) fn add(&mut self, key: impl Into<String>, need: Need) {
        self.keys.insert(key.into());
        self.need = Some(match (self.need, need) {
            (None, need) => need,
            (Some(Need::Nothing), _) | (_, Need::Nothing) => Need::Nothing,
            (Some(before), need) if before == need => need,
            _ => Need::Any,
        });
    }
}

/// Compares responses with a model store, on the keys that the history writes.
pub(super) struct Comparer<'a> {
    pub(super) store: &'a Store,
    pub(super) keys: &'a HashSet<&'a str>,
    pub(super) exclusive: bool,
}

impl Comparer<'_> {
    /// The keys whose comparisons contradict the transaction's `succeeded` flag.
    pub(super) fn compares(&self, txn: &Txn, succeeded: bool) -> Difference {
        let mut difference = Difference::default();
        match (self.store.compare(txn), succeeded) {
            (true, false) if txn.compares.is_empty() => difference.add("a transaction without comparisons", Need::Nothing),
            (true, false) => txn.compares.iter().for_each(|compare| difference.add(compare.key(), Need::Any)),
            (false, true) => {
                for compare in txn.compares.iter().filter(|compare| !self.store.holds(compare)) {
                    let need = match compare {
                        Compare::ModRevision(_, 0) | Compare::CreateRevision(_, 0) | Compare::Version(_, 0) => Need::Delete,
                        Compare::ModRevision(key, revision) => match self.store.key_history(key) {
                            // The key may have expired with its lease, and an unobserved put would have detached it.
                            [.., (_, Some(kv)), (_, None)] if kv.lease != 0 => Need::Any,
                            // The key has changed since that revision.
                            [.., (last, _)] if last > revision => Need::Nothing,
                            _ => Need::Any,
                        },
                        _ => Need::Any,
                    };
                    difference.add(compare.key(), need);
                }
            }
            _ => {}
        }
        difference
    }

    /// The keys on which a transaction's results differ from the expected ones.
    pub(super) fn results(&self, txn: &Txn, succeeded: bool, expected: &[OpResult], got: &[OpResult]) -> Difference {
        let mut difference = Difference::default();
        if expected.len() != got.len() {
            difference.add(format!("{} results instead of {}", got.len(), expected.len()), Need::Nothing);
        }
        for ((op, expected), got) in branch(txn, succeeded).iter().zip(expected).zip(got) {
            match (op, expected, got) {
                (Op::Range(range), OpResult::Range(expected), OpResult::Range(got)) => {
                    self.range_into(&mut difference, range, expected, got);
                }
                (Op::Delete { key, end }, OpResult::Deleted(expected), OpResult::Deleted(got)) if expected != got => {
                    let need = if got < expected { Need::Delete } else { Need::Put };
                    self.covered(key, end.as_deref()).for_each(|key| difference.add(key, need));
                }
                (_, OpResult::Put, OpResult::Put) | (_, OpResult::Deleted(_), OpResult::Deleted(_)) => {}
                _ => difference.add("a result of the wrong kind", Need::Nothing),
            }
        }
        difference
    }

    fn covered<'a>(&'a self, key: &'a str, end: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        self.keys.iter().copied().filter(move |other| covers(key, end, other))
    }

    /// The keys on which a range response differs from the expected one.
    pub(super) fn range(&self, range: &Range, expected: &RangeResult, got: &RangeResult) -> Difference {
        let mut difference = Difference::default();
        self.range_into(&mut difference, range, expected, got);
        difference
    }

    fn range_into(&self, difference: &mut Difference, range: &Range, expected: &RangeResult, got: &RangeResult) {
        if expected == got {
            return;
        }
        let ours = |ranged: &RangeResult| -> BTreeMap<String, KeyValue> {
            let ours = ranged.kvs.iter().filter(|kv| self.exclusive || self.keys.contains(kv.key.as_str()));
            ours.map(|kv| (kv.key.clone(), kv.clone())).collect()
        };
        let (expected_kvs, got_kvs) = (ours(expected), ours(got));
        let has_other_keys = got_kvs.len() < got.kvs.len();
        let mut found = Difference::default();
        for (key, kv) in &got_kvs {
            if expected_kvs.get(key) != Some(kv) && (self.store.get(key) != Some(kv) || !expected_kvs.contains_key(key)) {
                // With a limit, an unexpected key can appear because an earlier key is missing.
                let is = self.store.get(key) == Some(kv);
                found.add(key, if is { Need::Delete } else { Need::Nothing });
            }
        }
        for key in expected_kvs.keys().filter(|key| !got_kvs.contains_key(*key)) {
            let cut = is_past_the_limit(range, got, key);
            // Keys past the limit are not returned, and other clients' keys may have used up the limit.
            if !cut || !has_other_keys {
                found.add(key, if cut { Need::Put } else { Need::Delete });
            }
        }
        if found.is_none() && !has_other_keys && (expected.count != got.count || expected.kvs != got.kvs) {
            let need = if got.count < expected.count { Need::Delete } else { Need::Put };
            self.covered(&range.key, range.end.as_deref()).for_each(|key| difference.add(key, need));
            if expected.count == got.count {
                difference.add("the order of keys", Need::Nothing);
            }
        }
        let need = found.need();
        found.keys.into_iter().for_each(|key| difference.add(key, need));
    }
}

/// What could explain an observation when the model has a different value, or no change, at that revision.
pub(super) fn need_of(observed: &Observation, is: Option<Option<&KeyValue>>) -> Need {
    match (&observed.value, is) {
        (Some(seen), Some(Some(is))) if seen.value == is.value && seen.lease == is.lease => {
            match (seen.create_revision == is.create_revision, seen.version) {
                (true, version) if version > is.version => Need::Put,
                (true, _) => Need::Nothing,
                (false, 1) => Need::Delete,
                (false, _) => Need::Any,
            }
        }
        (None, None) => Need::Put,
        _ => Need::Nothing,
    }
}
