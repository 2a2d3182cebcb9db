//! The watch cache of one resource: its current objects, its recent changes, and the revision that it has reached.

mod batch;
mod cacher;
mod change;
mod decoded_events;
mod state;
mod watcher_group;
mod watcher_index;

pub use batch::{Batch, WatchEvent};
pub(crate) use cacher::run;
pub use change::{Change, ChangeKind};
pub(crate) use state::{Position, State};
pub(crate) use watcher_group::{Delivery, WatcherGroup};
pub(crate) use watcher_index::{IndexBucket, ResumePoint};

use crate::keys::StoredResource;
use crate::object::Object;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tricorn_meta::Status;
use watcher_index::WatcherIndex;

/// How long a read waits for the cache to reach a revision before it fails with a retryable error.
pub(crate) const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a read waits for the cache's initial list.
pub(crate) const INITIAL_LIST_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a progress notification is requested from the store while a read waits for a revision.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The watch cache of one resource. It starts on first use of the resource and is fed by one watch of the store.
#[derive(Debug)]
pub struct WatchCache {
    resource: StoredResource,
    pub(crate) state: RwLock<State>,
    /// The revision that the cache has reached; 0 until the initial list is done.
    reached: watch::Sender<i64>,
    /// The revision of the last write through this server. A write is acknowledged before it reaches the cache.
    pub(crate) last_local_write: AtomicI64,
    /// Copies of the state's revision and end position, for [`Self::generation`].
    applied_revision: AtomicI64,
    generation: AtomicU64,
    /// Set while an object cannot be decrypted. Every read and write of the resource then fails with this error.
    decrypt_error: RwLock<Option<Status>>,
    /// Asks the cacher to request a progress notification from the store.
    progress_requested: Notify,
    /// Tells the cacher that the registry has dropped this cache.
    pub(crate) dropped: Notify,
    /// Watchers without a selector, by the key prefix that they watch.
    watcher_groups: Mutex<HashMap<String, Weak<WatcherGroup>>>,
    /// Watchers that select on one value of one field.
    pub(crate) watcher_index: WatcherIndex,
}

impl WatchCache {
    pub(crate) fn new(resource: StoredResource) -> Self {
        Self {
            resource,
            state: RwLock::default(),
            reached: watch::Sender::new(0),
            last_local_write: AtomicI64::new(0),
            applied_revision: AtomicI64::new(0),
            generation: AtomicU64::new(0),
            decrypt_error: RwLock::default(),
            progress_requested: Notify::new(),
            dropped: Notify::new(),
            watcher_groups: Mutex::default(),
            watcher_index: WatcherIndex::default(),
        }
    }

    /// The cached resource.
    pub fn resource(&self) -> &StoredResource {
        &self.resource
    }

    /// The revision that the cache has reached; 0 until the initial list is done.
    pub fn revision(&self) -> i64 {
        *self.reached.borrow()
    }

    /// Whether the initial list is done.
    pub fn is_ready(&self) -> bool {
        self.revision() > 0
    }

    /// A number that changes whenever the objects do, read without a lock. `None` until the cache holds its initial list and every write
    /// through this server.
    pub fn generation(&self) -> Option<u64> {
        let needed = self.last_local_write.load(Ordering::Relaxed).max(1);
        (self.applied_revision.load(Ordering::Acquire) >= needed).then(|| self.generation.load(Ordering::Acquire))
    }

    /// Waits until the cache holds every write through this server. Returns its generation and all objects, in key order.
    pub async fn all_with_generation(&self) -> Result<(u64, Vec<Arc<Object>>), Status> {
        self.wait_for(self.last_local_write.load(Ordering::Relaxed)).await?;
        let state = self.state.read();
        Ok((state.end(), state.objects().collect()))
    }

