//! Sets, ids, locks, elections.

use super::{HistoryBuilder, invalid, valid};
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeMap;
use tricorn_jepsen::check::ids::{self, ID};
use tricorn_jepsen::check::lock::{self, ACQUIRE, Acquire, Acquired, GUARDED, Guarded, Held, OBSERVE, Observed, RELEASE, Released};
use tricorn_jepsen::check::set::{self, ADD, Add, Elements, READ, Read};
use tricorn_jepsen::check::{Validity, Verdict, availability};

impl HistoryBuilder {
    fn add(&mut self, process: u64, value: i64) -> &mut Self {
        self.call(process, ADD, Add { value }, json!({}))
    }

    fn elements(&mut self, process: u64, values: &[i64]) -> &mut Self {
        self.call(process, READ, Read::default(), Elements { values: values.to_vec() })
    }

    fn acquired(&mut self, process: u64, token: i64, revision: i64) -> &mut Self {
        self.call(process, ACQUIRE, Acquire { lock: "a".into(), ..Acquire::default() }, Acquired { token, revision })
    }

    fn guarded(&mut self, process: u64, token: i64, revision: i64, succeeded: bool) -> &mut Self {
        self.call(process, GUARDED, Held { lock: "a".into(), token }, Guarded { revision, succeeded })
    }

    fn released(&mut self, process: u64, token: i64, revision: i64) -> &mut Self {
        self.call(process, RELEASE, Held { lock: "a".into(), token }, Released { revision })
    }

    fn observed(&mut self, process: u64, token: i64, revision: i64) -> &mut Self {
        self.call(process, OBSERVE, Acquire { lock: "a".into(), ..Acquire::default() }, Observed { token, revision })
    }
}

#[test]
fn complete_set_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.add(1, 1).invoke(2, ADD, Add { value: 2 }).elements(1, &[1]).elements(3, &[2, 1]).ok(2, ADD, json!({}));
    builder.invoke(4, ADD, Add { value: 3 }).info(4, ADD).elements(1, &[1, 2]).elements(1, &[1, 2, 3]);
    valid(&set::check(&builder.history()));
}

#[test]
fn lost_and_unexpected_elements_are_invalid() {
    let mut lost = HistoryBuilder::new();
    lost.add(1, 1).add(1, 2).elements(1, &[2]);
    invalid(&set::check(&lost.history()), "1 is lost");
    let mut stale = HistoryBuilder::new();
    stale.add(1, 1).elements(1, &[]).elements(1, &[1]);
    invalid(&set::check(&stale.history()), "missed by a read");
    let mut seen = HistoryBuilder::new();
    seen.invoke(1, ADD, Add { value: 1 }).elements(2, &[1]).elements(2, &[]);
    invalid(&set::check(&seen.history()), "1 is lost");
    let mut twice = HistoryBuilder::new();
    twice.add(1, 1).elements(1, &[1, 1]);
    invalid(&set::check(&twice.history()), "more than once");
    let mut unexpected = HistoryBuilder::new();
    unexpected.add(1, 1).elements(1, &[1, 9]);
    invalid(&set::check(&unexpected.history()), "never added");
    let mut failed = HistoryBuilder::new();
    failed.invoke(1, ADD, Add { value: 1 }).fail(1, ADD).elements(1, &[1]);
    invalid(&set::check(&failed.history()), "although its add failed");
}

#[test]
fn serializable_read_may_be_stale() {
    let mut builder = HistoryBuilder::new();
    builder.add(1, 1).call(1, READ, Read { serializable: true }, Elements::default()).elements(1, &[1]);
    valid(&set::check(&builder.history()));
}

#[test]
fn ids_are_given_once() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, ID, json!({}), json!({"id": 1})).call(2, ID, json!({}), json!({"id": "1"})).call(2, ID, json!(null), json!({"id": 2}));
    valid(&ids::check(&builder.history()));
    builder.call(1, ID, json!({}), json!({"id": 2}));
    invalid(&ids::check(&builder.history()), "the id 2 was given twice");
}

