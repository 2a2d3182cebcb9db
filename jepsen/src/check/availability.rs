//! Availability checker: all members must serve within a bound after the final heal, and the majority must serve during a partition.
//!
//! The nemesis records `info` entries with the fault's name as `f`: `{"begin": {...}}`, optionally `{"done": {...}}` once the fault is in
//! place, `"healing"` and `{"end": {...}}`. A partition that leaves a majority lists it in `begin` or `done`: `{"majority": ["s1", "s2"]}`.
//! After the last fault the nemesis records [`HEAL`], with `{"end": {"members": ["s1", "s2"]}}` for the current membership.

use super::kv::realtime::may_be_stale;
use super::{Checker, Verdict};
use crate::history::{Entry, History, Phase, Process};
use crate::kv::Request;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The nemesis operation that marks the end of all faults.
pub const HEAL: &str = "heal";

/// A nemesis entry for a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// The fault starts.
    Begin(Value),
    /// The fault is in place; the value describes it.
    Done(Value),
    /// The nemesis starts to undo it.
    Healing,
    /// The fault ends.
    End(Value),
}

/// Recovery time limits.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Bounds {
    /// Seconds after the final heal within which every member must serve each kind of operation sent to it.
    pub after_heal_seconds: f64,
    /// Seconds after a partition within which the majority must serve. `None` disables the check.
    #[serde(default)]
    pub majority_seconds: Option<f64>,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { after_heal_seconds: 30.0, majority_seconds: None }
    }
}

/// The intervals of all faults. A fault without an end entry lasts until the next heal.
pub fn faults(history: &History) -> Vec<Interval> {
    let mut faults: Vec<Interval> = Vec::new();
    let mut open: HashMap<&str, Vec<usize>> = HashMap::new();
    for entry in history.entries.iter().filter(|entry| entry.process == Process::Nemesis) {
        if entry.f == HEAL {
            open.drain().flat_map(|(_, places)| places).for_each(|position| faults[position].end = Some(entry.time));
            continue;
        }
        match serde_json::from_value(entry.value.clone()) {
            Ok(Fault::Begin(value)) => {
                open.entry(&entry.f).or_default().push(faults.len());
                faults.push(Interval {
                    f: entry.f.clone(),
                    begin: entry.time,
                    done: entry.time,
                    healing: None,
                    end: None,
                    value,
                    index: entry.index,
                });
            }
            Ok(Fault::Done(value)) => {
                if let Some(position) = open.get(entry.f.as_str()).and_then(|places| places.last()) {
                    (faults[*position].value, faults[*position].done) = (value, entry.time);
                }
            }
            Ok(Fault::Healing) => {
                if let Some(position) = open.get(entry.f.as_str()).and_then(|places| places.last()) {
                    faults[*position].healing = Some(entry.time);
                }
            }
            Ok(Fault::End(_)) => {
                let position = open.get_mut(entry.f.as_str()).and_then(Vec::pop);
                position.into_iter().for_each(|position| faults[position].end = Some(entry.time));
            }
            // An instantaneous nemesis operation.
            Err(_) => {
                let (value, end) = (entry.value.clone(), Some(entry.time));
                faults.push(Interval {
                    f: entry.f.clone(),
                    begin: entry.time,
                    done: entry.time,
                    healing: end,
                    end,
                    value,
                    index: entry.index,
                });
            }
        }
    }
    faults
}

/// The duration of a fault, in nanoseconds since the start of the run.
#[derive(Debug, Clone, PartialEq)]
pub struct Interval {
    /// The fault's name.
    pub f: String,
    /// When it began.
    pub begin: u64,
    /// When the fault was in place.
    pub done: u64,
    /// Until when it was certainly in place, if the history says.
    pub healing: Option<u64>,
    /// When it ended; none if it never did.
    pub end: Option<u64>,
    /// The nemesis's description of the fault.
    pub value: Value,
    /// The index of its `begin` entry.
    pub index: usize,
}

impl Interval {
    /// Whether the fault is active at some time between `from` and `until`.
    fn overlaps(&self, from: u64, until: u64) -> bool {
        self.begin < until && self.end.is_none_or(|end| end > from)
    }
}

/// One client request to one member.
struct Attempt<'a> {
    kind: String,
    node: &'a str,
    started: u64,
    /// When it ended.
    ended: Option<u64>,
    /// When it was served, if it was.
    done: Option<u64>,
    /// It timed out or was rejected because the store was unavailable.
    is_unanswered: bool,
    /// The member can serve it without a quorum.
    is_local: bool,
}

/// Operations that block by design, are not served by the store, or are too far apart to time a recovery.
const UNTIMED_OPERATIONS: [&str; 8] = [
    super::control_plane::REQUEST,
    super::control_plane::PLANTED,
    "watch",
    super::lock::ACQUIRE,
    super::lock::OBSERVE,
    super::election::FOLLOW,
    super::kubernetes::informer::INFORMER,
    super::kubernetes::informer::FINAL_LIST,
];
/// Error fragments that only an available store returns.
const APPLICATION_ERRORS: [&str; 8] = [
    "already exist",
    "AlreadyExists",
    "onflict",
    "not found",
    "NotFound",
    "compar",
    super::quota::FULL,
    super::kubernetes::resource_quota::EXCEEDED,
];
/// Error fragments that mean the store is unavailable. Histories saved by 2bc5a2b say "no answer" for a timeout.
const UNAVAILABLE_ERRORS: [&str; 7] =
    ["no response within", "no answer within", "no leader", "timed out", "leader changed", "server stopped", "unhealthy cluster"];
