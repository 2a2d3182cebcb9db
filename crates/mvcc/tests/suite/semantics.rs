//! etcd's semantics, case by case.

use crate::rows::{Rows, TestStore, bytes, delete, export, op, parts, put, range, txn};
use bytes::Bytes;
use prost::Message;
use std::cell::RefCell;
use tricorn_mvcc::{
    Change, Cursor, Error, HistoryLimits, LeaseChange, Limits, LogPosition, Machine, PendingWrites, Reader, Span, Table, View,
    check_command, check_range, is_serializable,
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
fn recreated_key_restarts_create_revision_and_version() {
    let mut store = TestStore::new();
    store.put("a", "1");
    store.put("a", "2");
    store.delete("a", "");
    let applied = store.put("a", "3");
    assert_eq!(applied.revision, 5);
    let kv = store.reader().range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (5, 5, 1));
    let old = store.reader().range(&RangeRequest { revision: 3, ..range("a", "") }).unwrap().kvs.remove(0);
    assert_eq!((old.create_revision, old.mod_revision, old.version, old.value.as_ref()), (2, 3, 2, b"2".as_ref()));
    assert!(store.range("a", "", 4).unwrap().is_empty());
    assert!(store.range("a", "", 1).unwrap().is_empty());
    assert_eq!(store.range("a", "", 6), Err(Error::FutureRevision));
}

#[test]
fn ranges_limit_sort_filter_and_count() {
    let mut store = TestStore::new();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("d", "0")] {
        store.put(key, value);
    }
    store.put("b", "1");
    let keys = |request: RangeRequest| {
        let response = store.reader().range(&request).unwrap();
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
    let only = store.reader().range(&RangeRequest { keys_only: true, ..all() }).unwrap();
    assert!(only.kvs.iter().all(|kv| kv.value.is_empty() && kv.mod_revision > 1));
}

#[test]
fn page_ends_at_its_limit_or_bytes_and_counts_the_rest_only_at_the_limit() {
    let mut store = TestStore::new();
    for key in ["a", "b", "c", "d"] {
        store.put(key, &"x".repeat(1000));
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
        let page = store.reader().page(&RangeRequest { limit, count_only, ..range("a", "\0") }, bytes).unwrap();
        assert_eq!((page.kvs.len(), page.more, page.count), expected, "{limit} {count_only} {bytes}");
    }
}

#[test]
fn limited_sort_is_a_prefix_of_the_full_sort() {
    // Values of three digits or more are blobs.
    let mut store = TestStore { blob_threshold: Some(3), ..TestStore::new() };
    for n in (0..3000_u64).chain([0, 2999]) {
        store.put(
            &format!("{n:04}"),
            &format!("{}", (n + store.reader().revision().cast_unsigned()).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 54),
        );
    }
    for target in [SortTarget::Key, SortTarget::Value, SortTarget::Mod, SortTarget::Version] {
        for (order, revision) in [(SortOrder::Ascend, 0), (SortOrder::Descend, 0), (SortOrder::Descend, 3001)] {
            let sorted = |limit| {
                let all = RangeRequest { sort_target: target.into(), sort_order: order.into(), limit, revision, ..range("0", "\0") };
                store.reader().range(&all).unwrap()
            };
            let (all, some) = (sorted(0), sorted(7));
            assert_eq!((&some.kvs[..], some.more, some.count), (&all.kvs[..7], true, 3000), "{target:?} {order:?} {revision}");
        }
    }
}

#[test]
fn export_order_does_not_depend_on_the_memory_limit() {
    let mut store = TestStore::new();
    for n in 0..50 {
        store.put(&format!("k{}", n * 7 % 20), &"v".repeat(n * 200));
        if n % 5 == 0 {
            store.delete(&format!("k{}", n % 20), "");
        }
    }
    let all = export(&store.reader());
    assert!(all.len() > 50);
    let sum = all.iter().flat_map(|(key, value)| [key, value]).fold(crc32c::crc32c(b"key"), |sum, part| crc32c::crc32c_append(sum, part));
    let little = [0, 100, 1000];
    for memory_limit in little {
        let reader = store.reader().with_sort_memory(memory_limit);
        assert!(export(&reader) == all, "{memory_limit}");
        assert_eq!(reader.hash(0).unwrap().hash, sum, "{memory_limit}");
    }
    // Rows before the purge position are sorted. Later rows come from the log.
    store.apply(compact(40)).result.unwrap();
    let hash = store.reader().hash(0).unwrap();
    let mut done = false;
    while !done {
        done = store.purge(7);
        for memory_limit in little {
            let reader = store.reader().with_sort_memory(memory_limit);
            let left = export(&reader);
            assert_eq!(left.len(), store.rows.count(Table::CURRENT) + store.rows.count(Table::OLD), "{memory_limit}");
            assert!(left.iter().all(|row| all.contains(row)), "{memory_limit}");
            assert_eq!(reader.hash(0).unwrap(), hash, "{memory_limit}");
        }
    }
    assert!(export(&store.reader()).len() < all.len());
}

