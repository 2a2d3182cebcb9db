//! Tells whether a cached object is older than the controller's own last write of it. A write based on that version would conflict.

use std::collections::HashMap;
use std::sync::Arc;

use kube::Resource;
use parking_lot::Mutex;
use tricorn_client::{Change, Informer, Key, Kind};

use super::Builder;

/// The revisions that one controller has written to objects of kind `K`, until a sync sees them.
pub(crate) struct OwnWrites<K> {
    cache: Informer<K>,
    written: Arc<Mutex<HashMap<Key, u64>>>,
}

/// A resource version as a number.
pub(crate) fn revision(version: Option<&str>) -> Option<u64> {
    version?.parse().ok()
}

fn revision_of(object: &impl Resource) -> u64 {
    revision(object.meta().resource_version.as_deref()).unwrap_or(0)
}

impl<K: Kind> OwnWrites<K> {
    /// Every change of a `K` must queue the key whose sync writes it, because a sync that finds it stale relies on that.
    pub(crate) fn new(builder: &mut Builder) -> Self {
        let this = Self { cache: builder.reads(), written: Arc::default() };
        let written = this.written.clone();
        builder.on_change(&this.cache, move |change, _| {
            if let Change::Deleted(object) = change {
                written.lock().remove(&Key::of(object.as_ref()));
            }
        });
        this
    }

    /// Records the response to an update or patch.
    pub(crate) fn record(&self, response: &K) {
        // Locked before the cache is read: otherwise the deletion could be handled in between, and the entry would leak.
        let (key, mut written) = (Key::of(response), self.written.lock());
        if self.cache.get(&key).is_some() {
            written.insert(key, revision_of(response));
        }
    }

    /// Whether `cached` lacks a recorded write.
    pub(crate) fn is_stale(&self, cached: &K) -> bool {
        let (key, mut written) = (Key::of(cached), self.written.lock());
        let is_stale = written.get(&key).is_some_and(|revision| revision_of(cached) < *revision);
        if !is_stale {
            written.remove(&key);
        }
        is_stale
    }
}
