//! Histories for the ResourceQuota checker.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::kubernetes::resource_quota::{
    AtRevision, CHANGE_LOG, CLAIM, Change, ChangeLog, Claim, EXCEEDED, LIST, Listed, Round, SET_LIMIT, SetLimit, USAGE, Usage, check,
};
use tricorn_jepsen::check::{Validity, Verdict};

fn claim(name: &str) -> Claim {
    Claim { name: name.into() }
}

fn made(at: i64, name: &str) -> Change {
    Change::Made(at, name.into())
}

fn gone(at: i64, name: &str) -> Change {
    Change::Gone(at, name.into())
}

fn quota(at: i64, places: i64, used: i64) -> Change {
    Change::Quota(at, places, used)
}

impl HistoryBuilder {
    fn claimed(&mut self, name: &str, revision: i64) -> &mut Self {
        self.call(1, CLAIM, claim(name), AtRevision { revision })
    }

    fn rejected(&mut self, name: &str) -> &mut Self {
        self.invoke(2, CLAIM, claim(name)).failed(2, CLAIM, EXCEEDED)
    }

    fn listed(&mut self, revision: i64, number: i64) -> &mut Self {
        self.call(3, LIST, json!({}), Listed { revision, number })
    }

    fn timeline(&mut self, changes: &[Change]) -> Verdict {
        check(&self.call(0, CHANGE_LOG, json!({}), ChangeLog { there: 0, changes: changes.to_vec() }).history())
    }

    fn used(&mut self, round: u64, places: i64, used: i64, there: i64) -> &mut Self {
        self.call(0, USAGE, Round { round }, Usage { wanted: places, places, used, there })
    }
}

#[test]
fn creates_within_the_quota_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.claimed("a", 11).rejected("x").call(0, SET_LIMIT, SetLimit { places: 2 }, AtRevision { revision: 12 });
    // This create is indeterminate.
    builder.invoke(4, CLAIM, claim("b")).info(4, CLAIM).listed(15, 2);
    let change_log = [quota(9, 1, 0), quota(10, 1, 1), made(11, "a"), quota(13, 2, 1), quota(14, 2, 2), made(15, "b"), gone(16, "a")];
    valid(&builder.timeline(&change_log));
}

#[test]
fn exceeding_the_quota_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.claimed("a", 11).claimed("b", 14);
    // A recalculation used a count from before `a` existed.
    let change_log = [quota(9, 1, 0), quota(10, 1, 1), made(11, "a"), quota(12, 1, 0), quota(13, 1, 1), made(14, "b")];
    let verdict = builder.timeline(&change_log);
    invalid(&verdict, "b, created at revision 14, was one of 2 objects with a limit of 1");
    invalid(&verdict, "the quota counted 0 objects at revision 12, but there were 1");
}

#[test]
fn uncharged_object_is_invalid_even_within_the_limit() {
    let mut charged = HistoryBuilder::new();
    charged.claimed("a", 11).claimed("b", 12);
    valid(&charged.timeline(&[quota(9, 3, 0), quota(11, 3, 1), made(11, "a"), quota(12, 3, 2), made(12, "b")]));
    let mut free = HistoryBuilder::new();
    free.claimed("a", 11).claimed("b", 12);
    let verdict = free.timeline(&[quota(9, 3, 0), quota(11, 3, 1), made(11, "a"), made(12, "b"), quota(13, 2, 1), quota(14, 2, 2)]);
    invalid(&verdict, "the quota counted 1 objects at revision 12, but there were 2");
    assert_eq!(verdict.findings.len(), 1, "{verdict}");
}

#[test]
fn old_limit_applies_to_creates_invoked_before_it_was_lowered() {
    let change_log = [quota(9, 2, 0), quota(10, 2, 1), made(11, "a"), quota(12, 2, 2), quota(13, 1, 2), made(14, "b")];
    let mut before = HistoryBuilder::new();
    before.claimed("a", 11).invoke(2, CLAIM, claim("b")).listed(13, 1).ok(2, CLAIM, AtRevision { revision: 14 });
    valid(&before.timeline(&change_log));
    let mut after = HistoryBuilder::new();
    after.claimed("a", 11).listed(13, 1).claimed("b", 14);
    invalid(&after.timeline(&change_log), "b, created at revision 14, was one of 2 objects with a limit of 1");
}

#[test]
fn rejection_with_free_quota_is_invalid() {
    let change_log = [quota(9, 1, 0), quota(10, 1, 1), made(11, "a"), gone(12, "a"), quota(13, 1, 0), quota(20, 1, 1), made(21, "b")];
    // A deleted object may still be counted for a while.
    let mut while_counted = HistoryBuilder::new();
    while_counted.claimed("a", 11).listed(12, 0).rejected("x").listed(13, 0).claimed("b", 21);
    valid(&while_counted.timeline(&change_log));
    let mut after = HistoryBuilder::new();
    after.claimed("a", 11).listed(13, 0).rejected("x").listed(13, 0).claimed("b", 21);
    invalid(&after.timeline(&change_log), "x was rejected with 1 of the quota free");
}

#[test]
fn change_log_must_match_the_clients_results() {
    let mut builder = HistoryBuilder::new();
    builder.claimed("a", 11).rejected("x").listed(12, 1);
    let verdict = builder.timeline(&[quota(9, 1, 1), made(10, "a"), made(12, "x")]);
    invalid(&verdict, "a was created at revision 11, which the change log does not show");
    invalid(&verdict, "x was rejected (exceeded quota) but created at revision 12");
    invalid(&verdict, "a list of revision 12 has 1 objects, and there were 2");
    let mut without_log = HistoryBuilder::new();
    without_log.claimed("a", 11);
    assert_eq!(check(&without_log.history()).valid, Validity::Unknown);
}

#[test]
fn fully_usable_final_quota_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.used(1, 2, 2, 1).used(1, 2, 1, 1).claimed("b", 12).rejected("x").used(2, 2, 1, 1).claimed("c", 15).rejected("y");
    let change_log = [quota(9, 2, 1), made(9, "a"), quota(11, 2, 2), made(12, "b"), gone(13, "b"), quota(14, 2, 2), made(15, "c")];
    valid(&builder.timeline(&change_log));
}

#[test]
fn miscounted_or_unusable_final_quota_is_invalid() {
    let ends = |builder: &mut HistoryBuilder| check(&builder.history());
    let mut counted = HistoryBuilder::new();
    counted.used(1, 2, 2, 1);
    invalid(&ends(&mut counted), "the final quota status is 2 used of 2, but should be 1 of 2");
    let mut few = HistoryBuilder::new();
    few.used(1, 3, 1, 1).claimed("b", 12).rejected("x");
    invalid(&ends(&mut few), "2 of the quota was free at the end, but 1 creates succeeded");
    let mut many = HistoryBuilder::new();
    many.used(1, 2, 1, 1).claimed("b", 12).claimed("c", 13);
    invalid(&ends(&mut many), "1 of the quota was free at the end, but 2 creates succeeded");
}
