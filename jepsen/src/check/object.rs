//! Objects of the Kubernetes API: no update is lost, and a name is made once a life.

use super::{Judge, Verdict};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

/// Makes an object. Its request is a [`Create`], its answer a [`Written`]; "already exists" is a `fail`.
pub const CREATE: &str = "create";
/// Changes an object if it is still what it was. Its request is an [`Update`], its answer a [`Written`]; a conflict is a `fail`.
pub const UPDATE: &str = "update";
/// Deletes an object. Its request is a [`Delete`]; its answer is not looked at.
pub const DELETE: &str = "delete";
/// Reads an object, and not from the past. Its request has the shape of a [`Delete`], its answer a [`Found`].
pub const GET: &str = "get";

/// `{"name": "default/a", "by": "client-3"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Create {
    /// The object's name.
    pub name: String,
    /// Who makes it.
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
    /// What is written; nobody writes the same twice.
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
    /// The version that was made.
    pub resource_version: i64,
}

/// `{"resourceVersion": 32, "value": 5}`, with 0 for the version when it is not there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Found {
    /// The version that was found; 0 when the object is not there.
    pub resource_version: i64,
    /// What is written in it.
    #[serde(default)]
    pub value: i64,
}

/// Judges the objects of a history.
pub fn check(history: &History) -> Verdict {
    judge(history).unwrap_or_else(|error| Verdict::malformed("object", &error))
}

/// The versions of objects that were made, and from which.
#[derive(Default)]
struct Objects<'a> {
    /// Who made a version.
    made: HashMap<(&'a str, i64), usize>,
    /// Who based an update on a version.
    based: HashMap<(&'a str, i64), usize>,
}

fn judge(history: &History) -> Result<Verdict, Malformed> {
    let mut judge = Judge::new("object");
    let creates: Vec<Call<Create, Written>> = history.calls(CREATE)?;
    let updates: Vec<Call<Update, Written>> = history.calls(UPDATE)?;
    let deletes: Vec<Call<Delete, Value>> = history.calls(DELETE)?;
    let gets: Vec<Call<Delete, Found>> = history.calls(GET)?;
    check_lives(&mut judge, &creates, &deletes);
    let mut objects = Objects::default();
    for call in &creates {
        let (Some(written), Some(index)) = (call.answer(), call.returned) else { continue };
        objects.made.insert((&call.request.name, written.resource_version), index);
    }
    for call in &updates {
        let (Some(written), Some(index)) = (call.answer(), call.returned) else { continue };
        judge.checked(1);
        let Update { name, resource_version, .. } = &call.request;
        if written.resource_version <= *resource_version {
            let what = format!("{name}: an update of version {resource_version} made {}", written.resource_version);
            judge.wrong(what, [index]);
        }
        if let Some(before) = objects.based.insert((name, *resource_version), index) {
            judge.wrong(format!("{name}: two updates of version {resource_version} were both done, so one is lost"), [before, index]);
        }
        if let Some(before) = objects.made.insert((name, written.resource_version), index) {
            judge.wrong(format!("{name}: two writes made version {}", written.resource_version), [before, index]);
        }
    }
    check_values(&mut judge, &updates, &gets);
    check_fresh(&mut judge, &creates, &updates, &deletes, &gets);
    Ok(judge.verdict())
}

/// When a deletion has happened at the latest, if it has.
fn done_by(delete: &Call<Delete, Value>) -> u64 {
    delete.answer().and(delete.ended).unwrap_or(u64::MAX)
}

/// Between two creations of a name there is a deletion, each time another.
fn check_lives(judge: &mut Judge, creates: &[Call<Create, Written>], deletes: &[Call<Delete, Value>]) {
    type Life<'a> = (&'a Call<Create, Written>, usize);
    let mut lives: BTreeMap<&str, Vec<Life<'_>>> = BTreeMap::new();
    for call in creates {
        let (Some(_), Some(index)) = (call.answer(), call.returned) else { continue };
        judge.checked(1);
        lives.entry(&call.request.name).or_default().push((call, index));
    }
    for (name, mut lives) in lives {
        lives.sort_by_key(|(call, _)| call.answer().map(|written| written.resource_version));
        let windows = windows(&lives.iter().map(|(call, _)| *call).collect::<Vec<_>>());
        // Deletions that may have happened; each ends one life. Those that must have happened soonest are given away first:
        // then as many lives have an end as can have one.
        let mut ends: Vec<(u64, u64)> = deletes
            .iter()
            .filter(|call| call.request.name == name && !matches!(call.outcome, Outcome::Failed(_)))
            .map(|call| (done_by(call), call.begun))
            .collect();
        ends.sort_unstable();
        for ([(before, shows), (after, index)], [made, again]) in lives.array_windows().zip(windows.array_windows()) {
            match ends.iter().position(|(ended, begun)| *ended >= made.0 && *begun < again.1) {
                Some(place) => _ = ends.remove(place),
                None => judge.wrong(
                    format!("{name} was made by {} and by {}, and nobody deleted it", before.request.by, after.request.by),
                    [*shows, *index],
                ),
            }
        }
    }
}

/// When creations, in the order of their versions, can have happened: none before those that came before it had begun, none after those that
/// came after it had ended.
fn windows(creates: &[&Call<Create, Written>]) -> Vec<(u64, u64)> {
    let mut earliest = 0;
    let mut windows: Vec<(u64, u64)> = Vec::with_capacity(creates.len());
    for call in creates {
        earliest = earliest.max(call.begun);
        windows.push((earliest, call.ended.unwrap_or(u64::MAX)));
    }
    let mut latest = u64::MAX;
    for (_, ended) in windows.iter_mut().rev() {
        latest = latest.min(*ended);
        *ended = latest;
    }
    windows
}

