//! ResourceQuota checker. The object count never exceeds the hard limit or `status.used`, a create is rejected only when the quota is used
//! up, and once writes stop the usage is exact and all remaining capacity can be used.
//!
//! A change log read from the store gives the order of all changes, so indeterminate requests need no search. The clients' own results
//! validate that log and bound the part of it that each request can have seen.

use crate::check::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Creates an object with a unique name. Request: [`Claim`]. Response: [`AtRevision`].
pub const CLAIM: &str = "claim";
/// Sets the hard limit. Request: [`SetLimit`]. Response: [`AtRevision`].
pub const SET_LIMIT: &str = "places";
/// A linearizable list of the objects. The request is ignored. Response: [`Listed`].
pub const LIST: &str = "there";
/// A final read of the quota, repeated until its usage is exact or time is up. Objects are then created until one is rejected. Request:
/// [`Round`]. Response: [`Usage`].
pub const USAGE: &str = "usage";
/// Reads the change log of the quota and the objects. The request is ignored. Response: [`ChangeLog`].
pub const CHANGE_LOG: &str = "story";
/// The error for a create that exceeds the quota.
pub const EXCEEDED: &str = "exceeded quota";

/// `{"name": "a"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The object.
    pub name: String,
}

/// `{"places": 4}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLimit {
    /// The hard limit.
    pub places: i64,
}

/// `{"revision": 12}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtRevision {
    /// The resulting revision.
    pub revision: i64,
}

/// `{"revision": 12, "number": 3}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The revision of the list.
    pub revision: i64,
    /// How many objects it has.
    pub number: i64,
}

/// `{"round": 1}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// Reads of the same round wait for the same state.
    pub round: u64,
}

/// `{"wanted": 4, "places": 4, "used": 3, "there": 3}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The limit in `spec.hard`.
    pub wanted: i64,
    /// The limit in `status.hard`.
    pub places: i64,
    /// The count in `status.used`.
    pub used: i64,
    /// The actual number of objects.
    pub there: i64,
}

/// `{"there": 1, "changes": [{"made": [12, "a"]}, {"quota": [13, 4, 1]}]}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// The number of objects before the first change.
    pub there: i64,
    /// The changes.
    pub changes: Vec<Change>,
}

/// One change, starting with its revision.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// The quota's status changed to this limit and usage.
    Quota(i64, i64, i64),
    /// This object was created.
    Made(i64, String),
    /// This object was deleted.
    Gone(i64, String),
}

impl Change {
    fn revision(&self) -> i64 {
        match self {
            Self::Quota(revision, ..) | Self::Made(revision, _) | Self::Gone(revision, _) => *revision,
        }
    }
}

type ClaimCall = Call<Claim, AtRevision>;

/// Checks the ResourceQuota operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("resource-quota", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("resource-quota");
    let claims: Vec<ClaimCall> = history.calls(CLAIM)?;
    let places: Vec<Call<SetLimit, AtRevision>> = history.calls(SET_LIMIT)?;
    let lists: Vec<Call<Value, Listed>> = history.calls(LIST)?;
    let usages: Vec<Call<Round, Usage>> = history.calls(USAGE)?;
    let change_logs: Vec<Call<Value, ChangeLog>> = history.calls(CHANGE_LOG)?;
    check_final_usage(&mut checker, &claims, &usages);
    let refused = claims.iter().filter(|claim| is_refused(claim)).count();
    checker.stat("made", claims.iter().filter(|claim| claim.response().is_some()).count());
    checker.stat("refused", refused);
    let timeline = change_logs.iter().find_map(|change_log| Some((change_log.response()?, change_log.returned?)));
    let Some((change_log, evidence)) = timeline else {
        if !claims.is_empty() {
            checker.inconclusive("failed to read the change log", change_logs.iter().map(|change_log| change_log.invoked));
        }
        return Ok(checker.verdict());
    };
    let timeline = Timeline::new(change_log, evidence);
    let mut bounds = RevisionBounds::default();
    claims.iter().for_each(|call| bounds.note(call, |at| at.revision));
    places.iter().for_each(|call| bounds.note(call, |at| at.revision));
    lists.iter().for_each(|call| bounds.note(call, |list| list.revision));
    bounds.sort();
    check_change_log(&mut checker, &timeline, &claims, &lists);
    check_counted(&mut checker, &timeline);
    check_limit(&mut checker, &timeline, &bounds, &claims);
    check_refused(&mut checker, &timeline, &bounds, &claims);
    checker.stat("most-there", timeline.there.iter().map(|(_, there)| *there).max().unwrap_or(0));
    Ok(checker.verdict())
}

fn is_refused(claim: &ClaimCall) -> bool {
    matches!(&claim.outcome, Outcome::Failed(why) if why.contains(EXCEEDED))
}

