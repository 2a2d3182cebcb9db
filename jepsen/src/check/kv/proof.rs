//! Whether a conflict is certain.
//!
//! The search tries what is likely, so that it finds nothing proves nothing. Here everything is tried: all that some keys can hold is
//! carried from revision to revision, and of all other keys is assumed whatever suits. A store that works is always among what is carried.
//! So if nothing is left, the store is wrong.

use super::compare::Need;
use super::replay::{Cause, Conflict};
use super::search::Search;
use super::store::{Held, branch, covers, holds, is_past_the_limit, touches};
use crate::history::Outcome;
use crate::kv::{Answer, Compare, Op, OpResult, Range, Ranged, Request, Result, Txn};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// So many times a world is taken to its next revision before a proof is given up.
const MAX_WORK: usize = 300_000;
/// Stands for every revision that the history does not name: worlds that differ only in these are one.
const UNNAMED: i64 = -1;

impl Search<'_> {
    /// The conflicts that were not explained, each with whether it is certain.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = (&Conflict, bool)> {
        // Most histories have none.
        let (named, unknown) = (LazyCell::new(|| self.named()), LazyCell::new(|| self.unknown()));
        self.unexplained.iter().map(move |conflict| (conflict, self.is_certain(conflict, &named, &unknown)))
    }

    /// Whether nothing that nobody acknowledged, at whatever revisions, gets the history past a conflict.
    fn is_certain(&self, conflict: &Conflict, named: &HashSet<i64>, unknown: &[Alike]) -> bool {
        let ours = &self.replay.keys;
        if conflict.need == Need::Nothing && conflict.keys.iter().any(|key| !ours.contains(key.as_str())) {
            // Nobody writes that key, or it is the answer's shape that is wrong.
            return true;
        }
        let mut last_seen = HashMap::new();
        for (revision, shown) in self.replay.sightings.shown.range(..conflict.revision) {
            last_seen.extend(shown.keys().map(|key| (key.as_str(), *revision)));
        }
        let lately = |key| (last_seen.get(key).copied().unwrap_or(0), key);
        // The cheapest first: the fewer keys and the less of their past, the fewer worlds.
        let attempts: [BTreeSet<(i64, &str)>; 3] = [
            conflict.keys.iter().map(String::as_str).map(lately).collect(),
            ours.iter().copied().map(lately).collect(),
            ours.iter().map(|key| (0, *key)).collect(),
        ];
        let proof = || Proof { search: self, named, unknown, keys: BTreeSet::new() };
        attempts.iter().any(|joining| proof().refutes(joining, conflict.revision))
    }

    fn compares(&self) -> impl Iterator<Item = &Compare> {
        self.replay.calls.iter().flat_map(|call| if let Request::Txn(txn) = &call.request { txn.compares.as_slice() } else { &[] })
    }

    /// The revisions that somebody saw in a key, or compared one with.
    fn named(&self) -> HashSet<i64> {
        let seen = self.replay.sightings.shown.values().flat_map(BTreeMap::values).filter_map(|shown| shown.value.as_ref());
        let compared = self.compares().filter_map(Compare::revision);
        seen.flat_map(|kv| [kv.create_revision, kv.mod_revision]).chain(compared).collect()
    }

    /// The calls whose end is unknown.
    fn unknown(&self) -> Vec<Alike> {
        let mut values: HashSet<&str> = self.replay.sightings.puts().into_keys().map(|(_, value)| value).collect();
        values.extend(self.compares().filter_map(|compare| if let Compare::Value(_, value) = compare { Some(&**value) } else { None }));
        let mut all: Vec<Alike> = Vec::new();
        for (place, call) in self.replay.calls.iter().enumerate().filter(|(_, call)| matches!(call.outcome, Outcome::Unknown(_))) {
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
            let floor = self.replay.sightings.seen_before(call.begun).0;
            match all.iter_mut().find(|alike| alike.request == request) {
                Some(alike) => alike.floors.push(floor),
                None => all.push(Alike { request, place, floors: vec![floor] }),
            }
        }
        all.iter_mut().for_each(|alike| alike.floors.sort_unstable());
        all
    }
}

/// Calls whose end is unknown and that differ only in values which nobody saw: it is enough to count how many of them happened.
struct Alike {
    request: Request,
    /// One of them.
    place: usize,
    /// The revision that each must come after, lowest first.
    floors: Vec<i64>,
}

