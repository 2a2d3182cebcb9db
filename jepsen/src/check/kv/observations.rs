//! Observations of the store: the contents seen at each revision, and the time by which each revision existed.

use crate::history::{Call, History, Malformed};
use crate::kv::{Event, KeyValue, OpResult, Request, Response, Result, Watch, WatchResult};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A `kv` operation.
pub(crate) type KvCall = Call<Request, Response>;
/// A watch.
pub(crate) type WatchCall = Call<Watch, WatchResult>;

/// A key as a client saw it at the revision of one change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observation {
    /// The new value; `None` for a deletion.
    pub(crate) value: Option<KeyValue>,
    /// The index of the entry with the observation.
    pub(crate) index: usize,
}

/// Two different observations of one key at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Contradiction {
    pub(crate) key: String,
    pub(crate) revision: i64,
    pub(crate) one: Observation,
    pub(crate) other: Observation,
}

/// All observations of a history.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// By revision and key.
    pub(crate) observed: BTreeMap<i64, BTreeMap<String, Observation>>,
    /// Observations that disagree.
    pub(crate) contradictions: Vec<Contradiction>,
    /// `(time, highest revision observed by then, entry index)`, ascending in time and revision.
    lower_bounds: Vec<(u64, i64, usize)>,
}

/// The `kv` and `watch` operations of a history.
pub(crate) struct Calls {
    pub(crate) kv: Vec<KvCall>,
    pub(crate) watches: Vec<WatchCall>,
}

impl Calls {
    pub(crate) fn of(history: &History) -> std::result::Result<Self, Malformed> {
        Ok(Self { kv: history.calls("kv")?, watches: history.calls("watch")? })
    }

    /// The keys that `kv` calls put. Every change of these is in the history.
    pub(crate) fn keys(&self) -> HashSet<&str> {
        let txns = self.kv.iter().filter_map(|call| if let Request::Txn(txn) = &call.request { Some(txn) } else { None });
        txns.flat_map(super::store::puts).map(|(key, _)| key).collect()
    }
}

/// The key-values in a response.
pub(crate) fn observed(response: &Response) -> impl Iterator<Item = &KeyValue> {
    let (single, results) = match &response.result {
        Result::Range(ranged) => (Some(ranged), &[][..]),
        Result::Txn { results, .. } => (None, results.as_slice()),
        Result::Lease { .. } | Result::Done | Result::Refused(_) => (None, &[][..]),
    };
    let within = results.iter().filter_map(|result| if let OpResult::Range(ranged) = result { Some(ranged) } else { None });
    single.into_iter().chain(within).flat_map(|ranged| &ranged.kvs)
}

impl Observations {
    pub(crate) fn of(calls: &Calls) -> Self {
        let mut observations = Self::default();
        let mut times: Vec<(u64, i64, usize)> = Vec::new();
        for call in &calls.kv {
            let (Some(response), Some(index), Some(ended)) = (call.response(), call.returned, call.ended) else { continue };
            times.push((ended, response.revision, index));
            for kv in observed(response) {
                observations.add(kv.mod_revision, &kv.key, Some(kv), index);
            }
        }
        for call in &calls.watches {
            let (Some(watched), Some(index)) = (call.response(), call.returned) else { continue };
            for message in &watched.messages {
                let highest = message.events.iter().map(|event| event.kv.mod_revision).max().unwrap_or(0);
                times.push((message.time, message.revision.max(highest), index));
                for event in &message.events {
                    observations.add_event(event, index);
                }
            }
        }
        times.sort_unstable();
        let mut highest = 0;
        times.retain(|(_, revision, _)| {
            let more = *revision > highest;
            highest = highest.max(*revision);
            more
        });
        observations.lower_bounds = times;
        observations
    }

    fn add_event(&mut self, event: &Event, index: usize) {
        self.add(event.kv.mod_revision, &event.kv.key, (!event.deleted).then_some(&event.kv), index);
        if let Some(prev) = &event.prev {
            self.add(prev.mod_revision, &prev.key, Some(prev), index);
        }
    }

    fn add(&mut self, revision: i64, key: &str, value: Option<&KeyValue>, index: usize) {
        match self.observed.entry(revision).or_default().entry(key.to_owned()) {
            Entry::Vacant(slot) => _ = slot.insert(Observation { value: value.cloned(), index }),
            Entry::Occupied(slot) if slot.get().value.as_ref() == value => {}
            Entry::Occupied(slot) => {
                let (one, other) = (slot.get().clone(), Observation { value: value.cloned(), index });
                self.contradictions.push(Contradiction { key: key.to_owned(), revision, one, other });
            }
        }
    }

    /// The highest revision observed before `time`, and the index of the entry with it.
    pub(crate) fn seen_before(&self, time: u64) -> (i64, Option<usize>) {
        let position = self.lower_bounds.partition_point(|(seen, ..)| *seen < time);
        position
            .checked_sub(1)
            .and_then(|position| self.lower_bounds.get(position))
            .map_or((0, None), |(_, revision, index)| (*revision, Some(*index)))
    }

    /// The highest revision observed.
    pub(crate) fn highest(&self) -> i64 {
        self.lower_bounds.last().map_or(0, |(_, revision, _)| *revision)
    }

    /// How often each key and value was observed as a put.
    pub(crate) fn puts(&self) -> HashMap<(&str, &str), usize> {
        let mut puts = HashMap::new();
        for kv in self.observed.values().flat_map(|keys| keys.values()).filter_map(|observed| observed.value.as_ref()) {
            *puts.entry((kv.key.as_str(), kv.value.as_str())).or_insert(0) += 1;
        }
        puts
    }
}
