use super::{HistoryBuilder, invalid, valid};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tricorn_jepsen::check::Validity;
use tricorn_jepsen::check::register::{REGISTER, Request, Response, check};
use tricorn_jepsen::history::{Entry, History, Phase, Process};

fn read(key: &str) -> Request {
    Request::Read(key.into())
}

fn write(key: &str, value: i64) -> Request {
    Request::Write(key.into(), value)
}

fn cas(key: &str, old: i64, new: i64) -> Request {
    Request::Cas(key.into(), old, new)
}

fn value(value: impl Into<Option<i64>>) -> Response {
    Response { value: value.into(), swapped: None }
}

#[test]
fn linearizable_register_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, REGISTER, read("x"), value(None)).call(1, REGISTER, write("x", 1), value(None)).call(
        2,
        REGISTER,
        cas("x", 1, 2),
        value(None),
    );
    builder.call(3, REGISTER, cas("x", 1, 3), Response { value: None, swapped: Some(false) });
    builder.call(1, REGISTER, read("x"), value(2)).call(1, REGISTER, read("y"), value(None));
    valid(&check(&builder.history()));
}

#[test]
fn lost_write_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, REGISTER, write("x", 1), value(None)).call(1, REGISTER, write("x", 2), value(None)).call(
        2,
        REGISTER,
        read("x"),
        value(1),
    );
    invalid(&check(&builder.history()), "x: after 2 linearized calls");
}

#[test]
fn two_swaps_of_one_value_are_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, REGISTER, write("x", 1), value(None));
    builder.invoke(1, REGISTER, cas("x", 1, 2)).invoke(2, REGISTER, cas("x", 1, 3));
    builder.ok(1, REGISTER, value(None)).ok(2, REGISTER, value(None));
    invalid(&check(&builder.history()), "cannot have returned");
}

#[test]
fn spurious_swap_failure_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, REGISTER, write("x", 1), value(None));
    builder.call(3, REGISTER, cas("x", 1, 3), Response { value: None, swapped: Some(false) });
    invalid(&check(&builder.history()), "cannot have returned");
}

#[test]
fn many_indeterminate_writes_are_cheap_to_check() {
    let mut builder = HistoryBuilder::new();
    for n in 0..2000 {
        builder.invoke(n, REGISTER, write("x", n as i64)).info(n, REGISTER);
    }
    builder.call(5000, REGISTER, read("x"), value(77)).call(5000, REGISTER, read("x"), value(78));
    valid(&check(&builder.history()));
    builder.call(5000, REGISTER, read("x"), value(77));
    invalid(&check(&builder.history()), "x:");
}

/// A linearizable history from `(client, kind, value, latency before, latency after)`.
fn run(spec: &[(u64, u8, i64, u64, u64)]) -> History {
    let mut holds: Option<i64> = None;
    let mut events: Vec<(u64, u64, Phase, serde_json::Value)> = Vec::new();
    let mut free: BTreeMap<u64, u64> = BTreeMap::new();
    for (n, (client, what, number, before, after)) in spec.iter().enumerate() {
        let at = 100 + n as u64 * 10;
        let started = (at - before * 10).max(free.get(client).copied().unwrap_or(0) + 1);
        if started >= at {
            continue;
        }
        let unique = n as i64;
        let (request, response) = match what % 4 {
            0 => (write("x", unique), value(None)),
            1 => {
                let old = holds.filter(|_| number % 2 == 0).unwrap_or(*number);
                (cas("x", old, unique), Response { value: None, swapped: Some(holds == Some(old)) })
            }
            _ => (read("x"), value(holds)),
        };
        let unknown = what / 4 == 0;
        // Half of the indeterminate calls take no effect.
        if !unknown || number % 2 == 0 {
            match &request {
                Request::Write(_, new) => holds = Some(*new),
                Request::Cas(_, old, new) if holds == Some(*old) => holds = Some(*new),
                _ => {}
            }
        }
        let ended = at + 5 + after * 10;
        events.push((started, *client, Phase::Invoke, serde_json::to_value(request).unwrap()));
        events.push((ended, *client, if unknown { Phase::Info } else { Phase::Ok }, serde_json::to_value(response).unwrap()));
        free.insert(*client, ended);
    }
    events.sort_by_key(|(time, ..)| *time);
    let entry = |(index, (time, client, phase, value)): (usize, (u64, u64, Phase, serde_json::Value))| Entry {
        index,
        time,
        process: Process::Client(client),
        node: None,
        phase,
        f: REGISTER.into(),
        value,
        error: None,
    };
    History { entries: events.into_iter().enumerate().map(entry).collect() }
}

proptest! {
    #[test]
    fn correct_register_is_valid_and_unwritten_value_is_invalid(
        spec in prop::collection::vec((0u64..5, 0u8..40, 0i64..50, 0u64..6, 0u64..6), 1..60), which in 0usize..1000,
    ) {
        let mut history = run(&spec);
        prop_assert_ne!(check(&history).valid, Validity::Invalid);
        prop_assert_ne!(check(&history).valid, Validity::Unknown);
        let mut reads: Vec<&mut Entry> = history.entries.iter_mut().filter(|entry| entry.phase == Phase::Ok && entry.value["value"].is_i64()).collect();
        if !reads.is_empty() {
            let position = which % reads.len();
            reads[position].value = serde_json::json!({"value": 1000});
            prop_assert_eq!(check(&history).valid, Validity::Invalid);
        }
    }
}
