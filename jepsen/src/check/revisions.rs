//! Revision checker: revisions never go back for a client or a member, and all observations of one revision agree.

use super::kv::observations::{Calls, Contradiction, KvCall, Observation, Observations, observed};
use super::kv::realtime::may_be_stale;
use super::kv::store::branch;
use super::{Checker, Verdict};
use crate::history::{History, Process};
use crate::kv::{Op, Request, Response, Result};
use std::collections::{BTreeMap, HashMap};

/// Checks the revisions in `kv` responses and watches.
pub fn check(history: &History) -> Verdict {
    let calls = match Calls::of(history) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("revisions", &error),
    };
    let mut checker = Checker::new("revisions");
    checker.checked(calls.kv.len() + calls.watches.len());
    let observations = Observations::of(&calls);
    check_contents(&mut checker, &calls, &observations);
    check_numbers(&mut checker, &calls);
    check_processes(&mut checker, &calls);
    check_members(&mut checker, history, &calls);
    checker.stat("revisions", observations.observed.len());
    checker.verdict()
}

fn indexes(call: &KvCall) -> impl Iterator<Item = usize> + use<> {
    std::iter::once(call.invoked).chain(call.returned)
}

fn contents(observed: &Observation) -> String {
    match &observed.value {
        Some(kv) => format!("{:?} created at {}, version {}, lease {}", kv.value, kv.create_revision, kv.version, kv.lease),
        None => "a deletion".into(),
    }
}

/// A key has one value at each revision.
fn check_contents(checker: &mut Checker, calls: &Calls, observations: &Observations) {
    for Contradiction { key, revision, one, other } in &observations.contradictions {
        checker.anomaly(format!("{key} at revision {revision} is {} and {}", contents(one), contents(other)), [one.index, other.index]);
    }
    for call in &calls.kv {
        let (Request::Txn(txn), Some(Response { revision, result: Result::Txn { succeeded, .. } })) = (&call.request, call.response())
        else {
            continue;
        };
        for op in branch(txn, *succeeded) {
            let Op::Put { key, value, lease } = op else { continue };
            let Some(observed) = observations.observed.get(revision).and_then(|observed| observed.get(key)) else { continue };
            if observed.value.as_ref().is_none_or(|kv| kv.value != *value || kv.lease != *lease) {
                let what = format!("{key}={value:?} was written at revision {revision}, but a client observed {}", contents(observed));
                checker.anomaly(what, indexes(call).chain([observed.index]));
            }
        }
    }
}

/// No key may be newer than its response, and its revisions and version must be consistent.
fn check_numbers(checker: &mut Checker, calls: &Calls) {
    for call in &calls.kv {
        let Some(response) = call.response().filter(|response| response.revision > 0) else { continue };
        for kv in observed(response) {
            let fits = kv.create_revision > 0
                && kv.create_revision <= kv.mod_revision
                && kv.mod_revision <= response.revision
                && kv.version >= 1
                && (kv.version == 1) == (kv.create_revision == kv.mod_revision);
            if !fits {
                let what = format!(
                    "a response at revision {} has {} created at {}, modified at {}, version {}",
                    response.revision, kv.key, kv.create_revision, kv.mod_revision, kv.version
                );
                checker.anomaly(what, indexes(call));
            }
        }
    }
}

/// The revisions of one client's linearizable operations must not go back.
fn check_processes(checker: &mut Checker, calls: &Calls) {
    let mut last: HashMap<Process, (i64, usize)> = HashMap::new();
    for call in calls.kv.iter().filter(|call| !may_be_stale(&call.request)) {
        let Some(revision) = call.response().map(|response| response.revision).filter(|revision| *revision > 0) else { continue };
        let before = last.entry(call.process).or_insert((0, call.invoked));
        if revision < before.0 {
            let what = format!("{} got a response at revision {revision}, after revision {}", call.process, before.0);
            checker.anomaly(what, [before.1].into_iter().chain(call.returned));
        } else {
            *before = (revision, call.returned.unwrap_or(call.invoked));
        }
    }
}

/// A member's revision must not go back before the first fault. After a crash it may, for serializable reads.
fn check_members(checker: &mut Checker, history: &History, calls: &Calls) {
    let broken = history.entries.iter().find(|entry| entry.process == Process::Nemesis).map_or(u64::MAX, |entry| entry.time);
    let mut members: BTreeMap<&str, Vec<(u64, u64, i64, usize)>> = BTreeMap::new();
    for call in &calls.kv {
        let local = matches!(call.request, Request::KeepAlive { .. } | Request::Defragment);
        let (Some(node), Some(response), Some(ended), Some(index)) = (&call.node, call.response(), call.ended, call.returned) else {
            continue;
        };
        if !local && response.revision > 0 && ended < broken {
            members.entry(node).or_default().push((call.started, ended, response.revision, index));
        }
    }
    for (node, mut answers) in members {
        answers.sort_unstable_by_key(|(started, ..)| *started);
        let mut ends = answers.clone();
        ends.sort_unstable_by_key(|(_, ended, ..)| *ended);
        let mut ends = ends.into_iter().peekable();
        let mut highest = (0, 0);
        for (started, _, revision, index) in answers {
            while let Some((_, _, revision, index)) = ends.next_if(|(_, ended, ..)| *ended < started) {
                highest = highest.max((revision, index));
            }
            if revision < highest.0 {
                checker.anomaly(format!("{node} answered at revision {revision}, after revision {}", highest.0), [highest.1, index]);
            }
        }
    }
}
