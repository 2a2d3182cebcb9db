//! Stages and publishes a volume for a pod.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::Warning;
use tricorn_proto::csi::NodeStageVolumeRequest;

use super::records::{Published, State};
use super::request::{self, Requests};
use super::{Csi, Source, attach, expansion, layout, teardown};
use crate::context::Context;
use crate::pod::spec;
use crate::volumes::plugins::FAILED_MOUNT;
use crate::volumes::{api, blocking, io_failed, mount, step_failed};

/// Makes a volume ready for the pod's containers. `pod_volume` is its name in the pod. An error is the text of an event.
pub async fn set_up(context: &Context, pod: &Pod, pod_volume: &str, source: &Source) -> Result<Published, String> {
    let (csi, uid, name) = (&context.volumes.csi, spec::uid(pod), source.unique_name());
    let target = csi.target(uid, source);
    let failed = |cause| step_failed(source.steps().1, &source.name, cause);
    let settings = request::settings(context, source).await.map_err(failed)?;
    let is_attachable = request::is_attachable(source, &settings);
    if csi.records.reserve(source, uid, &target, is_attachable).map_err(failed)? {
        context.node_status_changed.notify_one();
    }
    if is_attachable {
        attach::wait(context, pod, pod_volume, source, &settings).await?;
    }
    let attempt = async {
        let requests = request::build(context, pod, source, &settings).await?;
        csi.locks.run(&name, Box::pin(stage_and_publish(csi.clone(), requests))).await
    };
    csi.records.with_backoff(&name, &format!("publish {}", target.display()), Box::pin(attempt)).await?;
    expansion::before_start(context, source).await;
    csi.records.published(&name, &target).ok_or_else(|| failed("the volume was unmounted meanwhile".into()))
}