#[test]
fn watch_can_start_at_the_compacted_revision() {
    let mut store = TestStore::new();
    let nested = |request| op(Request::RequestTxn(txn(vec![], vec![op(request)], vec![])));
    let ops = [Request::RequestPut(put("a", "1")), Request::RequestDeleteRange(delete("a", "")), Request::RequestPut(put("b", "1"))];
    store.txn(txn(vec![], ops.map(nested).into(), vec![])).unwrap();
    store.apply(compact(2)).result.unwrap();
    while !store.purge(9) {}
    let history = store.reader().history(2, Span::From(b"\0"), HistoryLimits::default()).unwrap();
    let listed = history.revisions[0].1.iter().map(|event| event.kv.clone().map(|kv| (kv.key, kv.version)));
    assert_eq!(listed.flatten().collect::<Vec<_>>(), [(bytes("a"), 0), (bytes("b"), 1)]);
}

#[test]
fn record_stored_twice_is_exported_once() {
    let mut store = TestStore::new();
    for key in ["a", "b", "c"] {
        store.put(key, "1");
        store.put(key, "2");
    }
    store.apply(compact(5)).result.unwrap();
    while !store.purge(9) {}
    let command = Command { op: Some(Op::DeleteRange(delete("a", "d"))), ..Command::default() };
    let mut pending = PendingWrites::new(&store.rows).with_superseded_limit(0);
    Machine::load(&store.rows).unwrap().apply(&mut pending, &command, LogPosition { term: 1, index: 7 }).result.unwrap();
    let mut rows = store.rows.clone();
    rows.take(parts(pending).swap_remove(0));
    assert_eq!(rows.count(Table::OLD), store.rows.count(Table::OLD) + 3);
    for memory_limit in [0, 1000] {
        let reader = Reader::open(&rows).unwrap().with_sort_memory(memory_limit);
        assert_eq!(export(&reader), export(&store.reader()), "{memory_limit}");
        assert_eq!(reader.hash(0).unwrap(), store.reader().hash(0).unwrap(), "{memory_limit}");
    }
}

#[test]
fn corrupt_alarm_blocks_writes() {
    let mut store = TestStore::new();
    store.put("k", "v");
    let alarm = |action: AlarmAction| Op::Alarm(AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Corrupt.into() });
    store.apply(alarm(AlarmAction::Activate)).result.unwrap();
    let write = vec![op(Request::RequestPut(put("k", "w")))];
    for op in [Op::Put(put("k", "w")), Op::DeleteRange(delete("k", "")), Op::Txn(txn(vec![], write, vec![])), compact(2)] {
        assert_eq!(store.apply(op).result.unwrap_err(), Error::Corrupt);
    }
    assert_eq!(store.range("k", "", 0).unwrap(), [("k".to_owned(), "v".to_owned())]);
    store.apply(alarm(AlarmAction::Deactivate)).result.unwrap();
    store.apply(Op::Put(put("k", "w"))).result.unwrap();
}

#[test]
fn alarms_are_per_member_and_a_new_quota_clears_nospace() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, Nospace};
    let mut store = TestStore::new();
    let alarm = |store: &mut TestStore, action: AlarmAction, member_id, kind: AlarmType| {
        let request = AlarmRequest { action: action.into(), member_id, alarm: kind.into() };
        let Reply::Alarm(response) = store.apply(Op::Alarm(request)).result.unwrap() else { panic!("no answer to an alarm") };
        Vec::from_iter(response.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())))
    };
    for (member, kind) in [(1, Nospace), (1, Nospace), (1, Corrupt), (2, Nospace)] {
        assert_eq!(alarm(&mut store, Activate, member, kind), [(member, kind)]);
    }
    assert_eq!(alarm(&mut store, Get, 0, Nospace), [(1, Nospace), (2, Nospace)]);
    assert_eq!(alarm(&mut store, Deactivate, 1, Nospace), [(1, Nospace)]);
    assert_eq!(alarm(&mut store, Get, 0, AlarmType::None), [(1, Corrupt), (2, Nospace)]);
    store.apply(Op::Quota(SetQuota { bytes: 7 })).result.unwrap();
    assert_eq!((alarm(&mut store, Get, 0, AlarmType::None), store.machine.quota()), (vec![(1, Corrupt)], Some(7)));
}

