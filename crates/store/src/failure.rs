//! Why a member can do no more. Whichever part of it finds that out says so here, and whoever runs the member is told.

use futures::FutureExt;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use tokio::sync::watch;

/// Why a member has ended though nobody stopped it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// The group has gone on without it, for good. In etcd's words.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// It could not write or read what it holds; this is what was said. It may be started again, from what is really there.
    #[error("{0}")]
    Broken(String),
    /// Its state is not what was written, as this says. Started again, it has another member send it anew.
    #[error("{0}")]
    Damaged(String),
    /// Its history is not that of its group, as this says. Its directory is not started again.
    #[error("{0}")]
    Disowned(&'static str),
    /// A task that it cannot do without has met a bug. It may be started again.
    #[error("a task of the store has panicked")]
    Panicked,
}

/// The first reason that was given, if any was; clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Failure(watch::Sender<Option<End>>);

impl Failure {
    /// Says what is broken.
    pub fn note(&self, reason: &impl Display) {
        self.end(End::Broken(reason.to_string()));
    }

    /// Gives a reason. What follows from the first is of no interest.
    pub fn end(&self, reason: End) {
        self.0.send_if_modified(|noted| {
            let first = noted.is_none();
            if first {
                tracing::error!(%reason, "this member takes part no more");
                *noted = Some(reason);
            }
            first
        });
    }

    /// Runs a task that the member cannot do without. It would seem well, and no lease would expire, or no write be answered.
    pub async fn guard(self, task: impl Future<Output = ()>) {
        if AssertUnwindSafe(task).catch_unwind().await.is_err() {
            self.end(End::Panicked);
        }
    }

    pub fn reason(&self) -> Option<End> {
        self.0.borrow().clone()
    }

    /// Waits for the reason.
    pub async fn noted(&self) -> End {
        // The sender is this one's own, so waiting cannot fail.
        let _noted = self.0.subscribe().wait_for(Option::is_some).await.is_ok();
        self.reason().unwrap_or_else(|| End::Broken(String::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_ends_the_member() {
        for (is_well, end) in [(true, None), (false, Some(End::Panicked))] {
            let failure = Failure::default();
            failure.clone().guard(async { assert!(is_well, "on purpose") }).await;
            assert_eq!(failure.reason(), end);
        }
    }
}
