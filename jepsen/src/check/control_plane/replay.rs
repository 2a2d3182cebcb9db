//! Reads the observer's entries, proves that they have no gap, and replays them in revision order.

use super::{Kind, Object, Promise, State};
use crate::check::{Checker, availability};
use crate::history::{Call, History, Malformed, Outcome};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

/// Names the promises to check. Request: a list of [`Promise`]s.
pub const START: &str = "promises";
/// A client's write. Request: [`Request`]. The response is ignored.
pub const REQUEST: &str = "request";
/// A planted bug's write, which the checkers take for the control plane's own. Request: [`Request`].
pub const PLANTED: &str = "planted-bug";
/// A change that the observer saw, or an object that it listed at the start. Request: [`Change`].
pub const CHANGE: &str = "observed";
/// The observer has lost changes. Request: the reason.
pub const GAP: &str = "observer-gap";
/// The final state, after the control plane had time to finish its work. Request: [`End`].
pub const END: &str = "final-state";

/// How long after a clock skew its effects may still be observed, in nanoseconds.
const SKEW_MARGIN_NANOS: u64 = 10_000_000_000;

/// A write to the Kubernetes API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// `POST`, `PATCH` for a merge patch, or `DELETE`.
    pub method: String,
    /// The URL's path.
    pub path: String,
    /// The body. That of a deletion has the object's UID as a precondition.
    pub body: Value,
}

/// A watch event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// Whether the object was removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// The object after the change, or its last version with the revision of its removal.
    pub object: Object,
}

/// A list of all observed kinds at one revision, which the observer has passed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct End {
    /// The revision.
    pub revision: i64,
    /// The revision of each object, by UID.
    pub objects: BTreeMap<String, i64>,
}

/// One promise's rules, and what it remembers of the changes so far.
pub(super) trait Invariant {
    /// What must have been [counted](Findings::count) at least once for a history to say anything.
    fn required(&self) -> &'static [&'static str];

    /// Checks one change.
    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>);

    /// The work that is left in `state`. None may be left at the end.
    fn unfinished(&self, _state: &State) -> Vec<String> {
        Vec::new()
    }
}

/// One change in its context.
pub(super) struct Step<'a> {
    /// The version before; none for a new object.
    pub(super) before: Option<&'a Object>,
    /// The new version, or the last one.
    pub(super) object: &'a Object,
    pub(super) is_removed: bool,
    /// All objects after the change.
    pub(super) state: &'a State,
    /// Whether a client may have asked, at any time, to delete this object.
    pub(super) is_deleted_by_client: bool,
    /// Whether the servers' clocks differed at about this time.
    pub(super) has_clock_skew: bool,
}

impl Step<'_> {
    /// Whether this change is the first to show that the object was deleted.
    pub(super) fn begins_deletion(&self) -> bool {
        (self.is_removed || self.object.is_terminating()) && self.before.is_some_and(|before| !before.is_terminating())
    }

    /// Whether `holds` is true of the object, and was not before.
    pub(super) fn became(&self, holds: impl Fn(&Object) -> bool) -> bool {
        holds(self.object) && !self.before.is_some_and(holds)
    }
}

/// Where an invariant reports on the current change.
pub(super) struct Findings<'a> {
    checker: &'a mut Checker,
    counts: BTreeMap<&'static str, usize>,
    index: usize,
    revision: i64,
}

impl Findings<'_> {
    pub(super) fn anomaly(&mut self, what: impl std::fmt::Display) {
        self.checker.anomaly(format!("at revision {}, {what}", self.revision), [self.index]);
    }

    /// Counts an event that put the promise to the test.
    pub(super) fn count(&mut self, what: &'static str) {
        self.checker.checked(1);
        *self.counts.entry(what).or_default() += 1;
    }
}

struct Observed {
    index: usize,
    time: u64,
    is_removed: bool,
    object: Arc<Object>,
}

/// The parts of a history that the invariants need.
pub(super) struct Timeline {
    pub(super) promises: Vec<Promise>,
    /// In revision order, up to the end.
    changes: Vec<Observed>,
    end: Option<Call<End, IgnoredAny>>,
    reported_gap: Option<String>,
    deleted_by_clients: HashSet<String>,
    clock_skews: Vec<Range<u64>>,
}

