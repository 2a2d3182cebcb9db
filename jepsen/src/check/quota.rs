//! Backend quota checker. No member accepts writes while the NOSPACE alarm is active, writes resume once space is freed and the alarm is
//! disarmed, and no acknowledged write is lost.

use super::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Writes a large value to a new key. Request: [`Fill`]. Response: [`Done`].
pub const FILL: &str = "fill";
/// A linearizable read of the alarm. The request is ignored. Response: [`Alarm`].
pub const ALARM: &str = "alarm";
/// Deletes all keys below a number. Request: [`Clear`]. Response: [`Done`].
pub const CLEAR: &str = "clear";
/// Disarms the alarm. The request is `{"tidied": false}` if compaction or a defragmentation failed. The response is ignored.
pub const DISARM: &str = "disarm";
/// A linearizable read of all keys. The request is ignored. Response: [`StoredKeys`].
pub const LIST_KEYS: &str = "kept";
/// etcd's error when the quota is exceeded.
pub const FULL: &str = "database space exceeded";

/// How long after its invocation an indeterminate request may still take effect. Members time out sooner.
const MAX_DELAY_NANOS: u64 = 15_000_000_000;
/// This many writes are more than twice the workload's quota.
const MORE_THAN_FULL: usize = 800;
/// This many rejected writes with no successful one show that no space was freed.
const MAX_REJECTED_WRITES: usize = 5;
/// The alarm may return before any write gets through, but not this many times in a row without a later successful write.
const MAX_FUTILE_DISARMS: usize = 3;

/// `{"key": 7}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    /// The key's number, unique to this write.
    pub key: u64,
}

/// `{"below": 7}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clear {
    /// The first number that stays.
    pub below: u64,
}

/// `{"revision": 12}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// The resulting revision.
    pub revision: i64,
}

/// `{"on": true}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// Whether the database is full.
    pub on: bool,
}

/// `{"keys": [7, 8]}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredKeys {
    /// The numbers of the keys that are there.
    pub keys: BTreeSet<u64>,
}

type FillCall = Call<Fill, Done>;
type ClearCall = Call<Clear, Done>;

/// Checks the quota operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("quota", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("quota");
    let fills: Vec<FillCall> = history.calls(FILL)?;
    let clears: Vec<ClearCall> = history.calls(CLEAR)?;
    let alarms: Vec<Call<Value, Alarm>> = history.calls(ALARM)?;
    let disarms: Vec<Call<Value, Value>> = history.calls(DISARM)?;
    let listings: Vec<Call<Value, StoredKeys>> = history.calls(LIST_KEYS)?;
    check_full(&mut checker, &fills, &alarms, &disarms);
    check_recovery(&mut checker, &fills, &alarms, &disarms);
    check_keys(&mut checker, &fills, &clears, &listings);
    let written = fills.iter().filter(|fill| fill.response().is_some()).count();
    let refused = fills.iter().filter(|fill| is_full(fill)).count();
    if written > MORE_THAN_FULL && refused == 0 {
        checker.inconclusive(format!("{written} large values were written, and the database was never full"), []);
    }
    checker.stat("written", written);
    checker.stat("refused", refused);
    checker.stat("disarmed", disarms.iter().filter(|disarm| disarm.response().is_some()).count());
    Ok(checker.verdict())
}

fn is_full(fill: &FillCall) -> bool {
    matches!(&fill.outcome, Outcome::Failed(why) if why.contains(FULL))
}

/// The latest time at which a call can take effect.
fn latest_effect<Q, A>(call: &Call<Q, A>) -> u64 {
    match call.outcome {
        Outcome::Unknown(_) => call.started.saturating_add(MAX_DELAY_NANOS),
        _ => call.ended.unwrap_or(u64::MAX),
    }
}

/// No write may succeed between an observed alarm and the next attempt to disarm it.
fn check_full(checker: &mut Checker, fills: &[FillCall], alarms: &[Call<Value, Alarm>], disarms: &[Call<Value, Value>]) {
    for alarm in alarms {
        let (Some(Alarm { on: true }), Some(seen), Some(evidence)) = (alarm.response(), alarm.ended, alarm.returned) else { continue };
        // A concurrent disarm may have cleared it.
        if disarms.iter().any(|disarm| disarm.started < seen && latest_effect(disarm) > alarm.started) {
            continue;
        }
        let until = disarms.iter().map(|disarm| disarm.started).filter(|started| *started > seen).min().unwrap_or(u64::MAX);
        checker.checked(1);
        for fill in fills.iter().filter(|fill| fill.started > seen && fill.ended.is_some_and(|ended| ended < until)) {
            if let (Some(done), Some(index)) = (fill.response(), fill.returned) {
                checker.anomaly(
                    format!("{} was written at revision {}, while the alarm was on", fill.request.key, done.revision),
                    [evidence, index],
                );
            }
        }
    }
}