/// One way that things may have gone.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct World<'a> {
    held: BTreeMap<&'a str, Held<'a>>,
    /// How many calls have happened, by the place of one that is like them.
    used: BTreeMap<usize, usize>,
}

impl World<'_> {
    fn ended(mut self, lease: i64) -> Self {
        self.held.retain(|_, held| held.lease != lease);
        self
    }
}

struct Proof<'a> {
    search: &'a Search<'a>,
    named: &'a HashSet<i64>,
    unknown: &'a [Alike],
    /// The keys that are followed by now.
    keys: BTreeSet<&'a str>,
}

impl<'a> Proof<'a> {
    /// Whether no world lasts up to and with `until`. Each key is followed from a revision on: where it was seen, or 0.
    fn refutes(mut self, joining: &BTreeSet<(i64, &'a str)>, until: i64) -> bool {
        let replay = &self.search.replay;
        let mut joining = joining.iter().copied().peekable();
        let mut worlds = HashSet::from([World::default()]);
        let mut work = 0;
        for revision in joining.peek().map_or(until, |(first, _)| *first)..=until {
            let mut next = self.step(&worlds, revision);
            while let Some((_, key)) = joining.next_if(|(from, _)| *from == revision) {
                self.keys.insert(key);
                let seen = replay.sightings.shown.get(&revision).and_then(|shown| shown.get(key)?.value.as_ref());
                next.iter_mut().for_each(|world| world.held.extend(seen.map(|kv| (key, kv.into()))));
            }
            work += next.len();
            next.retain(|world| replay.reads(revision).iter().all(|place| self.answered(world.clone(), *place, revision).is_some()));
            if next.is_empty() || work > MAX_WORK {
                return next.is_empty();
            }
            worlds = next.into_iter().collect();
        }
        false
    }

    /// What the worlds can become at a revision, as far as that fits what was seen of it.
    fn step(&self, worlds: &HashSet<World<'a>>, revision: i64) -> Vec<World<'a>> {
        let replay = &self.search.replay;
        let shown: Vec<_> = replay.shown(revision).filter(|(key, _)| self.keys.contains(key.as_str())).collect();
        let acknowledged = if let Some(Cause::Acknowledged(place)) = replay.steps.get(&revision) { Some(*place) } else { None };
        let unknown: Vec<&Alike> = self.unknown.iter().filter(|alike| acknowledged.is_none() && self.may_write(alike, revision)).collect();
        let mut next = Vec::new();
        for before in worlds {
            let after = match acknowledged {
                Some(place) => Vec::from_iter(self.answered(before.clone(), place, revision)),
                None => self.unacknowledged(before, &unknown, revision),
            };
            next.extend(after.into_iter().filter(|after| {
                shown.iter().all(|(key, shown)| {
                    let (was, is) = (before.held.get(key.as_str()), after.held.get(key.as_str()));
                    was != is && is.copied() == shown.value.as_ref().map(Held::from)
                })
            }));
        }
        next
    }

    fn may_write(&self, alike: &Alike, revision: i64) -> bool {
        let matters = match &alike.request {
            Request::Txn(txn) => self.keys.iter().any(|key| touches(txn, key)),
            request => matches!(request, Request::Revoke { .. }),
        };
        let seen_elsewhere = self.search.seen.contains(&alike.place) && self.search.replay.shown(revision).next().is_none();
        matters && !seen_elsewhere && self.search.explains(alike.place, revision)
    }

    /// All that can happen at a revision which no answer claims: nothing to these keys, the end of a lease, or a call whose end is unknown.
    fn unacknowledged(&self, world: &World<'a>, unknown: &[&'a Alike], revision: i64) -> Vec<World<'a>> {
        let replay = &self.search.replay;
        let mut after = vec![world.clone()];
        if revision < 2 {
            return after;
        }
        let mut leases: BTreeSet<i64> = world.held.values().map(|held| held.lease).filter(|id| self.search.granted.contains(id)).collect();
        leases.extend(replay.reads(revision).iter().map(|place| &replay.calls[*place]).filter_map(|call| match call.request {
            Request::Revoke { id } if replay.sightings.seen_before(call.begun).0 < revision => Some(id),
            _ => None,
        }));
        after.extend(leases.into_iter().map(|lease| world.clone().ended(lease)));
        for alike in unknown {
            let used = world.used.get(&alike.place).copied().unwrap_or(0);
            if alike.floors.get(used).is_none_or(|floor| *floor >= revision) {
                continue;
            }
            let changed: Vec<World<'a>> = match &alike.request {
                Request::Txn(txn) => [true, false].into_iter().filter_map(|way| self.run(world.clone(), txn, way, &[], revision)).collect(),
                Request::Revoke { id } => vec![world.clone().ended(*id)],
                _ => Vec::new(),
            };
            for mut changed in changed.into_iter().filter(|changed| changed != world) {
                changed.used.insert(alike.place, used + 1);
                after.push(changed);
            }
        }
        after
    }

    /// The world after a call, if its answer can have been given there.
    fn answered(&self, world: World<'a>, place: usize, revision: i64) -> Option<World<'a>> {
        let call = &self.search.replay.calls[place];
        match (&call.request, call.answer().map(|Answer { result, .. }| result)) {
            (Request::Txn(txn), Some(Result::Txn { succeeded, results })) => self.run(world, txn, *succeeded, results, revision),
            (Request::Range(range), Some(Result::Range(got))) => self.shows(&world, range, got).then_some(world),
            (Request::Revoke { id }, Some(Result::Done)) => world.held.values().all(|held| held.lease != *id).then_some(world),
            _ => Some(world),
        }
    }

    /// The world after a transaction, if it can have gone that way and have had these results, as far as any are known.
    fn run(&self, mut world: World<'a>, txn: &'a Txn, succeeded: bool, results: &[OpResult], revision: i64) -> Option<World<'a>> {
        let can_be = |compare: &Compare, outcome| {
            !self.keys.contains(compare.key()) || holds(compare, world.held.get(compare.key()).copied()) == outcome
        };
        let mut compares = txn.compares.iter();
        if !(if succeeded { compares.all(|compare| can_be(compare, true)) } else { compares.any(|compare| can_be(compare, false)) }) {
            return None;
        }
        let mod_revision = if self.named.contains(&revision) { revision } else { UNNAMED };
        for (place, op) in branch(txn, succeeded).iter().enumerate() {
            match (op, results.get(place)) {
                (Op::Put { key, value, lease }, _) if self.keys.contains(key.as_str()) => {
                    let before = world.held.get(key.as_str());
                    let (create_revision, version) = before.map_or((mod_revision, 1), |held| (held.create_revision, held.version + 1));
                    world.held.insert(key, Held { value, create_revision, mod_revision, version, lease: *lease });
                }
                (Op::Delete { key, end }, result) => {
                    if matches!(result, Some(OpResult::Deleted(count)) if !self.counts(&world, key, end.as_deref(), *count)) {
                        return None;
                    }
                    world.held.retain(|other, _| !covers(key, end.as_deref(), other));
                }
                (Op::Range(range), Some(OpResult::Range(got))) if range.revision == 0 && !self.shows(&world, range, got) => return None,
                _ => {}
            }
        }
        Some(world)
    }

    /// Whether a range can hold so many keys.
    fn counts(&self, world: &World<'_>, key: &str, end: Option<&str>, count: i64) -> bool {
        let least = world.held.keys().filter(|other| covers(key, end, other)).count();
        let others = self.search.replay.keys.iter().filter(|other| covers(key, end, other) && !self.keys.contains(*other)).count();
        usize::try_from(count).is_ok_and(|count| (least..=least + others).contains(&count))
    }

    /// Whether a read can have had that answer.
    fn shows(&self, world: &World<'_>, range: &Range, got: &Ranged) -> bool {
        let end = range.end.as_deref();
        let mut told = self.keys.iter().filter(|key| covers(&range.key, end, key) && !is_past_the_limit(range, got, key));
        let found = |key: &str| got.kvs.get(got.kvs.binary_search_by(|kv| kv.key.as_str().cmp(key)).ok()?);
        let foreign = got.kvs.iter().any(|kv| !self.search.replay.keys.contains(kv.key.as_str()));
        told.all(|key| world.held.get(key).copied() == found(key).map(Held::from))
            && (foreign || self.counts(world, &range.key, end, got.count))
    }
}
