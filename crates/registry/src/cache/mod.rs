//! The list/watch cache of one resource: its objects, its latest changes, and how far it has come.

mod audience;
mod batch;
mod bells;
mod change;
mod feed;
mod news;
mod state;

pub(crate) use audience::{Audience, Told};
pub use batch::{Batch, WatchEvent};
pub(crate) use bells::{Alarm, Bell};
pub use change::{Change, ChangeKind};
pub(crate) use feed::{Reader, run};
pub(crate) use state::{Position, State};

use crate::keys::StoredResource;
use crate::object::Object;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tricorn_meta::Status;

/// How long a reader waits for the cache to reach a revision before it is told to try again.
pub(crate) const FRESHNESS_DEADLINE: Duration = Duration::from_secs(3);
/// How long the first reader of a resource waits for its cache to fill.
pub(crate) const START_DEADLINE: Duration = Duration::from_secs(15);
/// While somebody waits for a revision, the store is asked again for its progress this often.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The list/watch cache of one resource. It is fed by one watch of the store, from the first time somebody asks for the resource.
#[derive(Debug)]
pub struct Cache {
    resource: StoredResource,
    pub(crate) state: RwLock<State>,
    /// The revision that the cache has reached; 0 until it is filled.
    reached: watch::Sender<i64>,
    /// That of the last write through this server. It is acknowledged before the cache has it.
    pub(crate) written: AtomicI64,
    /// Why the cache cannot follow the store, while something cannot be decrypted. All who read it are told so.
    trouble: RwLock<Option<Status>>,
    /// Rung when a reader needs to know how far the store has come.
    progress_wanted: Notify,
    /// Rung when the registry hands it out no more.
    pub(crate) forgotten: Notify,
    /// Those who watch without a selector, by the prefix of what they see.
    audiences: Mutex<HashMap<String, Weak<Audience>>>,
    /// Those who watch what has one value in one field.
    pub(crate) bells: bells::Bells,
}

impl Cache {
    pub(crate) fn new(resource: StoredResource) -> Self {
        Self {
            resource,
            state: RwLock::default(),
            reached: watch::Sender::new(0),
            written: AtomicI64::new(0),
            trouble: RwLock::default(),
            progress_wanted: Notify::new(),
            forgotten: Notify::new(),
            audiences: Mutex::default(),
            bells: bells::Bells::default(),
        }
    }

    /// What the cache holds.
    pub fn resource(&self) -> &StoredResource {
        &self.resource
    }

    /// The revision that the cache has reached; 0 until it is filled for the first time.
    pub fn revision(&self) -> i64 {
        *self.reached.borrow()
    }

    /// Whether the cache has been filled.
    pub fn is_ready(&self) -> bool {
        self.revision() > 0
    }

    /// The object at `key` as the cache has it now.
    pub fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.state.read().object(key)
    }

    /// All objects as the cache has them now, in key order.
    pub fn all(&self) -> Vec<Arc<Object>> {
        self.state.read().objects().collect()
    }

    /// Waits until the cache is filled.
    pub async fn ready(&self) -> Result<(), Status> {
        let late = |_| Status::service_unavailable(format!("storage is (re)initializing: {} has not been read yet", self.resource.prefix));
        self.wait(1, START_DEADLINE, late).await
    }

    /// Waits until the cache has seen everything up to `revision`.
    pub async fn wait_for(&self, revision: i64) -> Result<(), Status> {
        self.ready().await?;
        self.wait(revision, FRESHNESS_DEADLINE, |reached| crate::error::too_new(revision, reached)).await
    }

    /// Tells that the cache has moved on, whether or not its objects changed.
    pub fn changes(&self) -> watch::Receiver<i64> {
        self.reached.subscribe()
    }

    /// How many follow all changes.
    pub fn watches(&self) -> usize {
        self.reached.receiver_count()
    }

    /// All who watch everything under `scope`.
    pub(crate) fn audience(&self, scope: &str) -> Arc<Audience> {
        let mut audiences = self.audiences.lock();
        if let Some(audience) = audiences.get(scope).and_then(Weak::upgrade) {
            return audience;
        }
        audiences.retain(|_, audience| audience.strong_count() > 0);
        let audience = Arc::new(Audience::default());
        audiences.insert(scope.to_owned(), Arc::downgrade(&audience));
        audience
    }

    /// Asks the store how far it has come, so that an idle cache moves on with the rest of the store.
    pub fn want_progress(&self) {
        self.progress_wanted.notify_one();
    }

    /// `late` makes the refusal of the revision that has been reached instead.
    async fn wait(&self, revision: i64, limit: Duration, late: impl FnOnce(i64) -> Status) -> Result<(), Status> {
        self.check()?;
        if self.revision() >= revision {
            return Ok(());
        }
        let mut reached = self.reached.subscribe();
        // Boxed: most readers wait for nothing, and need no room for timers.
        let waited = Box::pin(tokio::time::timeout(limit, async {
            loop {
                self.progress_wanted.notify_one();
                let has_come = tokio::time::timeout(PROGRESS_INTERVAL, reached.wait_for(|reached| *reached >= revision)).await.is_ok();
                if has_come {
                    return Ok(());
                }
                self.check()?;
            }
        }));
        waited.await.unwrap_or_else(|_| Err(late(self.revision())))
    }

    /// Refuses while something cannot be decrypted.
    pub(crate) fn check(&self) -> Result<(), Status> {
        self.trouble.read().clone().map_or(Ok(()), Err)
    }

    pub(crate) fn set_trouble(&self, trouble: Option<&Status>) {
        let before = std::mem::replace(&mut *self.trouble.write(), trouble.cloned());
        if before.is_none() && trouble.is_some() && self.is_ready() {
            self.end_watches();
        }
        match trouble.filter(|_| before.as_ref() != trouble) {
            Some(error) => {
                tracing::error!(prefix = %self.resource.prefix, %error, "this resource is not served until all of it can be read")
            }
            None if before.is_some() && trouble.is_none() => {
                tracing::info!(prefix = %self.resource.prefix, "this resource is served again")
            }
            None => {}
        }
    }

    /// Watches end, as whenever the ring is emptied: they would hear nothing more, and take that for nothing happening.
    pub(crate) fn end_watches(&self) {
        self.change(|state| state.fill(state.revision(), state.objects().collect()));
    }

    /// Changes the state and tells everybody how far the cache is now.
    pub(crate) fn change(&self, with: impl FnOnce(&mut State)) {
        let revision = {
            let mut state = self.state.write();
            let end = state.end();
            with(&mut state);
            self.bells.ring(&state, end);
            state.revision()
        };
        self.reached.send_replace(revision);
    }

    pub(crate) async fn progress_wanted(&self) {
        self.progress_wanted.notified().await;
    }
}
