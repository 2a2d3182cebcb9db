//! Checks etcd's key-value guarantees (reads, writes, transactions, leases, compaction) as strict serializability with revisions.
//!
//! The operation is `kv`, with a [`Request`](crate::kv::Request) and a [`Response`](crate::kv::Response); watches add observations. Only
//! keys that some `kv` call puts are checked. They must be absent at the start and have no other writer.
//!
//! Revisions decide nearly everything. Each write and read reports its revision, so the history can be replayed on a model in one pass. No
//! revision may be lower than one observed before the call started. Indeterminate writes and lease expiries are placed at a revision where
//! an observation needs them. If the search finds no placement, the history is invalid only if `proof` shows that none exists.

mod compare;
mod explain;
pub(crate) mod observations;
mod proof;
pub(crate) mod realtime;
mod replay;
mod search;
pub mod store;
mod timeline;

pub use timeline::{Timeline, timeline};

use super::lease::NO_LEASE;
use super::{Checker, Verdict};
use crate::history::{History, Outcome};
use crate::kv::{Op, Request, Response, Result};
use observations::{Calls, Observations};
use replay::Replay;
use search::Search;

/// Assumptions about the history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// The history starts with an empty store and only its `kv` calls write or compact, so every revision must have a writer. False when
    /// Kubernetes shares the store.
    pub exclusive: bool,
}

/// Checks the `kv` calls of a history in a store that may have other writers.
pub fn check(history: &History) -> Verdict {
    check_with(history, Options::default())
}

/// Checks the `kv` calls of a history.
pub fn check_with(history: &History, options: Options) -> Verdict {
    let calls = match Calls::of(history) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("kv", &error),
    };
    let mut checker = Checker::new("kv");
    checker.checked(calls.kv.len());
    let observations = Observations::of(&calls);
    realtime::check(&mut checker, &calls, &observations);
    realtime::check_window(&mut checker, &calls, &observations, options);
    check_refused(&mut checker, &calls, &observations);
    check_reasons(&mut checker, &calls);
    let (replay, collisions) = Replay::new(&calls, &observations, options);
    for collision in collisions {
        let of = |position: usize| calls.kv[position].returned.unwrap_or(calls.kv[position].invoked);
        let indexes = [of(collision.calls.0), of(collision.calls.1)];
        checker.anomaly(format!("two writes have revision {}", collision.revision), indexes);
    }
    let mut search = Search::new(replay);
    search.run();
    for (conflict, is_certain) in search.conflicts() {
        if is_certain {
            checker.anomaly(conflict.what.clone(), conflict.indexes.clone());
        } else {
            checker.inconclusive(format!("{}; the search for an explanation was not exhaustive", conflict.what), conflict.indexes.clone());
        }
    }
    if search.gave_up {
        checker.inconclusive(format!("the search gave up after {} revisions", search.replay.work), []);
    } else if options.exclusive && search.unexplained.is_empty() {
        check_gaps(&mut checker, &search);
    }
    checker.stat("writes", search.replay.steps.len());
    checker.stat("unknown", calls.kv.iter().filter(|call| matches!(call.outcome, Outcome::Unknown(_))).count());
    checker.stat("unknown-placed", search.placed());
    checker.stat("revisions-gone-through", search.replay.work);
    checker.verdict()
}

/// The value of a rejected write must never be observed.
fn check_refused(checker: &mut Checker, calls: &Calls, observations: &Observations) {
    let seen = observations.puts();
    let refused =
        |outcome: &Outcome<Response>| matches!(outcome, Outcome::Failed(_) | Outcome::Ok(Response { result: Result::Refused(_), .. }));
    let mut writers = std::collections::HashMap::new();
    let txns = || calls.kv.iter().filter_map(|call| if let Request::Txn(txn) = &call.request { Some((call, txn)) } else { None });
    for (call, txn) in txns().filter(|(call, _)| !refused(&call.outcome)) {
        store::puts(txn).for_each(|put| _ = writers.insert(put, call.invoked));
    }
    for (call, txn) in txns().filter(|(call, _)| refused(&call.outcome)) {
        if let Some((key, value)) = store::puts(txn).find(|put| seen.contains_key(put) && !writers.contains_key(put)) {
            checker.anomaly(format!("{key}={value:?} was rejected but observed"), std::iter::once(call.invoked).chain(call.returned));
        }
    }
}

/// A request may be rejected only with an error that fits its type. The revision and lease checks verify that the error was true.
fn check_reasons(checker: &mut Checker, calls: &Calls) {
    const REVISION: &str = "required revision";
    for call in &calls.kv {
        let Some(Response { result: Result::Refused(why), .. }) = call.response() else { continue };
        let reasons: &[&str] = match &call.request {
            Request::Range(_) | Request::Compact { .. } => &[REVISION],
            Request::Txn(txn) => {
                let ops = || txn.then.iter().chain(&txn.otherwise);
                let reads_past = ops().any(|op| matches!(op, Op::Range(range) if range.revision > 0));
                let has_lease = ops().any(|op| matches!(op, Op::Put { lease, .. } if *lease != 0));
                &[(reads_past, REVISION), (has_lease, NO_LEASE)]
                    .into_iter()
                    .filter_map(|(may, reason)| may.then_some(reason))
                    .collect::<Vec<_>>()
            }
            Request::Grant { .. } => &["lease already exists"],
            Request::Revoke { .. } => &[NO_LEASE],
            Request::KeepAlive { .. } | Request::Defragment => &[],
        };
        if !reasons.iter().chain(&["not supported for learner"]).any(|reason| why.contains(reason)) {
            checker.anomaly(format!("a request was rejected without cause: {why}"), std::iter::once(call.invoked).chain(call.returned));
        }
    }
}

/// With exclusive access every revision needs a writer, even an indeterminate one. Those are counted, not placed, so with several of them
/// an impossible revision can go unnoticed.
fn check_gaps(checker: &mut Checker, search: &Search<'_>) {
    let observations = search.replay.observations;
    let leases = search.replay.calls.iter().any(|call| matches!(call.request, Request::Grant { .. } | Request::Revoke { .. }));
    let mut lower_bounds: Vec<i64> =
        search.movable().map(|position| observations.seen_before(search.replay.calls[position].started).0).collect();
    lower_bounds.sort_unstable();
    let mut used = 0;
    for revision in 2..=observations.highest() {
        if !search.may_be_elsewhere(revision) {
            continue;
        }
        if lower_bounds.get(used).is_some_and(|lower_bound| *lower_bound < revision) {
            used += 1;
        } else if !leases {
            checker.anomaly(format!("no write explains revision {revision}"), []);
        }
    }
}
