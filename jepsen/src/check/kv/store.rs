//! A sequential model of etcd's store, with keys, their history, leases and rollback.

use crate::kv::{Compare, KeyValue, Op, OpResult, Range, RangeResult, Txn};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

/// A key's changes: each revision and the new value.
pub(crate) type KeyHistory = Vec<(i64, Option<Rc<KeyValue>>)>;

/// The current and past values of all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Store {
    live: BTreeMap<String, Rc<KeyValue>>,
    leased: BTreeMap<i64, BTreeSet<String>>,
    key_history: BTreeMap<String, KeyHistory>,
    log: Vec<(i64, String)>,
}

/// A borrowed key-value without its key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct KeyState<'a> {
    pub(super) value: &'a str,
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
}

impl<'a> From<&'a KeyValue> for KeyState<'a> {
    fn from(kv: &'a KeyValue) -> Self {
        Self { value: &kv.value, create_revision: kv.create_revision, mod_revision: kv.mod_revision, version: kv.version, lease: kv.lease }
    }
}

/// Evaluates a comparison against a key's state; `None` is an absent key.
pub(super) fn holds(compare: &Compare, held: Option<KeyState<'_>>) -> bool {
    match compare {
        Compare::ModRevision(_, expected) => held.map_or(0, |held| held.mod_revision) == *expected,
        Compare::CreateRevision(_, expected) => held.map_or(0, |held| held.create_revision) == *expected,
        Compare::Version(_, expected) => held.map_or(0, |held| held.version) == *expected,
        Compare::Value(_, expected) => held.is_some_and(|held| held.value == expected),
    }
}

/// Whether a read's limit may have cut off its response before `key`.
pub(super) fn is_past_the_limit(range: &Range, got: &RangeResult, key: &str) -> bool {
    range.limit > 0 && got.kvs.last().is_some_and(|last| last.key.as_str() < key)
}

/// Whether the range from `key` to `end` contains `other`.
pub(crate) fn covers(key: &str, end: Option<&str>, other: &str) -> bool {
    match end {
        None => key == other,
        Some("\0") => key <= other,
        Some(end) => key <= other && other < end,
    }
}

fn bounds<'a>(key: &'a str, end: Option<&'a str>) -> (Bound<&'a str>, Bound<&'a str>) {
    match end {
        None => (Bound::Included(key), Bound::Included(key)),
        Some("\0") => (Bound::Included(key), Bound::Unbounded),
        // `BTreeMap::range` panics on an inverted range, which in etcd is empty.
        Some(end) if end <= key => (Bound::Included(key), Bound::Excluded(key)),
        Some(end) => (Bound::Included(key), Bound::Excluded(end)),
    }
}

impl Store {
    /// A key's current value.
    pub fn get(&self, key: &str) -> Option<&KeyValue> {
        self.live.get(key).map(Rc::as_ref)
    }

    /// The keys attached to a lease.
    pub fn leased(&self, lease: i64) -> Vec<String> {
        self.leased.get(&lease).map(|keys| keys.iter().cloned().collect()).unwrap_or_default()
    }

    /// The changes of a key, with their revisions.
    pub(crate) fn key_history(&self, key: &str) -> &[(i64, Option<Rc<KeyValue>>)] {
        self.key_history.get(key).map_or(&[], Vec::as_slice)
    }

