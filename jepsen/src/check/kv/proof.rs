//! Proves that a conflict has no explanation.
//!
//! The search tries only likely explanations, so its failure proves nothing. This module is exhaustive: it carries every possible state of
//! some keys from revision to revision and leaves the other keys unconstrained. The state of a correct store is always in that set, so an
//! empty set proves an anomaly.

use super::compare::Need;
use super::replay::{Cause, Conflict};
use super::search::Search;
use super::store::{KeyState, branch, covers, holds, is_past_the_limit, touches};
use crate::history::Outcome;
use crate::kv::{Compare, Op, OpResult, Range, RangeResult, Request, Response, Result, Txn};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The most state transitions before a proof is abandoned.
const MAX_WORK: usize = 300_000;
/// Replaces every revision that the history does not mention, so that states which differ only in those are merged.
const UNNAMED: i64 = -1;

impl Search<'_> {
    /// The unexplained conflicts, each with whether it is proven.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = (&Conflict, bool)> {
        // Lazy, because most histories have no conflict.
        let (named, unknown) = (LazyCell::new(|| self.named()), LazyCell::new(|| self.unknown()));
        self.unexplained.iter().map(move |conflict| (conflict, self.is_certain(conflict, &named, &unknown)))
    }

    /// Whether no placement of unacknowledged changes gets the history past a conflict.
    fn is_certain(&self, conflict: &Conflict, named: &HashSet<i64>, unknown: &[EquivalentCalls]) -> bool {
        let ours = &self.replay.keys;
        if conflict.need == Need::Nothing && conflict.keys.iter().any(|key| !ours.contains(key.as_str())) {
            // The key has no writer, or the response has the wrong shape.
            return true;
        }
        let mut last_seen = HashMap::new();
        for (revision, observed) in self.replay.observations.observed.range(..conflict.revision) {
            last_seen.extend(observed.keys().map(|key| (key.as_str(), *revision)));
        }
        let last_observed = |key| (last_seen.get(key).copied().unwrap_or(0), key);
        // Cheapest first: fewer keys and less of their history mean fewer states.
        let attempts: [BTreeSet<(i64, &str)>; 3] = [
            conflict.keys.iter().map(String::as_str).map(last_observed).collect(),
            ours.iter().copied().map(last_observed).collect(),
            ours.iter().map(|key| (0, *key)).collect(),
        ];
        let proof = || Proof { search: self, named, unknown, keys: BTreeSet::new() };
        attempts.iter().any(|joining| proof().refutes(joining, conflict.revision))
    }

    fn compares(&self) -> impl Iterator<Item = &Compare> {
        self.replay.calls.iter().flat_map(|call| if let Request::Txn(txn) = &call.request { txn.compares.as_slice() } else { &[] })
    }

    /// The revisions that appear in an observed key or in a comparison.
    fn named(&self) -> HashSet<i64> {
        let seen = self.replay.observations.observed.values().flat_map(BTreeMap::values).filter_map(|observed| observed.value.as_ref());
        let compared = self.compares().filter_map(Compare::revision);
        seen.flat_map(|kv| [kv.create_revision, kv.mod_revision]).chain(compared).collect()
    }

    /// The indeterminate calls, grouped.
    fn unknown(&self) -> Vec<EquivalentCalls> {
        let mut values: HashSet<&str> = self.replay.observations.puts().into_keys().map(|(_, value)| value).collect();
        values.extend(self.compares().filter_map(|compare| if let Compare::Value(_, value) = compare { Some(&**value) } else { None }));
        let mut all: Vec<EquivalentCalls> = Vec::new();
        for (position, call) in self.replay.calls.iter().enumerate().filter(|(_, call)| matches!(call.outcome, Outcome::Unknown(_))) {
            let mut request = call.request.clone();
            if let Request::Txn(txn) = &mut request {
                for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
                    if let Op::Put { value, .. } = op
                        && !values.contains(value.as_str())
                    {
                        "\0unseen".clone_into(value);
                    }
                }
            }
            let lower_bound = self.replay.observations.seen_before(call.started).0;
            match all.iter_mut().find(|calls| calls.request == request) {
                Some(calls) => calls.lower_bounds.push(lower_bound),
                None => all.push(EquivalentCalls { request, position, lower_bounds: vec![lower_bound] }),
            }
        }
        all.iter_mut().for_each(|calls| calls.lower_bounds.sort_unstable());
        all
    }
}

