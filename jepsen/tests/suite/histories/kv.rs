//! Histories for the key-value checker, including indeterminate writes.

use super::{HistoryBuilder, invalid, valid};
use tricorn_jepsen::check::kv::{Options, check, check_with, timeline};
use tricorn_jepsen::check::{Validity, Verdict};
use tricorn_jepsen::kv::{
    Compare, Event, KeyValue, Op, OpResult, Range, RangeResult, Request, Response, Result, Transfer, Txn, Watch, WatchMessage, WatchResult,
};

pub(super) fn put(key: &str, value: &str) -> Request {
    Request::Txn(Txn { then: vec![put_op(key, value, 0)], ..Txn::default() })
}

pub(super) fn put_op(key: &str, value: &str, lease: i64) -> Op {
    Op::Put { key: key.into(), value: value.into(), lease }
}

pub(super) fn done(revision: i64) -> Response {
    Response { revision, result: Result::Txn { succeeded: true, results: vec![OpResult::Put] } }
}

pub(super) fn delete(key: &str) -> Request {
    Request::Txn(Txn { then: vec![Op::Delete { key: key.into(), end: None }], ..Txn::default() })
}

pub(super) fn deleted(revision: i64, count: i64) -> Response {
    Response { revision, result: Result::Txn { succeeded: true, results: vec![OpResult::Deleted(count)] } }
}

pub(super) fn get(key: &str) -> Request {
    Request::Range(Range { key: key.into(), ..Range::default() })
}

pub(super) fn stale(key: &str) -> Request {
    Request::Range(Range { key: key.into(), serializable: true, ..Range::default() })
}

pub(super) fn get_at(key: &str, revision: i64) -> Request {
    Request::Range(Range { key: key.into(), revision, ..Range::default() })
}

pub(super) fn read(revision: i64, kvs: &[KeyValue]) -> Response {
    Response { revision, result: Result::Range(RangeResult { kvs: kvs.to_vec(), count: kvs.len() as i64 }) }
}

pub(super) fn refused(why: &str) -> Response {
    Response { revision: 0, result: Result::Refused(why.into()) }
}

/// Builds a key-value.
pub(super) fn kv(key: &str, value: &str, create_revision: i64, mod_revision: i64, version: i64) -> KeyValue {
    KeyValue { key: key.into(), value: value.into(), create_revision, mod_revision, version, lease: 0 }
}

pub(super) fn event(kv: KeyValue) -> Event {
    Event { deleted: false, kv, prev: None }
}

pub(super) fn gone(key: &str, mod_revision: i64) -> Event {
    Event { deleted: true, kv: KeyValue { key: key.into(), mod_revision, ..KeyValue::default() }, prev: None }
}

pub(super) fn message(time: u64, revision: i64, events: &[Event]) -> WatchMessage {
    WatchMessage { time, revision, events: events.to_vec(), compact_revision: 0 }
}

pub(super) fn all(from: i64) -> Watch {
    Watch { key: "a".into(), end: Some("z".into()), from, ..Watch::default() }
}

impl HistoryBuilder {
    pub(super) fn kv(&mut self, process: u64, request: Request, response: Response) -> &mut Self {
        self.call(process, "kv", request, response)
    }

    pub(super) fn unknown(&mut self, process: u64, request: Request) -> &mut Self {
        self.invoke(process, "kv", request).info(process, "kv")
    }

    /// Adds a completed watch with these messages.
    pub(super) fn watched(&mut self, process: u64, watch: Watch, created_at: i64, messages: &[WatchMessage]) -> &mut Self {
        self.call(process, "watch", watch, WatchResult { created_at, messages: messages.to_vec(), error: None })
    }
}

fn exclusive(builder: &HistoryBuilder) -> Verdict {
    check_with(&builder.history(), Options { exclusive: true })
}

#[test]
fn empty_history_has_nothing_to_check() {
    assert_eq!(check(&HistoryBuilder::new().history()).valid, Validity::NothingToCheck);
}

#[test]
fn consistent_writes_and_reads_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, get("a"), read(1, &[])).kv(1, put("a", "1"), done(2)).kv(2, put("b", "2"), done(3)).kv(1, put("a", "3"), done(4));
    builder.kv(2, get("a"), read(4, &[kv("a", "3", 2, 4, 2)])).kv(2, get_at("a", 3), read(4, &[kv("a", "1", 2, 2, 1)]));
    builder.kv(3, stale("a"), read(2, &[kv("a", "1", 2, 2, 1)]));
    builder.kv(1, delete("a"), deleted(5, 1)).kv(1, delete("a"), deleted(5, 0)).kv(1, get("a"), read(5, &[]));
    builder.kv(1, put("a", "9"), done(6)).kv(1, get("a"), read(6, &[kv("a", "9", 6, 6, 1)]));
    valid(&exclusive(&builder));
    let timeline = timeline(&builder.history(), Options { exclusive: true }).unwrap();
    let revisions: Vec<i64> = timeline.transactions().unwrap().into_iter().map(|(revision, _)| revision).collect();
    assert_eq!(revisions, [2, 3, 4, 5, 6]);
}

