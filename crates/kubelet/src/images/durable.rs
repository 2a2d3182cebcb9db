//! Images after a loss of power. containerd syncs what it knows of a layer, but not the files that it has unpacked, nor the name of a blob
//! (its issues 5854 and 10457): they may be empty or gone afterwards, and are never made again. So layers are labelled once they have been
//! synced, and a node that starts makes containerd forget the others (`docs/decisions/0044-layers-count-once-they-are-synced.md`).

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use containerd_client::services::v1 as api;
use containerd_client::services::v1::snapshots::{self, Info, Kind, snapshots_client::SnapshotsClient};
use futures::TryStreamExt;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming, transport::Channel};

use crate::context::Context;
use crate::cri::call;
use crate::error::{Error, Result, unless_gone};
use crate::runtime::SNAPSHOTTER;
use crate::runtime::api::{connect, in_namespace};

/// The label of a layer whose files are on the disk.
const SYNCED: &str = "tricorn.dev/synced";
/// Between two looks for new layers. Nothing but the time to unpack them again depends on it.
const PERIOD: Duration = Duration::from_secs(60);
/// For one call of containerd.
const LIMIT: Duration = Duration::from_secs(120);

/// Has containerd forget what may have been lost with the power, so that it is unpacked, imported or pulled again. To be called before any pod
/// is started. If a container runs, the machine has not been off, and nothing is done.
pub async fn drop_unsynced(socket: &Path) -> Result<()> {
    let channel = connect(socket).await?;
    let mut tasks = api::tasks_client::TasksClient::new(channel.clone());
    if !call("list", "tasks", LIMIT, tasks.list(in_namespace(api::ListTasksRequest::default()))).await?.tasks.is_empty() {
        return Ok(());
    }
    let mut client = SnapshotsClient::new(channel.clone());
    let all = list_snapshots(&mut client).await?;
    let doubtful = doubtful(&all);
    for key in &doubtful {
        let request = snapshots::RemoveSnapshotRequest { snapshotter: SNAPSHOTTER.into(), key: (*key).into() };
        unless_gone(call("remove snapshot", key, LIMIT, client.remove(in_namespace(request))).await)?;
    }
    let blobs = drop_lost_blobs(channel).await?;
    if doubtful.len() + blobs > 0 {
        tracing::info!(snapshots = doubtful.len(), blobs, "dropped what may not have reached the disk: it is made again when it is needed");
    }
    Ok(())
}

/// Deletes the records of blobs that have no file, and says how many. A file that is there is whole: it is synced before it gets its name.
async fn drop_lost_blobs(channel: Channel) -> Result<usize> {
    let mut content = api::content_client::ContentClient::new(channel);
    let pages = call("list", "blobs", LIMIT, whole(content.list(in_namespace(api::ListContentRequest::default())))).await?;
    let mut lost = 0;
    for api::Info { digest, .. } in pages.into_iter().flat_map(|page| page.info) {
        let first_byte = api::ReadContentRequest { digest: digest.clone(), offset: 0, size: 1 };
        let read = call("read blob", &digest, LIMIT, whole(content.read(in_namespace(first_byte)))).await;
        if read.is_err_and(|error| error.is_runtime_not_found()) {
            let request = api::DeleteContentRequest { digest: digest.clone() };
            unless_gone(call("delete blob", &digest, LIMIT, content.delete(in_namespace(request))).await)?;
            lost += 1;
        }
    }
    Ok(lost)
}

/// Syncs new layers and labels them, until cancelled.
pub async fn keep_synced(context: Arc<Context>, stop: CancellationToken) {
    let work = async {
        loop {
            if let Err(error) = sync(&context.config.containerd_socket(), &context.config.containerd_root()).await {
                tracing::warn!(%error, "sync the layers of images");
            }
            tokio::time::sleep(PERIOD).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn sync(socket: &Path, root: &Path) -> Result<()> {
    let mut client = SnapshotsClient::new(connect(socket).await?);
    // Before the sync: what is unpacked during it is not covered.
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
        unless_gone(call("label snapshot", &name, LIMIT, client.update(in_namespace(request))).await)?;
    }
    Ok(())
}

pub(super) async fn list_snapshots(client: &mut SnapshotsClient<Channel>) -> Result<Vec<Info>> {
    let request = snapshots::ListSnapshotsRequest { snapshotter: SNAPSHOTTER.into(), filters: Vec::new() };
    let pages = call("list", "snapshots", LIMIT, whole(client.list(in_namespace(request)))).await?;
    Ok(pages.into_iter().flat_map(|page| page.info).collect())
}

/// All messages of an answer that is a stream.
async fn whole<T>(answer: impl Future<Output = Result<Response<Streaming<T>>, Status>>) -> Result<Response<Vec<T>>, Status> {
    answer.await?.into_inner().try_collect().await.map(Response::new)
}

/// Snapshots of other kinds are what containers have written, which no later container gets.
fn is_unsynced(snapshot: &Info) -> bool {
    snapshot.kind() == Kind::Committed && !snapshot.labels.contains_key(SYNCED)
}

/// The names of the layers that are not synced and of all that stands on them, each before its parent: only so can they be removed.
fn doubtful(all: &[Info]) -> Vec<&str> {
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
    fn what_is_not_synced_goes_after_all_that_stands_on_it() {
        for (all, goes) in [
            ("", ""),
            ("a! ab! abc*", ""),
            ("a ab*", "ab a"),
            ("a! ab abc abcd* ax*", "abcd abc ab"),
            // The power went between two labels.
            ("ab! a abc* x!", "abc ab a"),
        ] {
            let snapshots: Vec<Info> = all.split_whitespace().map(snapshot).collect();
            assert_eq!(doubtful(&snapshots).join(" "), goes, "{all}");
        }
    }
}