/// Some write must succeed between a disarm and the next observed alarm.
fn check_recovery(checker: &mut Checker, fills: &[FillCall], alarms: &[Call<Value, Alarm>], disarms: &[Call<Value, Value>]) {
    for disarm in disarms {
        let (Some(_), Some(off), Some(evidence)) = (disarm.response(), disarm.ended, disarm.returned) else { continue };
        let seen_again = |alarm: &&Call<Value, Alarm>| alarm.response().is_some_and(|alarm| alarm.on) && alarm.started > off;
        let until = alarms.iter().filter(seen_again).map(|alarm| alarm.started).min().unwrap_or(u64::MAX);
        let tried: Vec<&FillCall> =
            fills.iter().filter(|fill| fill.started > off && fill.ended.is_some_and(|ended| ended < until)).collect();
        checker.checked(1);
        let full: Vec<usize> = tried.iter().filter(|fill| is_full(fill)).filter_map(|fill| fill.returned).collect();
        if full.len() >= MAX_REJECTED_WRITES && !tried.iter().any(|fill| fill.response().is_some()) {
            checker.anomaly(
                format!("after the alarm was disarmed, {} writes exceeded the quota and none succeeded", full.len()),
                [evidence, full[0]],
            );
        }
    }
    let last = |is: fn(&FillCall) -> bool| fills.iter().filter(|fill| is(fill)).map(|fill| fill.invoked).max().unwrap_or(0);
    let while_full = last(|fill| fill.response().is_some())..last(is_full);
    let done = disarms
        .iter()
        .filter(|disarm| disarm.response().is_some() && disarm.request["tidied"] != false)
        .filter_map(|disarm| disarm.returned);
    let futile: Vec<usize> = done.filter(|index| while_full.contains(index)).collect();
    if futile.len() >= MAX_FUTILE_DISARMS {
        checker.anomaly(format!("the alarm was disarmed {} times, and no write succeeded afterwards", futile.len()), futile);
    }
}

/// Acknowledged keys must exist unless deleted; deleted and rejected keys must not.
fn check_keys(checker: &mut Checker, fills: &[FillCall], clears: &[ClearCall], listings: &[Call<Value, StoredKeys>]) {
    let by_key: BTreeMap<u64, &FillCall> = fills.iter().map(|fill| (fill.request.key, fill)).collect();
    for read in listings {
        let (Some(StoredKeys { keys }), Some(evidence)) = (read.response(), read.returned) else { continue };
        checker.checked(1);
        for fill in fills.iter().filter(|fill| !keys.contains(&fill.request.key) && fill.ended.is_some_and(|ended| ended < read.started)) {
            let (Some(done), Some(index)) = (fill.response(), fill.returned) else { continue };
            let deleted = clears.iter().any(|clear| clear.invoked < evidence && may_delete(clear, fill.request.key, done.revision));
            if !deleted {
                checker.anomaly(format!("{} was written at revision {} and is lost", fill.request.key, done.revision), [index, evidence]);
            }
        }
        for key in keys {
            let Some(fill) = by_key.get(key) else {
                checker.anomaly(format!("{key} exists but was never written"), [evidence]);
                continue;
            };
            if matches!(fill.outcome, Outcome::Failed(_)) {
                checker.anomaly(format!("{key} was rejected but exists"), [fill.invoked, evidence]);
            }
            let gone = clears.iter().find(|clear| must_have_deleted(clear, fill) && clear.ended.is_some_and(|ended| ended < read.started));
            if let Some(clear) = gone {
                checker.anomaly(format!("{key} was deleted but exists"), [clear.invoked, evidence]);
            }
        }
    }
}

fn may_delete(clear: &ClearCall, key: u64, written_at: i64) -> bool {
    key < clear.request.below
        && match &clear.outcome {
            Outcome::Ok(done) => done.revision > written_at,
            Outcome::Unknown(_) => true,
            Outcome::Failed(_) => false,
        }
}

fn must_have_deleted(clear: &ClearCall, fill: &FillCall) -> bool {
    let after = clear.response().zip(fill.response()).is_some_and(|(clear, fill)| clear.revision > fill.revision);
    after && fill.request.key < clear.request.below
}