    /// All changes in their order.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = (i64, &str)> {
        self.log.iter().map(|(revision, key)| (*revision, key.as_str()))
    }

    /// How many changes there are.
    pub(crate) fn len(&self) -> usize {
        self.log.len()
    }

    /// What a key was right after `revision`.
    pub fn at(&self, key: &str, revision: i64) -> Option<&KeyValue> {
        let key_history = self.key_history(key);
        let position = key_history.partition_point(|(changed, _)| *changed <= revision);
        key_history.get(position.checked_sub(1)?)?.1.as_deref()
    }

    /// Sets or deletes a key at a revision.
    pub(crate) fn set(&mut self, revision: i64, key: &str, value: Option<KeyValue>) {
        let value = value.map(Rc::new);
        self.key_history.entry(key.to_owned()).or_default().push((revision, value.clone()));
        self.log.push((revision, key.to_owned()));
        self.set_live(key, value);
    }

    fn set_live(&mut self, key: &str, value: Option<Rc<KeyValue>>) {
        let lease = value.as_ref().map_or(0, |value| value.lease);
        let before = match value {
            Some(value) => self.live.insert(key.to_owned(), value),
            None => self.live.remove(key),
        };
        let before = before.map_or(0, |value| value.lease);
        if before == lease {
            return;
        }
        if let Some(keys) = self.leased.get_mut(&before) {
            keys.remove(key);
        }
        if lease != 0 {
            self.leased.entry(lease).or_default().insert(key.to_owned());
        }
    }

    /// Undoes the changes at `revision` and later.
    pub(crate) fn roll_back(&mut self, revision: i64) {
        let len = self.log.partition_point(|(changed, _)| *changed < revision);
        self.truncate(len);
    }

    /// Undoes all but the first `len` changes.
    pub(crate) fn truncate(&mut self, len: usize) {
        while self.log.len() > len {
            let Some((_, key)) = self.log.pop() else { return };
            let Some(key_history) = self.key_history.get_mut(&key) else { continue };
            key_history.pop();
            let before = key_history.last().and_then(|(_, value)| value.clone());
            self.set_live(&key, before);
        }
    }

    /// Reads at the range's revision, or at the latest one.
    pub fn range(&self, range: &Range) -> RangeResult {
        let bounds = bounds(&range.key, range.end.as_deref());
        let latest = self.log.last().map_or(0, |(revision, _)| *revision);
        let limit = if range.limit > 0 { usize::try_from(range.limit).unwrap_or(usize::MAX) } else { usize::MAX };
        let mut kvs = Vec::new();
        let mut count = 0;
        let mut found = |value: &KeyValue| {
            count += 1;
            if kvs.len() < limit {
                kvs.push(value.clone());
            }
        };
        if range.revision > 0 && range.revision < latest {
            let keys = self.key_history.range::<str, _>(bounds).map(|(key, _)| key);
            keys.filter_map(|key| self.at(key, range.revision)).for_each(&mut found);
        } else {
            self.live.range::<str, _>(bounds).for_each(|(_, value)| found(value));
        }
        RangeResult { kvs, count }
    }

    pub(crate) fn holds(&self, compare: &Compare) -> bool {
        holds(compare, self.get(compare.key()).map(KeyState::from))
    }

    /// Whether all comparisons hold.
    pub fn compare(&self, txn: &Txn) -> bool {
        txn.compares.iter().all(|compare| self.holds(compare))
    }

    /// Applies operations in order, all at `revision`.
    pub fn run(&mut self, ops: &[Op], revision: i64) -> Vec<OpResult> {
        ops.iter().map(|op| self.run_one(op, revision)).collect()
    }

    fn run_one(&mut self, op: &Op, revision: i64) -> OpResult {
        match op {
            Op::Range(range) => OpResult::Range(self.range(range)),
            Op::Put { key, value, lease } => {
                let before = self.get(key);
                let value = KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    create_revision: before.map_or(revision, |kv| kv.create_revision),
                    mod_revision: revision,
                    version: before.map_or(0, |kv| kv.version) + 1,
                    lease: *lease,
                };
                self.set(revision, key, Some(value));
                OpResult::Put
            }
            Op::Delete { key, end } => {
                let keys: Vec<String> = self.live.range::<str, _>(bounds(key, end.as_deref())).map(|(key, _)| key.clone()).collect();
                keys.iter().for_each(|key| self.set(revision, key, None));
                OpResult::Deleted(i64::try_from(keys.len()).unwrap_or(i64::MAX))
            }
        }
    }

    /// Revokes a lease: deletes its keys in order, at `revision`.
    pub fn end(&mut self, lease: i64, revision: i64) {
        self.leased(lease).iter().for_each(|key| self.set(revision, key, None));
    }
}

/// The success or failure branch of a transaction.
pub fn branch(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded { &txn.then } else { &txn.otherwise }
}

/// Whether a transaction with these results changed anything.
pub fn changed(results: &[OpResult]) -> bool {
    results.iter().any(|result| match result {
        OpResult::Put => true,
        OpResult::Deleted(count) => *count > 0,
        OpResult::Range(_) => false,
    })
}

/// Whether a transaction can change a key.
pub(crate) fn touches(txn: &Txn, other: &str) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|op| match op {
        Op::Range(_) => false,
        Op::Put { key, .. } => key == other,
        Op::Delete { key, end } => covers(key, end.as_deref(), other),
    })
}

/// The keys and values that a transaction can put.
pub(crate) fn puts(txn: &Txn) -> impl Iterator<Item = (&str, &str)> {
    txn.then.iter().chain(&txn.otherwise).filter_map(|op| match op {
        Op::Put { key, value, .. } => Some((key.as_str(), value.as_str())),
        Op::Range(_) | Op::Delete { .. } => None,
    })
}
