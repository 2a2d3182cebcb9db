use super::{HistoryBuilder, invalid, valid};
use proptest::prelude::*;
use std::collections::BTreeMap;
use tricorn_jepsen::check::append::{Micro, TXN, Txn, check};
use tricorn_jepsen::check::{Validity, append};
use tricorn_jepsen::history::{Entry, History, Phase, Process};

fn a(key: &str, value: i64) -> Micro {
    Micro::Append(key.into(), value)
}

fn r(key: &str, values: &[i64]) -> Micro {
    Micro::Read(key.into(), Some(values.to_vec()))
}

fn asked(txn: &[Micro]) -> Txn {
    let execute = |micro: &Micro| if let Micro::Read(key, _) = micro { Micro::Read(key.clone(), None) } else { micro.clone() };
    Txn(txn.iter().map(execute).collect())
}

impl HistoryBuilder {
    fn txn(&mut self, process: u64, txn: &[Micro]) -> &mut Self {
        self.call(process, TXN, asked(txn), Txn(txn.to_vec()))
    }

    /// Adds two transactions that are both invoked before either completes.
    fn concurrently(&mut self, one: &[Micro], other: &[Micro]) -> &mut Self {
        self.invoke(1, TXN, asked(one)).invoke(2, TXN, asked(other)).ok(1, TXN, Txn(one.to_vec())).ok(2, TXN, Txn(other.to_vec()))
    }
}

#[test]
fn transactions_use_elles_format() {
    let text = r#"[["append","x",1],["r","y",null],["r","x",[1,2]]]"#;
    let txn: Txn = serde_json::from_str(text).unwrap();
    assert_eq!(txn.0, [a("x", 1), Micro::Read("y".into(), None), r("x", &[1, 2])]);
    assert_eq!(serde_json::to_string(&txn).unwrap(), text);
}

#[test]
fn serial_transactions_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder
        .txn(1, &[a("x", 1), r("y", &[])])
        .txn(2, &[r("x", &[1]), a("x", 2), r("x", &[1, 2])])
        .concurrently(&[a("y", 1)], &[r("y", &[])]);
    builder.invoke(3, TXN, asked(&[a("x", 3)])).info(3, TXN).txn(1, &[r("x", &[1, 2, 3]), r("y", &[1])]);
    valid(&check(&builder.history()));
}

#[test]
fn write_cycle_is_g0() {
    let mut builder = HistoryBuilder::new();
    builder.concurrently(&[a("x", 1), a("y", 1)], &[a("x", 2), a("y", 2)]).txn(3, &[r("x", &[1, 2]), r("y", &[2, 1])]);
    invalid(&check(&builder.history()), "G0:");
}

#[test]
fn aborted_and_intermediate_reads_are_g1a_and_g1b() {
    let mut failed = HistoryBuilder::new();
    failed.invoke(1, TXN, asked(&[a("x", 1)])).fail(1, TXN).txn(2, &[r("x", &[1])]);
    invalid(&check(&failed.history()), "G1a:");
    let mut half = HistoryBuilder::new();
    half.concurrently(&[a("x", 1), a("x", 2)], &[r("x", &[1])]).txn(2, &[r("x", &[1, 2])]);
    invalid(&check(&half.history()), "G1b:");
}

#[test]
fn circular_information_flow_is_g1c() {
    let mut builder = HistoryBuilder::new();
    builder.concurrently(&[a("x", 1), r("y", &[1])], &[a("y", 1), r("x", &[1])]);
    invalid(&check(&builder.history()), "G1c:");
}

#[test]
fn a_lost_update_is_g_single_and_a_write_skew_g2() {
    let mut lost = HistoryBuilder::new();
    lost.concurrently(&[r("x", &[]), a("x", 1)], &[r("x", &[]), a("x", 2)]).txn(3, &[r("x", &[1, 2])]);
    invalid(&check(&lost.history()), "G-single:");
    let mut skew = HistoryBuilder::new();
    skew.concurrently(&[r("x", &[]), a("y", 1)], &[r("y", &[]), a("x", 1)]).txn(3, &[r("x", &[1]), r("y", &[1])]);
    invalid(&check(&skew.history()), "G2:");
}

#[test]
fn stale_reads_violate_real_time_order() {
    let mut stale = HistoryBuilder::new();
    stale.txn(1, &[a("x", 1)]).txn(2, &[r("x", &[])]).txn(3, &[r("x", &[1])]);
    invalid(&check(&stale.history()), "realtime");
    let mut lost = HistoryBuilder::new();
    lost.txn(1, &[a("x", 1)]).txn(2, &[r("x", &[])]);
    invalid(&check(&lost.history()), "realtime");
}