/// What is read at a version is what was written at it.
fn check_values(judge: &mut Judge, updates: &[Call<Update, Written>], gets: &[Call<Delete, Found>]) {
    let mut values: HashMap<(&str, i64), (i64, usize)> = HashMap::new();
    let refused = updates.iter().filter(|call| matches!(call.outcome, Outcome::Failed(_)));
    let refused: HashMap<(&str, i64), usize> =
        refused.map(|call| ((call.request.name.as_str(), call.request.value), call.invoked)).collect();
    for call in updates {
        let (Some(written), Some(index)) = (call.answer(), call.returned) else { continue };
        values.insert((&call.request.name, written.resource_version), (call.request.value, index));
    }
    for call in gets {
        let (Some(found), Some(index)) = (call.answer().filter(|found| found.resource_version > 0), call.returned) else { continue };
        judge.checked(1);
        let name = call.request.name.as_str();
        if let Some(shows) = refused.get(&(name, found.value)) {
            judge.wrong(format!("{name} holds {}, which was refused", found.value), [*shows, index]);
        }
        let (value, shows) = *values.entry((name, found.resource_version)).or_insert((found.value, index));
        if value != found.value {
            let what = format!("{name} at version {} holds {}, and {value} was there", found.resource_version, found.value);
            judge.wrong(what, [shows, index]);
        }
    }
}

/// Of each object the most that had been noted by any time.
struct Most<'a, T>(HashMap<&'a str, Vec<(u64, T)>>);

impl<'a, T: Ord + Copy> Most<'a, T> {
    fn of(notes: impl Iterator<Item = (&'a str, u64, T)>) -> Self {
        let mut objects: HashMap<&str, Vec<(u64, T)>> = HashMap::new();
        notes.for_each(|(name, time, note)| objects.entry(name).or_default().push((time, note)));
        for notes in objects.values_mut() {
            notes.sort_unstable();
            for at in 1..notes.len() {
                notes[at].1 = notes[at].1.max(notes[at - 1].1);
            }
        }
        Self(objects)
    }

    fn before(&self, name: &str, time: u64) -> Option<T> {
        let notes = self.0.get(name)?;
        notes[..notes.partition_point(|(noted, _)| *noted < time)].last().map(|(_, note)| *note)
    }
}

/// An object had a version at some moment of a call; 0 when it was not there.
#[derive(Clone, Copy)]
struct Sighting<'a> {
    name: &'a str,
    version: i64,
    begun: u64,
    ended: u64,
    index: usize,
}

impl<'a> Sighting<'a> {
    fn by<Q, A>(call: &Call<Q, A>, name: &'a str, version: impl FnOnce(&A) -> i64) -> Option<Self> {
        Some(Self { name, version: version(call.answer()?), begun: call.begun, ended: call.ended?, index: call.returned? })
    }
}

/// Who reads or updates finds no version that was known to be replaced or deleted when it began, and misses an object only if somebody may have deleted it.
fn check_fresh(
    judge: &mut Judge,
    creates: &[Call<Create, Written>],
    updates: &[Call<Update, Written>],
    deletes: &[Call<Delete, Value>],
    gets: &[Call<Delete, Found>],
) {
    let made = creates.iter().filter_map(|call| Sighting::by(call, &call.request.name, |made| made.resource_version));
    let changed = updates.iter().filter_map(|call| Sighting::by(call, &call.request.name, |made| made.resource_version));
    let based = updates.iter().filter_map(|call| Sighting::by(call, &call.request.name, |_| call.request.resource_version));
    let read = gets.iter().filter_map(|call| Sighting::by(call, &call.request.name, |found| found.resource_version));
    let (read, missed): (Vec<_>, Vec<_>) = read.partition(|seen| seen.version > 0);
    let there = made.chain(changed).chain(read.iter().copied());
    let known = Most::of(there.clone().map(|seen| (seen.name, seen.ended, (seen.version, seen.index))));
    let done = deletes.iter().filter_map(|call| Sighting::by(call, &call.request.name, |_| 0));
    let deleted = Most::of(done.filter_map(|gone| Some((gone.name, gone.ended, (known.before(gone.name, gone.begun)?.0, gone.index)))));
    let found = read.iter().map(|seen| ("read", *seen)).chain(based.map(|seen| ("updated", seen)));
    for (how, Sighting { name, version, begun, index, .. }) in found {
        if let Some((later, shows)) = known.before(name, begun).filter(|(later, _)| *later > version) {
            judge.wrong(format!("{name} was {how} at version {version}, after {later} was known"), [shows, index]);
        } else if let Some((_, shows)) = deleted.before(name, begun).filter(|(last, _)| *last >= version) {
            judge.wrong(format!("{name} was {how} at version {version}, after that was deleted"), [shows, index]);
        }
    }
    let last_there = Most::of(there.map(|seen| (seen.name, seen.ended, (seen.begun, seen.index))));
    let may_have = deletes.iter().filter(|call| !matches!(call.outcome, Outcome::Failed(_)));
    let last_deleted = Most::of(may_have.map(|call| (call.request.name.as_str(), call.begun, done_by(call))));
    for Sighting { name, begun, ended, index, .. } in missed {
        let Some((since, shows)) = last_there.before(name, begun) else { continue };
        if last_deleted.before(name, ended).is_none_or(|deleted| deleted < since) {
            judge.wrong(format!("{name} was not found, and nobody had deleted it"), [shows, index]);
        }
    }
}