#[test]
fn stale_read_is_invalid_unless_serializable() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(2, stale("a"), read(2, &[kv("a", "1", 2, 2, 1)]));
    valid(&check(&builder.history()));
    builder.kv(2, get("a"), read(2, &[kv("a", "1", 2, 2, 1)]));
    invalid(&check(&builder.history()), "a response has revision 2, but revision 3");
}

#[test]
fn read_of_a_wrong_value_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(2, stale("a"), read(3, &[kv("a", "1", 2, 2, 1)]));
    invalid(&check(&builder.history()), "the response at revision 3 does not fit");
}

#[test]
fn transactions_must_compare_the_current_state() {
    let cas = |expected, value: &str| {
        let compares = vec![Compare::ModRevision("a".into(), expected)];
        Request::Txn(Txn {
            compares,
            then: vec![put_op("a", value, 0)],
            otherwise: vec![Op::Range(Range { key: "a".into(), ..Range::default() })],
        })
    };
    let lost = |revision, found: KeyValue| {
        let results = vec![OpResult::Range(RangeResult { kvs: vec![found], count: 1 })];
        Response { revision, result: Result::Txn { succeeded: false, results } }
    };
    let mut builder = HistoryBuilder::new();
    builder.kv(1, cas(0, "1"), done(2)).kv(1, cas(2, "2"), done(3)).kv(2, cas(2, "3"), lost(3, kv("a", "2", 2, 3, 2)));
    valid(&exclusive(&builder));
    let mut both = HistoryBuilder::new();
    both.kv(1, cas(0, "1"), done(2)).kv(1, cas(2, "2"), done(3)).kv(2, cas(2, "3"), done(4));
    invalid(&exclusive(&both), "the transaction at revision 4");
    let mut neither = HistoryBuilder::new();
    neither.kv(1, cas(0, "1"), done(2)).kv(2, cas(2, "3"), lost(2, kv("a", "1", 2, 2, 1)));
    invalid(&exclusive(&neither), "the response at revision 2 does not fit");
}

#[test]
fn indeterminate_write_is_placed_where_it_was_observed() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).unknown(2, put("a", "2")).kv(1, put("b", "1"), done(3));
    builder.kv(1, get("a"), read(4, &[kv("a", "2", 2, 4, 2)]));
    valid(&exclusive(&builder));
    builder.kv(1, get("a"), read(4, &[kv("a", "1", 2, 2, 1)]));
    invalid(&exclusive(&builder), "does not fit");
}

#[test]
fn unobserved_write_is_placed_where_versions_require_it() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).unknown(2, put("a", "2")).unknown(3, put("a", "3")).kv(1, put("a", "4"), done(5));
    builder.kv(1, get("a"), read(5, &[kv("a", "4", 2, 5, 4)]));
    valid(&exclusive(&builder));
    let mut bad = HistoryBuilder::new();
    bad.kv(1, put("a", "1"), done(2)).unknown(2, put("a", "2")).kv(1, put("a", "4"), done(5)).kv(
        1,
        get("a"),
        read(5, &[kv("a", "4", 2, 5, 4)]),
    );
    invalid(&exclusive(&bad), "revision 5 showed a=\"4\"");
}

#[test]
fn indeterminate_deletion_explains_a_missing_key() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).unknown(2, delete("a")).kv(1, get("a"), read(2, &[kv("a", "1", 2, 2, 1)])).kv(
        1,
        get("a"),
        read(3, &[]),
    );
    valid(&exclusive(&builder));
    let mut bad = HistoryBuilder::new();
    bad.kv(1, put("a", "1"), done(2)).kv(1, get("a"), read(3, &[])).unknown(2, delete("a"));
    invalid(&exclusive(&bad), "does not fit");
}

