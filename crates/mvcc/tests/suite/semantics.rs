//! What etcd does, case by case.

use crate::rows::{Host, Rows, bytes, database, delete, op, parts, put, range, txn};
use bytes::Bytes;
use prost::Message;
use std::cell::RefCell;
use tricorn_mvcc::{
    Change, Cursor, Error, HistoryLimits, LeaseChange, Limits, Machine, Pending, Place, Reader, Span, Table, View, check_command,
    check_range, is_serializable,
};
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
};
use tricorn_proto::mvccpb::Event;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{BumpRevision, Command, SetQuota};

fn compact(revision: i64) -> Op {
    Op::Compact(CompactionRequest { revision, physical: false })
}

fn compare(key: &str, result: CompareResult, target: CompareTarget, union: TargetUnion) -> Compare {
    Compare { key: bytes(key), result: result.into(), target: target.into(), target_union: Some(union), ..Compare::default() }
}

#[test]
fn a_key_counts_its_lives_and_versions() {
    let mut host = Host::new();
    host.put("a", "1");
    host.put("a", "2");
    host.delete("a", "");
    let applied = host.put("a", "3");
    assert_eq!(applied.revision, 5);
    let kv = host.reader().range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (5, 5, 1));
    let old = host.reader().range(&RangeRequest { revision: 3, ..range("a", "") }).unwrap().kvs.remove(0);
    assert_eq!((old.create_revision, old.mod_revision, old.version, old.value.as_ref()), (2, 3, 2, b"2".as_ref()));
    assert!(host.range("a", "", 4).unwrap().is_empty());
    assert!(host.range("a", "", 1).unwrap().is_empty());
    assert_eq!(host.range("a", "", 6), Err(Error::FutureRevision));
}

#[test]
fn ranges_limit_sort_filter_and_count() {
    let mut host = Host::new();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("d", "0")] {
        host.put(key, value);
    }
    host.put("b", "1");
    let keys = |request: RangeRequest| {
        let response = host.reader().range(&request).unwrap();
        let keys: String = response.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect();
        (keys, response.more, response.count)
    };
    let all = || range("a", "\0");
    assert_eq!(keys(RangeRequest { limit: 2, ..all() }), ("ab".into(), true, 4));
    assert_eq!(keys(RangeRequest { limit: 4, ..all() }), ("abcd".into(), false, 4));
    assert_eq!(keys(range("b", "d")), ("bc".into(), false, 2));
    assert_eq!(keys(range("d", "b")), (String::new(), false, 0));
    assert_eq!(keys(RangeRequest { count_only: true, ..all() }), (String::new(), false, 4));
    let by = |target: SortTarget, order: SortOrder| RangeRequest { sort_target: target.into(), sort_order: order.into(), ..all() };
    assert_eq!(keys(by(SortTarget::Key, SortOrder::Descend)).0, "dcba");
    assert_eq!(keys(by(SortTarget::Value, SortOrder::None)).0, "dbca");
    assert_eq!(keys(by(SortTarget::Mod, SortOrder::Descend)).0, "bdca");
    assert_eq!(keys(by(SortTarget::Version, SortOrder::Descend)).0, "bacd");
    assert_eq!(keys(RangeRequest { limit: 1, ..by(SortTarget::Create, SortOrder::Descend) }), ("d".into(), true, 4));
    assert_eq!(keys(RangeRequest { keys_only: true, ..by(SortTarget::Value, SortOrder::Ascend) }).0, "dbca");
    assert_eq!(keys(RangeRequest { min_mod_revision: 4, max_mod_revision: 5, ..all() }), ("cd".into(), false, 4));
    assert_eq!(keys(RangeRequest { max_create_revision: 3, ..all() }).0, "ab");
    assert_eq!(keys(RangeRequest { min_create_revision: 4, ..all() }).0, "cd");
    let only = host.reader().range(&RangeRequest { keys_only: true, ..all() }).unwrap();
    assert!(only.kvs.iter().all(|kv| kv.value.is_empty() && kv.mod_revision > 1));
}

#[test]
fn a_page_ends_with_its_limit_or_its_bytes_and_only_the_limit_has_the_rest_counted() {
    let mut host = Host::new();
    for key in ["a", "b", "c", "d"] {
        host.put(key, &"x".repeat(1000));
    }
    for (limit, count_only, bytes, expected) in [
        (0, false, 1 << 20, (4, false, 4)),
        (4, false, 1 << 20, (4, false, 4)),
        (2, false, 1 << 20, (2, true, 4)),
        (0, false, 1500, (2, true, 2)),
        (3, false, 1500, (2, true, 2)),
        // Both at once.
        (2, false, 1500, (2, true, 4)),
        (2, true, 1500, (0, false, 4)),
    ] {
        let page = host.reader().page(&RangeRequest { limit, count_only, ..range("a", "\0") }, bytes).unwrap();
        assert_eq!((page.kvs.len(), page.more, page.count), expected, "{limit} {count_only} {bytes}");
    }
}

#[test]
fn the_first_of_many_are_the_same_as_of_all() {
    // Values of three digits and more lie apart.
    let mut host = Host { apart: Some(3), ..Host::new() };
    for n in (0..3000_u64).chain([0, 2999]) {
        host.put(
            &format!("{n:04}"),
            &format!("{}", (n + host.reader().revision().cast_unsigned()).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 54),
        );
    }
    for target in [SortTarget::Key, SortTarget::Value, SortTarget::Mod, SortTarget::Version] {
        for (order, revision) in [(SortOrder::Ascend, 0), (SortOrder::Descend, 0), (SortOrder::Descend, 3001)] {
            let sorted = |limit| {
                let all = RangeRequest { sort_target: target.into(), sort_order: order.into(), limit, revision, ..range("0", "\0") };
                host.reader().range(&all).unwrap()
            };
            let (all, some) = (sorted(0), sorted(7));
            assert_eq!((&some.kvs[..], some.more, some.count), (&all.kvs[..7], true, 3000), "{target:?} {order:?} {revision}");
        }
    }
}

