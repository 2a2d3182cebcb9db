//! Tells systemd whether this server is ready.

use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use super::Running;
use crate::process::notify::{self, Part};

/// How often a starting API server is asked whether it is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let mut leadership = server.store.leadership();
    let follow = async {
        loop {
            let has_leader = leadership.borrow_and_update().leader.is_some();
            if has_leader && !server.api.is_ready() {
                notify::report(Part::Server, Some("starting the API server".to_owned()));
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            notify::report(Part::Server, (!has_leader).then(|| "waiting for a quorum of servers".to_owned()));
            if leadership.changed().await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(follow).await;
    Ok(())
}
