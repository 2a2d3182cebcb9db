//! Keeps the manifests in a directory applied, by server-side apply.
//!
//! Every server applies its own files. Each object records whose version it has, and [`stamp`] decides between servers that disagree.
//! Nothing is ever deleted.

mod applier;
mod directory;
mod document;
mod stamp;

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use applier::Applier;
use directory::Directory;

/// How often the files' sizes and times are compared, since inotify misses the targets of links and changes on network file systems.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Lets an editor or a copy finish a burst of changes.
const FILE_SETTLE_TIME: Duration = Duration::from_millis(100);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The least time between two repairs, which bounds the cost of a controller that keeps changing an applied field.
const MIN_REPAIR_GAP: Duration = Duration::from_secs(1);

/// Keeps the manifests in `dir` applied until `stop` is cancelled. `server` is this server's name. Failures are logged and retried.
pub async fn keep_applied(dir: &Path, server: &str, admin: kube::Client, stop: &CancellationToken) {
    stop.run_until_cancelled(Box::pin(work(Directory::new(dir), Applier::new(admin, server)))).await;
}

async fn work(mut directory: Directory, mut applier: Applier) {
    let (mut manifests, mut changed_at, mut must_scan) = (Vec::new(), Instant::now(), true);
    loop {
        if must_scan && let Some(changed) = directory.scan().await {
            (manifests, changed_at) = (changed, Instant::now());
        }
        let failing_since = applier.apply(&manifests).await;
        let now = Instant::now();
        // Waiting for as long as the newest failure has lasted doubles the delay, and an old failure does not slow down a new one.
        let pause = failing_since.map_or(RESCAN_INTERVAL, |since| (now - since.max(changed_at)).clamp(MIN_RETRY_DELAY, RESCAN_INTERVAL));
        must_scan = tokio::select! {
            () = directory.changed() => {
                sleep(FILE_SETTLE_TIME).await;
                true
            }
            () = applier.drifted(now + MIN_REPAIR_GAP) => directory.scanned().elapsed() > RESCAN_INTERVAL,
            () = sleep_until(now + pause) => true,
        };
    }
}