#[test]
fn history_is_in_order_however_little_is_held() {
    let mut host = Host::new();
    for n in 0..50 {
        host.put(&format!("k{}", n * 7 % 20), &"v".repeat(n * 200));
        if n % 5 == 0 {
            host.delete(&format!("k{}", n % 20), "");
        }
    }
    let all = database(&host.reader());
    assert!(all.len() > 50);
    let sum = all.iter().flat_map(|(key, value)| [key, value]).fold(crc32c::crc32c(b"key"), |sum, part| crc32c::crc32c_append(sum, part));
    let little = [0, 100, 1000];
    for held in little {
        let reader = host.reader().holding(held);
        assert!(database(&reader) == all, "{held}");
        assert_eq!(reader.hash(0).unwrap().hash, sum, "{held}");
    }
    // Before where a sweep stands rows are sorted, and behind it the log has them.
    host.apply(compact(40)).answer.unwrap();
    let hash = host.reader().hash(0).unwrap();
    let mut done = false;
    while !done {
        done = host.sweep(7);
        for held in little {
            let reader = host.reader().holding(held);
            let left = database(&reader);
            assert_eq!(left.len(), host.rows.count(Table::CURRENT) + host.rows.count(Table::OLD), "{held}");
            assert!(left.iter().all(|row| all.contains(row)), "{held}");
            assert_eq!(reader.hash(0).unwrap(), hash, "{held}");
        }
    }
    assert!(database(&host.reader()).len() < all.len());
}

#[test]
fn a_watch_may_begin_at_the_compacted_revision_whatever_that_has_undone() {
    let mut host = Host::new();
    let nested = |request| op(Request::RequestTxn(txn(vec![], vec![op(request)], vec![])));
    let ops = [Request::RequestPut(put("a", "1")), Request::RequestDeleteRange(delete("a", "")), Request::RequestPut(put("b", "1"))];
    host.txn(txn(vec![], ops.map(nested).into(), vec![])).unwrap();
    host.apply(compact(2)).answer.unwrap();
    while !host.sweep(9) {}
    let history = host.reader().history(2, Span::From(b"\0"), HistoryLimits::default()).unwrap();
    let told = history.revisions[0].1.iter().map(|event| event.kv.clone().map(|kv| (kv.key, kv.version)));
    assert_eq!(told.flatten().collect::<Vec<_>>(), [(bytes("a"), 0), (bytes("b"), 1)]);
}

#[test]
fn a_record_that_is_stored_twice_is_shown_once() {
    let mut host = Host::new();
    for key in ["a", "b", "c"] {
        host.put(key, "1");
        host.put(key, "2");
    }
    host.apply(compact(5)).answer.unwrap();
    while !host.sweep(9) {}
    let command = Command { op: Some(Op::DeleteRange(delete("a", "d"))), ..Command::default() };
    let mut pending = Pending::new(&host.rows).holding(0);
    Machine::load(&host.rows).unwrap().apply(&mut pending, &command, Place { term: 1, index: 7 }).answer.unwrap();
    let mut rows = host.rows.clone();
    rows.take(parts(pending).swap_remove(0));
    assert_eq!(rows.count(Table::OLD), host.rows.count(Table::OLD) + 3);
    for held in [0, 1000] {
        let reader = Reader::open(&rows).unwrap().holding(held);
        assert_eq!(database(&reader), database(&host.reader()), "{held}");
        assert_eq!(reader.hash(0).unwrap(), host.reader().hash(0).unwrap(), "{held}");
    }
}

#[test]
fn nothing_is_written_while_members_hold_different_data() {
    let mut host = Host::new();
    host.put("k", "v");
    let alarm = |action: AlarmAction| Op::Alarm(AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Corrupt.into() });
    host.apply(alarm(AlarmAction::Activate)).answer.unwrap();
    let write = vec![op(Request::RequestPut(put("k", "w")))];
    for op in [Op::Put(put("k", "w")), Op::DeleteRange(delete("k", "")), Op::Txn(txn(vec![], write, vec![])), compact(2)] {
        assert_eq!(host.apply(op).answer.unwrap_err(), Error::Corrupt);
    }
    assert_eq!(host.range("k", "", 0).unwrap(), [("k".to_owned(), "v".to_owned())]);
    host.apply(alarm(AlarmAction::Deactivate)).answer.unwrap();
    host.apply(Op::Put(put("k", "w"))).answer.unwrap();
}

#[test]
fn alarms_come_and_go_one_by_one_and_a_quota_takes_back_those_about_room() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, Nospace};
    let mut host = Host::new();
    let alarm = |host: &mut Host, action: AlarmAction, member_id, kind: AlarmType| {
        let request = AlarmRequest { action: action.into(), member_id, alarm: kind.into() };
        let Reply::Alarm(response) = host.apply(Op::Alarm(request)).answer.unwrap() else { panic!("no answer to an alarm") };
        Vec::from_iter(response.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())))
    };
    for (member, kind) in [(1, Nospace), (1, Nospace), (1, Corrupt), (2, Nospace)] {
        assert_eq!(alarm(&mut host, Activate, member, kind), [(member, kind)]);
    }
    assert_eq!(alarm(&mut host, Get, 0, Nospace), [(1, Nospace), (2, Nospace)]);
    assert_eq!(alarm(&mut host, Deactivate, 1, Nospace), [(1, Nospace)]);
    assert_eq!(alarm(&mut host, Get, 0, AlarmType::None), [(1, Corrupt), (2, Nospace)]);
    host.apply(Op::Quota(SetQuota { bytes: 7 })).answer.unwrap();
    assert_eq!((alarm(&mut host, Get, 0, AlarmType::None), host.machine.quota()), (vec![(1, Corrupt)], Some(7)));
}

