//! Backtracking search that places unacknowledged changes.
//!
//! A conflict between the replay and the history may be due to an indeterminate write or a lease expiry. Each candidate is tried at the
//! free revisions. If none fits and no earlier choice for the same keys has alternatives, the conflict is unexplained, and `proof.rs`
//! decides whether it is an anomaly.

use super::explain::Explanations;
use super::replay::{Cause, Conflict, Replay};
use super::store::puts;
use crate::history::Outcome;
use crate::kv::{Op, Request};
use std::collections::{BTreeSet, HashMap, HashSet};

/// The search stops after this many unexplained conflicts.
const MAX_CONFLICTS: usize = 20;
/// The search gives up after replaying this many revisions for each revision in the history.
const MAX_WORK_PER_REVISION: usize = 40;
/// The lower bound of that budget.
const MIN_WORK: usize = 2_000_000;

/// A choice point: a conflict, its candidate explanations, and the one being tried.
pub(super) struct Choice {
    pub(super) conflict: Conflict,
    explanations: Vec<(i64, Cause)>,
    next: usize,
    tried: Option<(i64, Cause, Option<Cause>)>,
    /// Revisions that would be candidates if another choice did not occupy them.
    taken: BTreeSet<i64>,
}

/// The search over a replay.
pub(super) struct Search<'a> {
    pub(super) replay: Replay<'a>,
    /// Indeterminate calls, by a key that they put.
    pub(super) by_key: HashMap<&'a str, Vec<usize>>,
    /// Indeterminate calls that delete.
    pub(super) deleting: Vec<usize>,
    /// Indeterminate revocations, by lease.
    pub(super) revoking: HashMap<i64, Vec<usize>>,
    /// Leases that may have been granted, and so may expire.
    pub(super) granted: HashSet<i64>,
    /// Calls whose writes were observed, which fixes their revision.
    pub(super) seen: HashSet<usize>,
    pub(super) used: HashSet<usize>,
    pub(super) choices: Vec<Choice>,
    furthest: Option<Conflict>,
    pub(super) unexplained: Vec<Conflict>,
    pub(super) gave_up: bool,
}

impl<'a> Search<'a> {
    pub(super) fn new(replay: Replay<'a>) -> Self {
        let mut search = Self {
            replay,
            by_key: HashMap::new(),
            deleting: Vec::new(),
            revoking: HashMap::new(),
            granted: HashSet::new(),
            seen: HashSet::new(),
            used: HashSet::new(),
            choices: Vec::new(),
            furthest: None,
            unexplained: Vec::new(),
            gave_up: false,
        };
        let seen_puts = search.replay.observations.puts();
        let mut writers: HashMap<(&str, &str), usize> = HashMap::new();
        for call in search.replay.calls {
            if let Request::Txn(txn) = &call.request {
                puts(txn).for_each(|put| *writers.entry(put).or_insert(0) += 1);
            }
        }
        for (position, call) in search.replay.calls.iter().enumerate() {
            if let (Request::Grant { id, .. }, Outcome::Ok(_) | Outcome::Unknown(_)) = (&call.request, &call.outcome) {
                search.granted.insert(*id);
            }
            let Outcome::Unknown(_) = call.outcome else { continue };
            match &call.request {
                Request::Txn(txn) => {
                    for (key, _) in puts(txn) {
                        search.by_key.entry(key).or_default().push(position);
                    }
                    if txn.then.iter().chain(&txn.otherwise).any(|op| matches!(op, Op::Delete { .. })) {
                        search.deleting.push(position);
                    }
                    // Observing a value that only this call writes fixes the call's revision.
                    if puts(txn).any(|put| seen_puts.contains_key(&put) && writers.get(&put) == Some(&1)) {
                        search.seen.insert(position);
                    }
                }
                Request::Revoke { id } => search.revoking.entry(*id).or_default().push(position),
                _ => {}
            }
        }
        search
    }

    /// The number of indeterminate calls that have been placed.
    pub(super) fn placed(&self) -> usize {
        self.used.len()
    }

    /// Indeterminate calls that could have written at an unobserved revision.
    pub(super) fn movable(&self) -> impl Iterator<Item = usize> {
        let seen = |(revision, cause): (&i64, &Cause)| match cause {
            Cause::Unknown(position) if !self.may_be_elsewhere(*revision) => Some(*position),
            _ => None,
        };
        let seen: BTreeSet<usize> = self.replay.steps.iter().filter_map(seen).collect();
        let all: BTreeSet<usize> =
            self.by_key.values().flatten().chain(&self.deleting).chain(self.revoking.values().flatten()).copied().collect();
        all.into_iter().filter(move |position| !seen.contains(position))
    }

