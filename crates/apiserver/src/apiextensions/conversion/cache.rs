//! The cache of converted objects, and the batches in which the missing ones are converted.
//!
//! Concurrent readers of an object wait for the same call. No task runs a batch: each waiter polls it, so it goes on while anyone needs it
//! and is cancelled with the last one. Failures are not cached.

use bytes::Bytes;
use futures::future::{BoxFuture, Shared, WeakShared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque, btree_map, hash_map};
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::Object;

/// A batch of several objects has at most this size. The response may be 32 times as large before the client refuses it.
const MAX_BATCH_BYTES: usize = 512 << 10;
const MAX_BATCH_OBJECTS: usize = 256;
/// How many batches one reader has in flight.
const MAX_CONCURRENT_BATCHES: usize = 4;
/// An estimate of what an entry takes besides the two JSON texts.
const ENTRY_OVERHEAD_BYTES: usize = 640;

/// Converts a batch of objects that all have the same version.
pub(super) type Convert<'a> = dyn Fn(Vec<Arc<Object>>) -> BoxFuture<'static, Result<Vec<Arc<Object>>, Status>> + Sync + 'a;
type BatchFuture = BoxFuture<'static, Result<Arc<[Arc<Object>]>, Status>>;

/// The webhook that converts, which stands for a generation of a CRD, and the version that it converts to.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Destination {
    pub webhook: u64,
    pub api_version: Arc<str>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    destination: Destination,
    object: Arc<str>,
    revision: i64,
}

impl Key {
    fn new(destination: &Destination, object: &Object) -> Self {
        Self { destination: destination.clone(), object: object.key().clone(), revision: object.revision() }
    }
}

/// The text that was converted. The result of a dry run has the key and revision of the stored object, but not its text.
struct Source(Bytes);

impl Source {
    fn is(&self, object: &Object) -> bool {
        std::ptr::eq(&*self.0, &**object.body()) || self.0 == object.body()
    }
}

struct Entry {
    source: Source,
    converted: Arc<Object>,
    /// Whether it has been read since eviction last passed it.
    is_used: bool,
}

impl Entry {
    fn bytes(&self) -> usize {
        self.source.0.len() + self.converted.body().len() + ENTRY_OVERHEAD_BYTES
    }
}

/// An object that a batch is converting.
struct Pending {
    source: Source,
    batch_id: u64,
    batch: WeakShared<BatchFuture>,
    position: usize,
    is_alone: bool,
}

#[derive(Default)]
struct State {
    entries: HashMap<Key, Entry>,
    /// The keys of `entries`, in the order in which eviction considers them.
    order: VecDeque<Key>,
    bytes: usize,
    pending: HashMap<Key, Pending>,
    last_batch_id: u64,
}

/// A batch that a reader waits for.
struct Wait {
    batch: Shared<BatchFuture>,
    /// Pairs of a position among the reader's objects and one in the batch.
    positions: Vec<(usize, usize)>,
}

/// Converted objects of all CRDs, bounded in bytes.
pub(super) struct Cache {
    capacity_bytes: usize,
    /// A batch takes this lock when it is dropped, so none may be dropped under it.
    state: Mutex<State>,
}

impl Cache {
    pub(super) fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, state: Mutex::default() }
    }

    /// Replaces each object that is not in the destination's version with its converted form.
    pub(super) async fn convert(
        self: &Arc<Self>,
        destination: &Destination,
        objects: &mut [Arc<Object>],
        convert: &Convert<'_>,
    ) -> Result<(), Status> {
        let mut waits = self.look_up(destination, objects, convert).into_values();
        let finish = |Wait { batch, positions }| batch.map(|converted| (converted, positions));
        let mut running: FuturesUnordered<_> = waits.by_ref().take(MAX_CONCURRENT_BATCHES).map(finish).collect();
        while let Some((converted, positions)) = running.next().await {
            let converted = converted?;
            for (own, in_batch) in positions {
                objects[own] = converted[in_batch].clone();
            }
            running.extend(waits.next().map(finish));
        }
        Ok(())
    }

    /// Replaces the objects that are cached, and returns the batches that convert the others, oldest first.
    fn look_up(self: &Arc<Self>, destination: &Destination, objects: &mut [Arc<Object>], convert: &Convert<'_>) -> BTreeMap<u64, Wait> {
        let (mut waits, mut missing) = (BTreeMap::<u64, Wait>::new(), Vec::new());
        // A request for one object does not depend on a list's batch, which is slow and fails with any of its objects.
        let joins_any = objects.len() > 1;
        let mut state = self.state.lock();
        for (own, object) in objects.iter_mut().enumerate().filter(|(_, object)| *object.api_version() != *destination.api_version) {
            let key = Key::new(destination, object);
            if let Some(entry) = state.entries.get_mut(&key).filter(|entry| entry.source.is(object)) {
                entry.is_used = true;
                *object = entry.converted.clone();
                continue;
            }
            let pending = state.pending.get(&key).filter(|pending| (joins_any || pending.is_alone) && pending.source.is(object));
            let joined = pending.and_then(|pending| {
                let wait = match waits.entry(pending.batch_id) {
                    btree_map::Entry::Occupied(wait) => wait.into_mut(),
                    vacant => vacant.or_insert(Wait { batch: pending.batch.upgrade()?, positions: Vec::new() }),
                };
                wait.positions.push((own, pending.position));
                Some(())
            });
            missing.extend(joined.is_none().then_some(own));
        }
        for positions in batches(objects, missing) {
            state.last_batch_id += 1;
            let sources = positions.iter().map(|own| objects[*own].clone()).collect();
            let claim = Claim { cache: self.clone(), id: state.last_batch_id, destination: destination.clone(), sources };
            let batch = claim.start(&mut state, convert);
            waits.insert(state.last_batch_id, Wait { batch, positions: positions.into_iter().zip(0..).collect() });
        }
        waits
    }

    /// Frees what a webhook has converted.
    pub(super) fn remove_all_of(&self, webhook: u64) {
        let state = &mut *self.state.lock();
        state.order.retain(|key| key.destination.webhook != webhook);
        state.bytes -= state.entries.extract_if(|key, _| key.destination.webhook == webhook).map(|(_, entry)| entry.bytes()).sum::<usize>();
    }
}

