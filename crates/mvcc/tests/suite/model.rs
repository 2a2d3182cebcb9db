//! Compares the state machine with a naive model that keeps every revision of every key.

use crate::rows::{Rows, TestStore, delete, export, op, parts, put, range, txn};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tricorn_mvcc::{Change, Error, HistoryLimits, LogPosition, Machine, PendingWrites, Reader, Span, Table, View};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{CompactionRequest, RangeRequest};
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::peer::Command;
use tricorn_proto::peer::command::Op;

/// A key at one revision: create, mod, version, value.
type Record = (i64, i64, i64, String);
type Snapshot = BTreeMap<String, Record>;

struct Model {
    /// The keys at each revision; the first is revision 1.
    revisions: Vec<Snapshot>,
    compacted: i64,
}

impl Model {
    fn new() -> Self {
        Self { revisions: vec![Snapshot::new()], compacted: -1 }
    }

    fn revision(&self) -> i64 {
        self.revisions.len() as i64
    }

    fn at(&self, revision: i64) -> &Snapshot {
        &self.revisions[usize::try_from(revision - 1).unwrap()]
    }

    fn write(&mut self, change: impl FnOnce(&mut Snapshot, i64) -> bool) {
        let mut next = self.revisions.last().unwrap().clone();
        let revision = self.revision() + 1;
        if change(&mut next, revision) {
            self.revisions.push(next);
        }
    }
}

fn model_put(keys: &mut Snapshot, revision: i64, key: &str, value: &str) {
    let old = keys.get(key);
    let record = (old.map_or(revision, |old| old.0), revision, old.map_or(0, |old| old.2) + 1, value.to_owned());
    keys.insert(key.to_owned(), record);
}

fn model_delete(keys: &mut Snapshot, start: &str, end: &str) -> bool {
    let before = keys.len();
    keys.retain(|key, _| key.as_str() < start || key.as_str() >= end);
    keys.len() != before
}

#[derive(Debug, Clone)]
enum Action {
    Put(String, String),
    Delete(String, String),
    Both(String, String, String),
    Compact(u8),
    Purge(usize),
}

fn key() -> impl Strategy<Value = String> {
    "[a-d]{1,2}"
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        5 => (key(), "[a-z]{0,3}").prop_map(|(key, value)| Action::Put(key, value)),
        2 => (key(), key()).prop_map(|(start, end)| Action::Delete(start, end)),
        2 => (key(), key(), key()).prop_map(|(put, start, end)| Action::Both(put, start, end)),
        1 => any::<u8>().prop_map(Action::Compact),
        1 => (1_usize..9).prop_map(Action::Purge),
    ]
}

fn run(store: &mut TestStore, model: &mut Model, action: &Action) {
    match action {
        Action::Put(key, value) => {
            store.put(key, value).result.unwrap();
            model.write(|keys, revision| {
                model_put(keys, revision, key, value);
                true
            });
        }
        Action::Delete(start, end) => {
            store.delete(start, end).result.unwrap();
            model.write(|keys, _| model_delete(keys, start, end));
        }
        Action::Both(key, start, end) => {
            if key >= start && key < end {
                return;
            }
            let ops = vec![op(Request::RequestDeleteRange(delete(start, end))), op(Request::RequestPut(put(key, "t")))];
            store.txn(txn(vec![], ops, vec![])).unwrap();
            model.write(|keys, revision| {
                model_delete(keys, start, end);
                model_put(keys, revision, key, "t");
                true
            });
        }
        Action::Compact(share) => {
            let revision = 1 + (model.revision() - 1) * i64::from(*share) / 255;
            let result = store.apply(Op::Compact(CompactionRequest { revision, physical: false })).result;
            if revision > model.compacted {
                result.unwrap();
                model.compacted = revision;
            } else {
                assert_eq!(result.unwrap_err(), Error::Compacted);
            }
        }
        Action::Purge(rows) => {
            store.purge(*rows);
        }
    }
}

