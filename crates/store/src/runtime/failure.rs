//! Records why a member has failed. Any component may report a failure, and the owner of the store is notified.

use futures::FutureExt;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use tokio::sync::watch;

/// Why a member has stopped without a shutdown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// It was removed from the cluster. The text is etcd's.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// A disk read or write failed. A restart recovers from whatever is on the disk.
    #[error("{0}")]
    Broken(String),
    /// Its state is damaged. After a restart it fetches a new one from a peer.
    #[error("{0}")]
    Damaged(String),
    /// Its history differs from its cluster's. Its directory cannot be started again.
    #[error("{0}")]
    Diverged(&'static str),
    /// An essential task panicked. It may be restarted.
    #[error("a task of the store has panicked")]
    Panicked,
}

/// The first failure of a member, if any. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Failure(watch::Sender<Option<StopReason>>);

impl Failure {
    /// Reports an I/O failure.
    pub fn report(&self, reason: &impl Display) {
        self.end(StopReason::Broken(reason.to_string()));
    }

    /// Reports a failure. Only the first is kept, since later ones follow from it.
    pub fn end(&self, reason: StopReason) {
        self.0.send_if_modified(|first_reason| {
            let first = first_reason.is_none();
            if first {
                tracing::error!(%reason, "store member has stopped");
                *first_reason = Some(reason);
            }
            first
        });
    }

    /// Runs an essential task, and fails the member if it panics. The member would otherwise look healthy while, for example, no lease
    /// expires.
    pub async fn guard(self, task: impl Future<Output = ()>) {
        if AssertUnwindSafe(task).catch_unwind().await.is_err() {
            self.end(StopReason::Panicked);
        }
    }

    pub fn reason(&self) -> Option<StopReason> {
        self.0.borrow().clone()
    }

    /// Waits for a failure.
    pub async fn wait(&self) -> StopReason {
        // `self` holds the sender, so the channel cannot close.
        let _never_closed = self.0.subscribe().wait_for(Option::is_some).await.is_ok();
        self.reason().unwrap_or_else(|| StopReason::Broken(String::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_ends_the_member() {
        for (is_well, end) in [(true, None), (false, Some(StopReason::Panicked))] {
            let failure = Failure::default();
            failure.clone().guard(async { assert!(is_well, "on purpose") }).await;
            assert_eq!(failure.reason(), end);
        }
    }
}