#[test]
fn lease_expiry_deletes_all_its_keys() {
    let lease = |key: &str| KeyValue { lease: 7, ..kv(key, "1", 2, 2, 1) };
    let grant = Response { revision: 1, result: Result::Lease { ttl: 5 } };
    let both = Request::Txn(Txn { then: vec![put_op("a", "1", 7), put_op("b", "1", 7)], ..Txn::default() });
    let two = Response { revision: 2, result: Result::Txn { succeeded: true, results: vec![OpResult::Put, OpResult::Put] } };
    let mut builder = HistoryBuilder::new();
    builder.kv(1, Request::Grant { id: 7, ttl: 5 }, grant).kv(1, both, two).kv(1, get("a"), read(2, &[lease("a")]));
    let mut half = HistoryBuilder { entries: builder.entries.clone(), ..HistoryBuilder::default() };
    builder.kv(1, get("a"), read(3, &[])).kv(1, get("b"), read(3, &[]));
    valid(&exclusive(&builder));
    half.kv(1, get("a"), read(3, &[])).kv(1, get("b"), read(3, &[lease("b")]));
    invalid(&exclusive(&half), "does not fit");
}

#[test]
fn watch_events_need_a_matching_write() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).unknown(2, put("a", "2"));
    let now = builder.now();
    builder.watched(9, all(1), 1, &[message(now, 3, &[event(kv("a", "1", 2, 2, 1)), event(kv("a", "2", 2, 3, 2))])]);
    valid(&exclusive(&builder));
    builder.watched(9, all(3), 1, &[message(now, 4, &[event(kv("a", "5", 2, 4, 3))])]);
    invalid(&exclusive(&builder), "no write explains the change");
}

#[test]
fn rejected_write_must_not_be_observed() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), refused("etcdserver: mvcc: required revision has been compacted")).kv(
        1,
        get("a"),
        read(2, &[kv("a", "1", 2, 2, 1)]),
    );
    invalid(&exclusive(&builder), "was rejected but observed");
}

#[test]
fn compacted_revisions_are_refused_and_no_others() {
    let compacted = || refused("etcdserver: mvcc: required revision has been compacted");
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(1, put("a", "3"), done(4));
    let mut early = HistoryBuilder { entries: builder.entries.clone(), ..HistoryBuilder::default() };
    builder.kv(1, Request::Compact { revision: 3 }, Response { revision: 4, result: Result::Done });
    builder.kv(1, get_at("a", 2), compacted()).kv(1, get_at("a", 3), read(4, &[kv("a", "2", 2, 3, 2)]));
    valid(&exclusive(&builder));
    builder.kv(1, get_at("a", 2), read(4, &[kv("a", "1", 2, 2, 1)]));
    invalid(&exclusive(&builder), "served after a compaction at 3");
    early.kv(1, get_at("a", 2), compacted());
    invalid(&exclusive(&early), "no compaction passed it");
}

/// A streamed read that a compaction overtakes must fail or return everything.
#[test]
fn streamed_read_overtaken_by_compaction_fails_or_is_complete() {
    let asked = |pieces, response: Response, compacted: i64| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("b", "1"), done(3));
        builder.invoke(2, "kv", Request::Range(Range { key: "a".into(), end: Some("z".into()), pieces, ..Range::default() }));
        builder.kv(1, put("b", "2"), done(4)).kv(
            1,
            Request::Compact { revision: compacted },
            Response { revision: 4, result: Result::Done },
        );
        builder.ok(2, "kv", response);
        exclusive(&builder)
    };
    let compacted = || refused("etcdserver: mvcc: required revision has been compacted");
    let (a, b) = (kv("a", "1", 2, 2, 1), kv("b", "1", 3, 3, 1));
    valid(&asked(Transfer::Streamed, compacted(), 4));
    valid(&asked(Transfer::Streamed, read(3, &[a.clone(), b]), 4));
    invalid(&asked(Transfer::Streamed, read(3, &[a]), 4), "does not fit");
    invalid(&asked(Transfer::Streamed, compacted(), 3), "no compaction passed it");
    invalid(&asked(Transfer::One, compacted(), 4), "a read of the latest revision was rejected as compacted");
}

#[test]
fn exclusive_store_needs_a_writer_for_every_revision() {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(4));
    valid(&check(&builder.history()));
    invalid(&exclusive(&builder), "no write explains revision 3");
}

#[test]
fn two_writes_have_two_revisions() {
    let mut builder = HistoryBuilder::new();
    builder.invoke(1, "kv", put("a", "1")).invoke(2, "kv", put("b", "1")).ok(1, "kv", done(2)).ok(2, "kv", done(2));
    invalid(&check(&builder.history()), "two writes have revision 2");
}

#[test]
fn a_refusal_has_a_reason_that_fits_the_request() {
    for request in [put("a", "1"), get("a")] {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, request, refused("etcdserver: requested lease not found"));
        invalid(&check(&builder.history()), "rejected without cause");
    }
}