#[test]
fn a_bump_leaves_nothing_of_the_past() {
    let mut host = Host::new();
    host.put("k", "v");
    host.apply(Op::Bump(BumpRevision { by: 10 })).answer.unwrap();
    assert_eq!((host.machine.revision(), host.range("k", "", 12).unwrap().len()), (12, 1));
    assert_eq!((host.range("k", "", 11), host.reader().hash(11)), (Err(Error::Compacted), Err(Error::Compacted)));
}

/// One that failed half way would end every member.
#[test]
fn a_transaction_is_refused_before_its_first_write() {
    let mut host = Host::new();
    for (last, error) in [
        (Request::RequestPut(PutRequest { ignore_value: true, ..put("b", "") }), Error::KeyNotFound),
        (Request::RequestPut(PutRequest { ignore_lease: true, ..put("b", "") }), Error::KeyNotFound),
        (Request::RequestPut(PutRequest { lease: 9, ..put("b", "") }), Error::LeaseNotFound),
        (Request::RequestRange(RangeRequest { revision: 9, ..range("b", "") }), Error::FutureRevision),
    ] {
        for last in [Request::RequestTxn(txn(vec![], vec![op(last.clone())], vec![])), last] {
            assert_eq!(host.txn(txn(vec![], vec![op(Request::RequestPut(put("a", ""))), op(last)], vec![])), Err(error.clone()));
            assert_eq!(host.rows, Rows::default());
        }
    }
}

#[test]
fn the_checksum_of_everything_is_of_keys_and_of_values() {
    let sums = [("a", "1"), ("a", "2"), ("b", "1")].map(|(key, value)| {
        let mut rows = Rows::default();
        rows.take(vec![Change { table: Table::AUTH, key: bytes(key), value: Some(bytes(value)) }]);
        Reader::open(&rows).unwrap().hash_everything().unwrap()
    });
    assert!(sums[0] != sums[1] && sums[0] != sums[2], "{sums:?}");
}

#[test]
fn an_alarm_about_nothing_is_not_raised() {
    let mut host = Host::new();
    let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::None.into() };
    let Reply::Alarm(response) = host.apply(Op::Alarm(request)).answer.unwrap() else { panic!("no answer to an alarm") };
    assert!(response.alarms.is_empty() && host.machine.alarms().is_empty());
}

#[test]
fn whoever_sorts_history_can_be_told_to_end() {
    let mut host = Host::new();
    for n in 0..1100 {
        host.put(&format!("{n}"), "");
    }
    host.apply(compact(1101)).answer.unwrap();
    while !host.sweep(5000) {}
    let reader = host.reader();
    let told = reader.lengths(&mut || Err(Error::NoSpace), &mut |_, _| panic!("nothing is shown"));
    let shown = reader.in_order(&mut || Err(Error::NoSpace), &mut |_, _| panic!("nothing is shown"));
    assert_eq!([told, shown], [Err(Error::NoSpace), Err(Error::NoSpace)]);
}

#[test]
fn what_a_transaction_reads_beside_its_writes_has_a_bound() {
    let mut host = Host::new();
    for n in 0..20 {
        host.put(&format!("large{n}"), &"x".repeat(1 << 20));
    }
    let reads = |times| vec![op(Request::RequestRange(range("large", "larger"))); times];
    let write = || op(Request::RequestPut(put("small", "written")));
    let few = host.apply(Op::Txn(txn(vec![], [reads(3), vec![write()]].concat(), vec![])));
    assert!(few.answer.is_ok());
    let many = host.apply(Op::Txn(txn(vec![], [reads(50), vec![write()]].concat(), vec![])));
    let error = many.answer.unwrap_err();
    assert!(matches!(error, Error::AnswerTooLarge { .. }), "{error}");
    // As with an answer that gRPC cannot send: what is written stays.
    assert_eq!(host.reader().range(&range("small", "")).unwrap().kvs[0].version, 2);
}

/// A few bytes of a request may stand for megabytes, and all that one entry writes is in memory at once.
#[test]
fn an_entry_copies_only_so_many_values() {
    // The first lies apart, and its copies do not: members that differ in that must refuse the same.
    let mut host = Host { apart: Some(0), ..Host::new() };
    host.put("k", &"x".repeat(1000));
    let keep = PutRequest { ignore_value: true, ..put("k", "") };
    let within =
        Op::Txn(txn(vec![], vec![op(Request::RequestTxn(txn(vec![], vec![op(Request::RequestPut(keep.clone()))], vec![])))], vec![]));
    let mut pending = Pending::new(&host.rows).copying(2500);
    for (index, op, refusal) in [
        (8, Op::Put(keep.clone()), None),
        (8, within.clone(), None),
        (8, within.clone(), Some(Error::RequestTooLarge)),
        (8, Op::Put(keep), Some(Error::RequestTooLarge)),
        (8, Op::Put(put("other", "x")), None),
        (9, within, None),
    ] {
        let applied = host.machine.apply(&mut pending, &Command { op: Some(op), ..Command::default() }, Place { term: 1, index });
        assert_eq!((applied.events.is_empty(), applied.answer.err()), (refusal.is_some(), refusal));
    }
}