fn compare(store: &TestStore, model: &Model) {
    assert_eq!(store.machine.revision(), model.revision());
    for revision in 1..=model.revision() {
        let request = RangeRequest { revision, ..range("a", "\0") };
        let found = store.reader().range(&request);
        if revision < model.compacted {
            assert_eq!(found.unwrap_err(), Error::Compacted);
            continue;
        }
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let found: Snapshot = found
            .unwrap()
            .kvs
            .iter()
            .map(|kv| (text(&kv.key), (kv.create_revision, kv.mod_revision, kv.version, text(&kv.value))))
            .collect();
        assert_eq!(&found, model.at(revision), "at {revision}");
        for key in ["a", "b", "cd"] {
            let one = store.reader().range(&RangeRequest { revision, ..range(key, "") }).unwrap();
            assert_eq!(one.count == 1, model.at(revision).contains_key(key), "{key} at {revision}");
        }
    }
    replay(store, model);
    by_keys(store, model);
}

/// History read by key equals history read from the log.
fn by_keys(store: &TestStore, model: &Model) {
    let spans = [Span::One(b"a"), Span::One(b"cd"), Span::Until(b"ab", b"c"), Span::Until(b"c", b"b"), Span::From(b"b")];
    for (from, span) in (1..=model.revision() + 1).zip(spans.into_iter().cycle()) {
        let found = store.reader().history_by_key(from, span, HistoryLimits::default(), usize::MAX).unwrap();
        let logged = (from > model.compacted).then(|| store.reader().history(from, span, HistoryLimits::default()).unwrap());
        assert_eq!(found.map(|all| (all.revisions, all.next)), logged.map(|all| (all.revisions, all.next)), "{span:?} from {from}");
    }
}

/// History, read in small pieces, leads from the first readable revision to the present.
fn replay(store: &TestStore, model: &Model) {
    let start = model.compacted.max(1);
    let mut keys = model.at(start).clone();
    let mut next = start + 1;
    while next <= model.revision() {
        let history = store.reader().history(next, Span::From(b"\0"), HistoryLimits { rows: 2, bytes: 1000, prev_kv: true }).unwrap();
        assert!(history.next > next, "it goes on");
        for (revision, events) in &history.revisions {
            for event in events {
                let kv = event.kv.as_ref().unwrap();
                let key = String::from_utf8(kv.key.to_vec()).unwrap();
                assert_eq!(event.prev_kv.as_ref().map(|kv| kv.mod_revision), keys.get(&key).map(|old| old.1), "{key} at {revision}");
                if event.r#type() == EventType::Put {
                    let value = String::from_utf8(kv.value.to_vec()).unwrap();
                    keys.insert(key, (kv.create_revision, kv.mod_revision, kv.version, value));
                } else {
                    keys.remove(&key);
                }
            }
            assert_eq!(&keys, model.at(*revision), "after {revision}");
        }
        next = history.next;
    }
}

/// Enough keys for unordered writes to turn the write buffer into a tree.
const KEYS: u8 = 100;

/// A change of a row with a short key, in one of two tables.
fn change() -> impl Strategy<Value = Change> {
    let table = prop::sample::select(vec![Table::CURRENT, Table::LOG]);
    (table, 0..KEYS, prop::option::of(any::<u8>())).prop_map(|(table, key, value)| Change {
        table,
        key: Bytes::copy_from_slice(&[key]),
        value: value.map(|value| Bytes::copy_from_slice(&[value])),
    })
}

