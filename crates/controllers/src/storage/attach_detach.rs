//! The attach/detach controller: creates a VolumeAttachment for each CSI volume that a node's pods need, and deletes it when they are done.
//!
//! One reconcile handles one volume on all nodes, so a volume for a single node is never attached to two. A kubelet lists a volume in
//! `volumesInUse` and then mounts it if it is in `volumesAttached`. This controller removes it from `volumesAttached` on the condition that the
//! Node has not changed since it was seen unused, and only then detaches it. So whichever of the two writes first is seen by the other.

mod caches;
mod plan;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use tracing::warn;
use tricorn_client::{Clock, Deletion, EventKind, Next, Objects, Recorder, RequestError};

use self::caches::{Caches, Demand};
use self::plan::Detach;
use self::volume::VolumeId;
use crate::framework::{Builder, Context, ControllerError};

/// How long an attacher may be silent before the pods get an event, and how often the event about a waiting volume is repeated.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(2);

/// The nodes that may have an attachment of one volume, each with the time since when no pod has needed it there.
///
/// It covers an attachment that the cache has not seen yet. A new leader lists the attachments, and starts the times again.
type Tracked = BTreeMap<String, Option<Instant>>;

struct Controller {
    caches: Caches,
    tracked: Mutex<HashMap<VolumeId, Tracked>>,
    /// Held from reading a Node until writing it, so that the volumes of one node do not conflict with each other.
    node_writes: tokio::sync::Mutex<()>,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "attachdetach").workers(8);
    let this = Controller {
        caches: Caches::new(&mut builder),
        tracked: Mutex::default(),
        node_writes: tokio::sync::Mutex::default(),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, id: VolumeId) -> Result<Next, RequestError> {
        let mut tracked = self.tracked.lock().get(&id).cloned().unwrap_or_default();
        let result = self.sync(&id, &mut tracked).await;
        if tracked.is_empty() {
            self.tracked.lock().remove(&id);
        } else {
            self.tracked.lock().insert(id, tracked);
        }
        result
    }

    async fn sync(&self, id: &VolumeId, tracked: &mut Tracked) -> Result<Next, RequestError> {
        let (demands, now) = (self.caches.demands(id), self.clock.instant());
        for node in self.caches.nodes_with(id) {
            tracked.entry(node).or_default();
        }
        let mut attachments = BTreeMap::new();
        for node in tracked.keys() {
            match self.attachment(id, node).await? {
                Some(attachment) => drop(attachments.insert(node.clone(), attachment)),
                None => self.withdraw(id, node).await?,
            }
        }
        tracked.retain(|node, _| attachments.contains_key(node));

        // A failure on one node must not hold up the others.
        let mut results = Vec::new();
        for (node, attachment) in &attachments {
            let demand = demands.get(node);
            let since = tracked.entry(node.clone()).or_default();
            *since = demand.is_none().then(|| since.unwrap_or(now));
            results.push(match demand {
                _ if attachment.metadata.deletion_timestamp.is_some() => self.withdraw(id, node).await.map(|()| None),
                Some(demand) => self.follow(id, attachment, demand).await,
                None => self.detach(id, attachment, now - since.unwrap_or(now)).await,
            });
        }
        for (node, demand) in demands.iter().filter(|(node, _)| !attachments.contains_key(*node)) {
            if tracked.is_empty() || volume::allows_multi_attach(&demand.volume) {
                // Tracked first, since a request that fails may still have created it.
                tracked.insert(node.clone(), None);
                results.push(self.objects.create(&id.new_attachment(node, demand.volume.name_any())).await.map(|_| None));
                continue;
            }
            let users: Vec<Arc<Pod>> = tracked.keys().filter_map(|other| demands.get(other)).flat_map(|other| other.pods.clone()).collect();
            for pod in &demand.pods {
                let message = plan::multi_attach_message(&demand.volume.name_any(), pod, &users);
                self.recorder.event(&**pod, EventKind::Warning, "FailedAttachVolume", message);
            }
            results.push(Ok(Some(ATTACH_TIMEOUT)));
        }
        Ok(Next::earliest(results.into_iter().collect::<Result<Vec<_>, _>>()?))
    }

    /// The volume's attachment on a node. Only the server can say that there is none.
    async fn attachment(&self, id: &VolumeId, node: &str) -> Result<Option<Arc<VolumeAttachment>>, RequestError> {
        let name = id.attachment_name(node);
        match self.caches.attachments.named(&name) {
            Some(cached) => Ok(Some(cached)),
            None => Ok(self.objects.get(None, &name).await?.map(Arc::new)),
        }
    }

    /// Reports the progress of an attachment that pods wait for. Returns when to look again.
    async fn follow(&self, id: &VolumeId, attachment: &VolumeAttachment, demand: &Demand) -> Result<Option<Duration>, RequestError> {
        let (node, volume_name) = (&attachment.spec.node_name, demand.volume.name_any());
        let tell = |kind, reason, message: String| demand.pods.iter().for_each(|pod| self.recorder.event(&**pod, kind, reason, &message));
        if volume::is_attached(attachment) {
            // The cache may not show yet that this controller has begun to detach it.
            let is_new = !self.is_reported(id, node)
                && self.objects.get(None, &attachment.name_any()).await?.is_some_and(|current| volume::is_attached(&current));
            if is_new && self.update_node(id, node, true).await? {
                tell(EventKind::Normal, "SuccessfulAttachVolume", format!("AttachVolume.Attach succeeded for volume {volume_name:?} "));
            }
            return Ok(None);
        }
        self.withdraw(id, node).await?;
        let age = attachment.creation_timestamp().and_then(|created| Duration::try_from(self.clock.now().duration_since(created.0)).ok());
        let cause = match attachment.status.as_ref().and_then(|status| status.attach_error.as_ref()) {
            Some(error) => error.message.clone().unwrap_or_default(),
            None if age.is_some_and(|age| age >= ATTACH_TIMEOUT) => {
                format!("timed out waiting for external-attacher of {} CSI driver to attach volume {volume_name}", id.driver)
            }
            None => return Ok(Some(ATTACH_TIMEOUT.saturating_sub(age.unwrap_or_default()))),
        };
        tell(EventKind::Warning, "FailedAttachVolume", format!("AttachVolume.Attach failed for volume {volume_name:?} : {cause}"));
        Ok(Some(ATTACH_TIMEOUT))
    }

    /// Deletes an attachment that no pod needs, if that is safe. Returns when to look again.
    async fn detach(&self, id: &VolumeId, attachment: &VolumeAttachment, unneeded_for: Duration) -> Result<Option<Duration>, RequestError> {
        let (name, node_name) = (id.to_string(), &attachment.spec.node_name);
        let decide = |node: Option<&Node>| match node {
            None if self.caches.was_left_unused(attachment) => Detach::Now,
            _ => plan::detach(&name, node, unneeded_for),
        };
        if let Detach::Wait(delay) = decide(self.caches.nodes.named(node_name).as_deref()) {
            return Ok(delay);
        }
        let writing = self.node_writes.lock().await;
        let node = self.objects.get::<Node>(None, node_name).await?;
        match decide(node.as_ref()) {
            // The cache may skip the version that was just read, and then no change would queue the volume.
            Detach::Wait(_) => return Ok(Some(Duration::from_secs(1))),
            Detach::Force => {
                warn!(volume = name, node = node_name, "detaching a volume that may still be mounted, because its node is down")
            }
            Detach::Now => {}
        }
        if let Some(node) = &node {
            self.write_reported(node, &name, false).await?;
        }
        drop(writing);
        let deletion = Deletion::of_uid(attachment.uid().unwrap_or_default());
        self.objects.delete::<VolumeAttachment>(None, &attachment.name_any(), &deletion).await.map(|()| None)
    }

    fn is_reported(&self, id: &VolumeId, node: &str) -> bool {
        let name = id.to_string();
        self.caches.nodes.named(node).is_some_and(|node| volume::reported(&node).any(|reported| reported == name))
    }

    /// Removes a volume that is not attached from the node's `volumesAttached`.
    async fn withdraw(&self, id: &VolumeId, node: &str) -> Result<(), RequestError> {
        if self.is_reported(id, node) {
            self.update_node(id, node, false).await?;
        }
        Ok(())
    }

    /// Like [`Self::write_reported`], on the current version of a managed Node.
    async fn update_node(&self, id: &VolumeId, node: &str, is_attached: bool) -> Result<bool, RequestError> {
        let _writing = self.node_writes.lock().await;
        match self.objects.get::<Node>(None, node).await?.filter(|node| volume::NodeState::of(node).is_managed) {
            Some(node) => self.write_reported(&node, &id.to_string(), is_attached).await,
            None => Ok(false),
        }
    }

    /// Adds or removes one entry of `volumesAttached`, unless the Node has changed. Returns whether there was anything to write.
    async fn write_reported(&self, node: &Node, name: &str, is_attached: bool) -> Result<bool, RequestError> {
        if volume::reported(node).any(|reported| reported == name) == is_attached {
            return Ok(false);
        }
        let mut all = node.status.as_ref().and_then(|status| status.volumes_attached.clone()).unwrap_or_default();
        all.retain(|other| other.name != name);
        all.extend(is_attached.then(|| AttachedVolume { name: name.to_owned(), device_path: String::new() }));
        let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "status": {"volumesAttached": all}});
        self.objects.merge_status::<Node>(None, &node.name_any(), patch).await.map(|_| true)
    }
}