#[test]
fn nobody_sees_that_much_is_being_deleted_before_it_is() {
    goes_at_once_and_is_not_held(Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("k", "l") }));
    goes_at_once_and_is_not_held(Op::LeaseRevoke(LeaseRevokeRequest { id: 9 }));
}

/// Holds for a command that deletes all keys, which hang on lease 9.
fn goes_at_once_and_is_not_held(op: Op) {
    // A few large rows stand for many small ones.
    let mut host = Host { apart: Some(usize::MAX), ..Host::new() };
    host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 60 })).answer.unwrap();
    for n in 0..10 {
        for megabytes in [1, 2] {
            let value = format!("{n}").repeat(megabytes << 20);
            host.apply(Op::Put(PutRequest { lease: 9, ..put(&format!("k{n}"), &value) })).answer.unwrap();
        }
    }
    let command = Command { op: Some(op), ..Command::default() };
    let run = |rows: &Rows| {
        let mut pending = Pending::new(rows).holding(3 << 20);
        let applied = Machine::load(rows).unwrap().apply(&mut pending, &command, Place { term: 1, index: 7 });
        let known = |event: &Event| event.prev_kv.is_some();
        assert_eq!(applied.events.iter().map(known).collect::<Vec<_>>(), [&[true][..], &[false; 9]].concat());
        parts(pending)
    };
    let seen = |rows: &Rows| {
        let reader = Reader::open(rows).unwrap();
        let history = reader.history(2, Span::From(b"\0"), HistoryLimits { rows: 100, bytes: usize::MAX, previous: true }).unwrap();
        let ranges = [0, 7].map(|revision| reader.range(&RangeRequest { revision, ..range("k", "l") }).unwrap());
        (ranges, history.revisions, reader.hash(0).unwrap(), reader.hash_everything().unwrap(), database(&reader))
    };
    let before = seen(&host.rows);
    let all = run(&host.rows);
    assert!(all.len() > 3, "{}", all.len());
    let mut rows = host.rows.clone();
    for part in &all[..all.len() - 1] {
        rows.take(part.clone());
        assert!(seen(&rows) == before);
    }
    // The member dies here, and begins again with what it has stored.
    let again = run(&rows);
    rows.take(again.concat());
    host.rows.take(all.concat());
    assert!(rows == host.rows);
    for previous in [true, false] {
        let limits = HistoryLimits { rows: 1, bytes: 1, previous };
        let history = Reader::open(&rows).unwrap().history(22, Span::From(b"k3"), limits).unwrap();
        let told = |event: &Event| event.prev_kv.as_ref().map(|kv| kv.value.len());
        let expected = [previous.then_some(2 << 20); 7];
        assert_eq!(history.revisions[0].1.iter().map(told).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_large_value_is_written_once_and_read_only_for_who_wants_it() {
    let (mut host, large) = (Host { recalls: false, ..Host::new() }, "v".repeat(4 << 10));
    for key in ["a", "b", "c"] {
        host.put(key, &large);
    }
    let lost = |revision: i64| Error::State(format!("revision {revision}.0 has lost its value"));
    let value_of = |revision: i64| [&revision.to_be_bytes()[..], &[0; 4]].concat().into();
    host.rows.take((2..5).map(|revision| Change { table: Table::VALUE, key: value_of(revision), value: None }).collect());
    assert_eq!(host.range("b", "", 0), Err(lost(3)));
    for without in [RangeRequest { keys_only: true, ..range("a", "d") }, RangeRequest { count_only: true, ..range("a", "d") }] {
        assert_eq!(host.reader().range(&without).unwrap().count, 3);
        assert_eq!(host.reader().range_encoded(&without).unwrap().0.count, 3);
    }
    let unchanged = compare("a", CompareResult::Equal, CompareTarget::Mod, TargetUnion::ModRevision(2));
    assert!(host.txn(txn(vec![unchanged], vec![op(Request::RequestPut(put("a", &large)))], vec![])).unwrap().succeeded);
    assert_eq!(host.apply(Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("b", "d") })).events.len(), 2);
    assert_eq!(host.rows.count(Table::VALUE), 1);

    let same = compare("a", CompareResult::Equal, CompareTarget::Value, TargetUnion::Value(bytes(&large)));
    assert!(host.txn(txn(vec![same], vec![], vec![])).unwrap().succeeded);
    for recalls in [false, true] {
        let mut pending = Pending::new(&host.rows).recalling(recalls);
        let command = Command { op: Some(Op::Put(put("a", ""))), ..Command::default() };
        Machine::load(&host.rows).unwrap().apply(&mut pending, &command, Place { term: 1, index: 7 }).answer.unwrap();
        assert_eq!(pending.bytes() > large.len(), recalls, "what is read for an event makes a batch full sooner");
    }
    // Room for one of them, or for none.
    for (recalls, held, is_told) in [(false, 5000, false), (true, 5000, true), (true, 4000, false)] {
        (host.recalls, host.held) = (recalls, held);
        let applied = host.apply(Op::Put(PutRequest { ignore_value: true, prev_kv: true, ..put("a", "") }));
        let (Ok(Reply::Put(answer)), [event]) = (applied.answer, &applied.events[..]) else { panic!("no answer to a put") };
        assert_eq!([&answer.prev_kv, &event.kv].map(|kv| kv.as_ref().unwrap().value == large), [true; 2]);
        assert_eq!(event.prev_kv, answer.prev_kv.filter(|_| is_told));
    }
}

