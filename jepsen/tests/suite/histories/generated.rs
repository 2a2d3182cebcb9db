//! Property tests on generated histories of a correct store, with and without injected anomalies.

use super::HistoryBuilder;
use super::kv::{all, delete, get, get_at, put, put_op, stale};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tricorn_jepsen::check::kv::store::{Store, branch, changed};
use tricorn_jepsen::check::kv::{Options, check_with};
use tricorn_jepsen::check::wgl::{Model, Search, search};
use tricorn_jepsen::check::{Validity, availability, kv as checker, lease, revisions, watch};
use tricorn_jepsen::history::{Entry, History, Phase, Process};
use tricorn_jepsen::kv::{Compare, Event, Op, Range, Request, Response, Result, Txn, WatchMessage, WatchResult};

/// A sequential model of etcd.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Etcd {
    store: Store,
    revision: i64,
}

impl Etcd {
    fn new() -> Self {
        Self { store: Store::default(), revision: 1 }
    }

    fn execute(&mut self, request: &Request) -> Response {
        let result = match request {
            Request::Range(range) => Result::Range(self.store.range(range)),
            Request::Txn(txn) => {
                let succeeded = self.store.compare(txn);
                let results = self.store.run(branch(txn, succeeded), self.revision + 1);
                self.revision += i64::from(changed(&results));
                Result::Txn { succeeded, results }
            }
            Request::Revoke { id } => {
                let keys = self.store.leased(*id).len();
                self.store.end(*id, self.revision + 1);
                self.revision += i64::from(keys > 0);
                Result::Done
            }
            Request::Grant { ttl, .. } => Result::Lease { ttl: *ttl },
            _ => Result::Done,
        };
        Response { revision: self.revision, result }
    }
}

/// The same model for the generic linearizability search, which does not use revisions.
struct Slow;

impl Model for Slow {
    type State = Etcd;
    type Request = Request;
    type Response = Response;

    fn step(&self, state: &Etcd, request: &Request, response: Option<&Response>) -> Option<Etcd> {
        let mut next = state.clone();
        let expected = next.execute(request);
        response.is_none_or(|response| *response == expected).then_some(next)
    }
}

/// A generated operation: its client, kind, key, outcome and latency.
#[derive(Debug, Clone)]
struct GeneratedOp {
    client: u64,
    what: u8,
    key: u8,
    /// 0 is indeterminate without effect, 1 is indeterminate with effect, and anything else is `ok`.
    end: u8,
    before: u8,
    after: u8,
}

fn ops(most: usize) -> impl Strategy<Value = Vec<GeneratedOp>> {
    let one = (0u64..4, 0u8..12, 0u8..3, 0u8..14, 0u8..6, 0u8..6);
    let one = one.prop_map(|(client, what, key, end, before, after)| GeneratedOp { client, what, key, end, before, after });
    prop::collection::vec(one, 1..most)
}

/// The request for a generated operation. Comparisons use the key's current state.
fn request(op: &GeneratedOp, n: usize, etcd: &Etcd) -> Request {
    let key = ["a", "b", "c"][usize::from(op.key)];
    let value = n.to_string();
    let compare = |revision| vec![Compare::ModRevision(key.into(), revision)];
    match op.what {
        0..=2 => put(key, &value),
        3 => delete(key),
        4 => Request::Txn(Txn { then: vec![put_op("a", &value, 0), put_op("b", &value, 0)], ..Txn::default() }),
        5 => {
            let revision = etcd.store.get(key).map_or(0, |kv| kv.mod_revision);
            Request::Txn(Txn { compares: compare(revision), then: vec![put_op(key, &value, 0)], ..Txn::default() })
        }
        6 => {
            let otherwise = vec![Op::Range(Range { key: key.into(), ..Range::default() })];
            Request::Txn(Txn { compares: compare(0), then: vec![put_op(key, &value, 5)], otherwise })
        }
        7 => Request::Revoke { id: 5 },
        8 => get_at(key, (etcd.revision - 1).max(1)),
        9 => Request::Range(Range { key: "a".into(), end: Some("z".into()), ..Range::default() }),
        10 => Request::Txn(Txn { then: vec![Op::Delete { key: "a".into(), end: Some("c".into()) }], ..Txn::default() }),
        _ => get(key),
    }
}

