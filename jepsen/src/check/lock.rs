//! Checker for locks and elections built on leases.
//!
//! A lease can expire while its holder is paused, so two clients may both believe that they hold a lock. The checker therefore verifies the
//! fencing token: the create revision of the holder's key.

use super::election::PROCLAIM;
use super::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Process};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Acquires a lock or wins an election. Request: [`Acquire`]. Response: [`Acquired`].
pub const ACQUIRE: &str = "acquire";
/// Releases the lock. Request: [`Held`]. Response: [`Released`].
pub const RELEASE: &str = "release";
/// A write fenced by a comparison with the token. Request: [`Held`]. Response: [`Guarded`].
pub const GUARDED: &str = "guarded";
/// Reads the current holder. Request: [`Acquire`]. Response: [`Observed`].
pub const OBSERVE: &str = "observe";

/// `{"lock": "a"}`, or `{"lock": "a", "value": "7-1"}` for an election candidate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acquire {
    /// The lock's or the election's name.
    pub lock: String,
    /// The value announced on winning.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
}

/// `{"token": 12, "revision": 14}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acquired {
    /// The create revision of the holder's key.
    pub token: i64,
    /// The revision at which the holder found itself first in the queue; 0 if unknown.
    #[serde(default)]
    pub revision: i64,
}

/// `{"lock": "a", "token": 12}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Held {
    /// The lock's or the election's name.
    pub lock: String,
    /// The create revision of the holder's key.
    pub token: i64,
}

/// `{"revision": 20}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Released {
    /// The store's revision after the key was deleted; 0 if that is not known.
    #[serde(default)]
    pub revision: i64,
}

/// `{"revision": 16, "succeeded": true}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Guarded {
    /// The transaction's revision.
    pub revision: i64,
    /// Whether the comparison held, so that the write was done.
    pub succeeded: bool,
}

/// `{"token": 12, "revision": 15}`. The token is 0 if there is no holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Observed {
    /// The create revision of the leader's key.
    pub token: i64,
    /// The store's revision at which it was seen; 0 if that is not known.
    #[serde(default)]
    pub revision: i64,
}

/// What is known of one token of one lock.
#[derive(Default)]
struct Token {
    /// The lowest revision at which the token was certainly stale, because it was released or superseded.
    stale_at: Option<(i64, usize)>,
    /// The earliest time at which a client knew that.
    stale_by: Option<(u64, usize)>,
}

type Tokens = BTreeMap<(String, i64), Token>;

fn earlier<T: Ord>(slot: &mut Option<T>, other: T) {
    if slot.as_ref().is_none_or(|before| other < *before) {
        *slot = Some(other);
    }
}

/// Checks the locks and elections of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("lock", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("lock");
    let acquires: Vec<Call<Acquire, Acquired>> = history.calls(ACQUIRE)?;
    let releases: Vec<Call<Held, Released>> = history.calls(RELEASE)?;
    let mut guarded: Vec<Call<Held, Guarded>> = history.calls(GUARDED)?;
    // Proclamations are fenced in the same way.
    guarded.extend(history.calls(PROCLAIM)?);
    let observed: Vec<Call<Acquire, Observed>> = history.calls(OBSERVE)?;
    let mut tokens = Tokens::new();
    for call in &releases {
        let (Some(released), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) else { continue };
        let token = tokens.entry((call.request.lock.clone(), call.request.token)).or_default();
        earlier(&mut token.stale_by, (ended, index));
        if released.revision > 0 {
            earlier(&mut token.stale_at, (released.revision, index));
        }
    }
    check_acquires(&mut checker, &acquires, &mut tokens);
    check_guarded(&mut checker, &guarded, &tokens, &acquires);
    check_observed(&mut checker, &observed);
    checker.stat("acquired", acquires.iter().filter(|call| call.response().is_some()).count());
    checker.stat("guarded", guarded.iter().filter(|call| call.response().is_some_and(|guarded| guarded.succeeded)).count());
    Ok(checker.verdict())
}

