//! Lease checker: a lease must last for its TTL and expire soon after.
//!
//! Grants, keep-alives, revocations and puts are `kv` operations. [`TIME_TO_LIVE`] reads the remaining time.

use super::kv::observations::{Calls, KvCall, Observations, observed};
use super::kv::realtime::may_be_stale;
use super::kv::store::{branch, touches};
use super::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome, Process};
use crate::kv::{Op, Request, Response, Result, Txn};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Reads a lease's remaining time. Request: [`TimeToLive`]. Response: [`Remaining`].
pub const TIME_TO_LIVE: &str = "time-to-live";

/// etcd's error for an unknown lease.
pub(crate) const NO_LEASE: &str = "requested lease not found";

/// `{"id": 7}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimeToLive {
    /// The lease.
    pub id: i64,
}

/// `{"ttl": 4, "granted": 5, "keys": ["a"]}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Remaining {
    /// Remaining seconds; negative if the lease does not exist.
    pub ttl: i64,
    /// The granted TTL in seconds.
    #[serde(default)]
    pub granted: i64,
    /// The attached keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

/// Tolerances for lease expiry.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Bounds {
    /// Seconds that a lease may expire early, since the hosts' clocks drift.
    pub early_seconds: f64,
    /// Seconds that a lease may outlive its TTL, counted from its last renewal or the last fault.
    pub late_seconds: f64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { early_seconds: 0.1, late_seconds: 5.0 }
    }
}

const SECOND: f64 = 1e9;

/// What is known of one lease.
#[derive(Default)]
struct Lease {
    granted: i64,
    grants: usize,
    /// The index of the grant's completion. The lease need not exist before it.
    granted_by: Option<usize>,
    /// The earliest allowed expiry: the invocation of the last acknowledged renewal plus the TTL. `renewed_by` is that renewal's entry.
    live_until: f64,
    renewed_by: usize,
    /// The latest expected expiry: the completion of the last possible renewal plus the TTL.
    may_last_until: f64,
    /// When a revocation was first invoked, and the time and entry of its first acknowledgement.
    revoked_from: Option<u64>,
    revoked_by: Option<(u64, usize)>,
}

impl Lease {
    /// Whether it had certainly been granted before the entry `index`.
    fn granted_before(&self, index: usize) -> bool {
        self.granted_by.is_some_and(|granted| granted < index)
    }

    fn renew(&mut self, call: &KvCall, ttl: i64) {
        let expiry = call.started as f64 + ttl as f64 * SECOND;
        if expiry > self.live_until {
            (self.live_until, self.renewed_by) = (expiry, call.returned.unwrap_or(call.invoked));
        }
    }
}

fn leases(checker: &mut Checker, calls: &Calls) -> BTreeMap<i64, Lease> {
    let mut leases: BTreeMap<i64, Lease> = BTreeMap::new();
    for call in &calls.kv {
        let ended = call.ended.map_or(f64::INFINITY, |ended| ended as f64);
        let failed =
            matches!(call.outcome, Outcome::Failed(_)) || matches!(call.response(), Some(Response { result: Result::Refused(_), .. }));
        let answered = if let Some(Response { result: Result::Lease { ttl }, .. }) = call.response() { Some(*ttl) } else { None };
        match &call.request {
            _ if failed => {}
            Request::Grant { id, ttl } => {
                let lease = leases.entry(*id).or_default();
                lease.grants += 1;
                lease.granted = lease.granted.max(answered.unwrap_or(*ttl));
                lease.may_last_until = lease.may_last_until.max(ended + lease.granted as f64 * SECOND);
                if let Some(granted) = answered {
                    checker.checked(1);
                    lease.renew(call, granted);
                    lease.granted_by = call.returned;
                    if granted < *ttl {
                        checker.anomaly(format!("lease {id} was granted for {granted} s instead of {ttl}"), call.returned);
                    }
                }
            }
            Request::KeepAlive { id } => {
                let lease = leases.entry(*id).or_default();
                if answered.is_none_or(|ttl| ttl > 0) {
                    lease.may_last_until = lease.may_last_until.max(ended + lease.granted as f64 * SECOND);
                }
                if let Some(ttl) = answered.filter(|ttl| *ttl > 0) {
                    lease.renew(call, ttl);
                }
            }
            Request::Revoke { id } => {
                let lease = leases.entry(*id).or_default();
                lease.revoked_from = lease.revoked_from.into_iter().chain([call.started]).min();
                if let (Some(_), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) {
                    lease.revoked_by = lease.revoked_by.into_iter().chain([(ended, index)]).min();
                }
            }
            _ => {}
        }
    }
    // An id that was granted twice names two leases, and its keys cannot be attributed to one of them.
    leases.retain(|_, lease| lease.grants == 1);
    leases
}

