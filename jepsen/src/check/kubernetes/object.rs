//! Checker for Kubernetes objects: no lost updates, no stale reads, and no second create without a delete.

use crate::check::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

/// Creates an object. Request: [`Create`]. Response: [`Written`]. AlreadyExists is a `fail`.
pub const CREATE: &str = "create";
/// A conditional update. Request: [`Update`]. Response: [`Written`]. A conflict is a `fail`.
pub const UPDATE: &str = "update";
/// Deletes an object. Request: [`Delete`]. The response is ignored.
pub const DELETE: &str = "delete";
/// A linearizable read. The request has the shape of a [`Delete`]. Response: [`Found`].
pub const GET: &str = "get";

/// `{"name": "default/a", "by": "client-3"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Create {
    /// The object's name.
    pub name: String,
    /// The client that creates it.
    #[serde(default)]
    pub by: String,
}

/// `{"name": "default/a", "resourceVersion": 31, "value": 5}`: `resourceVersion` is the one that the update is based on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Update {
    /// The object's name.
    pub name: String,
    /// The version that the update is based on.
    pub resource_version: i64,
    /// The value written, unique in the history.
    #[serde(default)]
    pub value: i64,
}

/// `{"name": "default/a"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Delete {
    /// The object's name.
    pub name: String,
}

/// `{"resourceVersion": 32}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Written {
    /// The resulting resourceVersion.
    pub resource_version: i64,
}

/// `{"resourceVersion": 32, "value": 5}`, with 0 for the version when it is not there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Found {
    /// The version that was found; 0 when the object is not there.
    pub resource_version: i64,
    /// The object's value.
    #[serde(default)]
    pub value: i64,
}

/// Checks the object operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("object", &error))
}