#[test]
fn fenced_old_holder_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.acquired(1, 10, 10).guarded(1, 10, 11, true);
    // The first holder pauses, its lease expires, and the second one acquires the lock.
    builder.acquired(2, 12, 14).guarded(2, 12, 15, true).guarded(1, 10, 15, false).released(2, 12, 16).acquired(1, 17, 17);
    valid(&lock::check(&builder.history()));
}

#[test]
fn write_with_a_stale_token_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.acquired(1, 10, 10).acquired(2, 12, 14).guarded(2, 12, 15, true).guarded(1, 10, 16, true);
    let verdict = lock::check(&builder.history());
    invalid(&verdict, "10 wrote at revision 16 but was stale at 14");
    invalid(&verdict, "10 wrote at revision 16, after 12");
    let mut released = HistoryBuilder::new();
    released.acquired(1, 10, 0).released(1, 10, 0).guarded(1, 10, 12, true);
    invalid(&lock::check(&released.history()), "after it was known to be stale");
}

#[test]
fn tokens_rise() {
    let mut back = HistoryBuilder::new();
    back.acquired(1, 12, 12).acquired(2, 10, 13);
    invalid(&lock::check(&back.history()), "the token 10 went to a request invoked after 12");
    let mut twice = HistoryBuilder::new();
    twice.acquired(1, 10, 10).acquired(2, 10, 11);
    invalid(&lock::check(&twice.history()), "given twice");
}

#[test]
fn leaders_are_seen_in_order() {
    let mut builder = HistoryBuilder::new();
    builder.observed(1, 10, 10).observed(2, 0, 11).observed(2, 12, 13).observed(1, 12, 14);
    valid(&lock::check(&builder.history()));
    builder.observed(1, 10, 0);
    invalid(&lock::check(&builder.history()), "saw 10 lead after 12");
    let mut other = HistoryBuilder::new();
    other.observed(1, 12, 13).observed(2, 10, 15);
    invalid(&lock::check(&other.history()), "10 led at revision 15, and 12 at 13");
}

proptest! {
    /// Concurrent clients add and read. Dropping a known element from the last read must be detected.
    #[test]
    fn correct_set_is_valid_and_lossy_set_is_invalid(steps in prop::collection::vec((0u64..4, any::<bool>(), 0u8..10), 1..60), which in 0usize..100) {
        let mut builder = HistoryBuilder::new();
        let mut open: BTreeMap<u64, Option<Elements>> = BTreeMap::new();
        let mut held: Vec<i64> = Vec::new();
        for (n, (client, adds, end)) in steps.iter().enumerate() {
            match open.remove(client) {
                Some(Some(elements)) => _ = builder.ok(*client, READ, elements),
                Some(None) if *end == 0 => _ = builder.info(*client, ADD),
                Some(None) => _ = builder.ok(*client, ADD, json!({})),
                None => {}
            }
            // Each operation takes effect at its invocation, and completes when its client starts the next.
            if *adds {
                held.push(n as i64);
                builder.invoke(*client, ADD, Add { value: n as i64 });
                open.insert(*client, None);
            } else {
                builder.invoke(*client, READ, Read::default());
                open.insert(*client, Some(Elements { values: held.clone() }));
            }
        }
        valid_or_nothing(&set::check(&builder.history()));
        builder.elements(8, &held);
        valid_or_nothing(&set::check(&builder.history()));
        if !held.is_empty() {
            held.remove(which % held.len());
            builder.elements(8, &held);
            prop_assert_eq!(set::check(&builder.history()).valid, Validity::Invalid);
        }
    }
}

fn valid_or_nothing(verdict: &Verdict) {
    assert!(matches!(verdict.valid, Validity::Valid | Validity::NothingToCheck), "{verdict}");
}

#[test]
fn locks_without_progress_are_unknown() {
    let mut builder = HistoryBuilder::new();
    let acquire = |builder: &mut HistoryBuilder| _ = builder.call(1, ACQUIRE, Acquire::default(), Acquired { token: 1, revision: 1 });
    acquire(&mut builder);
    for _ in 0..50 {
        builder.invoke(1, ACQUIRE, Acquire::default()).failed(1, ACQUIRE, "the lock was not acquired");
    }
    assert_eq!(availability::check(&builder.history()).valid, Validity::Unknown);
    acquire(&mut builder);
    assert!(availability::check(&builder.history()).valid.passes());
}