    /// The cached object at `key`.
    pub fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.state.read().object(key)
    }

    /// All cached objects, in key order.
    pub fn all(&self) -> Vec<Arc<Object>> {
        self.state.read().objects().collect()
    }

    /// Waits until the initial list is done.
    pub async fn ready(&self) -> Result<(), Status> {
        let timeout_error =
            |_| Status::service_unavailable(format!("storage is (re)initializing: {} has not been read yet", self.resource.prefix));
        self.wait(1, INITIAL_LIST_TIMEOUT, timeout_error).await
    }

    /// Waits until the cache has reached `revision`.
    pub async fn wait_for(&self, revision: i64) -> Result<(), Status> {
        self.ready().await?;
        self.wait(revision, FRESHNESS_TIMEOUT, |reached| crate::error::too_new(revision, reached)).await
    }

    /// Subscribes to the cache's revision, which can advance without any change to its objects.
    pub fn subscribe(&self) -> watch::Receiver<i64> {
        self.reached.subscribe()
    }

    /// The number of subscribers. Watchers in the watcher index are not among them.
    pub fn subscriber_count(&self) -> usize {
        self.reached.receiver_count()
    }

    /// Returns the group of watchers without a selector for the key prefix `scope`.
    pub(crate) fn watcher_group(&self, scope: &str) -> Arc<WatcherGroup> {
        let mut groups = self.watcher_groups.lock();
        if let Some(group) = groups.get(scope).and_then(Weak::upgrade) {
            return group;
        }
        groups.retain(|_, group| group.strong_count() > 0);
        let group = Arc::new(WatcherGroup::default());
        groups.insert(scope.to_owned(), Arc::downgrade(&group));
        group
    }

    /// Requests a progress notification, so that an idle cache advances to the store's revision.
    pub fn request_progress(&self) {
        self.progress_requested.notify_one();
    }

    /// `timeout_error` builds the error from the revision that the cache had reached when `limit` expired.
    async fn wait(&self, revision: i64, limit: Duration, timeout_error: impl FnOnce(i64) -> Status) -> Result<(), Status> {
        self.check_decryptable()?;
        if self.revision() >= revision {
            return Ok(());
        }
        let mut reached = self.reached.subscribe();
        // Boxed, because most reads do not wait and their futures should not grow by two timers.
        let waited = Box::pin(tokio::time::timeout(limit, async {
            loop {
                self.progress_requested.notify_one();
                let has_reached = tokio::time::timeout(PROGRESS_INTERVAL, reached.wait_for(|reached| *reached >= revision)).await.is_ok();
                if has_reached {
                    return Ok(());
                }
                self.check_decryptable()?;
            }
        }));
        waited.await.unwrap_or_else(|_| Err(timeout_error(self.revision())))
    }

    /// Fails while an object of the resource cannot be decrypted.
    pub(crate) fn check_decryptable(&self) -> Result<(), Status> {
        self.decrypt_error.read().clone().map_or(Ok(()), Err)
    }

    pub(crate) fn set_decrypt_error(&self, decrypt_error: Option<&Status>) {
        let before = std::mem::replace(&mut *self.decrypt_error.write(), decrypt_error.cloned());
        if before.is_none() && decrypt_error.is_some() && self.is_ready() {
            self.end_watches();
        }
        match decrypt_error.filter(|_| before.as_ref() != decrypt_error) {
            Some(error) => {
                tracing::error!(prefix = %self.resource.prefix, %error, "failed to decrypt an object; its resource is unavailable")
            }
            None if before.is_some() && decrypt_error.is_none() => {
                tracing::info!(prefix = %self.resource.prefix, "all objects can be decrypted; the resource is available again")
            }
            None => {}
        }
    }

    /// Ends all watches with a 410 by emptying the ring buffer. Otherwise they would receive no more events and assume that nothing changes.
    pub(crate) fn end_watches(&self) {
        self.modify(|state| state.replace(state.revision(), state.objects().collect()));
    }

    /// Modifies the state, then wakes the affected watchers and publishes the new revision.
    pub(crate) fn modify(&self, with: impl FnOnce(&mut State)) {
        let revision = {
            let mut state = self.state.write();
            let end = state.end();
            with(&mut state);
            self.watcher_index.notify(&state, end);
            self.generation.store(state.end(), Ordering::Release);
            self.applied_revision.store(state.revision(), Ordering::Release);
            state.revision()
        };
        self.reached.send_replace(revision);
    }

    pub(crate) async fn progress_requested(&self) {
        self.progress_requested.notified().await;
    }
}
