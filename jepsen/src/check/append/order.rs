//! Infers each key's version order from its longest read, and finds the anomalies that need no cycle.

use super::graph::{Dependency, Graph};
use super::{Checker, Micro, Txn, TxnCall};
use crate::history::Outcome;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The version orders of all keys.
pub(super) struct Orders<'a> {
    /// The longest list read from each key.
    longest: BTreeMap<&'a str, &'a [i64]>,
    /// The transaction that appended each value.
    writers: HashMap<(&'a str, i64), usize>,
    /// Transactions with an append that was read.
    read: HashSet<usize>,
}

fn appends(txn: &Txn) -> impl Iterator<Item = (&str, i64)> {
    txn.0.iter().filter_map(|micro| if let Micro::Append(key, value) = micro { Some((key.as_str(), *value)) } else { None })
}

fn reads(txn: &Txn) -> impl Iterator<Item = (&str, &[i64])> {
    txn.0.iter().filter_map(|micro| if let Micro::Read(key, Some(values)) = micro { Some((key.as_str(), values.as_slice())) } else { None })
}

/// A transaction's external reads: the first read of each key, without its own appends.
fn outer_reads(txn: &Txn) -> Vec<(&str, &[i64])> {
    let mut own: HashMap<&str, usize> = HashMap::new();
    let mut seen: HashSet<&str> = HashSet::new();
    let mut outer = Vec::new();
    for micro in &txn.0 {
        match micro {
            Micro::Append(key, _) => *own.entry(key).or_default() += 1,
            Micro::Read(key, Some(values)) if seen.insert(key) => {
                let others = values.len().saturating_sub(own.get(key.as_str()).copied().unwrap_or(0));
                outer.push((key.as_str(), &values[..others]));
            }
            Micro::Read(..) => {}
        }
    }
    outer
}

impl<'a> Orders<'a> {
    pub(super) fn of(checker: &mut Checker, calls: &'a [TxnCall]) -> Self {
        let mut orders = Self { longest: BTreeMap::new(), writers: HashMap::new(), read: HashSet::new() };
        for (position, call) in calls.iter().enumerate() {
            for put in appends(&call.request) {
                if orders.writers.insert(put, position).is_some() {
                    checker
                        .inconclusive(format!("{} was appended to {} twice, so reads of it are ambiguous", put.1, put.0), [call.invoked]);
                }
            }
        }
        for call in calls {
            let (Some(txn), Some(index)) = (call.response(), call.returned) else { continue };
            if let Some(what) = inconsistent(txn) {
                checker.anomaly(format!("internal: {what}"), [index]);
            }
            for (key, values) in reads(txn) {
                let longest = orders.longest.entry(key).or_default();
                if values.len() > longest.len() {
                    *longest = values;
                }
            }
        }
        for call in calls {
            let (Some(txn), Some(index)) = (call.response(), call.returned) else { continue };
            reads(txn).for_each(|(key, values)| orders.compare(checker, calls, key, values, index));
            outer_reads(txn).into_iter().for_each(|(key, values)| orders.check_last(checker, calls, key, values, index));
        }
        let written = orders.longest.iter().flat_map(|(key, values)| values.iter().map(|value| (*key, *value)));
        orders.read = written.filter_map(|put| orders.writers.get(&put).copied()).collect();
        orders
    }

    pub(super) fn keys(&self) -> usize {
        self.longest.len()
    }

    pub(super) fn was_read(&self, position: usize) -> bool {
        self.read.contains(&position)
    }

    /// Every read must be a prefix of the longest one, so only that one needs its elements checked.
    fn compare(&self, checker: &mut Checker, calls: &[TxnCall], key: &str, values: &[i64], index: usize) {
        let longest = self.longest.get(key).copied().unwrap_or_default();
        if !longest.starts_with(values) {
            checker.anomaly(format!("incompatible orders: {key} was read as {values:?} and as {longest:?}"), [index]);
        } else if !std::ptr::eq(longest, values) {
            return;
        }
        self.check_elements(checker, calls, key, values, index);
    }

    /// Each element must appear once and come from a transaction that did not fail.
    fn check_elements(&self, checker: &mut Checker, calls: &[TxnCall], key: &str, values: &[i64], index: usize) {
        let mut once = HashSet::new();
        for value in values {
            if !once.insert(value) {
                checker.anomaly(format!("duplicate: {value} is in {key} twice"), [index]);
            }
            match self.writers.get(&(key, *value)).map(|position| &calls[*position]) {
                None => checker.anomaly(format!("unexpected: {value} is in {key} but was never appended"), [index]),
                Some(call) if matches!(call.outcome, Outcome::Failed(_)) => {
                    checker.anomaly(format!("G1a: {value} is in {key}, and its transaction failed"), [call.invoked, index]);
                }
                Some(_) => {}
            }
        }
    }