/// This many unanswered operations of one kind after the heal, with none served, make the result unknown.
const MAX_UNANSWERED: usize = 3;
/// The same limit for lock acquisitions and election observations, which may wait.
const MAX_FAILED_WAITS: usize = 20;

fn is_local(entry: &Entry) -> bool {
    // A keep-alive may return a stale revision, but it needs a leader.
    let needs_no_quorum = |request: Request| may_be_stale(&request) && !matches!(request, Request::KeepAlive { .. });
    entry.value["serializable"] == true || (entry.f == "kv" && Request::deserialize(&entry.value).is_ok_and(needs_no_quorum))
}

/// The operation's name, with the request type for `kv`.
fn kind(entry: &Entry) -> String {
    match entry.value.as_object().and_then(|request| request.keys().next()) {
        Some(what) if entry.f == "kv" => format!("kv {what}"),
        _ => entry.f.clone(),
    }
}

fn attempts(history: &History) -> Vec<Attempt<'_>> {
    let mut attempts: Vec<Attempt<'_>> = Vec::new();
    let mut open: HashMap<(Process, &str), usize> = HashMap::new();
    for entry in history.entries.iter().filter(|entry| entry.process != Process::Nemesis) {
        let Some(node) = entry.node.as_deref().filter(|_| !UNTIMED_OPERATIONS.contains(&entry.f.as_str())) else { continue };
        if entry.phase == Phase::Invoke {
            open.insert((entry.process, &entry.f), attempts.len());
            attempts.push(Attempt {
                kind: kind(entry),
                node,
                started: entry.time,
                ended: None,
                done: None,
                is_unanswered: false,
                is_local: is_local(entry),
            });
        } else if let Some(position) = open.remove(&(entry.process, entry.f.as_str())) {
            attempts[position].ended = Some(entry.time);
            attempts[position].done = served(entry).then_some(entry.time);
            attempts[position].is_unanswered = entry.phase == Phase::Info || is_unavailable(entry);
        }
    }
    attempts
}

/// Whether a completion shows an available store: a success, or an application-level error such as a conflict.
fn served(entry: &Entry) -> bool {
    let has_reason = || APPLICATION_ERRORS.iter().any(|fragment| entry.error.as_deref().unwrap_or_default().contains(fragment));
    !is_unavailable(entry) && (entry.phase == Phase::Ok || (entry.phase == Phase::Fail && has_reason()))
}

fn is_unavailable(entry: &Entry) -> bool {
    let why = entry.error.as_deref().or_else(|| entry.value.pointer("/result/refused")?.as_str()).unwrap_or_default();
    UNAVAILABLE_ERRORS.iter().any(|fragment| why.contains(fragment))
}

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// Checks availability with the default bounds.
pub fn check(history: &History) -> Verdict {
    check_with(history, Bounds::default())
}

/// Checks how soon the store recovered.
pub fn check_with(history: &History, bounds: Bounds) -> Verdict {
    let mut checker = Checker::new("available");
    let attempts = attempts(history);
    check_after_heal(&mut checker, history, &attempts, bounds);
    check_progress(&mut checker, history);
    if let Some(bound) = bounds.majority_seconds {
        check_majorities(&mut checker, history, &attempts, bound);
    }
    checker.verdict()
}

