//! The node's half of attaching. The controller detaches no volume that the Node reports in use, so a volume is safe to stage once one
//! version of the Node shows it both in use and attached.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use tricorn_client::EventKind::Warning;

use super::Source;
use crate::context::Context;
use crate::metrics::{self, Event};
use crate::pod::spec;
use crate::pod::worker::Termination;
use crate::volumes::api;

/// How long one set-up waits. The next one waits again.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
const LIMIT_EXCEEDED: &str = "VolumeAttachmentLimitExceeded";

/// Waits until the volume is attached. `pod_volume` is its name in the pod.
pub async fn wait(context: &Context, pod: &Pod, pod_volume: &str, source: &Source, settings: &CSIDriverSpec) -> Result<(), String> {
    let (name, mut nodes) = (source.unique_name(), context.node.subscribe());
    let attached = async { nodes.wait_for(|node| node.as_ref().is_some_and(|node| is_attached(node, &name))).await.is_ok() };
    if tokio::time::timeout(ATTACH_TIMEOUT, attached).await == Ok(true) {
        return Ok(());
    }
    let attachment: Option<VolumeAttachment> =
        api::find(context, None, &source.attachment_name(&context.config.node_name)).await.ok().flatten();
    let error = attachment.and_then(|attachment| attachment.status?.attach_error).unwrap_or_default();
    let cause = error.message.unwrap_or_else(|| "timed out waiting for the volume to be attached".into());
    let volumes = format!("unmounted volumes=[{pod_volume}], unattached volumes=[{pod_volume}], failed to process volumes=[]: {cause}");
    if settings.node_allocatable_update_period_seconds.is_some() && error.error_code == Some(tonic::Code::ResourceExhausted.into()) {
        reject(context, pod, source, &volumes).await;
    }
    Err(format!("Unable to attach or mount volumes: {volumes}"))
}

fn is_attached(node: &Node, name: &str) -> bool {
    node.status.as_ref().is_some_and(|status| {
        status.volumes_in_use.iter().flatten().any(|it| it == name) && status.volumes_attached.iter().flatten().any(|it| it.name == name)
    })
}

/// Fails a pod that the scheduler has placed by a volume limit which no longer holds, and corrects the limit.
async fn reject(context: &Context, pod: &Pod, source: &Source, volumes: &str) {
    let registry = &context.volumes.csi.registry;
    if let Some(driver) = registry.driver(&source.driver) {
        registry.update_limit(&driver).await;
    }
    let Some(worker) = context.pods.lock().get(spec::uid(pod)).cloned() else { return };
    let message = format!("Node has reached its volume attachment limit, rejecting pod. {volumes}");
    context.recorder.event_about(spec::reference(pod, None), Warning, LIMIT_EXCEEDED, message.clone());
    metrics::record(Event::AdmissionRejected(LIMIT_EXCEEDED));
    let message = format!("Pod was rejected: {message}");
    worker.terminate(Termination { reason: LIMIT_EXCEEDED.into(), message, max_grace_period: None, is_disruption: false });
}

/// The VolumeAttachment of an attached volume.
#[derive(Default)]
pub struct Attachment {
    pub uid: Option<String>,
    /// What the driver's controller has said about the volume, such as its device.
    pub publish_context: HashMap<String, String>,
}

/// Fails unless the volume is attached.
pub async fn current(context: &Context, source: &Source) -> Result<Attachment, String> {
    let name = source.attachment_name(&context.config.node_name);
    let attachment: VolumeAttachment = api::fetch(context, None, &name).await?;
    let status = attachment.status.filter(|status| status.attached && attachment.metadata.deletion_timestamp.is_none());
    let status = status.ok_or_else(|| format!("the VolumeAttachment {name} is not attached, or is being deleted"))?;
    Ok(Attachment { uid: attachment.metadata.uid, publish_context: status.attachment_metadata.into_iter().flatten().collect() })
}