#[test]
fn inconsistent_lists_are_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.concurrently(&[a("x", 1)], &[a("x", 2)]).concurrently(&[r("x", &[1, 2])], &[r("x", &[2])]);
    invalid(&check(&builder.history()), "incompatible orders");
    let mut twice = HistoryBuilder::new();
    twice.txn(1, &[a("x", 1)]).txn(1, &[r("x", &[1, 1])]);
    invalid(&check(&twice.history()), "duplicate");
    let mut unexpected = HistoryBuilder::new();
    unexpected.txn(1, &[r("x", &[7])]);
    invalid(&check(&unexpected.history()), "unexpected");
    let mut own = HistoryBuilder::new();
    own.txn(1, &[a("x", 1), r("x", &[])]);
    invalid(&check(&own.history()), "internal");
}

#[test]
fn transaction_reads_its_own_appends() {
    let mut builder = HistoryBuilder::new();
    builder.txn(1, &[a("x", 1), r("x", &[1]), a("x", 2), r("x", &[1, 2])]);
    valid(&check(&builder.history()));
    let mut lost = HistoryBuilder::new();
    lost.txn(1, &[a("x", 1), r("x", &[1]), a("x", 2), r("x", &[2])]);
    invalid(&check(&lost.history()), "internal");
}

/// A transaction: its client, its `(key, is_append)` steps, and its latency before and after it commits.
type Spec = (u64, Vec<(u8, bool)>, u8, u8);

/// A history of concurrent transactions that commit serially.
fn serial(spec: &[Spec]) -> History {
    let mut lists: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    let mut events: Vec<(u64, u64, Phase, Txn)> = Vec::new();
    let mut free: BTreeMap<u64, u64> = BTreeMap::new();
    let mut value = 0;
    for (n, (client, steps, before, after)) in spec.iter().enumerate() {
        let at = 100 + n as u64 * 10;
        let started = (at - u64::from(*before) * 10).max(free.get(client).copied().unwrap_or(0) + 1);
        if started >= at {
            continue;
        }
        let mut done = Vec::new();
        for (key, append) in steps {
            let key = format!("k{key}");
            let list = lists.entry(key.clone()).or_default();
            if *append {
                value += 1;
                list.push(value);
                done.push(Micro::Append(key, value));
            } else {
                done.push(Micro::Read(key, Some(list.clone())));
            }
        }
        let ended = at + 5 + u64::from(*after) * 10;
        events.push((started, *client, Phase::Invoke, asked(&done)));
        events.push((ended, *client, if n % 9 == 8 { Phase::Info } else { Phase::Ok }, Txn(done)));
        free.insert(*client, ended);
    }
    events.sort_by_key(|(time, ..)| *time);
    let entry = |(index, (time, client, phase, txn)): (usize, (u64, u64, Phase, Txn))| {
        let value = serde_json::to_value(txn).unwrap();
        Entry { index, time, process: Process::Client(client), node: None, phase, f: TXN.into(), value, error: None }
    };
    History { entries: events.into_iter().enumerate().map(entry).collect() }
}

fn specs(most: usize) -> impl Strategy<Value = Vec<Spec>> {
    prop::collection::vec((0u64..5, prop::collection::vec((0u8..3, any::<bool>()), 1..4), 0u8..6, 0u8..6), 1..most)
}

proptest! {
    #[test]
    fn serializable_histories_are_valid(spec in specs(60)) {
        let verdict = check(&serial(&spec));
        prop_assert!(matches!(verdict.valid, Validity::Valid | Validity::NothingToCheck), "{}", verdict);
    }

    /// With one client, a read that misses an acknowledged append is always detected.
    #[test]
    fn list_with_a_missing_element_is_invalid(spec in specs(60), which in 0usize..1000) {
        let spec: Vec<_> = spec.into_iter().map(|(_, steps, ..)| (0, steps, 1, 0)).collect();
        let mut history = serial(&spec);
        let parsed = |entry: &Entry| (entry.phase == Phase::Ok).then(|| serde_json::from_value::<Txn>(entry.value.clone()).unwrap());
        let acknowledged: Vec<Micro> = history.entries.iter().filter_map(parsed).flat_map(|txn| txn.0).collect();
        let mut reads: Vec<(usize, Txn)> = history.entries.iter().filter_map(|entry| Some((entry.index, parsed(entry)?))).collect();
        if reads.is_empty() {
            return Ok(());
        }
        let position = which % reads.len();
        let (index, txn) = &mut reads[position];
        let first = |key: &String, values: &[i64]| values.first().is_some_and(|value| acknowledged.contains(&a(key, *value)));
        let Some(Micro::Read(_, Some(values))) = txn.0.iter_mut().find(|micro| matches!(micro, Micro::Read(key, Some(values)) if first(key, values))) else {
            return Ok(());
        };
        values.remove(0);
        history.entries[*index].value = serde_json::to_value(txn).unwrap();
        prop_assert_eq!(check(&history).valid, Validity::Invalid);
    }
}

#[test]
fn checks_a_hundred_thousand_transactions() {
    let spec: Vec<_> = (0..100_000u64)
        .map(|n| (n % 20, vec![((n % 251) as u8, n % 3 == 0), ((n * 7 % 251) as u8, n % 5 == 0)], (n % 3) as u8 + 1, (n % 4) as u8))
        .collect();
    let history = serial(&spec);
    valid(&append::check(&history));
}
