//! Replays a history on the model store, revision by revision.
//!
//! Acknowledged writes report their revisions, so their order is known. `search.rs` places indeterminate writes and lease expiries where an
//! observation needs them.

use super::Options;
use super::compare::{Comparer, Difference, Need, need_of};
use super::observations::{Calls, KvCall, Observation, Observations};
use super::store::{Store, branch, changed};
use crate::check::as_json;
use crate::kv::{OpResult, Range, Request, Response, Result, Txn};
use std::collections::{BTreeMap, HashSet};

/// What changed the store at a revision.
#[derive(Debug, Clone)]
pub(super) enum Cause {
    /// An acknowledged transaction.
    Acknowledged(usize),
    /// An acknowledged lease revocation. It owns the revision only if the lease had keys.
    Revoked(usize),
    /// An indeterminate call.
    Unknown(usize),
    /// A lease expiry.
    Expired(i64),
}

/// A fact from the history that the replay must agree with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Claim {
    /// The response of the transaction that wrote at this revision.
    Step(i64),
    /// Some client requested the change that was observed at this revision.
    Requested(i64),
    /// An observation of a key at a revision.
    Observation(i64, String),
    /// The response of a call that changed nothing.
    Response(usize),
}

/// A disagreement between the replay and the history.
#[derive(Debug, Clone)]
pub(super) struct Conflict {
    pub(super) revision: i64,
    pub(super) claim: Claim,
    /// The keys that differ.
    pub(super) keys: Vec<String>,
    pub(super) need: Need,
    pub(super) what: String,
    pub(super) indexes: Vec<usize>,
}

/// A replay in progress.
pub(super) struct Replay<'a> {
    pub(super) calls: &'a [KvCall],
    pub(super) observations: &'a Observations,
    pub(super) keys: HashSet<&'a str>,
    pub(super) options: Options,
    pub(super) store: Store,
    pub(super) steps: Steps,
    /// Calls that changed nothing, by the revision that they read.
    reads: Reads,
    /// Claims already reported, which are not checked again.
    pub(super) waived: HashSet<Claim>,
    pub(super) cursor: i64,
    /// The number of revisions replayed, including repeats.
    pub(super) work: usize,
}

/// Two acknowledged writes at one revision.
pub(super) struct Collision {
    pub(super) revision: i64,
    pub(super) calls: (usize, usize),
}

type Steps = BTreeMap<i64, Cause>;
type Reads = BTreeMap<i64, Vec<usize>>;

/// Indexes writes by their revision, and other calls by the revision that they read.
fn sort(calls: &[KvCall]) -> (Steps, Reads, Vec<Collision>) {
    let (mut steps, mut reads, mut collisions) = (Steps::new(), Reads::new(), Vec::new());
    for (position, call) in calls.iter().enumerate() {
        let Some(Response { revision, result }) = call.response() else { continue };
        match (&call.request, result) {
            (_, Result::Refused(_)) => {}
            (Request::Range(range), _) => {
                reads.entry(if range.revision > 0 { range.revision } else { *revision }).or_default().push(position);
            }
            (Request::Txn(_), Result::Txn { results, .. }) if changed(results) => {
                if let Some(Cause::Acknowledged(before)) = steps.insert(*revision, Cause::Acknowledged(position)) {
                    collisions.push(Collision { revision: *revision, calls: (before, position) });
                }
            }
            (Request::Txn(_) | Request::Revoke { .. }, _) => reads.entry(*revision).or_default().push(position),
            _ => {}
        }
    }
    (steps, reads, collisions)
}

impl<'a> Replay<'a> {
    pub(super) fn new(calls: &'a Calls, observations: &'a Observations, options: Options) -> (Self, Vec<Collision>) {
        let (mut steps, reads, collisions) = sort(&calls.kv);
        for (position, call) in calls.kv.iter().enumerate() {
            if let (Request::Revoke { .. }, Some(Response { revision, result: Result::Done })) = (&call.request, call.response()) {
                steps.entry(*revision).or_insert(Cause::Revoked(position));
            }
        }
        let keys = calls.keys();
        let (store, waived) = (Store::default(), HashSet::new());
        (Self { calls: &calls.kv, observations, keys, options, store, steps, reads, waived, cursor: 0, work: 0 }, collisions)
    }

    fn next(&self) -> Option<i64> {
        let from = self.cursor + 1..;
        let step = self.steps.range(from.clone()).next().map(|(revision, _)| *revision);
        let observed = self.observations.observed.range(from.clone()).next().map(|(revision, _)| *revision);
        let read = self.reads.range(from).next().map(|(revision, _)| *revision);
        step.into_iter().chain(observed).chain(read).min()
    }