#[test]
fn revision_bump_compacts_all_history() {
    let mut store = TestStore::new();
    store.put("k", "v");
    store.apply(Op::Bump(BumpRevision { by: 10 })).result.unwrap();
    assert_eq!((store.machine.revision(), store.range("k", "", 12).unwrap().len()), (12, 1));
    assert_eq!((store.range("k", "", 11), store.reader().hash(11)), (Err(Error::Compacted), Err(Error::Compacted)));
}

/// A transaction that failed halfway would stop every member.
#[test]
fn txn_is_rejected_before_its_first_write() {
    let mut store = TestStore::new();
    for (last, error) in [
        (Request::RequestPut(PutRequest { ignore_value: true, ..put("b", "") }), Error::KeyNotFound),
        (Request::RequestPut(PutRequest { ignore_lease: true, ..put("b", "") }), Error::KeyNotFound),
        (Request::RequestPut(PutRequest { lease: 9, ..put("b", "") }), Error::LeaseNotFound),
        (Request::RequestRange(RangeRequest { revision: 9, ..range("b", "") }), Error::FutureRevision),
    ] {
        for last in [Request::RequestTxn(txn(vec![], vec![op(last.clone())], vec![])), last] {
            assert_eq!(store.txn(txn(vec![], vec![op(Request::RequestPut(put("a", ""))), op(last)], vec![])), Err(error.clone()));
            assert_eq!(store.rows, Rows::default());
        }
    }
}

#[test]
fn full_hash_covers_keys_and_values() {
    let sums = [("a", "1"), ("a", "2"), ("b", "1")].map(|(key, value)| {
        let mut rows = Rows::default();
        rows.take(vec![Change { table: Table::AUTH, key: bytes(key), value: Some(bytes(value)) }]);
        Reader::open(&rows).unwrap().hash_everything().unwrap()
    });
    assert!(sums[0] != sums[1] && sums[0] != sums[2], "{sums:?}");
}

#[test]
fn alarm_of_type_none_is_not_raised() {
    let mut store = TestStore::new();
    let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::None.into() };
    let Reply::Alarm(response) = store.apply(Op::Alarm(request)).result.unwrap() else { panic!("no answer to an alarm") };
    assert!(response.alarms.is_empty() && store.machine.alarms().is_empty());
}

#[test]
fn export_can_be_canceled() {
    let mut store = TestStore::new();
    for n in 0..1100 {
        store.put(&format!("{n}"), "");
    }
    store.apply(compact(1101)).result.unwrap();
    while !store.purge(5000) {}
    let reader = store.reader();
    let listed = reader.export_lengths(&mut || Err(Error::NoSpace), &mut |_, _| panic!("no row is expected"));
    let exported = reader.export_rows(&mut || Err(Error::NoSpace), &mut |_, _| panic!("no row is expected"));
    assert_eq!([listed, exported], [Err(Error::NoSpace), Err(Error::NoSpace)]);
}

#[test]
fn response_of_a_write_txn_is_bounded() {
    let mut store = TestStore::new();
    for n in 0..20 {
        store.put(&format!("large{n}"), &"x".repeat(1 << 20));
    }
    let reads = |times| vec![op(Request::RequestRange(range("large", "larger"))); times];
    let write = || op(Request::RequestPut(put("small", "written")));
    let few = store.apply(Op::Txn(txn(vec![], [reads(3), vec![write()]].concat(), vec![])));
    assert!(few.result.is_ok());
    let many = store.apply(Op::Txn(txn(vec![], [reads(50), vec![write()]].concat(), vec![])));
    let error = many.result.unwrap_err();
    assert!(matches!(error, Error::ResponseTooLarge { .. }), "{error}");
    // As when gRPC cannot send a response, the write still applies.
    assert_eq!(store.reader().range(&range("small", "")).unwrap().kvs[0].version, 2);
}