    /// Whether a revision has no writer, or only one that the search could have placed elsewhere.
    pub(super) fn may_be_elsewhere(&self, revision: i64) -> bool {
        match self.replay.steps.get(&revision) {
            Some(Cause::Acknowledged(_) | Cause::Revoked(_)) => false,
            Some(Cause::Unknown(_) | Cause::Expired(_)) => self.replay.observed(revision).next().is_none(),
            None => true,
        }
    }

    /// Replays the whole history.
    pub(super) fn run(&mut self) {
        let revisions = self.replay.steps.len() + self.replay.observations.observed.len();
        let max_work = MIN_WORK.max(revisions * MAX_WORK_PER_REVISION);
        while let Err(conflict) = self.replay.forward() {
            if self.replay.work > max_work {
                self.gave_up = true;
                return;
            }
            let keys: HashSet<String> = conflict.keys.iter().cloned().collect();
            if !keys.is_empty() {
                if self.furthest.as_ref().is_none_or(|furthest| furthest.revision <= conflict.revision) {
                    self.furthest = Some(conflict.clone());
                }
                let Explanations { all, taken } = self.explanations(&conflict);
                self.choices.push(Choice { conflict: conflict.clone(), explanations: all, next: 0, tried: None, taken });
            }
            if self.advance(keys) {
                continue;
            }
            let conflict = self.furthest.take().unwrap_or(conflict);
            // Undo the last failed attempt to explain it.
            if let Some(position) = self.choices.iter().position(|choice| choice.conflict.claim == conflict.claim) {
                self.pop_to(position);
            }
            self.replay.waived.insert(conflict.claim.clone());
            self.unexplained.push(conflict);
            if self.unexplained.len() >= MAX_CONFLICTS {
                return;
            }
        }
    }

    /// Tries the next explanation of the latest conflict that involves `keys`, or of the latest conflict if `keys` is empty.
    fn advance(&mut self, mut keys: HashSet<String>) -> bool {
        if keys.is_empty() {
            keys.extend(self.choices.last().into_iter().flat_map(|choice| choice.conflict.keys.iter().cloned()));
        }
        // Find an open choice first, to avoid undoing work needlessly.
        let mut taken: BTreeSet<i64> = BTreeSet::new();
        let open = self.choices.iter().rposition(|choice| {
            let in_the_way =
                choice.tried.as_ref().is_some_and(|(revision, cause, _)| taken.contains(revision) || self.changes(cause, &keys));
            if !in_the_way && !choice.conflict.keys.iter().any(|key| keys.contains(key)) {
                return false;
            }
            keys.extend(choice.conflict.keys.iter().cloned());
            taken.extend(&choice.taken);
            choice.next < choice.explanations.len()
        });
        let keep = open.map_or_else(|| self.choices.len().saturating_sub(1), |open| open + 1);
        self.pop_to(keep);
        let Some(position) = open else { return false };
        let choice = &mut self.choices[position];
        let (revision, cause) = choice.explanations[choice.next].clone();
        choice.next += 1;
        let before = choice.tried.take();
        self.withdraw(before);
        let replaced = self.replay.steps.insert(revision, cause.clone());
        if let Cause::Unknown(position) = cause {
            self.used.insert(position);
        }
        self.choices[position].tried = Some((revision, cause, replaced));
        self.replay.back_to(revision);
        true
    }

    fn pop_to(&mut self, keep: usize) {
        while self.choices.len() > keep {
            let Some(choice) = self.choices.pop() else { return };
            self.withdraw(choice.tried);
            self.replay.back_to(choice.conflict.revision);
        }
    }

    fn withdraw(&mut self, tried: Option<(i64, Cause, Option<Cause>)>) {
        let Some((revision, cause, replaced)) = tried else { return };
        if let Cause::Unknown(position) = cause {
            self.used.remove(&position);
        }
        match replaced {
            Some(replaced) => self.replay.steps.insert(revision, replaced),
            None => self.replay.steps.remove(&revision),
        };
        self.replay.back_to(revision);
    }
}
