//! Watches. The [`hub`] fans applied events out to synced watchers; unsynced ones read history through [`catch_up`].

pub(crate) mod catch_up;
pub(crate) mod coalescer;
pub(crate) mod events;
mod history_cache;
pub(crate) mod hub;
mod interval_tree;
mod recent_keys;
pub(crate) mod watcher;

use crate::state::State;
use crate::watch::hub::Hub;
use std::sync::Arc;

/// The two sources of a watcher's events: live ones from the hub, and history from the state.
pub(crate) struct WatchableStore {
    state: Arc<State>,
    pub hub: Arc<Hub>,
}

impl WatchableStore {
    /// Starts without watchers, at the state's current revision.
    pub fn new(state: Arc<State>) -> Self {
        let hub = Arc::new(Hub::new(state.applied.borrow().revision, state.counters.clone()));
        Self { state, hub }
    }
}