impl Timeline {
    pub(super) fn read(history: &History) -> Result<Self, Malformed> {
        let end = history.calls::<End, IgnoredAny>(END)?.pop();
        let observed = |call: Call<Change, IgnoredAny>| Observed {
            index: call.invoked,
            time: call.started,
            is_removed: call.request.removed,
            object: Arc::new(call.request.object),
        };
        let mut changes: Vec<Observed> = history.calls(CHANGE)?.into_iter().map(observed).collect();
        changes.retain(|change| end.as_ref().is_none_or(|end| change.object.revision() <= end.request.revision));
        changes.sort_by_key(|change| change.object.revision());
        let requests = history.calls::<Request, IgnoredAny>(REQUEST)?;
        let deletions = requests.iter().filter(|call| call.request.method == "DELETE" && !matches!(call.outcome, Outcome::Failed(_)));
        let skews = availability::faults(history).into_iter().filter(|fault| fault.f == "clock-skew");
        Ok(Self {
            promises: history.calls::<Vec<Promise>, IgnoredAny>(START)?.into_iter().flat_map(|call| call.request).collect(),
            changes,
            end,
            reported_gap: history.calls::<String, IgnoredAny>(GAP)?.into_iter().next().map(|call| call.request),
            deleted_by_clients: deletions.filter_map(|call| Some(call.request.body["preconditions"]["uid"].as_str()?.to_owned())).collect(),
            clock_skews: skews.map(|fault| fault.begin..fault.end.unwrap_or(u64::MAX).saturating_add(SKEW_MARGIN_NANOS)).collect(),
        })
    }

    /// Why the changes cannot be all that happened, if so.
    pub(super) fn gap(&self) -> Option<String> {
        if self.reported_gap.is_some() {
            return self.reported_gap.clone();
        }
        let Some(end) = &self.end else { return Some("it has no final state".into()) };
        let mut state = State::default();
        let mut names: HashSet<(Kind, &str, &str)> = HashSet::new();
        for Observed { is_removed, object, .. } in &self.changes {
            let name = (object.kind, object.namespace(), object.name());
            match (state.apply(object, *is_removed), is_removed) {
                (None, true) => return Some(format!("{object} was removed, but never created")),
                (None, false) if !names.insert(name) => return Some(format!("{object} was created again, but never removed")),
                (Some(_), true) => drop(names.remove(&name)),
                (_, false) => {}
            }
        }
        (state.revisions() != end.request.objects).then(|| format!("it does not lead to the lists at revision {}", end.request.revision))
    }

    /// Shows every change to `invariant`. Returns whether everything that it requires has happened.
    pub(super) fn replay(&self, invariant: &mut dyn Invariant, checker: &mut Checker) -> bool {
        let mut state = State::default();
        let mut findings = Findings { checker, counts: BTreeMap::new(), index: 0, revision: 0 };
        for Observed { index, time, is_removed, object } in &self.changes {
            let before = state.apply(object, *is_removed);
            let step = Step {
                before: before.as_deref(),
                object,
                is_removed: *is_removed,
                state: &state,
                is_deleted_by_client: self.deleted_by_clients.contains(object.uid()),
                has_clock_skew: self.clock_skews.iter().any(|skew| skew.contains(time)),
            };
            (findings.index, findings.revision) = (*index, object.revision());
            invariant.observe(&step, &mut findings);
        }
        let Findings { checker, counts, .. } = findings;
        if let Some(end) = &self.end {
            invariant.unfinished(&state).iter().for_each(|work| checker.anomaly(format!("in the end, {work}"), [end.invoked]));
        }
        let missing: Vec<&str> = invariant.required().iter().copied().filter(|what| !counts.contains_key(what)).collect();
        if !missing.is_empty() {
            checker.inconclusive(format!("too little happened: no {}", missing.join(", no ")), []);
        }
        counts.into_iter().for_each(|(what, count)| checker.stat(what, count));
        missing.is_empty()
    }
}
