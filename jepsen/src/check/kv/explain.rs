//! Generates candidate explanations for a conflict: which unacknowledged writes took effect, and at which revisions.

use super::compare::Need;
use super::replay::{Cause, Claim, Conflict};
use super::search::Search;
use super::store::{branch, covers, puts, touches};
use crate::kv::{Compare, Op, Request, Txn};
use std::collections::{BTreeSet, HashSet};

/// The most indeterminate writes combined to explain one response.
const MAX_COMBINED_WRITES: usize = 4;
/// The most explanations tried for one conflict.
const MAX_EXPLANATIONS: usize = 256;
/// The most free revisions tried between two changes of a key. More than there are writes to place would make no difference.
const MAX_GAPS: usize = 6;
/// The most revisions scanned for a free one.
const MAX_PROBES: i64 = 2_000;

/// The candidate explanations of a conflict.
#[derive(Default)]
pub(super) struct Explanations {
    pub(super) all: Vec<(i64, Cause)>,
    pub(super) taken: BTreeSet<i64>,
}

/// Revisions at which a write could be placed.
#[derive(Default)]
struct Gaps {
    free: BTreeSet<i64>,
    taken: BTreeSet<i64>,
}

impl Search<'_> {
    /// The candidate explanations of a conflict, most likely first.
    pub(super) fn explanations(&self, conflict: &Conflict) -> Explanations {
        let requested = matches!(conflict.claim, Claim::Requested(_));
        let combined = self.choices.iter().rev().take_while(|choice| choice.conflict.claim == conflict.claim).count();
        if combined >= MAX_COMBINED_WRITES {
            return Explanations::default();
        }
        let causes = self.causes(conflict);
        let gaps = if requested {
            Gaps { free: [conflict.revision].into(), ..Gaps::default() }
        } else {
            self.gaps(conflict, self.most_gaps(&causes))
        };
        let mut explanations = Explanations { all: Vec::new(), taken: gaps.taken };
        for gap in gaps.free.into_iter().rev() {
            let mut kinds = HashSet::new();
            for cause in &causes {
                if let Cause::Unknown(position) = cause {
                    let call = &self.replay.calls[*position];
                    // Unobserved puts of the same key are interchangeable.
                    let again = plain_put(&call.request).is_some_and(|kind| !requested && kinds.contains(&kind));
                    if again || self.replay.observations.seen_before(call.started).0 >= gap {
                        continue;
                    }
                    kinds.extend(plain_put(&call.request));
                }
                explanations.all.push((gap, cause.clone()));
            }
        }
        explanations.all.truncate(MAX_EXPLANATIONS);
        explanations
    }

    /// If each write changes one key, more free revisions than writes make no difference.
    fn most_gaps(&self, causes: &[Cause]) -> usize {
        let one_key = |cause: &Cause| match cause {
            Cause::Unknown(position) => matches!(&self.replay.calls[*position].request, Request::Txn(txn) if changes_one_key(txn)),
            _ => false,
        };
        if causes.iter().all(one_key) { causes.len() + 1 } else { usize::MAX }
    }

    /// What could have changed the keys of a conflict, latest invocation first.
    fn causes(&self, conflict: &Conflict) -> Vec<Cause> {
        let requested = if let Claim::Requested(revision) = conflict.claim { Some(revision) } else { None };
        let (mut calls, mut leases) = (BTreeSet::new(), BTreeSet::new());
        for key in &conflict.keys {
            calls.extend(self.by_key.get(key.as_str()).into_iter().flatten());
            let key_history = self.replay.store.key_history(key);
            leases
                .extend(key_history.iter().rev().take(4).filter_map(|(_, kv)| kv.as_ref()).map(|kv| kv.lease).filter(|lease| *lease != 0));
        }
        calls.extend(self.deleting.iter().filter(|position| self.deletes(**position, &conflict.keys)));
        calls.extend(leases.iter().filter_map(|lease| self.revoking.get(lease)).flatten());
        calls.retain(|position| !self.used.contains(position) && self.serves(*position, conflict));
        match requested {
            Some(revision) => calls.retain(|position| self.explains(*position, revision)),
            None => calls.retain(|position| !self.seen.contains(position)),
        }
        let deleted_only = requested.is_some_and(|revision| self.replay.observed(revision).all(|(_, observed)| observed.value.is_none()));
        let mut causes: Vec<Cause> = calls.into_iter().rev().map(Cause::Unknown).collect();
        if requested.is_some() {
            // Of two equal writes the earlier is more likely, because the later one may also have applied later.
            causes.reverse();
        }
        if deleted_only || (requested.is_none() && matches!(conflict.need, Need::Delete | Need::Any)) {
            causes.extend(leases.into_iter().filter(|lease| self.granted.contains(lease)).map(Cause::Expired));
        }
        causes
    }

    /// Whether a cause can have changed one of these keys.
    pub(super) fn changes(&self, cause: &Cause, keys: &HashSet<String>) -> bool {
        let lease = match cause {
            Cause::Unknown(position) | Cause::Acknowledged(position) | Cause::Revoked(position) => {
                match &self.replay.calls[*position].request {
                    Request::Txn(txn) => return keys.iter().any(|key| touches(txn, key)),
                    Request::Revoke { id } => *id,
                    _ => return false,
                }
            }
            Cause::Expired(lease) => *lease,
        };
        keys.iter().flat_map(|key| self.replay.store.key_history(key)).any(|(_, kv)| kv.as_ref().is_some_and(|kv| kv.lease == lease))
    }

    /// Whether a call can make the kind of change that a conflict needs.
    fn serves(&self, position: usize, conflict: &Conflict) -> bool {
        let puts_it = |txn: &Txn| puts(txn).any(|(key, _)| conflict.keys.iter().any(|other| key == other));
        match (conflict.need, &self.replay.calls[position].request) {
            (Need::Nothing, _) => false,
            (Need::Any, _) => true,
            (Need::Put, Request::Txn(txn)) => puts_it(txn),
            (Need::Put, _) => false,
            (Need::Delete, Request::Txn(_)) => self.deleting.contains(&position) && self.deletes(position, &conflict.keys),
            (Need::Delete, _) => true,
        }
    }

    fn deletes(&self, position: usize, keys: &[String]) -> bool {
        matches!(&self.replay.calls[position].request, Request::Txn(txn) if keys.iter().any(|key| touches(txn, key)))
    }

    /// Whether a call could have produced the observations at a revision.
    pub(super) fn explains(&self, position: usize, revision: i64) -> bool {
        let Request::Txn(txn) = &self.replay.calls[position].request else { return true };
        [true, false].into_iter().any(|succeeded| self.branch_explains(txn, succeeded, revision))
    }

    fn branch_explains(&self, txn: &Txn, succeeded: bool, revision: i64) -> bool {
        let ops = branch(txn, succeeded);
        self.replay.observed(revision).all(|(shown_key, observed)| {
            ops.iter().any(|op| match (op, &observed.value) {
                (Op::Put { key, value, lease }, Some(kv)) => key == shown_key && *value == kv.value && *lease == kv.lease,
                (Op::Delete { key, end }, None) => covers(key, end.as_deref(), shown_key),
                _ => false,
            })
        })
    }

    /// Free revisions at which a write could explain a conflict: the last ones before it, and those before each change of its keys back to
    /// the last observed one.
    fn gaps(&self, conflict: &Conflict, most: usize) -> Gaps {
        let mut gaps = Gaps::default();
        for key in &conflict.keys {
            let mut until = conflict.revision;
            for (changed, _) in self.replay.store.key_history(key).iter().rev() {
                self.free(*changed, until, most, &mut gaps);
                until = changed - 1;
                if let Some(Cause::Revoked(_)) = self.replay.steps.get(changed) {
                    gaps.free.insert(*changed);
                }
                let seen = self.replay.observations.observed.get(changed).is_some_and(|observed| observed.contains_key(key));
                if seen && *changed < conflict.revision {
                    until = 0;
                    break;
                }
            }
            self.free(0, until, most, &mut gaps);
        }
        for hint in self.hints(&conflict.claim) {
            self.free(hint - 1, hint, most, &mut gaps);
        }
        gaps
    }

    /// Revisions that the conflict itself suggests: an observed create revision, or a revision in a comparison.
    fn hints(&self, claim: &Claim) -> Vec<i64> {
        let position = match claim {
            Claim::Observation(revision, key) => {
                let seen = self.replay.observations.observed.get(revision).and_then(|observed| observed.get(key)?.value.as_ref());
                return seen.map(|kv| kv.create_revision).into_iter().collect();
            }
            Claim::Step(revision) => match self.replay.steps.get(revision) {
                Some(Cause::Acknowledged(position) | Cause::Unknown(position)) => *position,
                _ => return Vec::new(),
            },
            Claim::Response(position) => *position,
            Claim::Requested(_) => return Vec::new(),
        };
        let Request::Txn(txn) = &self.replay.calls[position].request else { return Vec::new() };
        txn.compares.iter().filter_map(Compare::revision).collect()
    }

    /// Adds the last free revisions in `after + 1..=until`. Revision 1 is the empty store and has no writer.
    fn free(&self, after: i64, until: i64, most: usize, gaps: &mut Gaps) {
        let mut found = 0;
        let lowest = after.max(until - MAX_PROBES).max(1);
        for revision in (lowest + 1..=until).rev() {
            match self.replay.steps.get(&revision) {
                Some(Cause::Unknown(_) | Cause::Expired(_)) => _ = gaps.taken.insert(revision),
                // A revoke may have found no keys, in which case another write owns the revision.
                None if self.replay.observed(revision).next().is_some() => {}
                None | Some(Cause::Revoked(_)) => {
                    gaps.free.insert(revision);
                    found += 1;
                }
                Some(Cause::Acknowledged(_)) => {}
            }
            if found >= most.min(MAX_GAPS) {
                return;
            }
        }
    }
}

fn changes_one_key(txn: &Txn) -> bool {
    let writes: Vec<&Op> = txn.then.iter().chain(&txn.otherwise).filter(|op| !matches!(op, Op::Range(_))).collect();
    matches!(writes.as_slice(), [Op::Put { .. } | Op::Delete { end: None, .. }])
}

/// The key and lease of a request that puts one key, whatever was there.
fn plain_put(request: &Request) -> Option<(&str, i64)> {
    match request {
        Request::Txn(Txn { compares, then, .. }) if compares.is_empty() => match then.as_slice() {
            [Op::Put { key, lease, .. }] => Some((key, *lease)),
            _ => None,
        },
        _ => None,
    }
}
