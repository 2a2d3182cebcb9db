//! The node's half of expanding a volume: when the resizer has left the rest to the node, the driver grows the file system, and the
//! claim's status gets the new size.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeClaimStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher;
use kube::{Api, ResourceExt};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tricorn_client::EventKind::{self, Normal, Warning};
use tricorn_client::retry_watch;
use tricorn_net::Backoff;
use tricorn_proto::csi::{CapacityRange, NodeExpandVolumeRequest};

use super::driver::{CallError, Capability, Driver};
use super::records::{State, Volume};
use super::{Source, plugin_name, request, text};
use crate::context::Context;
use crate::metrics::{self, Event};
use crate::pod::resources::whole;
use crate::pod::spec;
use crate::volumes::{api, step_failed};

const STORAGE: &str = "storage";
const STEP: &str = "MountVolume.NodeExpandVolume";
/// On a claim whose driver has said that nodes need not do anything.
const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";
const RESIZE_PENDING: &str = "FileSystemResizePending";
const RESIZE_ERROR: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] = ["Resizing", RESIZE_PENDING, "ControllerResizeError", RESIZE_ERROR];
const IN_PROGRESS: &str = "NodeResizeInProgress";
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(2));

/// What a claim asks of this node.
#[derive(Debug, PartialEq)]
enum Need {
    /// Expand the volume to this size, and update the claim. An older resizer names no size: then it is the PersistentVolume's.
    Finish(Option<Quantity>),
    /// Another node has updated the claim, and each node that has a ReadWriteMany volume mounted must follow.
    Follow(Quantity),
}

/// `size_bytes` is the size that the volume is known to have on this node.
fn need(claim: &PersistentVolumeClaim, size_bytes: i64) -> Option<Need> {
    let status = claim.status.as_ref()?;
    match status.allocated_resource_statuses.as_ref().and_then(|statuses| statuses.get(STORAGE)).map(String::as_str) {
        Some("NodeResizePending" | IN_PROGRESS) => {
            Some(Need::Finish(status.allocated_resources.as_ref().and_then(|it| it.get(STORAGE)).cloned()))
        }
        Some(_) => None,
        None if has_condition(status, RESIZE_PENDING) => Some(Need::Finish(None)),
        None => {
            let is_shared = claim.spec.as_ref()?.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
            let capacity = status.capacity.as_ref()?.get(STORAGE)?;
            let is_needed = is_shared && whole(capacity) > size_bytes && !claim.annotations().contains_key(NOT_REQUIRED_ANNOTATION);
            is_needed.then(|| Need::Follow(capacity.clone()))
        }
    }
}

fn has_condition(status: &PersistentVolumeClaimStatus, name: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == name)
}

fn set_resize_status(status: &mut PersistentVolumeClaimStatus, value: &str) {
    status.allocated_resource_statuses.get_or_insert_default().insert(STORAGE.into(), value.into());
}

fn mark_finished(status: &mut PersistentVolumeClaimStatus, size: Quantity) {
    status.capacity.get_or_insert_default().insert(STORAGE.into(), size);
    status.allocated_resource_statuses.take_if(|statuses| {
        statuses.remove(STORAGE);
        statuses.is_empty()
    });
    status.conditions.take_if(|conditions| {
        conditions.retain(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str()));
        conditions.is_empty()
    });
}

/// `is_withdrawn` says that the claim now requests another size. The resizer accepts that only once this one is marked infeasible.
fn mark_failed(status: &mut PersistentVolumeClaimStatus, error: &CallError, is_withdrawn: bool, now: Timestamp) {
    let failed_before = has_condition(status, RESIZE_ERROR);
    if matches!(error.code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound) || (is_withdrawn && failed_before) {
        set_resize_status(status, "NodeResizeInfeasible");
    }
    if !failed_before {
        status.conditions.get_or_insert_default().push(PersistentVolumeClaimCondition {
            type_: RESIZE_ERROR.into(),
            status: "True".into(),
            last_transition_time: Some(Time(now)),
            message: Some(format!("failed to expand pvc with {error}")),
            ..Default::default()
        });
    }
}

