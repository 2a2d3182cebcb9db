//! History is the same however little of it is held, and where there is room nothing is looked up.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::tests::{Nothing, delete, put, run};
use crate::{Machine, Pending, View};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use std::cell::RefCell;
use tricorn_proto::etcdserverpb::CompactionRequest;
use tricorn_proto::peer::command::Op;

/// Notes the keys whose latest record is looked up.
struct Noting<'r> {
    rows: &'r dyn View,
    looked_up: RefCell<Vec<Vec<u8>>>,
}

impl View for Noting<'_> {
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

fn whole(reader: &Reader<'_>) -> Option<Vec<Whole>> {
    reader.whole::<Error>(&mut || Ok(())).unwrap()
}

fn in_order(reader: &Reader<'_>) -> Vec<Whole> {
    let mut rows = Vec::<Whole>::new();
    let shown: Result<()> = reader.in_order(&mut || Ok(()), &mut |key, value| {
        rows.push((key.len(), [key, value].concat().into_boxed_slice()));
        Ok(())
    });
    shown.unwrap();
    rows
}

/// Keys, and how long each row is as a whole.
fn lengths(reader: &Reader<'_>) -> Vec<(Vec<u8>, usize)> {
    let mut rows = Vec::new();
    let shown: Result<()> = reader.lengths(&mut || Ok(()), &mut |key, length| {
        rows.push((key.to_vec(), key.len() + length));
        Ok(())
    });
    shown.unwrap();
    rows
}

#[test]
fn what_has_no_room_is_looked_up_in_the_order_of_its_keys() {
    let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
    for n in 0..100_u32 {
        let [key, ..] = (n * 37 % 101).to_le_bytes();
        run(&mut machine, &mut rows, put(key, vec![7; 100]));
    }
    for swept in [false, true] {
        if swept {
            let revision = machine.revision();
            run(&mut machine, &mut rows, compact(revision));
            while !rows.sweep(1000).unwrap() {}
        }
        let noting = Noting { rows: &rows, looked_up: RefCell::default() };
        let reader = Reader::open(&noting).unwrap();
        let all = whole(&reader).unwrap();
        assert_eq!((all.len(), noting.looked_up.take().len()), (100, 0), "{swept}");
        assert_eq!(whole(&reader.holding(5000)), None);
        assert_eq!(in_order(&reader), all, "{swept}");
        let looked_up = noting.looked_up.take();
        assert!(looked_up.len() == 100 && looked_up.is_sorted(), "{swept}");
    }
}

#[test]
fn whoever_holds_all_can_be_told_to_end() {
    let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
    for _ in 0..1100 {
        run(&mut machine, &mut rows, put(1, Vec::new()));
    }
    assert_eq!(Reader::open(&rows).unwrap().whole(&mut || Err(Error::NoSpace)), Err(Error::NoSpace));
}

#[test]
fn a_long_sort_asks_whether_to_go_on() {
    let mut rows: Vec<_> = (0..20_000).map(|at| (crate::record::Revision { main: at * 7919 % 20_011, sub: 0 }, ())).collect();
    assert_eq!(super::sort(&mut rows, &mut || Err(Error::NoSpace)), Err(Error::NoSpace));
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8, Vec<u8>),
    Delete(u8),
    Compact,
    Sweep(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..9_u8, vec(any::<u8>(), 0..200)).prop_map(|(key, value)| Step::Put(key, value)),
        2 => (0..9_u8).prop_map(Step::Delete),
        1 => Just(Step::Compact),
        1 => (1..9_usize).prop_map(Step::Sweep),
    ]
}

proptest! {
    #[test]
    fn history_is_the_same_however_little_is_held(steps in vec(step(), 1..60), held in 0..3000_usize) {
        let (mut rows, mut machine) = (Pending::new(&Nothing).apart_from(100), Machine::load(&Nothing).unwrap());
        for step in steps {
            match step {
                Step::Put(key, value) => run(&mut machine, &mut rows, put(key, value)),
                Step::Delete(key) => run(&mut machine, &mut rows, delete(key)),
                Step::Compact if machine.revision() > machine.compacted() => {
                    let revision = machine.revision();
                    run(&mut machine, &mut rows, compact(revision));
                }
                Step::Compact => {}
                Step::Sweep(most) => {
                    rows.sweep(most).unwrap();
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
            let little = reader.holding(held);
            prop_assert!(whole(&little).is_none_or(|rows| rows == all));
            prop_assert_eq!(&in_order(&little), &all);
            prop_assert_eq!(&lengths(&little), &keys);
            prop_assert_eq!(little.hash(0).unwrap(), reader.hash(0).unwrap());
        }
    }
}