fn history(ops: &[GeneratedOp]) -> History {
    run(ops).0
}

/// Adds a watch that received every event.
fn add_complete_watch(history: &mut History, etcd: &Etcd) {
    let mut messages: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    for (revision, key) in etcd.store.changes() {
        let event = match etcd.store.at(key, revision) {
            Some(kv) => super::kv::event(kv.clone()),
            None => super::kv::gone(key, revision),
        };
        messages.entry(revision).or_default().push(event);
    }
    let time = history.entries.last().map_or(0, |entry| entry.time) + 1;
    let message = |(revision, events)| WatchMessage { time, revision, events, compact_revision: 0 };
    let watched = WatchResult { created_at: 1, messages: messages.into_iter().map(message).collect(), error: None };
    for (phase, value) in [(Phase::Invoke, serde_json::to_value(all(1))), (Phase::Ok, serde_json::to_value(watched))] {
        let (index, process, f, value) = (history.entries.len(), Process::Client(99), "watch".to_owned(), value.unwrap());
        history.entries.push(Entry { index, time, process, node: None, phase, f, value, error: None });
    }
}

/// Runs a correct store. Operations take effect in order and overlap by their latencies.
fn run(ops: &[GeneratedOp]) -> (History, Etcd) {
    let mut etcd = Etcd::new();
    let mut entries: Vec<(u64, Process, Phase, serde_json::Value)> = Vec::new();
    let mut free: BTreeMap<u64, u64> = BTreeMap::new();
    for (n, op) in ops.iter().enumerate() {
        let at = 100 + n as u64 * 10;
        let request = request(op, n, &etcd);
        let started = (at - u64::from(op.before) * 10).max(free.get(&op.client).copied().unwrap_or(0) + 1);
        if started >= at {
            continue;
        }
        let ended = at + 5 + u64::from(op.after) * 10;
        let process = Process::Client(op.client);
        entries.push((started, process, Phase::Invoke, serde_json::to_value(&request).unwrap()));
        let response = (op.end != 0).then(|| etcd.execute(&request));
        match response.filter(|_| op.end > 1) {
            Some(response) => entries.push((ended, process, Phase::Ok, serde_json::to_value(response).unwrap())),
            None => entries.push((ended, process, Phase::Info, serde_json::Value::Null)),
        }
        free.insert(op.client, ended);
    }
    entries.sort_by_key(|(time, ..)| *time);
    let entry = |(index, (time, process, phase, value)): (usize, (u64, Process, Phase, serde_json::Value))| Entry {
        index,
        time: time * 16 + index as u64 % 16,
        process,
        node: None,
        phase,
        f: "kv".into(),
        value,
        error: None,
    };
    (History { entries: entries.into_iter().enumerate().map(entry).collect() }, etcd)
}

/// Whether the history is linearizable, by generic search.
fn possible(history: &History) -> Option<bool> {
    let calls = history.calls::<Request, Response>("kv").unwrap();
    match search(&Slow, Etcd::new(), &calls.iter().collect::<Vec<_>>(), 300_000) {
        Search::Found(_) => Some(true),
        Search::Impossible { .. } => Some(false),
        Search::GaveUp => None,
    }
}