/// Watches the claim of each published volume whose driver is registered.
pub async fn run(context: &Arc<Context>) {
    let csi = &context.volumes.csi;
    let (mut records, mut drivers) = (csi.records.saved.subscribe(), csi.registry.subscribe());
    let mut watches = HashMap::new();
    loop {
        let volumes = csi.records.select(|name, volume| {
            let is_published = volume.publications.values().any(|publication| matches!(publication.state, State::Published(_)));
            volume.claim.clone().filter(|_| is_published).map(|claim| ((name.to_owned(), claim), volume.driver.clone()))
        });
        let wanted: HashMap<_, _> = volumes.into_iter().filter_map(|(key, driver)| Some((key, csi.registry.driver(&driver)?))).collect();
        watches.retain(|key, (driver, _): &mut (Arc<Driver>, _)| wanted.get(key).is_some_and(|current| Arc::ptr_eq(current, driver)));
        for (key, driver) in wanted {
            watches.entry(key).or_insert_with_key(|(name, claim)| {
                let task = tokio::spawn(watch_claim(context.clone(), driver.clone(), name.clone(), claim.clone()));
                (driver, AbortOnDropHandle::new(task))
            });
        }
        tokio::select! {
            _ = records.changed() => {}
            _ = drivers.changed() => {}
        }
    }
}

async fn watch_claim(context: Arc<Context>, driver: Arc<Driver>, name: String, (namespace, claim_name): (String, String)) {
    for delay in RETRY_BACKOFF.delays() {
        match driver.has(Capability::ExpandVolume).await {
            Ok(true) => break,
            Ok(false) => return,
            Err(_) => tokio::time::sleep(delay).await,
        }
    }
    let api: Api<PersistentVolumeClaim> = Api::namespaced(context.client.clone(), &namespace);
    let selector = watcher::Config::default().fields(&format!("metadata.name={claim_name}"));
    let mut events = retry_watch("persistentvolumeclaims", watcher(api, selector).boxed());
    while let Some(event) = events.next().await {
        let (watcher::Event::Apply(claim) | watcher::Event::InitApply(claim)) = event else { continue };
        if context.volumes.csi.records.get(&name).is_some_and(|volume| need(&claim, volume.size_bytes).is_some()) {
            for delay in RETRY_BACKOFF.delays() {
                if expand_and_report(context.clone(), &name).await.is_ok() {
                    break;
                }
                // The user may have asked for another size. Each attempt reads the claim again.
                let _ = tokio::time::timeout(delay, events.next()).await;
            }
        }
    }
}

/// Finishes an expansion that has waited for a pod. If that fails, the pod starts anyway, and the claim's watch tries again.
pub async fn before_start(context: &Context, source: &Source) {
    let csi = &context.volumes.csi;
    let (Some(driver), Some(context)) = (csi.registry.driver(&source.driver), csi.context.lock().upgrade()) else { return };
    if !source.is_inline() && driver.has(Capability::ExpandVolume).await == Ok(true) {
        let _ = expand_and_report(context, &source.unique_name()).await;
    }
}

async fn expand_and_report(context: Arc<Context>, name: &str) -> Result<(), String> {
    let (csi, owned_name) = (context.volumes.csi.clone(), name.to_owned());
    let work = async move {
        let Some(volume) = context.volumes.csi.records.get(&owned_name) else { return Ok(()) };
        let Some((namespace, claim_name)) = &volume.claim else { return Ok(()) };
        let claim: PersistentVolumeClaim = api::fetch(&context, Some(namespace), claim_name).await?;
        let Some(need) = need(&claim, volume.size_bytes) else { return Ok(()) };
        let expanded = expand(&context, &owned_name, &volume, claim.clone(), need).await;
        expanded
            .inspect_err(|cause| report(&context, &volume, &claim, Warning, "VolumeResizeFailed", &step_failed(STEP, &volume.name, cause)))
    };
    csi.locks.run(name, Box::pin(work)).await
}

