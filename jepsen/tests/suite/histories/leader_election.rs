//! Histories for the Lease leader election checker.

use super::{HistoryBuilder, invalid, valid};
use tricorn_jepsen::check::kubernetes::leader_election::{HeldAt, Hold, RENEW, TAKE, YIELD, check};

fn hold(holder: &str) -> Hold {
    Hold { lease: "a".into(), holder: holder.into(), seconds: 2.0 }
}

impl HistoryBuilder {
    fn held(&mut self, f: &str, holder: &str, version: i64, transitions: i64) -> &mut Self {
        self.call(1, f, hold(holder), HeldAt { version, transitions })
    }
}

#[test]
fn timely_transitions_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.held(TAKE, "one", 2, 1).wait(1.0).held(RENEW, "one", 3, 1).wait(3.0).held(TAKE, "two", 4, 2).held(YIELD, "two", 5, 2);
    builder.held(TAKE, "three", 6, 3);
    valid(&check(&builder.history()));
    // A failed renewal does not extend the term.
    let mut failed = HistoryBuilder::new();
    failed.held(TAKE, "one", 2, 1).wait(1.5).invoke(1, RENEW, hold("one")).fail(1, RENEW).wait(1.0).held(TAKE, "two", 3, 2);
    valid(&check(&failed.history()));
}

#[test]
fn overlapping_terms_are_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.held(TAKE, "one", 2, 1).wait(1.0).held(RENEW, "one", 3, 1).wait(1.5).held(TAKE, "two", 4, 2);
    invalid(&check(&builder.history()), "one and two both led");
}

#[test]
fn miscounted_transitions_are_invalid() {
    let mut lost = HistoryBuilder::new();
    lost.held(TAKE, "one", 2, 1).wait(3.0).held(TAKE, "two", 3, 1);
    invalid(&check(&lost.history()), "had 1 transitions");
    let mut many = HistoryBuilder::new();
    many.held(TAKE, "one", 2, 1).wait(3.0).held(TAKE, "two", 3, 3);
    invalid(&check(&many.history()), "then 3 for two");
    // An indeterminate acquisition may lie in between.
    many.invoke(2, TAKE, hold("indeterminate")).info(2, TAKE);
    valid(&check(&many.history()));
}

#[test]
fn a_version_is_made_once() {
    let mut builder = HistoryBuilder::new();
    builder.held(TAKE, "one", 2, 1).held(RENEW, "one", 2, 1);
    invalid(&check(&builder.history()), "two writes made version 2");
}

#[test]
fn candidate_acknowledged_after_its_deadline_never_led() {
    let mut builder = HistoryBuilder::new();
    builder.invoke(2, TAKE, hold("one")).wait(3.0).held(TAKE, "two", 3, 2).wait(0.5).ok(2, TAKE, HeldAt { version: 2, transitions: 1 });
    valid(&check(&builder.history()));
}
