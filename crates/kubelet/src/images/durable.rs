//! Recovers images after a power loss. containerd fsyncs its metadata for a layer, but neither the unpacked files nor the directory entry of
//! a blob (containerd issues 5854 and 10457). They can be empty or missing afterwards, and containerd never repairs them.
//!
//! So the kubelet periodically syncs new layers and labels them, and removes the unlabelled ones after a reboot. Syncing before each
//! container start instead would make every pod with a new image wait for all pending writes of the machine.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use containerd_client::services::v1 as api;
use containerd_client::services::v1::snapshots::{self, Info, Kind, snapshots_client::SnapshotsClient};
use futures::TryStreamExt;
use tonic::{Response, Status, Streaming, transport::Channel};

use crate::config::KubeletConfig;
use crate::cri::call;
use crate::error::{Error, Result, ignore_not_found};
use crate::runtime::SNAPSHOTTER;
use crate::runtime::api::{connect, in_namespace};

/// The label of a layer whose files have been synced to disk.
const SYNCED: &str = "tricorn.dev/synced";
/// How often new layers are synced. This only bounds how many layers are unpacked again after a reboot.
const SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of one call to containerd.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Removes the layers and blobs that a power loss may have damaged, so that they are unpacked, imported or pulled again. Call this before
/// any pod starts. If a container is running, the machine has not rebooted, and nothing is removed.
pub async fn drop_unsynced(socket: &Path) -> Result<()> {
    let channel = connect(socket).await?;
    let mut tasks = api::tasks_client::TasksClient::new(channel.clone());
    if !call("list", "tasks", CALL_TIMEOUT, tasks.list(in_namespace(api::ListTasksRequest::default()))).await?.tasks.is_empty() {
        return Ok(());
    }
    let mut client = SnapshotsClient::new(channel.clone());
    let all = list_snapshots(&mut client).await?;
    let unsynced_snapshots = unsynced_snapshots(&all);
    for key in &unsynced_snapshots {
        let request = snapshots::RemoveSnapshotRequest { snapshotter: SNAPSHOTTER.into(), key: (*key).into() };
        ignore_not_found(call("remove snapshot", key, CALL_TIMEOUT, client.remove(in_namespace(request))).await)?;
    }
    let blobs = drop_lost_blobs(channel).await?;
    if unsynced_snapshots.len() + blobs > 0 {
        tracing::info!(
            snapshots = unsynced_snapshots.len(),
            blobs,
            "removed image data that was not synced before the reboot; it is recreated on demand"
        );
    }
    Ok(())
}

/// Deletes the records of blobs that have no file, and returns their number. An existing file is complete: it is fsynced before its rename.
async fn drop_lost_blobs(channel: Channel) -> Result<usize> {
    let mut content = api::content_client::ContentClient::new(channel);
    let pages = call("list", "blobs", CALL_TIMEOUT, collect_stream(content.list(in_namespace(api::ListContentRequest::default())))).await?;
    let mut lost = 0;
    for api::Info { digest, .. } in pages.into_iter().flat_map(|page| page.info) {
        let first_byte = api::ReadContentRequest { digest: digest.clone(), offset: 0, size: 1 };
        let read = call("read blob", &digest, CALL_TIMEOUT, collect_stream(content.read(in_namespace(first_byte)))).await;
        if read.is_err_and(|error| error.is_runtime_not_found()) {
            let request = api::DeleteContentRequest { digest: digest.clone() };
            ignore_not_found(call("delete blob", &digest, CALL_TIMEOUT, content.delete(in_namespace(request))).await)?;
            lost += 1;
        }
    }
    Ok(lost)
}