/// Whether something is written must not hang on what a member's build can answer: the rows of others would differ.
#[test]
fn writes_happen_though_what_was_there_cannot_be_answered() {
    let mut host = Host::new();
    let keys: Vec<String> = (10..80).map(|n| format!("k{n}")).collect();
    for key in &keys {
        host.put(key, &"x".repeat(1 << 20));
    }
    let Reply::DeleteRange(few) = host.delete("k10", "k20").answer.unwrap() else { panic!("no answer to a deletion") };
    assert_eq!((few.deleted, few.prev_kvs.len()), (10, 10));
    for key in &keys[..10] {
        host.put(key, &"x".repeat(1 << 20));
    }
    let puts = keys.iter().map(|key| op(Request::RequestPut(PutRequest { prev_kv: true, ..put(key, &"y".repeat(1 << 20)) })));
    let put_all = Op::Txn(txn(vec![], puts.collect(), vec![]));
    for (write, left) in [(put_all, 70), (Op::DeleteRange(delete("k", "l")), 0)] {
        let before = host.machine.revision();
        let error = host.apply(write).answer.unwrap_err();
        assert!(matches!(error, Error::AnswerTooLarge { .. }), "{error}");
        assert_eq!((host.machine.revision(), host.reader().range(&range("k", "l")).unwrap().count), (before + 1, left));
    }
}

#[test]
fn puts_can_keep_value_or_lease() {
    let mut host = Host::new();
    let keep = |value: bool, lease: bool| Op::Put(PutRequest { ignore_value: value, ignore_lease: lease, prev_kv: true, ..put("a", "") });
    assert_eq!(host.apply(keep(true, false)).answer.unwrap_err(), Error::KeyNotFound);
    assert_eq!(host.apply(Op::Put(PutRequest { lease: 9, ..put("a", "1") })).answer.unwrap_err(), Error::LeaseNotFound);
    assert_eq!(host.machine.revision(), 1);
    host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 10 })).answer.unwrap();
    host.apply(Op::Put(PutRequest { lease: 9, ..put("a", "1") })).answer.unwrap();
    host.apply(Op::Put(PutRequest { ignore_lease: true, ..put("a", "2") })).answer.unwrap();
    assert_eq!(host.reader().lease_keys(9).unwrap(), ["a"]);
    let Reply::Put(response) = host.apply(keep(true, false)).answer.unwrap() else { panic!() };
    assert_eq!(response.prev_kv.unwrap().lease, 9);
    let kv = host.reader().range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((kv.value.as_ref(), kv.lease), (b"2".as_ref(), 0));
    assert!(host.reader().lease_keys(9).unwrap().is_empty());
}

#[test]
fn requests_are_checked_before_they_are_proposed() {
    let check = |op: Op| check_command(&Command { op: Some(op), ..Command::default() }, Limits { txn_ops: 2, request_bytes: 100 });
    assert_eq!(check(Op::Put(put("", "x"))), Err(Error::EmptyKey));
    assert_eq!(check(Op::Put(PutRequest { ignore_value: true, ..put("a", "x") })), Err(Error::ValueProvided));
    assert_eq!(check(Op::Put(PutRequest { ignore_lease: true, lease: 1, ..put("a", "x") })), Err(Error::LeaseProvided));
    assert_eq!(check(Op::DeleteRange(delete("", ""))), Err(Error::EmptyKey));
    assert_eq!(check(Op::Put(put("a", &"x".repeat(100)))), Err(Error::RequestTooLarge));
    let checkpoints = vec![LeaseCheckpoint { id: i64::MAX, remaining_ttl: 1 }; 1000];
    assert_eq!(check(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })), Ok(()), "no client's");
    let role = |bytes| {
        let op = Some(tricorn_proto::peer::auth_command::Op::RoleAdd(tricorn_proto::etcdserverpb::AuthRoleAddRequest {
            name: "a".repeat(bytes),
        }));
        check_command(&Command { op: Some(Op::Auth(tricorn_proto::peer::AuthCommand { op })), ..Command::default() }, Limits::default())
    };
    assert_eq!([32_768, 32_769].map(role), [Ok(()), Err(Error::RequestTooLarge)]);
    assert_eq!(check_range(&range("", "")), Err(Error::EmptyKey));
    assert_eq!(check_range(&RangeRequest { sort_order: 7, ..range("a", "") }), Err(Error::InvalidSortOption));
    assert_eq!(check_range(&RangeRequest { sort_target: 7, ..range("a", "") }), Err(Error::InvalidSortOption));
    assert_eq!(check(Op::Txn(txn(vec![Compare::default()], vec![], vec![]))), Err(Error::EmptyKey));
    let puts = |keys: &[&str]| keys.iter().map(|key| op(Request::RequestPut(put(key, "")))).collect::<Vec<_>>();
    let dels = |key: &str, end: &str| op(Request::RequestDeleteRange(delete(key, end)));
    let inner = |success, failure| op(Request::RequestTxn(txn(vec![], success, failure)));
    let go = |success| check(Op::Txn(txn(vec![], success, vec![])));
    assert_eq!(go(puts(&["a", "b", "c"])), Err(Error::TooManyOps));
    assert_eq!(go(puts(&["a", "a"])), Err(Error::DuplicateKey));
    assert_eq!(go(vec![dels("a", "c"), op(Request::RequestPut(put("b", "")))]), Err(Error::DuplicateKey));
    // An empty range meets nothing. One without an end meets all behind it: what etcd does then ends etcd.
    assert_eq!(go(vec![dels("b", "a"), op(Request::RequestPut(put("b", "")))]), Ok(()));
    assert_eq!(go(vec![dels("a", "\0"), op(Request::RequestPut(put("b", "")))]), Err(Error::DuplicateKey));
    assert_eq!(go(vec![dels("a", "b"), op(Request::RequestPut(put("b", "")))]), Ok(()));
    let deep = |ops| check_command(&Command { op: Some(Op::Txn(txn(vec![], ops, vec![]))), ..Command::default() }, Limits::default());
    assert_eq!(deep(vec![inner(puts(&["a"]), puts(&["a"]))]), Ok(()), "branches exclude each other");
    assert_eq!(deep(vec![inner(puts(&["a"]), vec![]), op(Request::RequestPut(put("a", "")))]), Err(Error::DuplicateKey));
    assert_eq!(deep(vec![inner(puts(&["a"]), vec![]), inner(vec![], puts(&["a"]))]), Err(Error::DuplicateKey));
    for deleting in [inner(vec![dels("a", "c")], vec![]), inner(vec![], vec![dels("a", "c")])] {
        assert_eq!(deep(vec![deleting, op(Request::RequestPut(put("b", "")))]), Err(Error::DuplicateKey));
    }
    let square = |end| deep(vec![inner(vec![op(Request::RequestRange(range("a", end))); 64], vec![]); 64]);
    assert_eq!([square(""), square("z")], [Ok(()), Err(Error::TooManyOps)]);
}