/// Indexes of writes by object and version.
#[derive(Default)]
struct Objects<'a> {
    /// The entry that produced each version.
    made: HashMap<(&'a str, i64), usize>,
    /// The entry whose update was based on each version.
    based: HashMap<(&'a str, i64), usize>,
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("object");
    let creates: Vec<Call<Create, Written>> = history.calls(CREATE)?;
    let updates: Vec<Call<Update, Written>> = history.calls(UPDATE)?;
    let deletes: Vec<Call<Delete, Value>> = history.calls(DELETE)?;
    let gets: Vec<Call<Delete, Found>> = history.calls(GET)?;
    check_recreations(&mut checker, &creates, &deletes);
    let mut objects = Objects::default();
    for call in &creates {
        let (Some(written), Some(index)) = (call.response(), call.returned) else { continue };
        objects.made.insert((&call.request.name, written.resource_version), index);
    }
    for call in &updates {
        let (Some(written), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        let Update { name, resource_version, .. } = &call.request;
        if written.resource_version <= *resource_version {
            let what = format!("{name}: an update of version {resource_version} made {}", written.resource_version);
            checker.anomaly(what, [index]);
        }
        if let Some(before) = objects.based.insert((name, *resource_version), index) {
            checker.anomaly(format!("{name}: lost update: two updates of version {resource_version} both succeeded"), [before, index]);
        }
        if let Some(before) = objects.made.insert((name, written.resource_version), index) {
            checker.anomaly(format!("{name}: two writes made version {}", written.resource_version), [before, index]);
        }
    }
    check_values(&mut checker, &updates, &gets);
    check_fresh(&mut checker, &creates, &updates, &deletes, &gets);
    Ok(checker.verdict())
}

/// The latest time at which a deletion can have taken effect.
fn done_by(delete: &Call<Delete, Value>) -> u64 {
    delete.response().and(delete.ended).unwrap_or(u64::MAX)
}

/// Each pair of consecutive creates of a name needs its own deletion in between.
fn check_recreations(checker: &mut Checker, creates: &[Call<Create, Written>], deletes: &[Call<Delete, Value>]) {
    type Creation<'a> = (&'a Call<Create, Written>, usize);
    let mut creations: BTreeMap<&str, Vec<Creation<'_>>> = BTreeMap::new();
    for call in creates {
        let (Some(_), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        creations.entry(&call.request.name).or_default().push((call, index));
    }
    for (name, mut creations) in creations {
        creations.sort_by_key(|(call, _)| call.response().map(|written| written.resource_version));
        let windows = windows(&creations.iter().map(|(call, _)| *call).collect::<Vec<_>>());
        // Match the deletions that did not fail greedily, earliest completion first. This explains as many pairs as possible.
        let mut ends: Vec<(u64, u64)> = deletes
            .iter()
            .filter(|call| call.request.name == name && !matches!(call.outcome, Outcome::Failed(_)))
            .map(|call| (done_by(call), call.started))
            .collect();
        ends.sort_unstable();
        for ([(before, evidence), (after, index)], [made, again]) in creations.array_windows().zip(windows.array_windows()) {
            match ends.iter().position(|(ended, started)| *ended >= made.0 && *started < again.1) {
                Some(position) => _ = ends.remove(position),
                None => checker.anomaly(
                    format!("{name} was created by {} and by {} with no deletion in between", before.request.by, after.request.by),
                    [*evidence, *index],
                ),
            }
        }
    }
}

/// The time window of each create, narrowed by version order: not before an earlier one was invoked, and not after a later one completed.
fn windows(creates: &[&Call<Create, Written>]) -> Vec<(u64, u64)> {
    let mut earliest = 0;
    let mut windows: Vec<(u64, u64)> = Vec::with_capacity(creates.len());
    for call in creates {
        earliest = earliest.max(call.started);
        windows.push((earliest, call.ended.unwrap_or(u64::MAX)));
    }
    let mut latest = u64::MAX;
    for (_, ended) in windows.iter_mut().rev() {
        latest = latest.min(*ended);
        *ended = latest;
    }
    windows
}

/// A read of a version must return the value written at it.
fn check_values(checker: &mut Checker, updates: &[Call<Update, Written>], gets: &[Call<Delete, Found>]) {
    let mut values: HashMap<(&str, i64), (i64, usize)> = HashMap::new();
    let refused = updates.iter().filter(|call| matches!(call.outcome, Outcome::Failed(_)));
    let refused: HashMap<(&str, i64), usize> =
        refused.map(|call| ((call.request.name.as_str(), call.request.value), call.invoked)).collect();
    for call in updates {
        let (Some(written), Some(index)) = (call.response(), call.returned) else { continue };
        values.insert((&call.request.name, written.resource_version), (call.request.value, index));
    }
    for call in gets {
        let (Some(found), Some(index)) = (call.response().filter(|found| found.resource_version > 0), call.returned) else { continue };
        checker.checked(1);
        let name = call.request.name.as_str();
        if let Some(evidence) = refused.get(&(name, found.value)) {
            checker.anomaly(format!("{name} holds {}, which was rejected", found.value), [*evidence, index]);
        }
        let (value, evidence) = *values.entry((name, found.resource_version)).or_insert((found.value, index));
        if value != found.value {
            let what = format!("{name} at version {} holds {}, but {value} was observed before", found.resource_version, found.value);
            checker.anomaly(what, [evidence, index]);
        }
    }
}

/// A running maximum over time, for each object.
struct RunningMax<'a, T>(HashMap<&'a str, Vec<(u64, T)>>);

impl<'a, T: Ord + Copy> RunningMax<'a, T> {
    fn of(samples: impl Iterator<Item = (&'a str, u64, T)>) -> Self {
        let mut objects: HashMap<&str, Vec<(u64, T)>> = HashMap::new();
        samples.for_each(|(name, time, sample)| objects.entry(name).or_default().push((time, sample)));
        for samples in objects.values_mut() {
            samples.sort_unstable();
            for at in 1..samples.len() {
                samples[at].1 = samples[at].1.max(samples[at - 1].1);
            }
        }
        Self(objects)
    }

    fn before(&self, name: &str, time: u64) -> Option<T> {
        let samples = self.0.get(name)?;
        samples[..samples.partition_point(|(recorded, _)| *recorded < time)].last().map(|(_, sample)| *sample)
    }
}

/// The version that an object had at some time during a call; 0 if it did not exist.
#[derive(Clone, Copy)]
struct Observation<'a> {
    name: &'a str,
    version: i64,
    started: u64,
    ended: u64,
    index: usize,
}

impl<'a> Observation<'a> {
    fn by<Q, A>(call: &Call<Q, A>, name: &'a str, version: impl FnOnce(&A) -> i64) -> Option<Self> {
        Some(Self { name, version: version(call.response()?), started: call.started, ended: call.ended?, index: call.returned? })
    }
}

/// A read or update must not see a version that was known to be replaced or deleted before it started. It may miss an object only if a
/// deletion may have taken effect.
fn check_fresh(
    checker: &mut Checker,
    creates: &[Call<Create, Written>],
    updates: &[Call<Update, Written>],
    deletes: &[Call<Delete, Value>],
    gets: &[Call<Delete, Found>],
) {
    let made = creates.iter().filter_map(|call| Observation::by(call, &call.request.name, |made| made.resource_version));
    let changed = updates.iter().filter_map(|call| Observation::by(call, &call.request.name, |made| made.resource_version));
    let based = updates.iter().filter_map(|call| Observation::by(call, &call.request.name, |_| call.request.resource_version));
    let read = gets.iter().filter_map(|call| Observation::by(call, &call.request.name, |found| found.resource_version));
    let (read, missed): (Vec<_>, Vec<_>) = read.partition(|seen| seen.version > 0);
    let there = made.chain(changed).chain(read.iter().copied());
    let known = RunningMax::of(there.clone().map(|seen| (seen.name, seen.ended, (seen.version, seen.index))));
    let done = deletes.iter().filter_map(|call| Observation::by(call, &call.request.name, |_| 0));
    let deleted =
        RunningMax::of(done.filter_map(|gone| Some((gone.name, gone.ended, (known.before(gone.name, gone.started)?.0, gone.index)))));
    let found = read.iter().map(|seen| ("read", *seen)).chain(based.map(|seen| ("updated", seen)));
    for (how, Observation { name, version, started, index, .. }) in found {
        if let Some((later, evidence)) = known.before(name, started).filter(|(later, _)| *later > version) {
            checker.anomaly(format!("{name} was {how} at version {version}, after {later} was known"), [evidence, index]);
        } else if let Some((_, evidence)) = deleted.before(name, started).filter(|(last, _)| *last >= version) {
            checker.anomaly(format!("{name} was {how} at version {version}, after that version was deleted"), [evidence, index]);
        }
    }
    let last_there = RunningMax::of(there.map(|seen| (seen.name, seen.ended, (seen.started, seen.index))));
    let may_have = deletes.iter().filter(|call| !matches!(call.outcome, Outcome::Failed(_)));
    let last_deleted = RunningMax::of(may_have.map(|call| (call.request.name.as_str(), call.started, done_by(call))));
    for Observation { name, started, ended, index, .. } in missed {
        let Some((since, evidence)) = last_there.before(name, started) else { continue };
        if last_deleted.before(name, ended).is_none_or(|deleted| deleted < since) {
            checker.anomaly(format!("{name} was not found but was never deleted"), [evidence, index]);
        }
    }
}