/// Syncs new layers and labels them, for ever.
pub async fn keep_synced(config: &KubeletConfig) {
    loop {
        if let Err(error) = sync(&config.containerd_socket(), &config.containerd_root()).await {
            tracing::warn!(%error, "failed to sync image layers to disk");
        }
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

async fn sync(socket: &Path, root: &Path) -> Result<()> {
    let mut client = SnapshotsClient::new(connect(socket).await?);
    // Listed before the sync, which does not cover layers that are unpacked meanwhile.
    let mut new = list_snapshots(&mut client).await?;
    new.retain(is_unsynced);
    if new.is_empty() {
        return Ok(());
    }
    // This may be a file system of its own.
    let layers = root.join(format!("io.containerd.snapshotter.v1.{SNAPSHOTTER}"));
    let directory = std::fs::File::open(&layers).map_err(Error::io("open", &layers))?;
    let synced = tokio::task::spawn_blocking(move || Ok(nix::unistd::syncfs(directory)?)).await;
    synced.unwrap_or_else(|error| Err(error.into())).map_err(Error::io("sync the file system of", &layers))?;
    for Info { name, .. } in new {
        let request = snapshots::UpdateSnapshotRequest {
            snapshotter: SNAPSHOTTER.into(),
            info: Some(Info { name: name.clone(), labels: HashMap::from([(SYNCED.into(), "true".into())]), ..Info::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec![format!("labels.{SYNCED}")] }),
        };
        ignore_not_found(call("label snapshot", &name, CALL_TIMEOUT, client.update(in_namespace(request))).await)?;
    }
    Ok(())
}

pub(super) async fn list_snapshots(client: &mut SnapshotsClient<Channel>) -> Result<Vec<Info>> {
    let request = snapshots::ListSnapshotsRequest { snapshotter: SNAPSHOTTER.into(), filters: Vec::new() };
    let pages = call("list", "snapshots", CALL_TIMEOUT, collect_stream(client.list(in_namespace(request)))).await?;
    Ok(pages.into_iter().flat_map(|page| page.info).collect())
}

/// Collects a streamed response.
async fn collect_stream<T>(response: impl Future<Output = Result<Response<Streaming<T>>, Status>>) -> Result<Response<Vec<T>>, Status> {
    response.await?.into_inner().try_collect().await.map(Response::new)
}

/// Only committed snapshots are image layers. The others are containers' writable layers, which are never reused.
fn is_unsynced(snapshot: &Info) -> bool {
    snapshot.kind() == Kind::Committed && !snapshot.labels.contains_key(SYNCED)
}

/// The unsynced layers and all their descendants, children first, which is the only order in which they can be removed.
fn unsynced_snapshots(all: &[Info]) -> Vec<&str> {
    let by_name: HashMap<&str, &Info> = all.iter().map(|snapshot| (&*snapshot.name, snapshot)).collect();
    let chain = |top| std::iter::successors(Some(top), |snapshot: &&Info| by_name.get(&*snapshot.parent).copied()).take(all.len());
    let mut found: Vec<&Info> = all.iter().filter(|snapshot| chain(snapshot).any(is_unsynced)).collect();
    found.sort_by_cached_key(|snapshot| std::cmp::Reverse(chain(snapshot).count()));
    found.into_iter().map(|snapshot| &*snapshot.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parent of `abc` is `ab`. One that ends in `!` is synced, one that ends in `*` is a container's.
    fn snapshot(word: &str) -> Info {
        let name = word.trim_end_matches(['!', '*']);
        Info {
            name: name.into(),
            parent: name[..name.len() - 1].into(),
            kind: if word.ends_with('*') { Kind::Active } else { Kind::Committed }.into(),
            labels: word.ends_with('!').then(|| (SYNCED.into(), "true".into())).into_iter().collect(),
            ..Info::default()
        }
    }

    #[test]
    fn unsynced_layers_are_removed_after_their_descendants() {
        for (all, removed) in [
            ("", ""),
            ("a! ab! abc*", ""),
            ("a ab*", "ab a"),
            ("a! ab abc abcd* ax*", "abcd abc ab"),
            // Power was lost between the labelling of two layers.
            ("ab! a abc* x!", "abc ab a"),
        ] {
            let snapshots: Vec<Info> = all.split_whitespace().map(snapshot).collect();
            assert_eq!(unsynced_snapshots(&snapshots).join(" "), removed, "{all}");
        }
    }
}
