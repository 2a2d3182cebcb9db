//! The identity of a CSI volume, and what pods and nodes say about it.

use std::fmt;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use tricorn_client::volumes::{csi_unique_name, parse_csi_unique_name};

use crate::framework::pods;

/// On a Node whose kubelet leaves attaching to this controller.
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// A volume as its driver knows it. Several PersistentVolumes may refer to the same one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct VolumeId {
    pub(super) driver: String,
    handle: String,
}

/// The name in a Node's `volumesAttached` and `volumesInUse`.
impl fmt::Display for VolumeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&csi_unique_name(&self.driver, &self.handle))
    }
}

impl VolumeId {
    /// `None` unless it is a CSI volume.
    pub(super) fn of(volume: &PersistentVolume) -> Option<Self> {
        let csi = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Self { driver: csi.driver.clone(), handle: csi.volume_handle.clone() })
    }

    /// Parses a name in a Node's status.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (driver, handle) = parse_csi_unique_name(name)?;
        Some(Self { driver: driver.to_owned(), handle: handle.to_owned() })
    }

    /// The name under which the node's kubelet looks for the VolumeAttachment.
    pub(super) fn attachment_name(&self, node: &str) -> String {
        format!("csi-{}", tricorn_pki::sha256_hex(format!("{}{}{node}", self.handle, self.driver).as_bytes()))
    }

    pub(super) fn new_attachment(&self, node: &str, volume: String) -> VolumeAttachment {
        let source = VolumeAttachmentSource { persistent_volume_name: Some(volume), inline_volume_spec: None };
        VolumeAttachment {
            metadata: ObjectMeta { name: Some(self.attachment_name(node)), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec { attacher: self.driver.clone(), node_name: node.to_owned(), source },
            status: None,
        }
    }
}

/// Whether the volume may be attached to several nodes.
pub(super) fn allows_multi_attach(volume: &PersistentVolume) -> bool {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether the attacher has attached the volume, and has not been asked to detach it.
pub(super) fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.metadata.deletion_timestamp.is_none() && attachment.status.as_ref().is_some_and(|status| status.attached)
}

/// The node on which the pod needs its volumes: none if it has ended, or is being deleted and has no running container.
pub(super) fn needed_on(pod: &Pod) -> Option<&str> {
    let is_running = || {
        let statuses = pod.status.iter();
        let lists = statuses.flat_map(|all| [&all.init_container_statuses, &all.container_statuses, &all.ephemeral_container_statuses]);
        lists
            .flatten()
            .flatten()
            .any(|status| status.state.as_ref().is_none_or(|state| state.terminated.is_none() && state.waiting.is_none()))
    };
    pods::node(pod).filter(|_| !pods::is_terminal(pod) && (!pods::is_deleting(pod) || is_running()))
}

/// The names in `status.volumesAttached`.
pub(super) fn reported(node: &Node) -> impl Iterator<Item = &str> {
    node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten()).map(|volume| volume.name.as_str())
}

/// The names in `status.volumesInUse`.
pub(super) fn in_use(node: &Node) -> impl Iterator<Item = &str> {
    node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten()).map(String::as_str)
}

/// What matters about a node for all of its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeState {
    pub(super) is_managed: bool,
    pub(super) is_ready: bool,
    /// An administrator has declared that it is shut down.
    pub(super) is_out_of_service: bool,
}

impl NodeState {
    pub(super) fn of(node: &Node) -> Self {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        Self {
            is_managed: node.annotations().contains_key(MANAGED),
            is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_out_of_service: node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == OUT_OF_SERVICE),
        }
    }
}