    /// Replays to the end, or to the next conflict.
    pub(super) fn forward(&mut self) -> std::result::Result<(), Conflict> {
        while let Some(revision) = self.next() {
            self.cursor = revision;
            self.work += 1;
            self.step(revision)?;
            self.check_observations(revision)?;
            for position in self.reads(revision).to_vec() {
                if let Some(conflict) = self.read(position, revision).filter(|conflict| !self.waived.contains(&conflict.claim)) {
                    return Err(conflict);
                }
            }
        }
        Ok(())
    }

    /// Rewinds to just before a revision.
    pub(super) fn back_to(&mut self, revision: i64) {
        self.store.roll_back(revision);
        self.cursor = self.cursor.min(revision - 1);
    }

    /// The calls that read at a revision and changed nothing.
    pub(super) fn reads(&self, revision: i64) -> &[usize] {
        self.reads.get(&revision).map_or(&[], Vec::as_slice)
    }

    /// The observations of the history's own keys at a revision.
    pub(super) fn observed(&self, revision: i64) -> impl Iterator<Item = (&'a String, &'a Observation)> {
        let observed = self.observations.observed.get(&revision);
        observed.into_iter().flatten().filter(|(key, _)| self.keys.contains(key.as_str()))
    }

    fn step(&mut self, revision: i64) -> std::result::Result<(), Conflict> {
        let before = self.store.len();
        let cause = self.steps.get(&revision).cloned();
        match &cause {
            Some(Cause::Acknowledged(position)) => return self.acknowledged(*position, revision),
            Some(Cause::Expired(lease)) => self.store.end(*lease, revision),
            Some(Cause::Unknown(position) | Cause::Revoked(position)) => match &self.calls[*position].request {
                Request::Txn(txn) => {
                    let succeeded = self.store.compare(txn);
                    self.store.run(branch(txn, succeeded), revision);
                }
                Request::Revoke { id } if self.fits(*position, *id, revision) => self.store.end(*id, revision),
                _ => {}
            },
            None => {}
        }
        let changed = self.store.len() > before;
        if !changed && matches!(cause, Some(Cause::Unknown(_) | Cause::Expired(_))) {
            // The change placed here had no effect. Only another outcome of its comparisons could make it an explanation.
            let keys = match cause {
                Some(Cause::Unknown(position)) if self.observed(revision).next().is_some() => self.compared(position),
                _ => Vec::new(),
            };
            let what = format!("nothing would have changed at revision {revision}");
            let indexes = self.observed(revision).map(|(_, observed)| observed.index).collect();
            return Err(Conflict { revision, claim: Claim::Step(revision), keys, need: Need::Any, what, indexes });
        }
        if !changed && self.observed(revision).next().is_some() {
            return self.unexplained_change(revision);
        }
        Ok(())
    }

    /// Whether the observations at a revision match the revocation of `lease` by a call.
    fn fits(&self, position: usize, lease: i64, revision: i64) -> bool {
        let requested = self.observations.seen_before(self.calls[position].started).0 < revision;
        requested
            && self
                .observed(revision)
                .all(|(key, observed)| observed.value.is_none() && self.store.get(key).is_some_and(|kv| kv.lease == lease))
    }

    /// Handles an observation at a revision that has no known writer.
    fn unexplained_change(&mut self, revision: i64) -> std::result::Result<(), Conflict> {
        if self.waived.contains(&Claim::Requested(revision)) {
            let observed: Vec<_> = self.observed(revision).collect();
            observed.into_iter().for_each(|(key, observed)| self.store.set(revision, key, observed.value.clone()));
            return Ok(());
        }
        let seen: Vec<String> = self.observed(revision).map(|(key, observed)| describe(key, observed)).collect();
        Err(Conflict {
            revision,
            claim: Claim::Requested(revision),
            keys: self.observed(revision).map(|(key, _)| key.clone()).collect(),
            need: Need::Any,
            what: format!("no write explains the change observed at revision {revision}: {}", seen.join(", ")),
            indexes: self.observed(revision).map(|(_, observed)| observed.index).collect(),
        })
    }

