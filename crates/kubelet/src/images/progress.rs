//! Detects stalled pulls. containerd 1.6 waits for ever on a registry that keeps the connection open and sends nothing.
//!
//! containerd does not say which pull a download belongs to, so progress is measured for the whole node: a stalled pull ends once
//! no other pull makes progress either.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use containerd_client::services::v1::ListStatusesRequest;
use containerd_client::services::v1::content_client::ContentClient;
use containerd_client::services::v1::snapshots::{Kind, UsageRequest, snapshots_client::SnapshotsClient};
use tokio::time::Instant;

use crate::cri::call;
use crate::error::Result;
use crate::runtime::SNAPSHOTTER;
use crate::runtime::api::{connect, in_namespace};

/// A pull without progress ends after this long. containerd 2 uses the same limit.
const STALL_LIMIT: Duration = Duration::from_mins(5);
/// The deadline of a pull by another runtime, whose progress CRI does not show.
const UNOBSERVED_LIMIT: Duration = Duration::from_hours(2);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// Bytes written so far, by download and by layer that is being unpacked.
type Sample = BTreeMap<String, i64>;

/// Returns why a pull is to be given up: the containerd behind `socket` has downloaded and unpacked nothing for [`STALL_LIMIT`].
pub async fn stalled(socket: Option<&Path>) -> String {
    let Some(socket) = socket else {
        tokio::time::sleep(UNOBSERVED_LIMIT).await;
        return format!("the pull did not end within {} minutes", UNOBSERVED_LIMIT.as_secs() / 60);
    };
    until_stalled(|| sample(socket)).await;
    format!("the pull made no progress for {} minutes", STALL_LIMIT.as_secs() / 60)
}

async fn until_stalled<F: Future<Output = Result<Sample>>>(mut sample: impl FnMut() -> F) {
    let (mut previous, mut progressed) = (Sample::new(), Instant::now());
    while progressed.elapsed() < STALL_LIMIT {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        match sample().await {
            Ok(current) => {
                if current.iter().any(|(name, bytes)| bytes > previous.get(name).unwrap_or(&0)) {
                    progressed = Instant::now();
                }
                previous = current;
            }
            Err(error) => tracing::warn!(%error, "failed to read the progress of image pulls"),
        }
    }
}

async fn sample(socket: &Path) -> Result<Sample> {
    let channel = connect(socket).await?;
    let mut content = ContentClient::new(channel.clone());
    let downloads = call("list", "downloads", SAMPLE_INTERVAL, content.list_statuses(in_namespace(ListStatusesRequest::default()))).await?;
    let mut sample: Sample = downloads.statuses.into_iter().map(|download| (download.r#ref, download.offset)).collect();
    let mut snapshots = SnapshotsClient::new(channel);
    for snapshot in super::durable::list_snapshots(&mut snapshots).await? {
        if snapshot.kind() == Kind::Active && snapshot.name.starts_with("extract-") {
            let request = in_namespace(UsageRequest { snapshotter: SNAPSHOTTER.into(), key: snapshot.name.clone() });
            // It may have been committed since it was listed.
            if let Ok(usage) = call("measure snapshot", &snapshot.name, STALL_LIMIT, snapshots.usage(request)).await {
                sample.insert(snapshot.name, usage.size + usage.inodes);
            }
        }
    }
    Ok(sample)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pull_ends_only_after_its_progress_has() {
        let (start, downloading) = (Instant::now(), Duration::from_hours(3));
        let sample = || std::future::ready(Ok([("layer".to_owned(), start.elapsed().min(downloading).as_secs() as i64)].into()));
        until_stalled(sample).await;
        assert_eq!(start.elapsed(), downloading + STALL_LIMIT);
    }
}
