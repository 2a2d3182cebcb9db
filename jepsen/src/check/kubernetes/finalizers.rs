//! Finalizer checker: an object must exist until its last finalizer is removed, and a deletion is never undone.

use crate::check::{Checker, Verdict, as_json};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Creates an object with finalizers. Request: [`Named`]. Response: [`ObjectState`].
pub const CREATE: &str = "make";
/// Removes a finalizer with a conditional update. Request: [`RemoveFinalizer`]. The response is ignored.
pub const REMOVE_FINALIZER: &str = "unfinish";
/// Deletes an object with a UID precondition. Request: [`DeleteRequest`]. The response is ignored.
pub const DELETE: &str = "end";
/// A linearizable read of an object. Request: [`Named`]. Response: [`ObjectState`].
pub const GET: &str = "look";

/// `{"name": "a"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Named {
    /// The object.
    pub name: String,
}

/// `{"name": "a", "uid": "0-1", "finalizer": "x"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemoveFinalizer {
    /// The object.
    pub name: String,
    /// Its UID.
    pub uid: String,
    /// The finalizer to remove.
    pub finalizer: String,
}

/// `{"name": "a", "uid": "0-1"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeleteRequest {
    /// The object.
    pub name: String,
    /// Its UID.
    pub uid: String,
}

/// `{"uid": "0-1", "version": 7, "finalizers": ["x"], "deleted": "2030-01-01T00:00:00Z"}`; without a uid it is not there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ObjectState {
    /// The object's UID; empty if it does not exist.
    #[serde(default)]
    pub uid: String,
    /// Its resourceVersion.
    #[serde(default)]
    pub version: i64,
    /// Its finalizers.
    #[serde(default)]
    pub finalizers: BTreeSet<String>,
    /// Its deletionTimestamp, if it has one.
    #[serde(default)]
    pub deleted: Option<String>,
}

/// The operations of the history, by kind.
struct Calls {
    creates: Vec<Call<Named, ObjectState>>,
    gets: Vec<Call<Named, ObjectState>>,
    removals: Vec<Call<RemoveFinalizer, Value>>,
    ends: Vec<Call<DeleteRequest, Value>>,
}

/// The observations of each object, by UID.
type Incarnations<'a> = BTreeMap<&'a str, Vec<(&'a ObjectState, &'a Call<Named, ObjectState>)>>;

/// Checks the finalizer operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("finalizers", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("finalizers");
    let calls = Calls {
        creates: history.calls(CREATE)?,
        gets: history.calls(GET)?,
        removals: history.calls(REMOVE_FINALIZER)?,
        ends: history.calls(DELETE)?,
    };
    let mut incarnations: Incarnations<'_> = BTreeMap::new();
    for call in calls.creates.iter().chain(&calls.gets) {
        if let Some(state) = call.response().filter(|state| !state.uid.is_empty()) {
            incarnations.entry(&state.uid).or_default().push((state, call));
        }
    }
    for (uid, seen) in &mut incarnations {
        seen.sort_by_key(|(state, call)| (state.version, call.invoked));
        check_monotonic(&mut checker, uid, seen);
    }
    for call in &calls.gets {
        let Some(state) = call.response() else { continue };
        checker.checked(1);
        check_gone(&mut checker, &calls, call, state, &incarnations);
        check_deleted(&mut checker, &calls, call, state);
    }
    checker.stat("lives", incarnations.len());
    Ok(checker.verdict())
}

/// For one UID, finalizers are only removed and the deletionTimestamp never changes.
fn check_monotonic(checker: &mut Checker, uid: &str, seen: &[(&ObjectState, &Call<Named, ObjectState>)]) {
    for [(before, one), (after, other)] in seen.array_windows() {
        let indexes = [one.returned.unwrap_or(one.invoked), other.returned.unwrap_or(other.invoked)];
        let name = &other.request.name;
        if before.version == after.version && before != after {
            checker.anomaly(format!("{name} ({uid}) has two different states at version {}", after.version), indexes);
        }
        if before.deleted.is_some() && before.deleted != after.deleted {
            checker.anomaly(
                format!("{name} ({uid}) was deleted at {}, and later at {}", as_json(&before.deleted), as_json(&after.deleted)),
                indexes,
            );
        }
        if let Some(new) = after.finalizers.difference(&before.finalizers).next() {
            checker.anomaly(format!("{name} ({uid}) has the finalizer {new} again"), indexes);
        }
    }
}

/// An object that disappeared must have been deleted by a client, and each of its finalizers removed by one.
fn check_gone(checker: &mut Checker, calls: &Calls, call: &Call<Named, ObjectState>, state: &ObjectState, incarnations: &Incarnations<'_>) {
    let (Some(ended), Some(index)) = (call.ended, call.returned) else { return };
    for (uid, seen) in incarnations.iter().filter(|(uid, _)| **uid != state.uid) {
        let of_name = seen.iter().filter(|(_, seen)| seen.request.name == call.request.name);
        let known = of_name.filter(|(_, seen)| seen.ended.is_some_and(|ended| ended < call.started));
        // Its newest observed version.
        let Some((last, evidence)) = known.max_by_key(|(state, _)| state.version) else { continue };
        let was_removed = |finalizer: &String| {
            calls.removals.iter().any(|removal| {
                removal.request.uid == *uid
                    && removal.request.finalizer == *finalizer
                    && removal.started < ended
                    && !matches!(removal.outcome, Outcome::Failed(_))
            })
        };
        if let Some(left) = last.finalizers.iter().find(|finalizer| !was_removed(finalizer)) {
            let what = format!("{} ({uid}) is gone, but its finalizer {left} was never removed", call.request.name);
            checker.anomaly(what, [evidence.invoked, index]);
        }
        let ended_by = |end: &&Call<DeleteRequest, Value>| {
            end.request.uid == *uid && end.started < ended && !matches!(end.outcome, Outcome::Failed(_))
        };
        if !calls.ends.iter().any(|end| ended_by(&end)) {
            checker.anomaly(format!("{} ({uid}) is gone but was never deleted", call.request.name), [evidence.invoked, index]);
        }
    }
}

/// A deleted object must have a deletionTimestamp, and disappear with its last finalizer.
fn check_deleted(checker: &mut Checker, calls: &Calls, call: &Call<Named, ObjectState>, state: &ObjectState) {
    let Some(index) = call.returned.filter(|_| !state.uid.is_empty()) else { return };
    let before = |end: &&Call<DeleteRequest, Value>| {
        end.request.uid == state.uid && end.response().is_some() && end.ended.is_some_and(|ended| ended < call.started)
    };
    let Some(end) = calls.ends.iter().find(before) else { return };
    if state.deleted.is_none() {
        checker.anomaly(format!("{} ({}) was deleted but has no deletionTimestamp", call.request.name, state.uid), [end.invoked, index]);
    }
    if state.finalizers.is_empty() {
        checker.anomaly(
            format!("{} ({}) was deleted and has no finalizers, but still exists", call.request.name, state.uid),
            [end.invoked, index],
        );
    }
    let mut removal: HashMap<&str, usize> = HashMap::new();
    for taken in calls.removals.iter().filter(|taken| taken.request.uid == state.uid) {
        if taken.response().is_some() && taken.ended.is_some_and(|ended| ended < call.started) {
            removal.insert(&taken.request.finalizer, taken.invoked);
        }
    }
    for finalizer in &state.finalizers {
        if let Some(evidence) = removal.get(finalizer.as_str()) {
            checker.anomaly(
                format!("{} ({}) has the finalizer {finalizer}, which was removed", call.request.name, state.uid),
                [*evidence, index],
            );
        }
    }
}