/// A tiny request can copy megabytes, and everything that one entry writes is in memory at once.
#[test]
fn values_copied_by_one_entry_are_bounded() {
    // The original is a blob and its copies are not. Members with different thresholds must reject the same commands.
    let mut store = TestStore { blob_threshold: Some(0), ..TestStore::new() };
    store.put("k", &"x".repeat(1000));
    let keep = PutRequest { ignore_value: true, ..put("k", "") };
    let within =
        Op::Txn(txn(vec![], vec![op(Request::RequestTxn(txn(vec![], vec![op(Request::RequestPut(keep.clone()))], vec![])))], vec![]));
    let mut pending = PendingWrites::new(&store.rows).with_copy_limit(2500);
    for (index, op, refusal) in [
        (8, Op::Put(keep.clone()), None),
        (8, within.clone(), None),
        (8, within.clone(), Some(Error::RequestTooLarge)),
        (8, Op::Put(keep), Some(Error::RequestTooLarge)),
        (8, Op::Put(put("other", "x")), None),
        (9, within, None),
    ] {
        let applied = store.machine.apply(&mut pending, &Command { op: Some(op), ..Command::default() }, LogPosition { term: 1, index });
        assert_eq!((applied.events.is_empty(), applied.result.err()), (refusal.is_some(), refusal));
    }
}

#[test]
fn large_delete_is_atomic_and_uses_bounded_memory() {
    assert_atomic_with_bounded_memory(Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("k", "l") }));
    assert_atomic_with_bounded_memory(Op::LeaseRevoke(LeaseRevokeRequest { id: 9 }));
}

/// `op` must delete all keys, which are attached to lease 9.
fn assert_atomic_with_bounded_memory(op: Op) {
    // A few large rows stand for many small ones.
    let mut store = TestStore { blob_threshold: Some(usize::MAX), ..TestStore::new() };
    store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 60 })).result.unwrap();
    for n in 0..10 {
        for megabytes in [1, 2] {
            let value = format!("{n}").repeat(megabytes << 20);
            store.apply(Op::Put(PutRequest { lease: 9, ..put(&format!("k{n}"), &value) })).result.unwrap();
        }
    }
    let command = Command { op: Some(op), ..Command::default() };
    let run = |rows: &Rows| {
        let mut pending = PendingWrites::new(rows).with_superseded_limit(3 << 20);
        let applied = Machine::load(rows).unwrap().apply(&mut pending, &command, LogPosition { term: 1, index: 7 });
        let known = |event: &Event| event.prev_kv.is_some();
        assert_eq!(applied.events.iter().map(known).collect::<Vec<_>>(), [&[true][..], &[false; 9]].concat());
        parts(pending)
    };
    let seen = |rows: &Rows| {
        let reader = Reader::open(rows).unwrap();
        let history = reader.history(2, Span::From(b"\0"), HistoryLimits { rows: 100, bytes: usize::MAX, prev_kv: true }).unwrap();
        let ranges = [0, 7].map(|revision| reader.range(&RangeRequest { revision, ..range("k", "l") }).unwrap());
        (ranges, history.revisions, reader.hash(0).unwrap(), reader.hash_everything().unwrap(), export(&reader))
    };
    let before = seen(&store.rows);
    let all = run(&store.rows);
    assert!(all.len() > 3, "{}", all.len());
    let mut rows = store.rows.clone();
    for part in &all[..all.len() - 1] {
        rows.take(part.clone());
        assert!(seen(&rows) == before);
    }
    // The member crashes here, and applies the command again on what it has stored.
    let again = run(&rows);
    rows.take(again.concat());
    store.rows.take(all.concat());
    assert!(rows == store.rows);
    for previous in [true, false] {
        let limits = HistoryLimits { rows: 1, bytes: 1, prev_kv: previous };
        let history = Reader::open(&rows).unwrap().history(22, Span::From(b"k3"), limits).unwrap();
        let listed = |event: &Event| event.prev_kv.as_ref().map(|kv| kv.value.len());
        let expected = [previous.then_some(2 << 20); 7];
        assert_eq!(history.revisions[0].1.iter().map(listed).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn blob_is_written_once_and_read_only_when_needed() {
    let (mut store, large) = (TestStore { blob_prev_kv: false, ..TestStore::new() }, "v".repeat(4 << 10));
    for key in ["a", "b", "c"] {
        store.put(key, &large);
    }
    let lost = |revision: i64| Error::State(format!("the value of revision {revision}.0 is missing"));
    let value_of = |revision: i64| [&revision.to_be_bytes()[..], &[0; 4]].concat().into();
    store.rows.take((2..5).map(|revision| Change { table: Table::VALUE, key: value_of(revision), value: None }).collect());
    assert_eq!(store.range("b", "", 0), Err(lost(3)));
    for without in [RangeRequest { keys_only: true, ..range("a", "d") }, RangeRequest { count_only: true, ..range("a", "d") }] {
        assert_eq!(store.reader().range(&without).unwrap().count, 3);
        assert_eq!(store.reader().range_encoded(&without).unwrap().0.count, 3);
    }
    let unchanged = compare("a", CompareResult::Equal, CompareTarget::Mod, TargetUnion::ModRevision(2));
    assert!(store.txn(txn(vec![unchanged], vec![op(Request::RequestPut(put("a", &large)))], vec![])).unwrap().succeeded);
    assert_eq!(store.apply(Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("b", "d") })).events.len(), 2);
    assert_eq!(store.rows.count(Table::VALUE), 1);

    let same = compare("a", CompareResult::Equal, CompareTarget::Value, TargetUnion::Value(bytes(&large)));
    assert!(store.txn(txn(vec![same], vec![], vec![])).unwrap().succeeded);
    for blob_prev_kv in [false, true] {
        let mut pending = PendingWrites::new(&store.rows).with_blob_prev_kv(blob_prev_kv);
        let command = Command { op: Some(Op::Put(put("a", ""))), ..Command::default() };
        Machine::load(&store.rows).unwrap().apply(&mut pending, &command, LogPosition { term: 1, index: 7 }).result.unwrap();
        assert_eq!(pending.bytes() > large.len(), blob_prev_kv, "what is read for an event makes a batch full sooner");
    }
    // The memory limit fits one value, or none.
    for (blob_prev_kv, memory_limit, has_prev_kv) in [(false, 5000, false), (true, 5000, true), (true, 4000, false)] {
        (store.blob_prev_kv, store.memory_limit) = (blob_prev_kv, memory_limit);
        let applied = store.apply(Op::Put(PutRequest { ignore_value: true, prev_kv: true, ..put("a", "") }));
        let (Ok(Reply::Put(answer)), [event]) = (applied.result, &applied.events[..]) else { panic!("no answer to a put") };
        assert_eq!([&answer.prev_kv, &event.kv].map(|kv| kv.as_ref().unwrap().value == large), [true; 2]);
        assert_eq!(event.prev_kv, answer.prev_kv.filter(|_| has_prev_kv));
    }
}

