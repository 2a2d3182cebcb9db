//! ResourceClaims, and which devices are in use: by the claims in the cache, and by allocations that the watch has yet to show.
//!
//! An allocation is written on condition that its claim still has a certain resource version. A request that timed out or was abandoned can
//! therefore still succeed, but only until the claim has a later version. Its devices stay in use until the cache shows one.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use parking_lot::Mutex;
use tricorn_client::Key;
use tricorn_meta::Quantity;

use super::{DeviceId, amount};
use crate::cache::{Delta, Store, version_of};

/// A write that the watch has not shown after this time was lost. It is far longer than an API server works on one request.
const LOST_WRITE_TIMEOUT: Duration = Duration::from_mins(5);

/// What the allocations of one device add up to. Those for admin access do not count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    exclusive: i64,
    shares: i64,
    consumed: BTreeMap<String, Quantity>,
}

impl Usage {
    pub(crate) fn is_exclusive(&self) -> bool {
        self.exclusive > 0
    }

    /// How much of a capacity its shares consume.
    pub(crate) fn consumed(&self, capacity: &str) -> Quantity {
        self.consumed.get(capacity).copied().unwrap_or(Quantity::ZERO)
    }
}

/// An allocation from Reserve on. The cache and the task that writes it share it.
pub(crate) struct AssumedAllocation {
    pub(crate) allocation: AllocationResult,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Not known at first for a claim that PreBind creates.
    claim_uid: Option<String>,
    /// The claim and its version, if a write may have reached the API server.
    sent: Option<(Key, u64)>,
    /// No further write may start.
    closed: bool,
}

impl AssumedAllocation {
    /// Records that the allocation is about to be written over this version of its claim. Returns false if it no longer may be.
    pub(crate) fn begin_write(&self, claim: &ResourceClaim) -> bool {
        let mut progress = self.progress.lock();
        if !progress.closed {
            progress.claim_uid.clone_from(&claim.metadata.uid);
            progress.sent = Some((Key::of(claim), version_of(claim)));
        }
        !progress.closed
    }

    /// Records that the API server refused the write.
    pub(crate) fn write_was_refused(&self) {
        self.progress.lock().sent = None;
    }

    fn is_for(&self, claim: &ResourceClaim) -> bool {
        self.progress.lock().claim_uid.as_ref().is_some_and(|uid| claim.metadata.uid.as_ref() == Some(uid))
    }

    /// Whether its pod has stopped waiting for it.
    pub(crate) fn is_closed(&self) -> bool {
        self.progress.lock().closed
    }

    /// Whether no write of it can still take effect unseen.
    fn is_settled(&self, claims: &Store<ResourceClaim>) -> bool {
        let progress = self.progress.lock();
        let has_changed = |(key, version): &(Key, u64)| claims.get(key).is_some_and(|claim| version_of(claim.as_ref()) > *version);
        progress.closed && progress.sent.as_ref().is_none_or(has_changed)
    }
}

#[derive(Clone)]
struct Assumption {
    assumed: Arc<AssumedAllocation>,
    /// Set once it is closed.
    expires: Option<Instant>,
}

#[derive(Clone, Default)]
pub(crate) struct Claims {
    store: Store<ResourceClaim>,
    usage: HashMap<DeviceId, Usage>,
    assumptions: Vec<Assumption>,
    /// The claims whose binding conditions were not met while a pod waited for them.
    stalled: HashSet<Key>,
}

impl Claims {
    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<ResourceClaim>> {
        self.store.get(key)
    }

    pub(crate) fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Arc<ResourceClaim>> {
        self.store.in_namespace(namespace)
    }

    /// `None` if the device is free.
    pub(crate) fn usage(&self, device: &DeviceId) -> Option<&Usage> {
        self.usage.get(device)
    }