/// The quota's status from a revision on.
struct QuotaStatus {
    from: i64,
    places: i64,
    used: i64,
}

/// The change log, indexed by revision.
struct Timeline<'a> {
    quota: Vec<QuotaStatus>,
    /// How many objects there were from a revision on.
    there: Vec<(i64, i64)>,
    /// The create revision of each object.
    made: BTreeMap<&'a str, i64>,
    /// The index of the entry with the change log.
    evidence: usize,
}

impl<'a> Timeline<'a> {
    fn new(change_log: &'a ChangeLog, evidence: usize) -> Self {
        let mut changes: Vec<&Change> = change_log.changes.iter().collect();
        changes.sort_by_key(|change| (change.revision(), *change));
        let mut timeline = Self { quota: Vec::new(), there: vec![(0, change_log.there)], made: BTreeMap::new(), evidence };
        let mut there = change_log.there;
        for change in changes {
            match change {
                Change::Quota(from, places, used) => {
                    timeline.quota.push(QuotaStatus { from: *from, places: *places, used: *used });
                    continue;
                }
                Change::Made(_, name) => {
                    there += 1;
                    timeline.made.insert(name, change.revision());
                }
                Change::Gone(..) => there -= 1,
            }
            timeline.there.push((change.revision(), there));
        }
        timeline
    }

    fn there_at(&self, revision: i64) -> i64 {
        let next = self.there.partition_point(|(from, _)| *from <= revision);
        next.checked_sub(1).map_or(0, |last| self.there[last].1)
    }

    /// Every status that the quota had between two revisions.
    fn status(&self, after: i64, until: i64) -> &[QuotaStatus] {
        let first = self.quota.partition_point(|status| status.from <= after).saturating_sub(1);
        let end = self.quota.partition_point(|status| status.from <= until).max(first);
        &self.quota[first..end]
    }
}

/// Bounds on the revision at a given time. A request sees nothing older than a revision observed before it started, and nothing newer than
/// one produced after it completed.
#[derive(Default)]
struct RevisionBounds {
    ends: Vec<(u64, i64)>,
    begins: Vec<(u64, i64)>,
}

impl RevisionBounds {
    fn note<Q, A>(&mut self, call: &Call<Q, A>, revision: impl Fn(&A) -> i64) {
        if let (Some(response), Some(ended)) = (call.response(), call.ended) {
            self.ends.push((ended, revision(response)));
            self.begins.push((call.started, revision(response)));
        }
    }

    fn sort(&mut self) {
        self.ends.sort_unstable();
        self.begins.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut self.ends {
            highest = highest.max(*revision);
            *revision = highest;
        }
        let mut lowest = i64::MAX;
        for (_, revision) in self.begins.iter_mut().rev() {
            lowest = lowest.min(*revision);
            *revision = lowest;
        }
    }

    fn before(&self, time: u64) -> i64 {
        let next = self.ends.partition_point(|(ended, _)| *ended < time);
        next.checked_sub(1).map_or(0, |last| self.ends[last].1)
    }

    fn after(&self, time: u64) -> i64 {
        let next = self.begins.partition_point(|(started, _)| *started <= time);
        self.begins.get(next).map_or(i64::MAX, |(_, revision)| *revision)
    }
}

/// The change log must contain every acknowledged create and no rejected one, and agree with every list.
fn check_change_log(checker: &mut Checker, timeline: &Timeline<'_>, claims: &[ClaimCall], lists: &[Call<Value, Listed>]) {
    for claim in claims {
        let (name, made) = (&claim.request.name, timeline.made.get(claim.request.name.as_str()));
        let index = claim.returned.unwrap_or(claim.invoked);
        match (&claim.outcome, made) {
            (Outcome::Ok(at), made) if made != Some(&at.revision) => {
                checker.anomaly(
                    format!("{name} was created at revision {}, which the change log does not show", at.revision),
                    [index, timeline.evidence],
                );
            }
            (Outcome::Failed(why), Some(at)) => {
                checker.anomaly(format!("{name} was rejected ({why}) but created at revision {at}"), [index, timeline.evidence]);
            }
            _ => {}
        }
    }
    for list in lists {
        let (Some(there), Some(index)) = (list.response(), list.returned) else { continue };
        checker.checked(1);
        let number = timeline.there_at(there.revision);
        if number != there.number {
            let what = format!("a list of revision {} has {} objects, and there were {number}", there.revision, there.number);
            checker.anomaly(what, [index, timeline.evidence]);
        }
    }
}