/// Corrupts one response.
fn corrupt(history: &mut History, which: usize, how: u8) -> bool {
    let answers: Vec<usize> = history.entries.iter().filter(|entry| entry.phase == Phase::Ok).map(|entry| entry.index).collect();
    let Some(index) = (!answers.is_empty()).then(|| answers[which % answers.len()]) else { return false };
    let entry = &mut history.entries[index];
    let mut response: Response = serde_json::from_value(entry.value.clone()).unwrap();
    match (&mut response.result, how) {
        (_, 0) => response.revision -= 1,
        (_, 1) => response.revision += 1,
        (Result::Range(ranged), 2) => {
            ranged.kvs.pop();
            ranged.count = ranged.kvs.len() as i64;
        }
        (Result::Range(ranged), 3) => ranged.kvs.iter_mut().for_each(|kv| kv.version += 1),
        (Result::Range(ranged), 4) => ranged.kvs.iter_mut().for_each(|kv| kv.value = "lost".into()),
        (Result::Txn { succeeded, .. }, 2..=4) => *succeeded = !*succeeded,
        _ => return false,
    }
    entry.value = serde_json::to_value(&response).unwrap();
    response.revision > 0
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn correct_store_is_never_invalid(ops in ops(60)) {
        let history = history(&ops);
        let verdict = check_with(&history, Options { exclusive: true });
        prop_assert_ne!(verdict.valid, Validity::Invalid, "{}", verdict);
    }

    /// A complete watch leaves nothing to search for.
    #[test]
    fn history_with_a_complete_watch_is_decided(ops in ops(60)) {
        let (mut history, etcd) = run(&ops);
        add_complete_watch(&mut history, &etcd);
        let verdict = check_with(&history, Options { exclusive: true });
        prop_assert!(matches!(verdict.valid, Validity::Valid | Validity::NothingToCheck), "{}", verdict);
        let transactions = checker::timeline(&history, Options { exclusive: true }).unwrap().transactions().unwrap();
        prop_assert_eq!(transactions.len() as i64, etcd.revision - 1);
    }

    /// A missing, duplicated, late or wrong event is always detected if another event follows it.
    #[test]
    fn faulty_watch_is_detected(ops in ops(60), which in 0usize..1000, how in 0u8..4) {
        let (mut history, etcd) = run(&ops);
        add_complete_watch(&mut history, &etcd);
        // Corrupt a copy of the watch, so that the original shows what is missing.
        let mut other: Vec<Entry> = history.entries.iter().filter(|entry| entry.f == "watch").cloned().collect();
        let mut watched: WatchResult = serde_json::from_value(other[1].value.clone()).unwrap();
        prop_assert_ne!(watch::check(&history).valid, Validity::Invalid);
        let messages = watched.messages.len();
        if messages < 2 {
            return Ok(());
        }
        let position = which % (messages - 1);
        match how {
            0 => _ = watched.messages.remove(position),
            1 => watched.messages.insert(position, watched.messages[position].clone()),
            2 => watched.messages.swap(position, messages - 1),
            _ => watched.messages[position].events[0].kv.mod_revision += 1,
        }
        other[1].value = serde_json::to_value(watched).unwrap();
        for mut entry in other {
            (entry.index, entry.process) = (history.entries.len(), Process::Client(98));
            history.entries.push(entry);
        }
        prop_assert_eq!(watch::check(&history).valid, Validity::Invalid);
    }

    /// The revision-based checker must agree with a search over all orders.
    #[test]
    fn kv_checker_agrees_with_the_generic_search(ops in ops(14), which in 0usize..100, how in 0u8..5) {
        let mut history = history(&ops);
        if !corrupt(&mut history, which, how) {
            return Ok(());
        }
        let Some(possible) = possible(&history) else { return Ok(()) };
        let verdict = check_with(&history, Options { exclusive: true });
        prop_assert!(verdict.valid != Validity::Invalid || !possible, "{}", verdict);
        // For a revision without a known writer, the checker only counts the possible writers.
        let highest = history.calls::<Request, Response>("kv").unwrap().iter().filter_map(|call| Some(call.response()?.revision)).max();
        let timeline = checker::timeline(&history, Options { exclusive: true }).unwrap();
        let whole = timeline.transactions().is_some() && timeline.changes.keys().max().copied().unwrap_or(1) >= highest.unwrap_or(1);
        prop_assert!(verdict.valid != Validity::Valid || possible || !whole, "{:#?}", history.entries);
    }
}