/// Runs under the volume's lock.
async fn expand(context: &Context, name: &str, volume: &Volume, mut claim: PersistentVolumeClaim, need: Need) -> Result<(), String> {
    let (csi, objects) = (&context.volumes.csi, api::objects(context));
    let mut published = volume.publications.iter().filter(|(target, _)| csi.records.published(name, target).is_some());
    let Some(target): Option<&PathBuf> = published.clone().find(|(_, publication)| !publication.read_only).map(|(target, _)| target) else {
        if published.next().is_some() {
            let message = step_failed(STEP, &volume.name, "requested read-only file system");
            report(context, volume, &claim, Warning, "FileSystemResizeFailed", &message);
        }
        return Ok(());
    };
    let source = Source::persistent(&api::fetch(context, None, &volume.name).await?, false).ok_or("it is no longer a CSI volume")?;
    let driver = csi.registry.wait_for(&volume.driver).await?;
    let size = match &need {
        Need::Finish(Some(size)) | Need::Follow(size) => size.clone(),
        Need::Finish(None) => Quantity(tricorn_meta::Quantity::from_bytes(source.size_bytes).to_string()),
    };
    let size_bytes = whole(&size);
    let request = NodeExpandVolumeRequest {
        volume_id: volume.handle.clone(),
        volume_path: text(target),
        capacity_range: Some(CapacityRange { required_bytes: size_bytes, limit_bytes: 0 }),
        staging_target_path: volume.staging_path.as_deref().map(text).unwrap_or_default(),
        volume_capability: Some(source.capability(driver.capabilities().await?, None, None)),
        secrets: request::secrets(context, source.expand_secret.as_ref()).await?,
    };
    let tracks_progress = matches!(need, Need::Finish(Some(_)));
    if tracks_progress {
        set_resize_status(claim.status.get_or_insert_default(), IN_PROGRESS);
        claim = objects.update_status(&claim).await.map_err(|error| error.to_string())?;
    }
    let started = Instant::now();
    let expanded = driver.node_expand_volume(request).await;
    metrics::record(Event::StorageOperation(&plugin_name(&volume.driver), "volume_fs_resize", expanded.is_ok(), started.elapsed()));
    if let Err(error) = expanded {
        if tracks_progress && error.is_final && error.code != Code::Unavailable {
            let is_withdrawn = tricorn_client::volumes::requested_size(&claim).value() != size_bytes;
            mark_failed(claim.status.get_or_insert_default(), &error, is_withdrawn, Timestamp::now());
            objects.update_status(&claim).await.map_err(|failed| format!("{error}; and then {failed}"))?;
        }
        return Err(error.to_string());
    }
    csi.records.update(name, |volume| volume.size_bytes = size_bytes);
    csi.records.save_if_possible(name).await;
    if matches!(need, Need::Finish(_)) {
        mark_finished(claim.status.get_or_insert_default(), size);
        objects.update_status(&claim).await.map_err(|error| error.to_string())?;
    }
    let message = format!("{STEP} succeeded for volume \"{}\" {}", volume.name, context.config.node_name);
    report(context, volume, &claim, Normal, "FileSystemResizeSuccessful", &message);
    Ok(())
}

/// Records an event for the claim and for its pods.
fn report(context: &Context, volume: &Volume, claim: &PersistentVolumeClaim, kind: EventKind, reason: &str, message: &str) {
    context.recorder.event(claim, kind, reason, message);
    for publication in volume.publications.values() {
        let pod = context.pods.lock().get(&publication.pod_uid).map(|worker| worker.pod());
        pod.inspect(|pod| context.recorder.event_about(spec::reference(pod, None), kind, reason, message));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(access_mode: &str, status: &Value) -> PersistentVolumeClaim {
        serde_json::from_value(json!({"spec": {"accessModes": [access_mode]}, "status": status})).unwrap()
    }

    #[test]
    fn the_node_acts_only_when_the_resizer_leaves_work_to_it() {
        let at = |step: &str| json!({"allocatedResources": {"storage": "2"}, "allocatedResourceStatuses": {"storage": step}});
        let (two, grown) = (|| Quantity("2".into()), json!({"capacity": {"storage": "2"}}));
        for (access_mode, status, expected) in [
            ("ReadWriteOnce", at("NodeResizePending"), Some(Need::Finish(Some(two())))),
            ("ReadWriteOnce", at(IN_PROGRESS), Some(Need::Finish(Some(two())))),
            ("ReadWriteOnce", at("ControllerResizeInProgress"), None),
            ("ReadWriteOnce", at("NodeResizeInfeasible"), None),
            ("ReadWriteOnce", json!({"conditions": [{"type": RESIZE_PENDING, "status": "True"}]}), Some(Need::Finish(None))),
            ("ReadWriteOnce", grown.clone(), None),
            ("ReadWriteMany", grown.clone(), Some(Need::Follow(two()))),
        ] {
            assert_eq!(need(&claim(access_mode, &status), 1), expected, "{status}");
        }
        assert_eq!(need(&claim("ReadWriteMany", &grown), 2), None);
    }

    #[test]
    fn a_size_is_infeasible_if_the_driver_says_so_or_the_user_gives_up() {
        let is_infeasible = |code, attempts, is_withdrawn| {
            let mut status = PersistentVolumeClaimStatus::default();
            (0..attempts).for_each(|_| mark_failed(&mut status, &tonic::Status::new(code, "").into(), is_withdrawn, Timestamp::UNIX_EPOCH));
            assert_eq!(status.conditions.unwrap().len(), 1);
            status.allocated_resource_statuses.is_some()
        };
        assert!(is_infeasible(Code::OutOfRange, 1, false) && is_infeasible(Code::Internal, 2, true));
        assert!(!is_infeasible(Code::Internal, 2, false) && !is_infeasible(Code::Internal, 1, true));
    }
}
