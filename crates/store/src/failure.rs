//! Why a member can do no more. Whichever part of it finds that out says so here, and whoever runs the member is told.

use std::fmt::Display;
use tokio::sync::watch;

/// The first reason that was given, if any was; clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Failure(watch::Sender<Option<String>>);

impl Failure {
    /// Gives a reason. What follows from the first is of no interest.
    pub fn note(&self, reason: &impl Display) {
        let first = self.0.send_if_modified(|noted| {
            let first = noted.is_none();
            noted.get_or_insert_with(|| reason.to_string());
            first
        });
        if first {
            tracing::error!(%reason, "this member takes part no more");
        }
    }

    pub fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Waits for the reason.
    pub async fn noted(&self) -> String {
        // The sender is this one's own, so waiting cannot fail.
        let _noted = self.0.subscribe().wait_for(Option::is_some).await.is_ok();
        self.reason().unwrap_or_default()
    }
}
