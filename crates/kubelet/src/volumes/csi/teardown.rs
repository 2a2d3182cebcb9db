//! Unpublishes the volumes of a pod that has ended, and unstages those that no pod needs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tricorn_proto::csi::{NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest};

use super::records::{State, Volume};
use super::{Csi, plugin_name, text};
use crate::context::Context;
use crate::metrics::{self, Event};
use crate::volumes::{io_failed, step_failed};

/// How often work that has not succeeded yet is looked at. Its back-off decides whether it is tried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same without known work.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);

impl Csi {
    /// Unpublishes a pod's volumes, after the calls that are in progress for them. They are unstaged in the background.
    pub async fn tear_down(self: &Arc<Self>, pod_uid: &str) -> Result<(), String> {
        let publications = self.publications(|uid| uid == pod_uid);
        let pending: Vec<_> = publications
            .iter()
            .map(|(name, target, _)| self.locks.run(name, unpublish(self.clone(), name.clone(), target.clone())))
            .collect();
        futures::future::join_all(pending).await.into_iter().collect()
    }

    /// The volume's unique name, the target path and the pod's UID.
    fn publications(&self, of_pod: impl Fn(&str) -> bool) -> Vec<(String, PathBuf, String)> {
        self.records.select(|name, volume| {
            let publications = volume.publications.iter().filter(|(_, publication)| of_pod(&publication.pod_uid));
            publications.map(|(target, publication)| (name.to_owned(), target.clone(), publication.pod_uid.clone())).collect::<Vec<_>>()
        })
    }
}

/// Releases the volumes that no pod needs, and those of pods that nothing else remembers.
pub async fn run(context: &Arc<Context>) {
    let csi = &context.volumes.csi;
    loop {
        let is_synced = context.sources.is_synced();
        let unused = csi.records.select(|name, volume| volume.publications.is_empty().then(|| name.to_owned()));
        let mut orphans = csi.publications(|_| is_synced);
        // A pod that has a directory gets a worker, which stops its containers before it tears down its volumes.
        orphans.retain(|(.., uid)| !context.pods.lock().contains_key(uid) && matches!(context.config.pod_dir(uid).try_exists(), Ok(false)));
        let pause = if unused.is_empty() && orphans.is_empty() { IDLE_INTERVAL } else { RETRY_INTERVAL };
        for (name, target, _) in orphans {
            let work = unpublish(csi.clone(), name.clone(), target);
            csi.locks.start_if_free(&name, async { drop(work.await) });
        }
        for name in unused {
            // Waits for the lock, which the unpublish that has woken this loop may still hold.
            csi.locks.start_if_free(&format!("release {name}"), release(context.clone(), name));
        }
        tokio::select! {
            () = csi.released.notified() => {}
            () = context.sources.synced(), if !is_synced => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Runs under the volume's lock.
async fn unpublish(csi: Arc<Csi>, name: String, target: PathBuf) -> Result<(), String> {
    let (Some(volume), Some(publication)) = (csi.records.get(&name), csi.records.publication(&name, &target)) else { return Ok(()) };
    if publication.state != State::Reserved {
        let attempt = async {
            if publication.state != State::Uncertain {
                csi.records.set_state(&name, &target, State::Uncertain);
                csi.records.save_if_possible(&name).await;
            }
            let request = NodeUnpublishVolumeRequest { volume_id: volume.handle.clone(), target_path: text(&target) };
            csi.registry.wait_for(&volume.driver).await?.node_unpublish_volume(request).await.map_err(|error| error.to_string())?;
            remove(&csi, &target)
        };
        let unpublished =
            csi.records.with_backoff(&name, &format!("unpublish {}", target.display()), logged(&name, "unpublish", attempt)).await;
        unpublished.map_err(|cause| step_failed("UnmountVolume.TearDown", &volume.name, cause))?;
    }
    csi.records.remove_publication(&name, &target);
    csi.records.save_if_possible(&name).await;
    csi.released.notify_one();
    Ok(())
}

/// Unstages a volume and stops reporting it in use, unless a pod needs it again.
async fn release(context: Arc<Context>, name: String) {
    let csi = &context.volumes.csi;
    let _guard = csi.locks.lock(&name).await;
    let Some(volume) = csi.records.get(&name).filter(|volume| volume.publications.is_empty()) else { return };
    let attempt = async {
        unstage(csi, &name, &volume).await?;
        csi.records.delete(&name)
    };
    if csi.records.with_backoff(&name, "unstage", logged(&name, "unstage", attempt)).await.is_ok() && volume.is_attachable {
        context.node_status_changed.notify_one();
    }
}

/// Runs under the volume's lock.
pub(super) async fn unstage(csi: &Csi, name: &str, volume: &Volume) -> Result<(), String> {
    let Some(path) = &volume.staging_path else { return Ok(()) };
    // Even a call that fails may undo a part of the staging.
    csi.records.update(name, |volume| volume.is_staged = false);
    let driver = csi.registry.wait_for(&volume.driver).await?;
    let (request, started) =
        (NodeUnstageVolumeRequest { volume_id: volume.handle.clone(), staging_target_path: text(path) }, Instant::now());
    let unstaged = driver.node_unstage_volume(request).await;
    metrics::record(Event::StorageOperation(&plugin_name(&volume.driver), "unmount_device", unstaged.is_ok(), started.elapsed()));
    unstaged.map_err(|error| error.to_string())?;
    remove(csi, path)?;
    csi.records.update(name, |volume| volume.staging_path = None);
    Ok(())
}

fn remove(csi: &Csi, path: &Path) -> Result<(), String> {
    csi.layout.remove(path).map_err(io_failed("remove", path))
}

async fn logged(volume: &str, operation: &str, attempt: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    attempt.await.inspect_err(|error| tracing::warn!(volume, error, "failed to {operation} a CSI volume; retrying"))
}