    /// Applies a change, and returns whether it may have freed a device.
    pub(crate) fn apply(&mut self, delta: &Delta<ResourceClaim>) -> bool {
        let (claim, old) = (delta.object.as_ref(), self.store.apply(delta));
        let (before, after) = (old.as_deref().and_then(allocation_of), allocation_of(claim).filter(|_| !delta.deleted));
        if before != after {
            before.into_iter().for_each(|allocation| count(&mut self.usage, allocation, -1));
            after.into_iter().for_each(|allocation| count(&mut self.usage, allocation, 1));
            self.stalled.remove(&Key::of(claim));
        }
        let is_decided = delta.deleted || after.is_some();
        let ended = self.end_assumptions(|entry, store| entry.assumed.is_for(claim) && (is_decided || entry.assumed.is_settled(store)));
        let was_written = |assumed: &Arc<AssumedAllocation>| after.is_some_and(|after| is_same_allocation(after, &assumed.allocation));
        (before.is_some() && before != after) || !ended.iter().all(was_written)
    }

    /// Counts the devices as in use from now on. `claim_uid` is `None` if the claim has yet to be created.
    pub(crate) fn assume(&mut self, claim_uid: Option<String>, allocation: AllocationResult) -> Arc<AssumedAllocation> {
        count(&mut self.usage, &allocation, 1);
        let assumed = Arc::new(AssumedAllocation { allocation, progress: Mutex::new(Progress { claim_uid, ..Progress::default() }) });
        self.assumptions.push(Assumption { assumed: assumed.clone(), expires: None });
        assumed
    }

    /// The latest allocation that is assumed for a claim.
    pub(crate) fn assumed(&self, claim: &ResourceClaim) -> Option<&AssumedAllocation> {
        self.assumptions.iter().rev().map(|entry| entry.assumed.as_ref()).find(|assumed| assumed.is_for(claim))
    }

    /// Forbids further writes of the allocation. Its devices are free at once, unless a write may still show.
    pub(crate) fn close(&mut self, assumed: &AssumedAllocation) {
        assumed.progress.lock().closed = true;
        self.end_assumptions(|entry, store| entry.assumed.is_settled(store));
    }

    /// Ends the assumptions whose writes were lost.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.end_assumptions(|entry, _| entry.assumed.is_closed() && *entry.expires.get_or_insert(now + LOST_WRITE_TIMEOUT) <= now);
    }

    fn end_assumptions(&mut self, has_ended: impl Fn(&mut Assumption, &Store<ResourceClaim>) -> bool) -> Vec<Arc<AssumedAllocation>> {
        let ended: Vec<_> = self.assumptions.extract_if(.., |entry| has_ended(entry, &self.store)).map(|entry| entry.assumed).collect();
        for assumed in &ended {
            assumed.progress.lock().closed = true;
            count(&mut self.usage, &assumed.allocation, -1);
        }
        ended
    }

    /// Records that a pod has given up waiting for the binding conditions of the claim's current allocation.
    pub(crate) fn mark_stalled(&mut self, claim: Key) {
        if self.store.get(&claim).is_some() {
            self.stalled.insert(claim);
        }
    }

    pub(crate) fn is_stalled(&self, claim: &ResourceClaim) -> bool {
        !self.stalled.is_empty() && self.stalled.contains(&Key::of(claim))
    }
}

pub(crate) fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The API server fills in defaults and rewrites quantities, so only the devices and the nodes are compared.
pub(crate) fn is_same_allocation(a: &AllocationResult, b: &AllocationResult) -> bool {
    let [ours, theirs] = [a, b].map(|allocation| {
        let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        results.map(|result| (&result.request, &result.driver, &result.pool, &result.device, &result.share_id)).collect::<Vec<_>>()
    });
    ours == theirs && a.node_selector == b.node_selector
}

/// Adds an allocation to the usage (`delta` is 1), or removes it (-1).
fn count(usage: &mut HashMap<DeviceId, Usage>, allocation: &AllocationResult, delta: i64) {
    let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
    for result in results.filter(|result| result.admin_access != Some(true)) {
        let id = DeviceId { driver: result.driver.clone(), pool: result.pool.clone(), name: result.device.clone() };
        let mut device = usage.remove(&id).unwrap_or_default();
        *(if result.share_id.is_some() { &mut device.shares } else { &mut device.exclusive }) += delta;
        for (name, quantity) in result.consumed_capacity.iter().flatten() {
            let total = device.consumed.entry(name.clone()).or_insert(Quantity::ZERO);
            *total = if delta > 0 { *total + amount(quantity) } else { *total - amount(quantity) };
        }
        if device.exclusive > 0 || device.shares > 0 {
            usage.insert(id, device);
        }
    }
}