/// Whether a write applies must not depend on a member's response limit, or members would diverge.
#[test]
fn write_applies_even_if_its_response_is_too_large() {
    let mut store = TestStore::new();
    let keys: Vec<String> = (10..80).map(|n| format!("k{n}")).collect();
    for key in &keys {
        store.put(key, &"x".repeat(1 << 20));
    }
    let Reply::DeleteRange(few) = store.delete("k10", "k20").result.unwrap() else { panic!("no answer to a deletion") };
    assert_eq!((few.deleted, few.prev_kvs.len()), (10, 10));
    for key in &keys[..10] {
        store.put(key, &"x".repeat(1 << 20));
    }
    let puts = keys.iter().map(|key| op(Request::RequestPut(PutRequest { prev_kv: true, ..put(key, &"y".repeat(1 << 20)) })));
    let put_all = Op::Txn(txn(vec![], puts.collect(), vec![]));
    for (write, left) in [(put_all, 70), (Op::DeleteRange(delete("k", "l")), 0)] {
        let before = store.machine.revision();
        let error = store.apply(write).result.unwrap_err();
        assert!(matches!(error, Error::ResponseTooLarge { .. }), "{error}");
        assert_eq!((store.machine.revision(), store.reader().range(&range("k", "l")).unwrap().count), (before + 1, left));
    }
}