/// Where the description of a published volume comes from.
pub enum Origin<'a> {
    Inline(&'a Source),
    /// The name of a PersistentVolume.
    Persistent(&'a str),
}

/// A volume that is published already. This needs neither the API nor the driver. A driver with `requiresRepublish` is called again in the
/// background, and if that fails the pod keeps the volume as it is.
pub fn refresh(context: &Context, pod: &Pod, name: &str, target: &Path, origin: Origin<'_>) -> Option<Published> {
    let csi = &context.volumes.csi;
    let published = csi.records.published(name, target)?;
    if published.requires_republish
        && let Some(context) = csi.context.lock().upgrade()
    {
        let (pod, read_only) = (pod.clone(), csi.records.publication(name, target)?.read_only);
        let (inline, volume_name) = match origin {
            Origin::Inline(source) => (Some(source.clone()), source.name.clone()),
            Origin::Persistent(name) => (None, name.to_owned()),
        };
        let work = async move {
            if let Err(message) = republish(&context, &pod, inline, &volume_name, read_only).await {
                context.recorder.event_about(spec::reference(&pod, None), Warning, FAILED_MOUNT, message);
            }
        };
        csi.locks.start_if_free(&format!("republish {}", target.display()), Box::pin(work));
    }
    Some(published)
}

async fn republish(context: &Context, pod: &Pod, inline: Option<Source>, volume_name: &str, read_only: bool) -> Result<(), String> {
    let failed = |cause| step_failed("MountVolume.SetUp", volume_name, cause);
    let source = match inline {
        Some(source) => source,
        None => Source::persistent(&api::fetch(context, None, volume_name).await.map_err(failed)?, read_only)
            .ok_or_else(|| failed("it is no longer a CSI volume".into()))?,
    };
    let settings = request::settings(context, &source).await.map_err(failed)?;
    if settings.requires_republish != Some(true) {
        return Ok(());
    }
    let Requests { driver, target, publish, .. } = request::build(context, pod, &source, &settings).await?;
    let (csi, name) = (&context.volumes.csi, source.unique_name());
    let _guard = csi.locks.lock(&name).await;
    // The pod may have been torn down meanwhile.
    if csi.records.published(&name, &target).is_some() {
        driver.node_publish_volume(publish).await.map_err(|error| failed(error.to_string()))?;
    }
    Ok(())
}

/// Runs under the volume's lock.
async fn stage_and_publish(csi: Arc<Csi>, requests: Requests) -> Result<(), String> {
    let (source, name) = (&requests.source, requests.source.unique_name());
    let (staging, publishing) = source.steps();
    if csi.records.published(&name, &requests.target).is_some() {
        return Ok(());
    }
    let publication = csi.records.publication(&name, &requests.target);
    let before = publication.ok_or_else(|| step_failed(publishing, &source.name, "the pod's volumes are being torn down"))?.state;
    if matches!(before, State::Published(_)) {
        // What took this mount may have taken the staged one too.
        csi.records.update(&name, |volume| volume.is_staged = false);
    }
    if let Some(request) = &requests.stage {
        stage(&csi, &name, &requests, request).await.map_err(|cause| step_failed(staging, &source.name, cause))?;
    }
    publish(&csi, &name, &requests, before == State::Reserved).await.map_err(|cause| step_failed(publishing, &source.name, cause))
}

/// Undoes a staging from before the volume was detached by force. Its mount has lost its device, or has not seen another node's writes.
async fn unstage_if_stale(csi: &Csi, name: &str, requests: &Requests) -> Result<(), String> {
    let Some(volume) = csi.records.get(name).filter(|volume| volume.staging_path.is_some()) else { return Ok(()) };
    if volume.attachment_uid.as_ref().zip(requests.attachment_uid.as_ref()).is_none_or(|(staged, current)| staged == current) {
        return Ok(());
    }
    let is_mounted = |target: &Path| csi.records.published(name, target).is_some() || mount::is_mount_point(target).unwrap_or(true);
    if let Some((_, other)) = volume.publications.iter().find(|(target, _)| **target != requests.target && is_mounted(target)) {
        return Err(format!(
            "the volume was detached while the pod with the UID {} had it mounted; that pod must end first",
            other.pod_uid
        ));
    }
    teardown::unstage(csi, name, &volume).await
}

async fn stage(csi: &Csi, name: &str, requests: &Requests, request: &NodeStageVolumeRequest) -> Result<(), String> {
    unstage_if_stale(csi, name, requests).await?;
    if csi.records.update(name, |volume| volume.is_staged) == Some(true) {
        return Ok(());
    }
    let path = PathBuf::from(&request.staging_target_path);
    let is_first_call = csi.records.update(name, |volume| volume.staging_path.replace(path.clone()).is_none()) == Some(true);
    csi.records.update(name, |volume| volume.attachment_uid.clone_from(&requests.attachment_uid));
    csi.records.save(name).await?;
    layout::create_parent(&path, requests.volume_data.as_ref()).map_err(io_failed("create the directory of", &path))?;
    // A mount that is there already may not answer.
    if !mount::is_mount_point(&path).map_err(io_failed("inspect", &path))? {
        layout::create_directory(&path).map_err(io_failed("create", &path))?;
    }
    if let Err(error) = requests.driver.node_stage_volume(request.clone()).await {
        // A driver that has refused a volume may also refuse to unstage it, which would keep it in use for ever.
        if error.is_final && is_first_call && csi.layout.remove(&path).is_ok() {
            csi.records.update(name, |volume| volume.staging_path = None);
            csi.records.save_if_possible(name).await;
        }
        return Err(error.to_string());
    }
    csi.records.update(name, |volume| volume.is_staged = true);
    Ok(())
}

async fn publish(csi: &Csi, name: &str, requests: &Requests, is_first_call: bool) -> Result<(), String> {
    let target = &requests.target;
    csi.records.set_state(name, target, State::Uncertain);
    csi.records.save(name).await?;
    layout::create_parent(target, requests.volume_data.as_ref()).map_err(io_failed("create the directory of", target))?;
    if let Err(error) = requests.driver.node_publish_volume(requests.publish.clone()).await {
        // As for staging. Here the pod could never be deleted.
        if error.is_final && is_first_call && csi.layout.remove(target).is_ok() {
            csi.records.set_state(name, target, State::Reserved);
            csi.records.save_if_possible(name).await;
        }
        return Err(error.to_string());
    }
    let (path, group, may_relabel) = (target.clone(), requests.fs_group, !requests.has_selinux_context && !requests.source.is_block);
    let finish = move || {
        group.map_or(Ok(()), |group| group.apply(&path))?;
        Ok((mount::is_mount_point(&path)?, may_relabel && mount::containing(&path).is_ok_and(|mount| mount.has_labels)))
    };
    let (is_mount_point, selinux_relabel) = blocking(finish).await.map_err(io_failed("apply fsGroup to or inspect", target))?;
    let (boot_id, requires_republish) = (csi.records.boot_id.clone(), requests.requires_republish);
    csi.records.set_state(name, target, State::Published(Published { boot_id, is_mount_point, selinux_relabel, requires_republish }));
    csi.records.save_if_possible(name).await;
    Ok(())
}