/// Checks leases with the default bounds.
pub fn check(history: &History) -> Verdict {
    check_with(history, Bounds::default())
}

/// Checks the leases of a history.
pub fn check_with(history: &History, bounds: Bounds) -> Verdict {
    analyze(history, bounds).unwrap_or_else(|error| Verdict::malformed("lease", &error))
}

fn analyze(history: &History, bounds: Bounds) -> std::result::Result<Verdict, Malformed> {
    let mut checker = Checker::new("lease");
    let calls = Calls::of(history)?;
    let leases = leases(&mut checker, &calls);
    let asked: Vec<Call<TimeToLive, Remaining>> = history.calls(TIME_TO_LIVE)?;
    check_keep_alives(&mut checker, &calls, &leases, bounds);
    check_refusals(&mut checker, &calls, &leases, bounds);
    check_remaining(&mut checker, &asked, &leases, bounds);
    check_early_expiry(&mut checker, &calls, &leases, bounds);
    check_late_expiry(&mut checker, history, &calls, &leases, bounds);
    checker.stat("leases", leases.len());
    Ok(checker.verdict())
}

/// A keep-alive must find a live lease, return at most its TTL, and never renew a revoked one.
fn check_keep_alives(checker: &mut Checker, calls: &Calls, leases: &BTreeMap<i64, Lease>, bounds: Bounds) {
    for call in &calls.kv {
        let (Request::KeepAlive { id }, Some(Response { result: Result::Lease { ttl }, .. })) = (&call.request, call.response()) else {
            continue;
        };
        let (Some(lease), Some(ended), Some(index)) = (leases.get(id), call.ended, call.returned) else { continue };
        checker.checked(1);
        if *ttl > lease.granted {
            checker.anomaly(format!("lease {id} was renewed for {ttl} s but granted for {}", lease.granted), [index]);
        }
        match lease.revoked_by {
            Some((by, evidence)) if *ttl > 0 && call.started > by => {
                checker.anomaly(format!("lease {id} was renewed after it was revoked"), [evidence, index]);
            }
            _ if *ttl <= 0 && lease.granted_before(call.invoked) => {
                check_missing(checker, lease, *id, ended, index, bounds, "could not be renewed")
            }
            _ => {}
        }
    }
}

/// A put or a revocation must find a live lease.
fn check_refusals(checker: &mut Checker, calls: &Calls, leases: &BTreeMap<i64, Lease>, bounds: Bounds) {
    for call in calls
        .kv
        .iter()
        .filter(|call| matches!(call.response(), Some(Response { result: Result::Refused(why), .. }) if why.contains(NO_LEASE)))
    {
        let id = match &call.request {
            Request::Revoke { id } => id,
            Request::Txn(Txn { then, otherwise, .. }) => match (&then[..], &otherwise[..]) {
                ([Op::Put { lease, .. }], []) => lease,
                _ => continue,
            },
            _ => continue,
        };
        let lease = leases.get(id).filter(|lease| lease.granted_before(call.invoked));
        if let (Some(lease), Some(ended), Some(index)) = (lease, call.ended, call.returned) {
            check_missing(checker, lease, *id, ended, index, bounds, "was not found");
        }
    }
}

/// Reports an anomaly if a lease that was missing at `time` should still have been live.
fn check_missing(checker: &mut Checker, lease: &Lease, id: i64, time: u64, index: usize, bounds: Bounds, what: &str) {
    let revoked = lease.revoked_from.is_some_and(|from| from < time);
    let early = (lease.live_until - time as f64) / SECOND;
    if !revoked && early > bounds.early_seconds {
        checker.anomaly(format!("lease {id} {what} {early:.1} s before its expiry"), [lease.renewed_by, index]);
    }
}