#[test]
fn puts_can_keep_value_or_lease() {
    let mut store = TestStore::new();
    let keep = |value: bool, lease: bool| Op::Put(PutRequest { ignore_value: value, ignore_lease: lease, prev_kv: true, ..put("a", "") });
    assert_eq!(store.apply(keep(true, false)).result.unwrap_err(), Error::KeyNotFound);
    assert_eq!(store.apply(Op::Put(PutRequest { lease: 9, ..put("a", "1") })).result.unwrap_err(), Error::LeaseNotFound);
    assert_eq!(store.machine.revision(), 1);
    store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 10 })).result.unwrap();
    store.apply(Op::Put(PutRequest { lease: 9, ..put("a", "1") })).result.unwrap();
    store.apply(Op::Put(PutRequest { ignore_lease: true, ..put("a", "2") })).result.unwrap();
    assert_eq!(store.reader().lease_keys(9).unwrap(), ["a"]);
    let Reply::Put(response) = store.apply(keep(true, false)).result.unwrap() else { panic!() };
    assert_eq!(response.prev_kv.unwrap().lease, 9);
    let kv = store.reader().range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((kv.value.as_ref(), kv.lease), (b"2".as_ref(), 0));
    assert!(store.reader().lease_keys(9).unwrap().is_empty());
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
    assert_eq!(check(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })), Ok(()), "not a client request");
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
    // An empty range conflicts with nothing. An open-ended one conflicts with all later keys; etcd misses that and can panic.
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
fn every_accepted_command_can_be_decoded_from_the_log() {
    let nested = |layers: usize| {
        let innermost = vec![op(Request::RequestPut(put("a", "")))];
        let ops = (1..layers).fold(innermost, |ops, _| vec![op(Request::RequestTxn(txn(vec![], ops, vec![])))]);
        Command { op: Some(Op::Txn(txn(vec![], ops, vec![]))), ..Command::default() }
    };
    let mut deepest_accepted = 0;
    for layers in 1..120 {
        let command = nested(layers);
        if check_command(&command, Limits::default()).is_ok() {
            deepest_accepted = layers;
            assert_eq!(Command::decode(command.encode_to_vec().as_slice()), Ok(command), "{layers}");
        }
    }
    assert_eq!(deepest_accepted, 40);
}

#[test]
fn comparisons_treat_a_missing_key_as_etcd_does() {
    let mut store = TestStore::new();
    store.put("a", "m");
    let mut holds = |compare: Compare| store.txn(txn(vec![compare], vec![], vec![])).unwrap().succeeded;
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
    let mut store = TestStore::new();
    store.put("a", "1");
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
    let response = store.txn(request).unwrap();
    let counts: Vec<(i64, i64)> = response
        .responses
        .iter()
        .map(|response| match response.response.as_ref().unwrap() {
            Response::ResponseRange(range) => (range.count, range.header.as_ref().unwrap().revision),
            Response::ResponsePut(put) => (-1, put.header.as_ref().unwrap().revision),
            Response::ResponseDeleteRange(gone) => (gone.deleted, gone.header.as_ref().unwrap().revision),
            // Comparisons were decided before anything was written; the header of a nested transaction has no revision.
            Response::ResponseTxn(inner) => (i64::from(inner.succeeded), inner.header.as_ref().unwrap().revision),
        })
        .collect();
    assert_eq!(counts, [(1, 2), (-1, 3), (2, 3), (1, 3), (1, 0)]);
    assert_eq!(response.header.unwrap().revision, 3);
    let history = store.reader().history(3, Span::From(b"\0"), HistoryLimits::default()).unwrap();
    assert_eq!(history.revisions.len(), 1);
    assert_eq!(history.revisions[0].1.len(), 2);
    // What cannot work is refused before anything is written.
    let ahead = txn(
        vec![],
        vec![op(Request::RequestPut(put("x", ""))), op(Request::RequestRange(RangeRequest { revision: 99, ..range("a", "") }))],
        vec![],
    );
    assert_eq!(store.txn(ahead).unwrap_err(), Error::FutureRevision);
    assert_eq!(store.machine.revision(), 3);
}

#[test]
fn compaction_purges_unreachable_rows() {
    let mut store = TestStore::new();
    for n in 0..10 {
        store.put("a", &n.to_string());
        store.put("b", "x");
        store.delete("b", "");
    }
    assert_eq!(store.apply(compact(99)).result.unwrap_err(), Error::FutureRevision);
    store.apply(compact(20)).result.unwrap();
    assert_eq!(store.apply(compact(20)).result.unwrap_err(), Error::Compacted);
    assert_eq!(store.range("a", "", 19), Err(Error::Compacted));
    let before = (store.range("a", "\0", 20).unwrap(), store.range("a", "\0", 25).unwrap(), store.reader().hash(0).unwrap().hash);
    let mut steps = 0;
    while !store.purge(3) {
        steps += 1;
        assert!(steps < 100);
    }
    assert_eq!((store.range("a", "\0", 20).unwrap(), store.range("a", "\0", 25).unwrap(), store.reader().hash(0).unwrap().hash), before);
    assert_eq!(store.reader().history(19, Span::From(b"\0"), HistoryLimits::default()).unwrap_err(), Error::Compacted);
    let history = store.reader().history(21, Span::One(b"a"), HistoryLimits::default()).unwrap();
    assert_eq!(history.revisions.len(), 3);
    assert!(history.revisions[0].1[0].prev_kv.is_some());
    store.apply(compact(31)).result.unwrap();
    while !store.purge(4) {}
    assert_eq!(store.rows.count(Table::CURRENT), 1);
    assert_eq!(store.rows.count(Table::LOG), 1, "the last revision itself");
    assert!(store.rows.count(Table::OLD) <= 1, "its tombstone");
}