/// `status.used` must never be below the object count, because an uncounted object lets in one too many.
fn check_counted(checker: &mut Checker, timeline: &Timeline<'_>) {
    let Some(first) = timeline.quota.first() else { return };
    let made = timeline.made.values().filter(|made| **made > first.from);
    let revisions: BTreeSet<i64> = timeline.quota.iter().map(|status| status.from).chain(made.copied()).collect();
    let mut too_few = false;
    for revision in revisions {
        checker.checked(1);
        let (used, there) = (timeline.status(revision, revision).last().map_or(0, |status| status.used), timeline.there_at(revision));
        // Report only the start of each undercount: it lasts until the quota is recalculated.
        if used < there && !too_few {
            checker
                .anomaly(format!("the quota counted {used} objects at revision {revision}, but there were {there}"), [timeline.evidence]);
        }
        too_few = used < there;
    }
}

/// Each create must fit a limit that was in force at some time since its invocation. Lowering the limit does not delete objects.
fn check_limit(checker: &mut Checker, timeline: &Timeline<'_>, bounds: &RevisionBounds, claims: &[ClaimCall]) {
    let claims: HashMap<&str, &ClaimCall> = claims.iter().map(|claim| (claim.request.name.as_str(), claim)).collect();
    for (name, made) in &timeline.made {
        checker.checked(1);
        let claim = claims.get(name);
        let since = claim.map_or(0, |claim| bounds.before(claim.started));
        let (there, places) =
            (timeline.there_at(*made), timeline.status(since, *made).iter().map(|status| status.places).max().unwrap_or(0));
        if there > places {
            let what = format!("{name}, created at revision {made}, was one of {there} objects with a limit of {places}");
            checker.anomaly(what, claim.map(|claim| claim.invoked).into_iter().chain([timeline.evidence]));
        }
    }
}

/// A create may be rejected only if the quota was used up at some time during it. A deleted object may still be counted for a while.
fn check_refused(checker: &mut Checker, timeline: &Timeline<'_>, bounds: &RevisionBounds, claims: &[ClaimCall]) {
    for claim in claims.iter().filter(|claim| is_refused(claim)) {
        let (Some(ended), Some(index)) = (claim.ended, claim.returned) else { continue };
        checker.checked(1);
        let status = timeline.status(bounds.before(claim.started), bounds.after(ended));
        if !status.iter().any(|status| status.used >= status.places) {
            let free = status.last().map_or(0, |status| status.places - status.used);
            checker.anomaly(format!("{} was rejected with {free} of the quota free", claim.request.name), [claim.invoked, index]);
        }
    }
}

/// In the end the usage must be exact, and exactly the remaining capacity must be usable.
fn check_final_usage(checker: &mut Checker, claims: &[ClaimCall], usages: &[Call<Round, Usage>]) {
    let mut rounds: BTreeMap<u64, Vec<&Call<Round, Usage>>> = BTreeMap::new();
    for usage in usages {
        rounds.entry(usage.request.round).or_default().push(usage);
    }
    let begins: Vec<usize> = rounds.values().filter_map(|reads| reads.first().map(|read| read.invoked)).collect();
    let mut longest = 0.0f64;
    for (position, reads) in rounds.values().enumerate() {
        checker.checked(1);
        let last = reads.iter().rev().find_map(|read| Some((read.response()?, read.ended?, read.returned?)));
        let Some((usage, ended, index)) = last else {
            checker.inconclusive("failed to read the final quota status", reads.iter().map(|read| read.invoked));
            continue;
        };
        let Usage { wanted, places, used, there } = *usage;
        if (wanted, used) != (places, there) {
            let what = format!("the final quota status is {used} used of {places}, but should be {there} of {wanted}");
            checker.anomaly(what, [index]);
            continue;
        }
        longest = longest.max(ended.saturating_sub(reads[0].started) as f64 / 1e9);
        let until = begins.get(position + 1).copied().unwrap_or(usize::MAX);
        let tried: Vec<&ClaimCall> = claims.iter().filter(|claim| (index..until).contains(&claim.invoked)).collect();
        let made = i64::try_from(tried.iter().filter(|claim| claim.response().is_some()).count()).unwrap_or(i64::MAX);
        let free = (places - used).max(0);
        let full = tried.iter().any(|claim| is_refused(claim));
        let unknown = tried.iter().any(|claim| matches!(claim.outcome, Outcome::Unknown(_)));
        let indexes = tried.iter().map(|claim| claim.invoked).chain([index]);
        if made > free || full && !unknown && made < free {
            checker.anomaly(format!("{free} of the quota was free at the end, but {made} creates succeeded"), indexes);
        } else if !full || unknown {
            checker
                .inconclusive(format!("{free} of the quota was free at the end, and it is unknown whether all of it was usable"), indexes);
        }
    }
    checker.stat("seconds-to-count", (longest * 1000.0).round() / 1000.0);
}