    /// Finds intermediate reads (G1b): a list must not end between two appends of another transaction.
    fn check_last(&self, checker: &mut Checker, calls: &[TxnCall], key: &str, values: &[i64], index: usize) {
        let Some(value) = values.last() else { return };
        let Some(call) = self.writers.get(&(key, *value)).map(|position| &calls[*position]) else { return };
        let last = appends(&call.request).filter(|(other, _)| *other == key).last();
        if last.is_some_and(|(_, last)| last != *value) && call.returned != Some(index) {
            checker.anomaly(format!("G1b: {key} was read with {value} at its end, in the middle of a transaction"), [call.invoked, index]);
        }
    }

    /// Adds the write-write, write-read and read-write edges to `graph`.
    pub(super) fn edges(&self, calls: &'a [TxnCall], graph: &mut Graph) {
        for (key, values) in &self.longest {
            let writers = values.iter().map(|value| self.writers.get(&(*key, *value)).copied()).collect::<Vec<_>>();
            for pair in writers.array_windows() {
                if let [Some(before), Some(after)] = pair {
                    graph.add(*before, *after, Dependency::WriteWrite);
                }
            }
        }
        let unread = self.unread(calls);
        for (position, call) in calls.iter().enumerate() {
            for (key, values) in call.response().map(outer_reads).unwrap_or_default() {
                let writer = |value: &i64| self.writers.get(&(key, *value)).copied();
                if let Some(before) = values.last().and_then(writer) {
                    graph.add(before, position, Dependency::WriteRead);
                }
                let longest = self.longest.get(key).copied().unwrap_or_default();
                match longest.get(values.len()) {
                    Some(next) => writer(next).into_iter().for_each(|next| graph.add(position, next, Dependency::ReadWrite)),
                    // Appends that were never read come after all that were.
                    None => unread.get(key).into_iter().flatten().for_each(|next| graph.add(position, *next, Dependency::ReadWrite)),
                }
            }
        }
        for (key, places) in unread {
            let last = self.longest.get(key).and_then(|values| values.last()).and_then(|value| self.writers.get(&(key, *value)));
            last.into_iter().for_each(|last| places.iter().for_each(|position| graph.add(*last, *position, Dependency::WriteWrite)));
        }
    }

    /// Acknowledged appends that were never read.
    fn unread(&self, calls: &'a [TxnCall]) -> HashMap<&'a str, Vec<usize>> {
        let seen: HashSet<(&str, i64)> = self.longest.iter().flat_map(|(key, values)| values.iter().map(|value| (*key, *value))).collect();
        let mut unread: HashMap<&str, Vec<usize>> = HashMap::new();
        for (position, call) in calls.iter().enumerate().filter(|(_, call)| call.response().is_some()) {
            for (key, _) in appends(&call.request).filter(|put| !seen.contains(put)) {
                unread.entry(key).or_default().push(position);
            }
        }
        unread
    }
}

/// Internal consistency: a transaction must see its own appends on top of a single snapshot.
fn inconsistent(txn: &Txn) -> Option<String> {
    let mut expected: HashMap<&str, Vec<i64>> = HashMap::new();
    let mut appended: HashMap<&str, Vec<i64>> = HashMap::new();
    for micro in &txn.0 {
        match micro {
            Micro::Append(key, value) => match expected.get_mut(key.as_str()) {
                Some(list) => list.push(*value),
                None => appended.entry(key).or_default().push(*value),
            },
            Micro::Read(key, Some(values)) => {
                if expected.get(key.as_str()).is_some_and(|expected| expected != values) {
                    return Some(format!("{key} was read as {values:?} where the transaction itself left {:?}", expected[key.as_str()]));
                }
                // From the first read on, `expected` holds the whole list.
                if let Some(own) = appended.remove(key.as_str()).filter(|own| !values.ends_with(own)) {
                    return Some(format!("{key} was read as {values:?} after the transaction had appended {own:?}"));
                }
                expected.insert(key, values.clone());
            }
            Micro::Read(_, None) => {}
        }
    }
    None
}