fn rows_between(view: &dyn View, table: Table, start: u8, end: u8) -> Vec<(Bytes, Bytes)> {
    let mut rows = Vec::new();
    let mut cursor = view.scan(table, &[start], Some(&[end])).unwrap();
    while let Some((key, value)) = cursor.row() {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        cursor.advance().unwrap();
    }
    rows
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn pending_writes_are_visible_before_they_are_stored(
        stored in prop::collection::vec(change(), 0..100),
        written in prop::collection::vec(change(), 0..250),
        start in 0..=KEYS,
        end in 0..=KEYS,
    ) {
        let mut rows = Rows::default();
        rows.take(stored);
        let mut after = rows.clone();
        after.take(written.clone());
        let mut pending = PendingWrites::new(&rows);
        for Change { table, key, value } in written {
            match value {
                Some(value) => pending.put(table, key, value),
                None => pending.delete(table, key),
            }
        }
        for table in [Table::CURRENT, Table::LOG] {
            prop_assert_eq!(rows_between(&pending, table, start, end), rows_between(&after, table, start, end));
            for key in 0..KEYS {
                prop_assert_eq!(pending.get(table, &[key]).unwrap(), after.get(table, &[key]).unwrap());
            }
        }
        let changes = parts(pending).concat();
        rows.take(changes);
        prop_assert!(rows == after);
    }

    #[test]
    fn commands_in_one_batch_see_earlier_writes(steps in prop::collection::vec(action(), 1..40)) {
        let mut alone = TestStore::new();
        let mut rows = Rows::default();
        let mut machine = Machine::load(&rows).unwrap();
        let mut pending = PendingWrites::new(&rows);
        for action in steps {
            let asked = match action {
                Action::Put(key, value) => Op::Put(put(&key, &value)),
                Action::Delete(start, end) => Op::DeleteRange(delete(&start, &end)),
                Action::Both(key, start, end) => {
                    let ops = vec![op(Request::RequestDeleteRange(delete(&start, &end))), op(Request::RequestPut(put(&key, "t")))];
                    Op::Txn(txn(vec![], ops, vec![]))
                }
                Action::Compact(share) => {
                    let revision = 1 + (machine.revision() - 1) * i64::from(share) / 255;
                    Op::Compact(CompactionRequest { revision, physical: false })
                }
                Action::Purge(rows) => {
                    prop_assert_eq!(pending.purge_compacted(rows).unwrap(), alone.purge(rows));
                    continue;
                }
            };
            let command = Command { op: Some(asked.clone()), ..Command::default() };
            let batched = machine.apply(&mut pending, &command, LogPosition { term: 1, index: 7 });
            let expected = alone.apply(asked);
            prop_assert_eq!((batched.result, batched.events), (expected.result, expected.events));
            let reader = Reader::open(&pending).unwrap();
            prop_assert_eq!((reader.revision(), reader.compacted()), (alone.machine.revision(), alone.machine.compacted()));
            prop_assert_eq!(reader.hash_everything().unwrap(), alone.reader().hash_everything().unwrap());
        }
        prop_assert_eq!(export(&Reader::open(&pending).unwrap()), export(&alone.reader()));
        let changes = parts(pending).concat();
        rows.take(changes);
        prop_assert!(rows == alone.rows);
    }

    #[test]
    fn machine_matches_the_model(
        steps in prop::collection::vec((action(), 0..5_usize), 1..60),
        memory_limit in prop_oneof![Just(0), Just(usize::MAX)],
    ) {
        let mut store = TestStore { memory_limit, ..TestStore::new() };
        let mut model = Model::new();
        for (action, blob_threshold) in &steps {
            // As if versions with different blob thresholds had written in turn.
            store.blob_threshold = Some(*blob_threshold);
            run(&mut store, &mut model, action);
        }
        compare(&store, &model);
        let hash = store.reader().hash(0).unwrap();
        let mut done = false;
        while !done {
            done = store.purge(3);
            let reader = store.reader().with_sort_memory(200);
            prop_assert_eq!(reader.hash(0).unwrap(), hash);
            prop_assert_eq!(export(&reader).len(), store.rows.count(Table::CURRENT) + store.rows.count(Table::OLD));
        }
        compare(&store, &model);
    }

    #[test]
    fn blobs_do_not_change_hashes_and_are_purged_with_their_records(steps in prop::collection::vec(action(), 1..60), blob_prev_kv: bool) {
        let mut hosts = [TestStore::new(), TestStore { blob_threshold: Some(0), blob_prev_kv, ..TestStore::new() }];
        for store in &mut hosts {
            let mut model = Model::new();
            steps.iter().for_each(|action| run(store, &mut model, action));
        }
        let [inline, blobs] = &hosts;
        prop_assert_eq!(blobs.reader().hash(0).unwrap(), inline.reader().hash(0).unwrap());
        let all = export(&blobs.reader());
        prop_assert_eq!(&all, &export(&inline.reader()));
        let puts = all.iter().filter(|(revision, _)| revision.len() == 17).count();
        prop_assert_eq!([inline, blobs].map(|store| store.rows.count(Table::VALUE)), [0, puts]);
    }
}
