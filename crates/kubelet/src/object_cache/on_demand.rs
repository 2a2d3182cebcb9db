//! An informer that runs only while it is needed, so that a node whose pods do not use a resource does not watch it.

use std::sync::{Arc, Weak};

use kube::Api;
use kube::runtime::watcher::Config;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::{Informer, Kind};

/// An informer whose watch ends when this is dropped.
pub(super) struct Running<K> {
    pub informer: Informer<K>,
    pub since: Instant,
    _watch: AbortOnDropHandle<()>,
}

pub(super) struct OnDemand<K> {
    api: Api<K>,
    config: Config,
    running: Mutex<Weak<Running<K>>>,
}

impl<K: Kind> OnDemand<K> {
    /// For the objects of all namespaces that `config` selects.
    pub fn new(client: kube::Client, config: Config) -> Self {
        Self { api: Api::all(client), config, running: Mutex::default() }
    }

    /// The informer, which all holders share. The first one starts it, and passes it to `on_start`.
    pub fn acquire(&self, on_start: impl FnOnce(&Informer<K>)) -> Arc<Running<K>> {
        let mut current = self.running.lock();
        current.upgrade().unwrap_or_else(|| {
            let informer = Informer::new();
            on_start(&informer);
            let watch = tokio::spawn(informer.clone().run(self.api.clone(), self.config.clone(), CancellationToken::new()));
            let running = Arc::new(Running { informer, since: Instant::now(), _watch: AbortOnDropHandle::new(watch) });
            *current = Arc::downgrade(&running);
            running
        })
    }
}
