//! Runs CEL evaluations to their end without blocking the runtime.

use crate::blocking;
use tricorn_admission::ClusterReader;
use tricorn_admission::expression::{Input, Interrupt, MatchConditions, Session};
use tricorn_meta::UserInfo;

/// The evaluations of one request.
pub(super) struct Evaluations<'a> {
    session: Session,
    user: &'a UserInfo,
    cluster: &'a dyn ClusterReader,
}

impl<'a> Evaluations<'a> {
    pub(super) fn new(user: &'a UserInfo, cluster: &'a dyn ClusterReader) -> Self {
        Self { session: Session::default(), user, cluster }
    }

    /// Calls `evaluate` until it is no longer interrupted.
    pub(super) async fn run<T>(&mut self, evaluate: impl Fn(&mut Session) -> Result<T, Interrupt>) -> T {
        loop {
            // A request with very many short evaluations must let other tasks and its own timeout run.
            tokio::task::consume_budget().await;
            let session = &mut self.session;
            let attempt = if session.is_inline() { evaluate(session) } else { blocking::run_limited(|| evaluate(session)).await };
            match attempt {
                Ok(result) => return result,
                Err(interrupt) => self.session.resume(interrupt, self.user, self.cluster).await,
            }
        }
    }
}

/// Evaluates the match conditions of a webhook. The caller applies the failure policy to an error.
pub(crate) async fn match_conditions(conditions: &MatchConditions, input: Input<'_>, cluster: &dyn ClusterReader) -> Result<bool, String> {
    Evaluations::new(input.attributes.user, cluster).run(|session| conditions.evaluate(input, None, session)).await
}