#[test]
fn whatever_is_let_into_the_log_can_be_read_from_it() {
    let nested = |layers: usize| {
        let innermost = vec![op(Request::RequestPut(put("a", "")))];
        let ops = (1..layers).fold(innermost, |ops, _| vec![op(Request::RequestTxn(txn(vec![], ops, vec![])))]);
        Command { op: Some(Op::Txn(txn(vec![], ops, vec![]))), ..Command::default() }
    };
    let mut let_in = 0;
    for layers in 1..120 {
        let command = nested(layers);
        if check_command(&command, Limits::default()).is_ok() {
            let_in = layers;
            assert_eq!(Command::decode(command.encode_to_vec().as_slice()), Ok(command), "{layers}");
        }
    }
    assert_eq!(let_in, 40);
}

#[test]
fn comparisons_treat_a_missing_key_as_etcd_does() {
    let mut host = Host::new();
    host.put("a", "m");
    let mut holds = |compare: Compare| host.txn(txn(vec![compare], vec![], vec![])).unwrap().succeeded;
    use CompareResult::{Equal, Greater, Less, NotEqual};
    for result in [Equal, NotEqual, Greater, Less] {
        assert!(!holds(compare("none", result, CompareTarget::Value, TargetUnion::Value(bytes("x")))), "{result:?}");
    }
    assert!(holds(compare("none", Equal, CompareTarget::Mod, TargetUnion::ModRevision(0))));
    assert!(holds(compare("none", Less, CompareTarget::Version, TargetUnion::Version(1))));
    assert!(holds(compare("a", Equal, CompareTarget::Create, TargetUnion::CreateRevision(2))));
    assert!(holds(compare("a", Greater, CompareTarget::Value, TargetUnion::Value(bytes("l")))));
    assert!(holds(compare("a", NotEqual, CompareTarget::Lease, TargetUnion::Lease(3))));
    assert!(!holds(compare("a", Less, CompareTarget::Version, TargetUnion::Version(1))));
    let all = Compare { range_end: bytes("z"), ..compare("a", Greater, CompareTarget::Mod, TargetUnion::ModRevision(1)) };
    assert!(holds(all));
}

#[test]
fn a_transaction_sees_its_own_writes_and_happens_at_one_revision() {
    let mut host = Host::new();
    host.put("a", "1");
    let request = txn(
        vec![],
        vec![
            op(Request::RequestRange(range("a", "\0"))),
            op(Request::RequestPut(put("b", "2"))),
            op(Request::RequestRange(range("a", "\0"))),
            op(Request::RequestDeleteRange(delete("a", ""))),
            op(Request::RequestTxn(txn(
                vec![compare("b", CompareResult::Equal, CompareTarget::Version, TargetUnion::Version(0))],
                vec![op(Request::RequestRange(range("a", "\0")))],
                vec![],
            ))),
        ],
        vec![],
    );
    let response = host.txn(request).unwrap();
    let counts: Vec<(i64, i64)> = response
        .responses
        .iter()
        .map(|response| match response.response.as_ref().unwrap() {
            Response::ResponseRange(range) => (range.count, range.header.as_ref().unwrap().revision),
            Response::ResponsePut(put) => (-1, put.header.as_ref().unwrap().revision),
            Response::ResponseDeleteRange(gone) => (gone.deleted, gone.header.as_ref().unwrap().revision),
            // Comparisons were decided before anything was written; the header of a nested transaction tells no revision.
            Response::ResponseTxn(inner) => (i64::from(inner.succeeded), inner.header.as_ref().unwrap().revision),
        })
        .collect();
    assert_eq!(counts, [(1, 2), (-1, 3), (2, 3), (1, 3), (1, 0)]);
    assert_eq!(response.header.unwrap().revision, 3);
    let history = host.reader().history(3, Span::From(b"\0"), HistoryLimits::default()).unwrap();
    assert_eq!(history.revisions.len(), 1);
    assert_eq!(history.revisions[0].1.len(), 2);
    // What cannot work is refused before anything is written.
    let ahead = txn(
        vec![],
        vec![op(Request::RequestPut(put("x", ""))), op(Request::RequestRange(RangeRequest { revision: 99, ..range("a", "") }))],
        vec![],
    );
    assert_eq!(host.txn(ahead).unwrap_err(), Error::FutureRevision);
    assert_eq!(host.machine.revision(), 3);
}

