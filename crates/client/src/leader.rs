//! Runs the controllers and the scheduler only on the server that is the Raft leader.

mod lease;

use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use lease::ComponentLease;

/// How long cancelled work may take to stop before it is dropped.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before work that returned or panicked is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Whether this server is the leader, and the term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// This server is the leader and has applied an entry of its own term.
    pub is_leader: bool,
    /// The current term.
    pub term: u64,
}

/// Starts work whenever this server becomes the leader, and stops it when leadership is lost or the term changes.
///
/// `start` is given the term, so that every write of the work can be fenced with it; the work must end soon after
/// its token is cancelled and is dropped if it does not. Returns when `shutdown` is cancelled and the work has stopped.
pub async fn run<S, F>(mut leadership: watch::Receiver<Leadership>, shutdown: CancellationToken, start: S)
where
    S: Fn(u64, CancellationToken) -> F,
    F: Future<Output = ()>,
{
    loop {
        let term = tokio::select! {
            () = shutdown.cancelled() => return,
            changed = leadership.wait_for(|now| now.is_leader) => match changed {
                Ok(now) => now.term,
                Err(_) => return,
            },
        };
        info!(term, "became leader; starting controllers and scheduler");
        let token = shutdown.child_token();
        // A restart after a panic reuses no state.
        let work = crate::catch_panic("controllers and scheduler", start(term, token.clone()));
        tokio::pin!(work);
        let this_term = Leadership { is_leader: true, term };
        let ended_by_itself = tokio::select! {
            // Shutdown also ends the work, which is then not unexpected.
            biased;
            () = shutdown.cancelled() => false,
            _ = &mut work => true,
            _ = leadership.wait_for(|now| *now != this_term) => false,
        };
        token.cancel();
        if ended_by_itself {
            warn!(term, "controllers and scheduler stopped unexpectedly; restarting them");
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(RESTART_DELAY) => {}
            }
        } else {
            if tokio::time::timeout(STOP_TIMEOUT, work).await.is_err() {
                warn!(term, "controllers and scheduler did not stop in time; aborted them");
            }
            info!(term, "stopped controllers and scheduler");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn work_follows_the_leader_and_its_term() {
        let (sender, receiver) = watch::channel(Leadership::default());
        let shutdown = CancellationToken::new();
        let (log, mut seen) = mpsc::unbounded_channel();
        let runner = tokio::spawn(run(receiver, shutdown.clone(), move |term, token| {
            let log = log.clone();
            async move {
                log.send(format!("start in term {term}")).unwrap();
                token.cancelled().await;
                log.send("stop".into()).unwrap();
            }
        }));
        for (is_leader, term, expected) in [
            (true, 3, vec!["start in term 3"]),
            (true, 4, vec!["stop", "start in term 4"]),
            (false, 5, vec!["stop"]),
            (true, 6, vec!["start in term 6"]),
        ] {
            sender.send(Leadership { is_leader, term }).unwrap();
            for line in expected {
                assert_eq!(seen.recv().await.unwrap(), line);
            }
        }
        shutdown.cancel();
        runner.await.unwrap();
        assert_eq!(seen.recv().await.unwrap(), "stop");
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_panics_is_started_again() {
        let (_sender, receiver) = watch::channel(Leadership { is_leader: true, term: 1 });
        let (shutdown, starts) = (CancellationToken::new(), std::cell::Cell::new(0));
        run(receiver, shutdown.clone(), |_, _| async {
            assert!(starts.replace(starts.get() + 1) > 0, "on purpose");
            shutdown.cancel();
        })
        .await;
        assert_eq!(starts.get(), 2);
    }
}