#[test]
fn compaction_during_a_purge_is_purged_too() {
    let mut store = TestStore::new();
    for key in ["a", "b", "c", "d"] {
        store.put(key, "");
    }
    store.delete("a", "e");
    store.apply(compact(6)).result.unwrap();
    assert!(!store.purge(6), "the purge stops among the deletions");
    store.put("a", "");
    store.apply(compact(7)).result.unwrap();
    while !store.purge(6) {}
    assert_eq!([Table::OLD, Table::LOG].map(|table| store.rows.count(table)), [0, 1]);
}

/// To seek to a key, an engine has to cross all tombstones after it.
#[test]
fn purge_never_rescans_deleted_rows() {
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

    let mut store = TestStore::new();
    (0..50).for_each(|n| drop(store.put(&format!("k{n}"), "")));
    store.delete("k", "l");
    let last = store.put("a", "").revision;
    store.apply(compact(last)).result.unwrap();
    let seen = Seen(&store.rows, RefCell::default());
    let mut pending = PendingWrites::new(&seen);
    while !pending.purge_compacted(5).unwrap() {}
    let changes = parts(pending).concat();
    assert!(seen.1.take().is_sorted_by(|one, next| one < next));
    store.rows.take(changes);
    assert_eq!([Table::OLD, Table::LOG].map(|table| store.rows.count(table)), [0, 1]);
}

#[test]
fn history_by_key_works_within_its_limits() {
    let mut store = TestStore::new();
    for key in ["a"; 100].into_iter().chain(["b", "a\0", "a", "b", "b"]) {
        store.put(key, "12345");
    }
    let found = |span, rows, looks| {
        let history = store.reader().history_by_key(102, span, HistoryLimits { rows, ..HistoryLimits::default() }, looks).unwrap();
        history.map(|history| history.revisions.iter().map(|(revision, _)| *revision).collect::<Vec<_>>())
    };
    assert_eq!(found(Span::One(b"a"), 1, 2), Some(vec![104]), "its old versions are passed");
    assert_eq!(found(Span::Until(b"a", b"c"), 5, 6), Some(vec![102, 103, 104, 105, 106]));
    assert_eq!(found(Span::Until(b"a", b"c"), 5, 5), None);
    assert_eq!(found(Span::One(b"b"), 2, 10), None);
    for (previous, revisions, next) in [(false, 3, 107), (true, 2, 106)] {
        let limits = HistoryLimits { rows: 3, bytes: 2 * size_of::<tricorn_proto::mvccpb::Event>() + 15, prev_kv: previous };
        let history = store.reader().history_by_key(102, Span::One(b"b"), limits, 10).unwrap().unwrap();
        assert_eq!((history.revisions.len(), history.next), (revisions, next), "prev_kv counts towards the byte limit");
    }
}

/// Some etcd versions keep that tombstone and others do not, but all exclude it from the hash.
#[test]
fn a_deletion_at_the_compacted_revision_is_not_in_the_checksum() {
    let mut store = TestStore::new();
    store.put("a", "1");
    store.delete("a", "");
    store.apply(compact(3)).result.unwrap();
    let nothing = crc32c::crc32c(b"key");
    assert_eq!(store.reader().hash(0).unwrap().hash, nothing);
    while !store.purge(9) {}
    assert_eq!((store.reader().hash(3).unwrap().hash, store.rows.count(Table::OLD)), (nothing, 1));
}

#[test]
fn every_lease_has_its_own_keys() {
    let mut store = TestStore::new();
    let ids = [1, 2, 255, 256, i64::MAX, i64::MIN, -1];
    for id in ids {
        store.apply(Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })).result.unwrap();
        store.apply(Op::Put(PutRequest { lease: id, ..put(&id.to_string(), "") })).result.unwrap();
    }
    for id in ids {
        assert_eq!(store.reader().lease_keys(id).unwrap(), [id.to_string()]);
    }
}