#[test]
fn compaction_forgets_what_no_read_can_reach() {
    let mut host = Host::new();
    for n in 0..10 {
        host.put("a", &n.to_string());
        host.put("b", "x");
        host.delete("b", "");
    }
    assert_eq!(host.apply(compact(99)).answer.unwrap_err(), Error::FutureRevision);
    host.apply(compact(20)).answer.unwrap();
    assert_eq!(host.apply(compact(20)).answer.unwrap_err(), Error::Compacted);
    assert_eq!(host.range("a", "", 19), Err(Error::Compacted));
    let before = (host.range("a", "\0", 20).unwrap(), host.range("a", "\0", 25).unwrap(), host.reader().hash(0).unwrap().hash);
    let mut steps = 0;
    while !host.sweep(3) {
        steps += 1;
        assert!(steps < 100);
    }
    assert_eq!((host.range("a", "\0", 20).unwrap(), host.range("a", "\0", 25).unwrap(), host.reader().hash(0).unwrap().hash), before);
    assert_eq!(host.reader().history(19, Span::From(b"\0"), HistoryLimits::default()).unwrap_err(), Error::Compacted);
    let history = host.reader().history(21, Span::One(b"a"), HistoryLimits::default()).unwrap();
    assert_eq!(history.revisions.len(), 3);
    assert!(history.revisions[0].1[0].prev_kv.is_some());
    host.apply(compact(31)).answer.unwrap();
    while !host.sweep(4) {}
    assert_eq!(host.rows.count(Table::CURRENT), 1);
    assert_eq!(host.rows.count(Table::LOG), 1, "the last revision itself");
    assert!(host.rows.count(Table::OLD) <= 1, "its tombstone");
}

#[test]
fn a_compaction_that_overtakes_a_sweep_has_its_rows_given_back_too() {
    let mut host = Host::new();
    for key in ["a", "b", "c", "d"] {
        host.put(key, "");
    }
    host.delete("a", "e");
    host.apply(compact(6)).answer.unwrap();
    assert!(!host.sweep(6), "it stands among the deletions");
    host.put("a", "");
    host.apply(compact(7)).answer.unwrap();
    while !host.sweep(6) {}
    assert_eq!([Table::OLD, Table::LOG].map(|table| host.rows.count(table)), [0, 1]);
}

/// An engine that looks for the first row from a key on goes through all that have been deleted there.
#[test]
fn a_sweep_does_not_go_back_to_what_it_has_dropped() {
    struct Seen<'a>(&'a Rows, RefCell<Vec<Vec<u8>>>);
    impl View for Seen<'_> {
        fn get(&self, table: Table, key: &[u8]) -> tricorn_mvcc::Result<Option<Bytes>> {
            self.0.get(table, key)
        }

        fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> tricorn_mvcc::Result<Box<dyn Cursor + 'a>> {
            self.1.borrow_mut().push(start.to_vec());
            self.0.scan(table, start, end)
        }
    }

    let mut host = Host::new();
    (0..50).for_each(|n| drop(host.put(&format!("k{n}"), "")));
    host.delete("k", "l");
    let last = host.put("a", "").revision;
    host.apply(compact(last)).answer.unwrap();
    let seen = Seen(&host.rows, RefCell::default());
    let mut pending = Pending::new(&seen);
    while !pending.sweep(5).unwrap() {}
    let changes = parts(pending).concat();
    assert!(seen.1.take().is_sorted_by(|one, next| one < next));
    host.rows.take(changes);
    assert_eq!([Table::OLD, Table::LOG].map(|table| host.rows.count(table)), [0, 1]);
}

#[test]
fn history_is_found_by_keys_as_long_as_they_are_few_and_have_seen_few_changes() {
    let mut host = Host::new();
    for key in ["a"; 100].into_iter().chain(["b", "a\0", "a", "b", "b"]) {
        host.put(key, "12345");
    }
    let found = |span, rows, looks| {
        let history = host.reader().history_of_few(102, span, HistoryLimits { rows, ..HistoryLimits::default() }, looks).unwrap();
        history.map(|history| history.revisions.iter().map(|(revision, _)| *revision).collect::<Vec<_>>())
    };
    assert_eq!(found(Span::One(b"a"), 1, 2), Some(vec![104]), "its old versions are passed");
    assert_eq!(found(Span::Until(b"a", b"c"), 5, 6), Some(vec![102, 103, 104, 105, 106]));
    assert_eq!(found(Span::Until(b"a", b"c"), 5, 5), None);
    assert_eq!(found(Span::One(b"b"), 2, 10), None);
    for (previous, revisions, next) in [(false, 3, 107), (true, 2, 106)] {
        let limits = HistoryLimits { rows: 3, bytes: 2 * size_of::<tricorn_proto::mvccpb::Event>() + 15, previous };
        let history = host.reader().history_of_few(102, Span::One(b"b"), limits, 10).unwrap().unwrap();
        assert_eq!((history.revisions.len(), history.next), (revisions, next), "what the keys were counts among the bytes");
    }
}