    fn acknowledged(&mut self, position: usize, revision: i64) -> std::result::Result<(), Conflict> {
        let call = &self.calls[position];
        let (Request::Txn(txn), Some(Response { result: Result::Txn { succeeded, results }, .. })) = (&call.request, call.response())
        else {
            return Ok(());
        };
        let before = self.store.len();
        let difference = self.differs(txn, *succeeded, results, revision);
        if difference.is_none() {
            return Ok(());
        }
        self.store.truncate(before);
        let claim = Claim::Step(revision);
        if self.waived.contains(&claim) {
            self.store.run(branch(txn, *succeeded), revision);
            return Ok(());
        }
        let (need, keys) = (difference.need(), Vec::from_iter(difference.keys));
        let what = format!("the transaction at revision {revision} returned a result that does not fit {}", self.held(&keys));
        let indexes = std::iter::once(call.invoked).chain(call.returned).collect();
        Err(Conflict { revision, claim, keys, need, what, indexes })
    }

    fn comparer(&self) -> Comparer<'_> {
        Comparer { store: &self.store, keys: &self.keys, exclusive: self.options.exclusive }
    }

    /// Runs the branch that the response reported, and returns the differences.
    fn differs(&mut self, txn: &Txn, succeeded: bool, results: &[OpResult], revision: i64) -> Difference {
        let difference = self.comparer().compares(txn, succeeded);
        if !difference.is_none() {
            return difference;
        }
        let expected = self.store.run(branch(txn, succeeded), revision);
        self.comparer().results(txn, succeeded, &expected, results)
    }

    /// Describes the first few keys and their values.
    fn held(&self, keys: &[String]) -> String {
        let held = keys.iter().take(3).map(|key| match self.store.get(key) {
            Some(kv) => {
                format!("{key}={:?} (created at {}, modified at {}, version {})", kv.value, kv.create_revision, kv.mod_revision, kv.version)
            }
            None => format!("{key} (absent)"),
        });
        held.collect::<Vec<_>>().join(" and ")
    }

    /// The keys that a call compares.
    fn compared(&self, position: usize) -> Vec<String> {
        match &self.calls[position].request {
            Request::Txn(txn) => txn.compares.iter().map(|compare| compare.key().to_owned()).collect(),
            _ => Vec::new(),
        }
    }

    /// The observations at a revision must match the model.
    fn check_observations(&mut self, revision: i64) -> std::result::Result<(), Conflict> {
        let observed: Vec<_> = self.observed(revision).collect();
        for (key, observed) in observed {
            let is = self.store.key_history(key).last().filter(|(changed, _)| *changed == revision).map(|(_, value)| value.as_deref());
            if is == Some(observed.value.as_ref()) {
                continue;
            }
            let claim = Claim::Observation(revision, key.clone());
            if self.waived.contains(&claim) {
                self.store.set(revision, key, observed.value.clone());
                continue;
            }
            let instead = match is {
                None => "it was not changed then".into(),
                Some(None) => "it was deleted then".into(),
                Some(Some(_)) => format!("it should be {}", self.held(std::slice::from_ref(key))),
            };
            let what = format!("revision {revision} showed {}, but {instead}", describe(key, observed));
            let need = need_of(observed, is);
            return Err(Conflict { revision, claim, keys: vec![key.clone()], need, what, indexes: vec![observed.index] });
        }
        Ok(())
    }

    /// Checks a call that changed nothing.
    fn read(&mut self, position: usize, revision: i64) -> Option<Conflict> {
        let call = &self.calls[position];
        let before = self.store.len();
        let difference = match (&call.request, &call.response()?.result) {
            (Request::Range(range), Result::Range(got)) => {
                let expected = self.store.range(&Range { revision: 0, ..range.clone() });
                self.comparer().range(range, &expected, got)
            }
            (Request::Txn(txn), Result::Txn { succeeded, results }) => self.differs(txn, *succeeded, results, revision),
            (Request::Revoke { id }, Result::Done) => {
                let mut difference = Difference::default();
                self.store.leased(*id).into_iter().for_each(|key| difference.add(key, Need::Any));
                difference
            }
            (request, result) => {
                let mut difference = Difference::default();
                difference.add(format!("{}, which is not a response to {}", as_json(result), as_json(request)), Need::Nothing);
                difference
            }
        };
        self.store.truncate(before);
        if difference.is_none() {
            return None;
        }
        let (need, keys) = (difference.need(), Vec::from_iter(difference.keys));
        let what = format!("the response at revision {revision} does not fit the store's state: {}", self.held(&keys));
        let indexes = std::iter::once(call.invoked).chain(call.returned).collect();
        Some(Conflict { revision, claim: Claim::Response(position), keys, need, what, indexes })
    }
}

fn describe(key: &str, observed: &Observation) -> String {
    match &observed.value {
        Some(kv) => {
            format!("{key}={:?} (created at {}, modified at {}, version {})", kv.value, kv.create_revision, kv.mod_revision, kv.version)
        }
        None => format!("{key} deleted"),
    }
}