#[test]
fn revoke_deletes_all_lease_keys_in_one_revision() {
    let mut store = TestStore::new();
    assert_eq!(store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9_000_000_001 })).result.unwrap_err(), Error::LeaseTtlTooLarge);
    let granted = store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }));
    assert!(matches!(granted.leases[..], [LeaseChange::Granted(lease)] if lease.granted == 60));
    assert_eq!(store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).result.unwrap_err(), Error::LeaseExists);
    for key in ["c", "a", "b"] {
        store.apply(Op::Put(PutRequest { lease: 1, ..put(key, "") })).result.unwrap();
    }
    let mark = LeaseCheckpoint { id: 1, remaining_ttl: 20 };
    store.apply(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![mark] })).result.unwrap();
    assert_eq!(store.reader().lease(1).unwrap().unwrap().remaining_ttl(), 20);
    store.delete("b", "");
    let revoked = store.apply(Op::LeaseRevoke(LeaseRevokeRequest { id: 1 }));
    let keys: Vec<_> = revoked.events.iter().map(|event| event.kv.as_ref().unwrap().key.clone()).collect();
    assert_eq!(keys, ["a", "c"]);
    assert!(revoked.events.iter().all(|event| event.kv.as_ref().unwrap().mod_revision == revoked.revision));
    assert_eq!(store.apply(Op::LeaseRevoke(LeaseRevokeRequest { id: 1 })).result.unwrap_err(), Error::LeaseNotFound);
    assert_eq!((store.rows.count(Table::LEASE), store.rows.count(Table::LEASE_KEY)), (0, 0));
}

#[test]
fn command_for_an_old_grant_ignores_a_new_lease_with_the_same_id() {
    let mut store = TestStore::new();
    store.apply(Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).result.unwrap();
    let lease = store.reader().lease(1).unwrap().unwrap();
    assert_ne!(lease.grant_index, 0);
    let mark = Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![LeaseCheckpoint { id: 1, remaining_ttl: 2 }] });
    let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id: 1 });
    for (op, grant, left) in [
        (&mark, lease.grant_index - 1, Some(60)),
        (&revoke, lease.grant_index - 1, Some(60)),
        (&mark, lease.grant_index, Some(2)),
        (&revoke, lease.grant_index, None),
    ] {
        let applied = store.apply_in(Command { grants: vec![grant], op: Some(op.clone()), ..Command::default() }, 1);
        assert_eq!(applied.leases.len(), usize::from(grant == lease.grant_index), "{op:?} of {grant}");
        assert_eq!(store.reader().lease(1).unwrap().map(|lease| lease.remaining_ttl()), left, "{op:?} of {grant}");
    }
}

#[test]
fn a_fenced_command_changes_nothing_in_another_term() {
    let mut store = TestStore::new();
    let command = Command { fence: Some(4), op: Some(Op::Put(put("a", "1"))), ..Command::default() };
    assert_eq!(store.apply_in(command.clone(), 5).result.unwrap_err(), Error::Fenced { fence: 4, term: 5 });
    assert_eq!(store.machine.revision(), 1);
    assert_eq!(store.apply_in(command, 4).revision, 2);
}

#[test]
fn keys_with_zero_bytes_keep_their_order() {
    let mut store = TestStore::new();
    let keys = ["a", "a\0", "a\0\0", "a\0b", "aa", "b"];
    for _ in 0..2 {
        for key in keys {
            store.put(key, key);
        }
    }
    let found: Vec<String> = store.range("a", "\0", 7).unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(found, keys);
    assert_eq!(store.range("a\0", "a\0\0\0", 7).unwrap().len(), 2);
}

#[test]
fn nested_txn_is_never_serializable() {
    let inner = TxnRequest { compare: vec![Compare::default()], ..TxnRequest::default() };
    assert!(!is_serializable(&TxnRequest { success: vec![op(Request::RequestTxn(inner))], ..TxnRequest::default() }));
}

/// A snapshot can hold any number as its revision, and watches resume from the revision after it.
#[test]
fn state_with_an_invalid_revision_is_rejected() {
    for (revision, is_valid) in [(i64::MIN, false), (0, false), (1, true), (i64::MAX - 1, true), (i64::MAX, false)] {
        let mut rows = Rows::default();
        rows.take(vec![Change { table: Table::META, key: bytes("revision"), value: Some(revision.to_be_bytes().to_vec().into()) }]);
        let refusal = (!is_valid).then(|| Error::State(format!("the newest revision cannot be {revision}")));
        let bumped = tricorn_mvcc::bump(&mut PendingWrites::new(&rows), 0, false);
        assert_eq!([Reader::open(&rows).err(), Machine::load(&rows).err(), bumped.err()], [(); 3].map(|()| refusal.clone()));
    }
}