impl State {
    fn insert(&mut self, key: Key, entry: Entry) {
        self.bytes += entry.bytes();
        match self.entries.entry(key) {
            hash_map::Entry::Occupied(mut old) => self.bytes -= old.insert(entry).bytes(),
            hash_map::Entry::Vacant(vacant) => {
                self.order.push_back(vacant.key().clone());
                vacant.insert(entry);
            }
        }
    }

    /// Evicts the oldest entries, but gives those that have been read a second chance.
    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(key) = self.order.pop_front()
        {
            if self.entries.get_mut(&key).is_some_and(|entry| std::mem::take(&mut entry.is_used)) {
                self.order.push_back(key);
            } else {
                self.bytes -= self.entries.remove(&key).map_or(0, |entry| entry.bytes());
            }
        }
    }
}

/// Groups the `missing` positions into bounded batches of one stored version each.
fn batches(objects: &[Arc<Object>], mut missing: Vec<usize>) -> Vec<Vec<usize>> {
    missing.sort_by_key(|position| objects[*position].api_version());
    let (mut all, mut bytes) = (Vec::<Vec<usize>>::new(), 0);
    for position in missing {
        let (version, size) = (objects[position].api_version(), objects[position].body().len());
        bytes += size;
        match all.last_mut() {
            Some(last) if last.len() < MAX_BATCH_OBJECTS && bytes <= MAX_BATCH_BYTES && objects[last[0]].api_version() == version => {
                last.push(position);
            }
            _ => {
                all.push(vec![position]);
                bytes = size;
            }
        }
    }
    all
}

/// The objects of one batch, which are pending until this is dropped.
struct Claim {
    cache: Arc<Cache>,
    id: u64,
    destination: Destination,
    sources: Vec<Arc<Object>>,
}

impl Claim {
    /// Marks the objects as pending, and returns the future that converts and caches them.
    fn start(self, state: &mut State, convert: &Convert<'_>) -> Shared<BatchFuture> {
        let (batch_id, destination, sources) = (self.id, self.destination.clone(), self.sources.clone());
        let converting = convert(sources.clone());
        let shared = async move { converting.await.map(|converted| self.finish(converted)) }.boxed().shared();
        for (position, (object, batch)) in sources.iter().zip(std::iter::from_fn(|| shared.downgrade())).enumerate() {
            let pending = Pending { source: Source(object.body().clone()), batch_id, batch, position, is_alone: sources.len() == 1 };
            state.pending.insert(Key::new(&destination, object), pending);
        }
        shared
    }

    fn finish(&self, converted: Vec<Arc<Object>>) -> Arc<[Arc<Object>]> {
        let mut state = self.cache.state.lock();
        for (object, converted) in self.sources.iter().zip(&converted) {
            let entry = Entry { source: Source(object.body().clone()), converted: converted.clone(), is_used: false };
            state.insert(Key::new(&self.destination, object), entry);
        }
        state.shrink_to(self.cache.capacity_bytes);
        converted.into()
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        for object in &self.sources {
            if let hash_map::Entry::Occupied(pending) = state.pending.entry(Key::new(&self.destination, object))
                && pending.get().batch_id == self.id
            {
                pending.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests;
