//! The server's background tasks.

use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Tasks that are restarted after a panic. Dropping the set aborts them.
pub(crate) struct Tasks {
    set: JoinSet<()>,
    /// Once this is cancelled, nothing is restarted.
    stop: CancellationToken,
}

impl Tasks {
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self { set: JoinSet::new(), stop }
    }

    /// Runs `work` on `component`. `name` identifies the task in the log.
    pub(crate) fn spawn<T, F>(&mut self, name: &'static str, component: &Arc<T>, work: impl Fn(Arc<T>) -> F + Send + 'static)
    where
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let component = component.clone();
        self.set.spawn(tricorn_client::restart_on_panic(name, self.stop.clone(), move || work(component.clone())));
    }

    /// Aborts all tasks and waits for them.
    pub(crate) async fn shutdown(mut self) {
        self.set.shutdown().await;
    }
}
