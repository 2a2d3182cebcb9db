//! The export does not depend on the memory limit, and needs no lookups if all rows fit.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::tests::{EmptyView, delete, put, run};
use crate::{Machine, PendingWrites, View};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use std::cell::RefCell;
use tricorn_proto::etcdserverpb::CompactionRequest;
use tricorn_proto::peer::command::Op;

/// Records the keys whose current record is looked up.
struct RecordingView<'r> {
    rows: &'r dyn View,
    looked_up: RefCell<Vec<Vec<u8>>>,
}

impl View for RecordingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if table == Table::CURRENT {
            self.looked_up.borrow_mut().push(key.to_vec());
        }
        self.rows.get(table, key)
    }

    fn scan<'a>(&'a self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        self.rows.scan(table, start, end)
    }
}

fn compact(revision: i64) -> Op {
    Op::Compact(CompactionRequest { revision, physical: false })
}

fn whole(reader: &Reader<'_>) -> Option<Vec<EtcdRow>> {
    reader.export_all::<Error>(&mut || Ok(())).unwrap()
}

fn in_order(reader: &Reader<'_>) -> Vec<EtcdRow> {
    let mut rows = Vec::<EtcdRow>::new();
    let exported: Result<()> = reader.export_rows(&mut || Ok(()), &mut |key, value| {
        rows.push((key.len(), [key, value].concat().into_boxed_slice()));
        Ok(())
    });
    exported.unwrap();
    rows
}

/// Each row's key and total length.
fn lengths(reader: &Reader<'_>) -> Vec<(Vec<u8>, usize)> {
    let mut rows = Vec::new();
    let exported: Result<()> = reader.export_lengths(&mut || Ok(()), &mut |key, length| {
        rows.push((key.to_vec(), key.len() + length));
        Ok(())
    });
    exported.unwrap();
    rows
}

#[test]
fn rows_beyond_the_memory_limit_are_looked_up_in_key_order() {
    let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
    for n in 0..100_u32 {
        let [key, ..] = (n * 37 % 101).to_le_bytes();
        run(&mut machine, &mut rows, put(key, vec![7; 100]));
    }
    for purge_position in [false, true] {
        if purge_position {
            let revision = machine.revision();
            run(&mut machine, &mut rows, compact(revision));
            while !rows.purge_compacted(1000).unwrap() {}
        }
        let recording = RecordingView { rows: &rows, looked_up: RefCell::default() };
        let reader = Reader::open(&recording).unwrap();
        let all = whole(&reader).unwrap();
        assert_eq!((all.len(), recording.looked_up.take().len()), (100, 0), "{purge_position}");
        assert_eq!(whole(&reader.with_sort_memory(5000)), None);
        assert_eq!(in_order(&reader), all, "{purge_position}");
        let looked_up = recording.looked_up.take();
        assert!(looked_up.len() == 100 && looked_up.is_sorted(), "{purge_position}");
    }
}

#[test]
fn in_memory_export_can_be_canceled() {
    let (mut rows, mut machine) = (PendingWrites::new(&EmptyView), Machine::load(&EmptyView).unwrap());
    for _ in 0..1100 {
        run(&mut machine, &mut rows, put(1, Vec::new()));
    }
    assert_eq!(Reader::open(&rows).unwrap().export_all(&mut || Err(Error::NoSpace)), Err(Error::NoSpace));
}

#[test]
fn long_sort_can_be_canceled() {
    let mut rows: Vec<_> = (0..20_000).map(|at| (crate::record::Revision { main: at * 7919 % 20_011, sub: 0 }, ())).collect();
    assert_eq!(super::sort(&mut rows, &mut || Err(Error::NoSpace)), Err(Error::NoSpace));
}

#[derive(Debug, Clone)]
enum Action {
    Put(u8, Vec<u8>),
    Delete(u8),
    Compact,
    Purge(usize),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => (0..9_u8, vec(any::<u8>(), 0..200)).prop_map(|(key, value)| Action::Put(key, value)),
        2 => (0..9_u8).prop_map(Action::Delete),
        1 => Just(Action::Compact),
        1 => (1..9_usize).prop_map(Action::Purge),
    ]
}

proptest! {
    #[test]
    fn export_does_not_depend_on_the_memory_limit(steps in vec(action(), 1..60), held in 0..3000_usize) {
        let (mut rows, mut machine) = (PendingWrites::new(&EmptyView).with_blob_threshold(100), Machine::load(&EmptyView).unwrap());
        for action in steps {
            match action {
                Action::Put(key, value) => run(&mut machine, &mut rows, put(key, value)),
                Action::Delete(key) => run(&mut machine, &mut rows, delete(key)),
                Action::Compact if machine.revision() > machine.compacted() => {
                    let revision = machine.revision();
                    run(&mut machine, &mut rows, compact(revision));
                }
                Action::Compact => {}
                Action::Purge(most) => {
                    rows.purge_compacted(most).unwrap();
                }
            }
        }
        let reader = Reader::open(&rows).unwrap();
        let all = whole(&reader).unwrap();
        let keys: Vec<_> = all.iter().map(|(key, row)| (row[..*key].to_vec(), row.len())).collect();
        prop_assert!(keys.is_sorted());
        if reader.compacted() < 0 {
            let sum = all.iter().fold(crc32c::crc32c(b"key"), |sum, (_, row)| crc32c::crc32c_append(sum, row));
            prop_assert_eq!(reader.hash(0).unwrap().hash, sum);
        }
        for held in [held, usize::MAX] {
            let little = reader.with_sort_memory(held);
            prop_assert!(whole(&little).is_none_or(|rows| rows == all));
            prop_assert_eq!(&in_order(&little), &all);
            prop_assert_eq!(&lengths(&little), &keys);
            prop_assert_eq!(little.hash(0).unwrap(), reader.hash(0).unwrap());
        }
    }
}