/// TimeToLive must find a live lease, return at most its TTL, and not find a revoked one.
fn check_remaining(checker: &mut Checker, asked: &[Call<TimeToLive, Remaining>], leases: &BTreeMap<i64, Lease>, bounds: Bounds) {
    for call in asked {
        let id = call.request.id;
        let (Some(remaining), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) else { continue };
        let Some(lease) = leases.get(&id) else { continue };
        checker.checked(1);
        if remaining.ttl < 0 {
            if lease.granted_before(call.invoked) {
                check_missing(checker, lease, id, ended, index, bounds, "was missing");
            }
            continue;
        }
        if remaining.ttl > lease.granted || (remaining.granted > 0 && remaining.granted != lease.granted) {
            let what = format!("lease {id} has {} of {} s left, and was granted for {}", remaining.ttl, remaining.granted, lease.granted);
            checker.anomaly(what, [index]);
        }
        if let Some((_, evidence)) = lease.revoked_by.filter(|(by, _)| call.started > *by) {
            checker.anomaly(format!("lease {id} existed after it was revoked"), [evidence, index]);
        }
    }
}

/// The lease attached to each key at each observed revision.
fn attached(calls: &Calls, observations: &Observations) -> HashMap<String, BTreeMap<i64, i64>> {
    let mut attached: HashMap<String, BTreeMap<i64, i64>> = HashMap::new();
    for (revision, observed) in &observations.observed {
        for (key, observed) in observed {
            attached.entry(key.clone()).or_default().insert(*revision, observed.value.as_ref().map_or(0, |kv| kv.lease));
        }
    }
    for call in &calls.kv {
        let (Request::Txn(txn), Some(Response { revision, result: Result::Txn { succeeded, .. } })) = (&call.request, call.response())
        else {
            continue;
        };
        for op in branch(txn, *succeeded) {
            if let Op::Put { key, lease, .. } = op {
                attached.entry(key.clone()).or_default().insert(*revision, *lease);
            }
        }
    }
    attached
}

/// A key that is deleted while its lease should be live must have been deleted by a client.
fn check_early_expiry(checker: &mut Checker, calls: &Calls, leases: &BTreeMap<i64, Lease>, bounds: Bounds) {
    let observations = Observations::of(calls);
    let attached = attached(calls, &observations);
    let txns = || calls.kv.iter().filter_map(|call| if let Request::Txn(txn) = &call.request { Some((call, txn)) } else { None });
    let written: HashSet<i64> = txns().filter_map(|(call, _)| Some(call.response()?.revision)).collect();
    let unknown: Vec<_> = txns().filter(|(call, _)| matches!(call.outcome, Outcome::Unknown(_))).collect();
    // When each deletion was first delivered, by key and revision.
    let mut deletions: BTreeMap<(&str, i64), (u64, usize)> = BTreeMap::new();
    for call in &calls.watches {
        let (Some(watched), Some(index)) = (call.response(), call.returned) else { continue };
        for message in &watched.messages {
            for event in message.events.iter().filter(|event| event.deleted && !written.contains(&event.kv.mod_revision)) {
                let first = deletions.entry((&event.kv.key, event.kv.mod_revision)).or_insert((message.time, index));
                *first = (*first).min((message.time, index));
            }
        }
    }
    for ((key, revision), (time, index)) in deletions {
        let before = attached.get(key).and_then(|revisions| revisions.range(..revision).next_back());
        let Some((id, lease)) = before.and_then(|(_, id)| Some((*id, leases.get(id)?))) else { continue };
        checker.checked(1);
        if !unknown.iter().any(|(call, txn)| call.started < time && touches(txn, key)) {
            check_missing(checker, lease, id, time, index, bounds, &format!("expired, deleting {key},"));
        }
    }
}

/// Once its TTL has passed and all faults are healed, a lease's keys must be gone.
fn check_late_expiry(checker: &mut Checker, history: &History, calls: &Calls, leases: &BTreeMap<i64, Lease>, bounds: Bounds) {
    let last_fault = history.entries.iter().rev().find(|entry| entry.process == Process::Nemesis).map_or(0, |entry| entry.time);
    for call in calls.kv.iter().filter(|call| !may_be_stale(&call.request)) {
        let at_revision = matches!(&call.request, Request::Range(range) if range.revision > 0);
        let (Some(response), Some(index)) = (call.response().filter(|_| !at_revision), call.returned) else { continue };
        for kv in observed(response).filter(|kv| kv.lease != 0) {
            let Some(lease) = leases.get(&kv.lease) else { continue };
            // A new leader may restart the lease's TTL.
            let due = lease.may_last_until.max(last_fault as f64 + lease.granted as f64 * SECOND);
            let late = (call.started as f64 - due) / SECOND;
            if late > bounds.late_seconds {
                checker.anomaly(
                    format!("{} still existed {late:.1} s after the expiry of lease {}", kv.key, kv.lease),
                    [lease.renewed_by, index],
                );
            }
        }
    }
}