/// Correct histories that are hard for the search, as `(kind, key, outcome)`.
#[test]
fn hard_correct_histories_are_not_invalid() {
    let cases: [&[(u8, u8, u8)]; 4] = [
        // An indeterminate put detaches a key from its lease before the revocation.
        &[(6, 2, 1), (6, 1, 2), (0, 1, 1), (7, 0, 2), (5, 1, 2)],
        // An indeterminate revocation deletes a key, which is then created again.
        &[(6, 2, 2), (7, 0, 1), (0, 2, 2), (0, 2, 2), (0, 2, 2), (0, 2, 1), (9, 0, 2)],
        // An indeterminate deletion and indeterminate puts compete for the same free revisions.
        &[(4, 0, 2), (3, 0, 1), (3, 1, 2), (0, 1, 1), (0, 1, 1), (0, 0, 1), (0, 1, 1), (9, 0, 2)],
        // A revision is free only if a revocation found no keys.
        &[(0, 0, 2), (0, 0, 1), (6, 1, 2), (7, 0, 2), (6, 1, 2), (7, 0, 2), (0, 0, 1), (0, 0, 2), (6, 0, 2)],
    ];
    for case in cases {
        let ops: Vec<GeneratedOp> =
            case.iter().map(|&(what, key, end)| GeneratedOp { client: 0, what, key, end, before: 1, after: 0 }).collect();
        let verdict = check_with(&history(&ops), Options { exclusive: true });
        assert_ne!(verdict.valid, Validity::Invalid, "{case:?}: {verdict}");
    }
}

/// A history of `calls` concurrent operations, with a complete watch.
fn long(calls: usize, keys: u64, one_in: u64) -> History {
    let mut etcd = Etcd::new();
    let mut builder = HistoryBuilder::new();
    let mut seed = 1u64;
    let mut random = |sides: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % sides
    };
    let mut open: Vec<Option<(Request, Option<Response>)>> = vec![None; 16];
    for n in 0..calls {
        let client = random(16);
        if let Some((_, response)) = open[client as usize].take() {
            match response {
                Some(response) => builder.ok(client, "kv", response),
                None => builder.info(client, "kv"),
            };
        }
        let key = format!("k{}", random(keys));
        let request = match random(10) {
            0..=4 => put(&key, &n.to_string()),
            5 => delete(&key),
            6 => stale(&key),
            7 => Request::Range(Range { key: "k".into(), end: Some("l".into()), ..Range::default() }),
            _ => get(&key),
        };
        builder.invoke(client, "kv", &request);
        let happened = random(one_in);
        let response = (happened > 0).then(|| etcd.execute(&request)).filter(|_| happened > 1);
        open[client as usize] = Some((request, response));
    }
    let mut history = builder.history();
    add_complete_watch(&mut history, &etcd);
    history
}

/// This would take hours if a checker were quadratic.
#[test]
fn checks_a_hundred_thousand_calls() {
    let history = long(100_000, 50, 200);
    for checker in [
        |history: &History| check_with(history, Options { exclusive: true }),
        revisions::check,
        watch::check,
        lease::check,
        availability::check,
    ] {
        let verdict = checker(&history);
        assert!(matches!(verdict.valid, Validity::Valid | Validity::NothingToCheck), "{verdict}");
    }
}

/// One lost write is proven even without a watch and with many indeterminate calls.
#[test]
fn a_lost_write_among_many_unknown_ones_is_found() {
    let mut history = long(20_000, 50, 200);
    history.entries.retain(|entry| entry.f == "kv");
    assert_ne!(check_with(&history, Options::default()).valid, Validity::Invalid);
    let old =
        |entry: &&mut Entry| entry.index > 15_000 && entry.phase == Phase::Ok && entry.value.pointer("/result/range/kvs/0/value").is_some();
    let entry = history.entries.iter_mut().find(old).unwrap();
    let mut response: Response = serde_json::from_value(entry.value.clone()).unwrap();
    if let Result::Range(ranged) = &mut response.result {
        ranged.kvs[0].value = "lost".into();
        ranged.kvs[0].mod_revision -= 1;
    }
    entry.value = serde_json::to_value(response).unwrap();
    assert_eq!(check_with(&history, Options::default()).valid, Validity::Invalid);
}

/// Five contended keys with a fifth of the operations indeterminate: trying all orders would never finish.
#[test]
fn checks_many_indeterminate_calls_on_few_keys() {
    for witness in [true, false] {
        let mut history = long(20_000, 5, 10);
        history.entries.retain(|entry| witness || entry.f == "kv");
        let verdict = check_with(&history, Options::default());
        assert_ne!(verdict.valid, Validity::Invalid, "{verdict}");
        assert!(!witness || verdict.valid == Validity::Valid, "{verdict}");
    }
}
