//! Contents of members, and of etcd after the same writes.

use super::kv::kv;
use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::Validity;
use tricorn_jepsen::check::contents::{CONTENTS, Contents, ContentsOf, REPLAY, Replayed, check, not_replayed};
use tricorn_jepsen::kv::KeyValue;

impl HistoryBuilder {
    fn holds(&mut self, member: &str, revision: i64, kvs: &[KeyValue]) -> &mut Self {
        self.call(7, CONTENTS, ContentsOf { member: member.into() }, Contents { revision, kvs: kvs.to_vec() })
    }
}

#[test]
fn equal_contents_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.holds("n1", 4, &[kv("a", "1", 2, 4, 2)]).holds("etcd", 4, &[kv("a", "1", 2, 4, 2)]).holds("n2", 5, &[]);
    builder.call(7, REPLAY, json!({}), Replayed { writes: 3, ..Replayed::default() });
    let verdict = check(&builder.history());
    valid(&verdict);
    assert_eq!(verdict.stats["replayed"], json!(3));
}

#[test]
fn a_key_that_differs_or_is_missing_is_named() {
    let mut builder = HistoryBuilder::new();
    builder.holds("n1", 4, &[kv("a", "1", 2, 4, 2)]).holds("etcd", 4, &[kv("a", "1", 2, 4, 1)]);
    invalid(&check(&builder.history()), "at revision 4, a is");
    let mut missing = HistoryBuilder::new();
    missing.holds("n1", 4, &[kv("a", "1", 2, 4, 2)]).holds("etcd", 4, &[]);
    invalid(&check(&missing.history()), "nothing for etcd");
    let mut order = HistoryBuilder::new();
    let (a, b) = (kv("a", "1", 2, 2, 1), kv("b", "1", 3, 3, 1));
    order.holds("n1", 4, &[a.clone(), b.clone()]).holds("n2", 4, &[b, a]);
    invalid(&check(&order.history()), "a different order");
}

#[test]
fn replay_with_a_different_revision_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.call(7, REPLAY, json!({}), Replayed { writes: 3, came_to: 4, expected: 5 });
    invalid(&check(&builder.history()), "etcd is at revision 4, not 5");
}

#[test]
fn skipped_replay_has_a_reason_and_aborted_replay_is_unknown() {
    let mut not = HistoryBuilder::new();
    not.invoke(7, REPLAY, json!({})).failed(7, REPLAY, "there is no etcd");
    assert_eq!(check(&not.history()).valid, Validity::NothingToCheck);
    assert_eq!(not_replayed(&not.history()).as_deref(), Some("there is no etcd"));
    let mut broken = HistoryBuilder::new();
    broken.invoke(7, REPLAY, json!({})).info(7, REPLAY);
    assert_eq!(check(&broken.history()).valid, Validity::Unknown);
    assert_eq!(not_replayed(&broken.history()), None);
}

#[test]
fn unreadable_member_is_unknown() {
    let mut builder = HistoryBuilder::new();
    builder.holds("s1", 4, &[]).invoke(7, CONTENTS, ContentsOf { member: "s2".into() }).fail(7, CONTENTS);
    let verdict = check(&builder.history());
    assert_eq!(verdict.valid, Validity::Unknown);
    assert_eq!(verdict.findings[0].what, "failed to read the contents of s2");
}