fn check_after_heal(checker: &mut Checker, history: &History, attempts: &[Attempt<'_>], bounds: Bounds) {
    let is_heal = |entry: &&Entry| entry.process == Process::Nemesis && entry.f == HEAL;
    let Some(heal) = history.entries.iter().rev().find(is_heal) else { return };
    let until = heal.time.saturating_add((bounds.after_heal_seconds * 1e9) as u64);
    let after = |attempt: &&Attempt<'_>| {
        (attempt.started >= heal.time || attempt.ended.is_some_and(|ended| ended > heal.time)) && attempt.started <= until
    };
    // The first time each member served within the bound.
    let mut first: HashMap<&str, u64> = HashMap::new();
    for (node, done) in
        attempts.iter().filter(after).filter_map(|attempt| Some((attempt.node, attempt.done.filter(|done| *done <= until)?)))
    {
        first.entry(node).and_modify(|first| *first = done.min(*first)).or_insert(done);
    }
    let has_recovered = |attempt: &Attempt<'_>| first.get(attempt.node).is_some_and(|first| *first < attempt.started);
    let mut kinds: BTreeMap<(&str, &str), (usize, Option<u64>)> = BTreeMap::new();
    for attempt in attempts {
        let (tries, soonest) = kinds.entry((attempt.node, &attempt.kind)).or_default();
        let first = first.get(attempt.node).copied();
        // A request rejected before the member recovered says nothing about the time after.
        let early = attempt.done.is_none() && attempt.ended.is_some_and(|ended| first.is_some_and(|first| ended < first));
        if after(&attempt) && !early {
            *tries += 1;
            // A request first sent after the member recovered is timed from its own start.
            let due = if has_recovered(attempt) { attempt.started } else { heal.time };
            let took = attempt.done.map(|done| done.saturating_sub(due));
            *soonest = soonest.iter().copied().chain(took).min();
        }
    }
    if let Some(members) = heal.value.pointer("/end/members").and_then(Value::as_array) {
        kinds.retain(|(node, _), _| members.iter().any(|member| member == node));
    }
    let over = history.entries.last().map_or(0, |entry| entry.time);
    let (mut longest, mut in_time) = (0.0f64, 0);
    let served: HashSet<&str> = kinds.iter().filter(|(_, (_, soonest))| soonest.is_some()).map(|((node, _), _)| *node).collect();
    let asked: BTreeSet<&str> = kinds.iter().filter(|(_, (tries, _))| *tries > 0).map(|((node, _), _)| *node).collect();
    for node in asked.into_iter().filter(|node| over < until && !served.contains(node)) {
        checker.inconclusive(format!("{node} served nothing after the heal, and the run ended before the bound"), [heal.index]);
    }
    // Runs end long before the bound, so a cluster that serves only reads would otherwise pass.
    for kind in kinds.keys().map(|(_, kind)| *kind).collect::<BTreeSet<_>>() {
        let tried = || attempts.iter().filter(|attempt| attempt.kind == kind && attempt.started >= heal.time);
        let unanswered = tried().filter(|attempt| attempt.is_unanswered && has_recovered(attempt)).count();
        if over < until && unanswered >= MAX_UNANSWERED && tried().all(|attempt| attempt.done.is_none()) {
            checker.inconclusive(
                format!("no member served a {kind} after the heal in {unanswered} attempts before the run ended"),
                [heal.index],
            );
        }
    }
    for ((node, kind), (tries, soonest)) in kinds {
        checker.checked(usize::from(tries > 0));
        let took = soonest.map(seconds);
        match took {
            Some(took) if took <= bounds.after_heal_seconds => longest = longest.max(took),
            Some(took) => checker.anomaly(format!("{node} served its first {kind} {took:.1} s after the heal"), [heal.index]),
            // The run ended before the bound.
            None if tries > 0 && over < until => in_time += 1,
            None if tries > 0 => {
                checker.anomaly(format!("{node} served no {kind} after the heal in {tries} attempts within the bound"), [heal.index]);
            }
            None => {}
        }
    }
    if in_time > 0 {
        checker.stat("not-seen-to-serve-before-the-end", in_time);
    }
    checker.stat("seconds-after-heal", (longest * 1000.0).round() / 1000.0);
}

/// Locks and elections have no deadline, but if they stop making progress their checkers pass vacuously. Reports that as unknown.
fn check_progress(checker: &mut Checker, history: &History) {
    let later = &history.entries[history.entries.len() / 2..];
    for kind in [super::lock::ACQUIRE, super::election::FOLLOW] {
        let ends: Vec<&Entry> = later.iter().filter(|entry| entry.f == kind && entry.phase != Phase::Invoke).collect();
        let has_got = |end: &&Entry| end.phase == Phase::Ok && end.value["seen"].as_array().is_none_or(|seen| !seen.is_empty());
        if ends.len() >= MAX_FAILED_WAITS && !ends.iter().any(has_got) {
            checker.inconclusive(format!("all {} {kind} operations in the second half of the run failed", ends.len()), [ends[0].index]);
        }
    }
}

fn check_majorities(checker: &mut Checker, history: &History, attempts: &[Attempt<'_>], bound: f64) {
    let mut longest = 0.0f64;
    let faults = faults(history);
    for fault in &faults {
        let Some(majority) = fault.value.get("majority").and_then(Value::as_array) else { continue };
        let majority: Vec<&str> = majority.iter().filter_map(Value::as_str).collect();
        let until = fault.done.saturating_add((bound * 1e9) as u64);
        let mixed = faults.iter().any(|other| other.index != fault.index && other.overlaps(fault.begin, until));
        // The bound does not apply if the partition healed sooner or overlapped another fault.
        if mixed || fault.end.is_some_and(|end| end < until) {
            continue;
        }
        let asked = attempts.iter().filter(|attempt| majority.contains(&attempt.node) && attempt.started > fault.done);
        let asked: Vec<_> = asked.filter(|attempt| attempt.started <= until && !attempt.is_local).collect();
        checker.checked(usize::from(!asked.is_empty()));
        match asked.iter().filter_map(|attempt| attempt.done).min() {
            Some(done) if done <= until => longest = longest.max(seconds(done - fault.done)),
            None if asked.is_empty() => {}
            _ => checker.anomaly(format!("{} served nothing within {bound} s of {}", majority.join(" and "), fault.f), [fault.index]),
        }
    }
    checker.stat("seconds-without-majority-service", (longest * 1000.0).round() / 1000.0);
}