/// Some versions of etcd keep it and others do not, and all of them leave it out.
#[test]
fn a_deletion_at_the_compacted_revision_is_not_in_the_checksum() {
    let mut host = Host::new();
    host.put("a", "1");
    host.delete("a", "");
    host.apply(compact(3)).answer.unwrap();
    let nothing = crc32c::crc32c(b"key");
    assert_eq!(host.reader().hash(0).unwrap().hash, nothing);
    while !host.sweep(9) {}
    assert_eq!((host.reader().hash(3).unwrap().hash, host.rows.count(Table::OLD)), (nothing, 1));
}

#[test]
fn every_lease_has_its_own_keys() {
    let mut host = Host::new();
    let ids = [1, 2, 255, 256, i64::MAX, i64::MIN, -1];
    for id in ids {
        host.apply(Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })).answer.unwrap();
        host.apply(Op::Put(PutRequest { lease: id, ..put(&id.to_string(), "") })).answer.unwrap();
    }
    for id in ids {
        assert_eq!(host.reader().lease_keys(id).unwrap(), [id.to_string()]);
    }
}

#[test]
fn leases_take_their_keys_along_in_one_revision() {
    let mut host = Host::new();
    assert_eq!(host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9_000_000_001 })).answer.unwrap_err(), Error::LeaseTtlTooLarge);
    let granted = host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }));
    assert!(matches!(granted.leases[..], [LeaseChange::Granted(lease)] if lease.granted == 60));
    assert_eq!(host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).answer.unwrap_err(), Error::LeaseExists);
    for key in ["c", "a", "b"] {
        host.apply(Op::Put(PutRequest { lease: 1, ..put(key, "") })).answer.unwrap();
    }
    let mark = LeaseCheckpoint { id: 1, remaining_ttl: 20 };
    host.apply(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![mark] })).answer.unwrap();
    assert_eq!(host.reader().lease(1).unwrap().unwrap().left(), 20);
    host.delete("b", "");
    let revoked = host.apply(Op::LeaseRevoke(LeaseRevokeRequest { id: 1 }));
    let keys: Vec<_> = revoked.events.iter().map(|event| event.kv.as_ref().unwrap().key.clone()).collect();
    assert_eq!(keys, ["a", "c"]);
    assert!(revoked.events.iter().all(|event| event.kv.as_ref().unwrap().mod_revision == revoked.revision));
    assert_eq!(host.apply(Op::LeaseRevoke(LeaseRevokeRequest { id: 1 })).answer.unwrap_err(), Error::LeaseNotFound);
    assert_eq!((host.rows.count(Table::LEASE), host.rows.count(Table::LEASE_KEY)), (0, 0));
}

#[test]
fn what_is_meant_for_one_lease_leaves_another_with_its_id_alone() {
    let mut host = Host::new();
    host.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).answer.unwrap();
    let lease = host.reader().lease(1).unwrap().unwrap();
    assert_ne!(lease.grant, 0);
    let mark = Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![LeaseCheckpoint { id: 1, remaining_ttl: 2 }] });
    let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id: 1 });
    for (op, grant, left) in [
        (&mark, lease.grant - 1, Some(60)),
        (&revoke, lease.grant - 1, Some(60)),
        (&mark, lease.grant, Some(2)),
        (&revoke, lease.grant, None),
    ] {
        let applied = host.apply_in(Command { grants: vec![grant], op: Some(op.clone()), ..Command::default() }, 1);
        assert_eq!(applied.leases.len(), usize::from(grant == lease.grant), "{op:?} of {grant}");
        assert_eq!(host.reader().lease(1).unwrap().map(|lease| lease.left()), left, "{op:?} of {grant}");
    }
}

#[test]
fn a_fenced_command_changes_nothing_in_another_term() {
    let mut host = Host::new();
    let command = Command { fence: Some(4), op: Some(Op::Put(put("a", "1"))), ..Command::default() };
    assert_eq!(host.apply_in(command.clone(), 5).answer.unwrap_err(), Error::Fenced { fence: 4, term: 5 });
    assert_eq!(host.machine.revision(), 1);
    assert_eq!(host.apply_in(command, 4).revision, 2);
}

#[test]
fn keys_with_zero_bytes_keep_their_order() {
    let mut host = Host::new();
    let keys = ["a", "a\0", "a\0\0", "a\0b", "aa", "b"];
    for _ in 0..2 {
        for key in keys {
            host.put(key, key);
        }
    }
    let found: Vec<String> = host.range("a", "\0", 7).unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(found, keys);
    assert_eq!(host.range("a\0", "a\0\0\0", 7).unwrap().len(), 2);
}

#[test]
fn conditions_within_conditions_are_not_judged_by_an_old_state() {
    let inner = TxnRequest { compare: vec![Compare::default()], ..TxnRequest::default() };
    assert!(!is_serializable(&TxnRequest { success: vec![op(Request::RequestTxn(inner))], ..TxnRequest::default() }));
}

/// A snapshot can hold any number there, and watches go on from the revision after it.
#[test]
fn a_state_is_refused_whose_revision_cannot_be_or_has_no_next() {
    for (revision, is_sound) in [(i64::MIN, false), (0, false), (1, true), (i64::MAX - 1, true), (i64::MAX, false)] {
        let mut rows = Rows::default();
        rows.take(vec![Change { table: Table::META, key: bytes("revision"), value: Some(revision.to_be_bytes().to_vec().into()) }]);
        let refusal = (!is_sound).then(|| Error::State(format!("the newest revision cannot be {revision}")));
        let bumped = tricorn_mvcc::bump(&mut Pending::new(&rows), 0, false);
        assert_eq!([Reader::open(&rows).err(), Machine::load(&rows).err(), bumped.err()], [(); 3].map(|()| refusal.clone()));
    }
}