/// Tokens must be unique, and increase in real-time order.
fn check_acquires(checker: &mut Checker, acquires: &[Call<Acquire, Acquired>], tokens: &mut Tokens) {
    let mut held: HashMap<(&str, i64), usize> = HashMap::new();
    let mut ends: HashMap<&str, Vec<(u64, i64, usize)>> = HashMap::new();
    for call in acquires {
        let (Some(acquired), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) else { continue };
        checker.checked(1);
        let lock = call.request.lock.as_str();
        if let Some(before) = held.insert((lock, acquired.token), index) {
            checker.anomaly(format!("{lock}: the token {} was given twice", acquired.token), [before, index]);
        }
        ends.entry(lock).or_default().push((ended, acquired.token, index));
    }
    // Running maximum of the tokens, by completion time.
    for ends in ends.values_mut() {
        ends.sort_unstable();
        let mut highest = (0, 0);
        for (_, token, index) in ends.iter_mut() {
            highest = highest.max((*token, *index));
            (*token, *index) = highest;
        }
    }
    for call in acquires {
        let (Some(acquired), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) else { continue };
        let lock = call.request.lock.as_str();
        let before = ends.get(lock).and_then(|ends| ends.get(ends.partition_point(|(ended, ..)| *ended < call.started).checked_sub(1)?));
        if let Some((_, token, evidence)) = before.filter(|(_, token, _)| *token > acquired.token) {
            checker.anomaly(
                format!("{lock}: the token {} went to a request invoked after {token} was granted", acquired.token),
                [*evidence, index],
            );
        }
        // The lock is exclusive, so all earlier tokens are stale.
        let of_lock = held.keys().filter(|(other, token)| *other == lock && *token < acquired.token);
        for (_, token) in of_lock.collect::<Vec<_>>() {
            let token = tokens.entry((lock.to_owned(), *token)).or_default();
            earlier(&mut token.stale_by, (ended, index));
            if acquired.revision > 0 {
                earlier(&mut token.stale_at, (acquired.revision, index));
            }
        }
    }
}

/// A fenced write must not succeed with a stale token.
fn check_guarded(checker: &mut Checker, guarded: &[Call<Held, Guarded>], tokens: &Tokens, acquires: &[Call<Acquire, Acquired>]) {
    let mut writes: BTreeMap<&str, Vec<(i64, i64, usize)>> = BTreeMap::new();
    let holders: HashSet<(&str, i64)> =
        acquires.iter().filter_map(|call| Some((call.request.lock.as_str(), call.response()?.token))).collect();
    for call in guarded {
        let (Some(response), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        let Held { lock, token } = &call.request;
        let over = tokens.get(&(lock.clone(), *token));
        if response.succeeded {
            writes.entry(lock).or_default().push((response.revision, *token, index));
            if let Some((at, evidence)) = over.and_then(|over| over.stale_at).filter(|(at, _)| response.revision > *at) {
                checker
                    .anomaly(format!("{lock}: {token} wrote at revision {} but was stale at {at}", response.revision), [evidence, index]);
            } else if let Some((_, evidence)) = over.and_then(|over| over.stale_by).filter(|(by, _)| call.started > *by) {
                checker.anomaly(format!("{lock}: {token} wrote after it was known to be stale"), [evidence, index]);
            }
            if *token > response.revision || !holders.contains(&(lock.as_str(), *token)) && *token <= 0 {
                checker.anomaly(format!("{lock}: {token} wrote at revision {}, before the token existed", response.revision), [index]);
            }
        }
    }
    for (lock, mut writes) in writes {
        writes.sort_unstable();
        for [(_, before, evidence), (revision, token, index)] in writes.array_windows() {
            if token < before {
                checker.anomaly(format!("{lock}: {token} wrote at revision {revision}, after {before}"), [*evidence, *index]);
            }
        }
    }
}

/// An observer must never see an old leader after a newer one.
fn check_observed(checker: &mut Checker, observed: &[Call<Acquire, Observed>]) {
    let mut last: HashMap<(Process, &str), (i64, usize)> = HashMap::new();
    let mut seen: HashMap<&str, Vec<(i64, i64, usize)>> = HashMap::new();
    for call in observed {
        let (Some(response), Some(index)) = (call.response().filter(|response| response.token > 0), call.returned) else { continue };
        checker.checked(1);
        let lock = call.request.lock.as_str();
        if let Some((token, before)) =
            last.insert((call.process, lock), (response.token, index)).filter(|(token, _)| *token > response.token)
        {
            checker.anomaly(format!("{lock}: {} saw {} lead after {token}", call.process, response.token), [before, index]);
        }
        if response.revision > 0 {
            seen.entry(lock).or_default().push((response.revision, response.token, index));
        }
    }
    for (lock, mut seen) in seen {
        seen.sort_unstable();
        for [(at, before, evidence), (revision, token, index)] in seen.array_windows() {
            if token < before || (at == revision && token != before) {
                checker.anomaly(format!("{lock}: {token} led at revision {revision}, and {before} at {at}"), [*evidence, *index]);
            }
        }
    }
}