/// Indeterminate calls that differ only in unobserved values. It is enough to count how many of them took effect.
struct EquivalentCalls {
    request: Request,
    /// The position of one of the calls.
    position: usize,
    /// The revision that each call must come after, ascending.
    lower_bounds: Vec<i64>,
}

/// One possible state of the tracked keys.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State<'a> {
    held: BTreeMap<&'a str, KeyState<'a>>,
    /// How many calls of each group have taken effect, by the group's position.
    used: BTreeMap<usize, usize>,
}

impl State<'_> {
    fn ended(mut self, lease: i64) -> Self {
        self.held.retain(|_, held| held.lease != lease);
        self
    }
}

struct Proof<'a> {
    search: &'a Search<'a>,
    named: &'a HashSet<i64>,
    unknown: &'a [EquivalentCalls],
    /// The keys tracked so far.
    keys: BTreeSet<&'a str>,
}

impl<'a> Proof<'a> {
    /// Whether no state survives through `until`. Each key is tracked from the revision given with it: one where it was observed, or 0.
    fn refutes(mut self, joining: &BTreeSet<(i64, &'a str)>, until: i64) -> bool {
        let replay = &self.search.replay;
        let mut joining = joining.iter().copied().peekable();
        let mut states = HashSet::from([State::default()]);
        let mut work = 0;
        for revision in joining.peek().map_or(until, |(first, _)| *first)..=until {
            let mut next = self.step(&states, revision);
            while let Some((_, key)) = joining.next_if(|(from, _)| *from == revision) {
                self.keys.insert(key);
                let seen = replay.observations.observed.get(&revision).and_then(|observed| observed.get(key)?.value.as_ref());
                next.iter_mut().for_each(|state| state.held.extend(seen.map(|kv| (key, kv.into()))));
            }
            work += next.len();
            next.retain(|state| replay.reads(revision).iter().all(|position| self.answered(state.clone(), *position, revision).is_some()));
            if next.is_empty() || work > MAX_WORK {
                return next.is_empty();
            }
            states = next.into_iter().collect();
        }
        false
    }

    /// The successors of `states` at a revision that agree with its observations.
    fn step(&self, states: &HashSet<State<'a>>, revision: i64) -> Vec<State<'a>> {
        let replay = &self.search.replay;
        let observed: Vec<_> = replay.observed(revision).filter(|(key, _)| self.keys.contains(key.as_str())).collect();
        let acknowledged = if let Some(Cause::Acknowledged(position)) = replay.steps.get(&revision) { Some(*position) } else { None };
        let unknown: Vec<&EquivalentCalls> =
            self.unknown.iter().filter(|calls| acknowledged.is_none() && self.may_write(calls, revision)).collect();
        let mut next = Vec::new();
        for before in states {
            let after = match acknowledged {
                Some(position) => Vec::from_iter(self.answered(before.clone(), position, revision)),
                None => self.unacknowledged(before, &unknown, revision),
            };
            next.extend(after.into_iter().filter(|after| {
                observed.iter().all(|(key, observed)| {
                    let (was, is) = (before.held.get(key.as_str()), after.held.get(key.as_str()));
                    was != is && is.copied() == observed.value.as_ref().map(KeyState::from)
                })
            }));
        }
        next
    }

    fn may_write(&self, calls: &EquivalentCalls, revision: i64) -> bool {
        let matters = match &calls.request {
            Request::Txn(txn) => self.keys.iter().any(|key| touches(txn, key)),
            request => matches!(request, Request::Revoke { .. }),
        };
        let seen_elsewhere = self.search.seen.contains(&calls.position) && self.search.replay.observed(revision).next().is_none();
        matters && !seen_elsewhere && self.search.explains(calls.position, revision)
    }

    /// The successors at a revision that no response claims: no change to these keys, a lease expiry, or an indeterminate call.
    fn unacknowledged(&self, state: &State<'a>, unknown: &[&'a EquivalentCalls], revision: i64) -> Vec<State<'a>> {
        let replay = &self.search.replay;
        let mut after = vec![state.clone()];
        if revision < 2 {
            return after;
        }
        let mut leases: BTreeSet<i64> = state.held.values().map(|held| held.lease).filter(|id| self.search.granted.contains(id)).collect();
        leases.extend(replay.reads(revision).iter().map(|position| &replay.calls[*position]).filter_map(|call| match call.request {
            Request::Revoke { id } if replay.observations.seen_before(call.started).0 < revision => Some(id),
            _ => None,
        }));
        after.extend(leases.into_iter().map(|lease| state.clone().ended(lease)));
        for calls in unknown {
            let used = state.used.get(&calls.position).copied().unwrap_or(0);
            if calls.lower_bounds.get(used).is_none_or(|lower_bound| *lower_bound >= revision) {
                continue;
            }
            let changed: Vec<State<'a>> = match &calls.request {
                Request::Txn(txn) => [true, false].into_iter().filter_map(|way| self.run(state.clone(), txn, way, &[], revision)).collect(),
                Request::Revoke { id } => vec![state.clone().ended(*id)],
                _ => Vec::new(),
            };
            for mut changed in changed.into_iter().filter(|changed| changed != state) {
                changed.used.insert(calls.position, used + 1);
                after.push(changed);
            }
        }
        after
    }

    /// The state after a call, if its response is possible in `state`.
    fn answered(&self, state: State<'a>, position: usize, revision: i64) -> Option<State<'a>> {
        let call = &self.search.replay.calls[position];
        match (&call.request, call.response().map(|Response { result, .. }| result)) {
            (Request::Txn(txn), Some(Result::Txn { succeeded, results })) => self.run(state, txn, *succeeded, results, revision),
            (Request::Range(range), Some(Result::Range(got))) => self.allows_read(&state, range, got).then_some(state),
            (Request::Revoke { id }, Some(Result::Done)) => state.held.values().all(|held| held.lease != *id).then_some(state),
            _ => Some(state),
        }
    }

    /// The state after a transaction, if it can have taken that branch and produced the known results.
    fn run(&self, mut state: State<'a>, txn: &'a Txn, succeeded: bool, results: &[OpResult], revision: i64) -> Option<State<'a>> {
        let can_be = |compare: &Compare, outcome| {
            !self.keys.contains(compare.key()) || holds(compare, state.held.get(compare.key()).copied()) == outcome
        };
        let mut compares = txn.compares.iter();
        if !(if succeeded { compares.all(|compare| can_be(compare, true)) } else { compares.any(|compare| can_be(compare, false)) }) {
            return None;
        }
        let mod_revision = if self.named.contains(&revision) { revision } else { UNNAMED };
        for (position, op) in branch(txn, succeeded).iter().enumerate() {
            match (op, results.get(position)) {
                (Op::Put { key, value, lease }, _) if self.keys.contains(key.as_str()) => {
                    let before = state.held.get(key.as_str());
                    let (create_revision, version) = before.map_or((mod_revision, 1), |held| (held.create_revision, held.version + 1));
                    state.held.insert(key, KeyState { value, create_revision, mod_revision, version, lease: *lease });
                }
                (Op::Delete { key, end }, result) => {
                    if matches!(result, Some(OpResult::Deleted(count)) if !self.counts(&state, key, end.as_deref(), *count)) {
                        return None;
                    }
                    state.held.retain(|other, _| !covers(key, end.as_deref(), other));
                }
                (Op::Range(range), Some(OpResult::Range(got))) if range.revision == 0 && !self.allows_read(&state, range, got) => {
                    return None;
                }
                _ => {}
            }
        }
        Some(state)
    }

    /// Whether a range can contain `count` keys.
    fn counts(&self, state: &State<'_>, key: &str, end: Option<&str>, count: i64) -> bool {
        let least = state.held.keys().filter(|other| covers(key, end, other)).count();
        let others = self.search.replay.keys.iter().filter(|other| covers(key, end, other) && !self.keys.contains(*other)).count();
        usize::try_from(count).is_ok_and(|count| (least..=least + others).contains(&count))
    }

    /// Whether a read can have returned `got`.
    fn allows_read(&self, state: &State<'_>, range: &Range, got: &RangeResult) -> bool {
        let end = range.end.as_deref();
        let mut returned = self.keys.iter().filter(|key| covers(&range.key, end, key) && !is_past_the_limit(range, got, key));
        let found = |key: &str| got.kvs.get(got.kvs.binary_search_by(|kv| kv.key.as_str().cmp(key)).ok()?);
        let has_other_keys = got.kvs.iter().any(|kv| !self.search.replay.keys.contains(kv.key.as_str()));
        returned.all(|key| state.held.get(key).copied() == found(key).map(KeyState::from))
            && (has_other_keys || self.counts(state, &range.key, end, got.count))
    }
}
