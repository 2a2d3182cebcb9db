//! Changes in the cluster that can make a rejected pod schedulable.

use tricorn_client::Key;

use crate::cache::{Cache, NodeInfo, PodInfo, Template};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterEvent {
    NodeAdded,
    NodeRemoved,
    NodeLabels,
    /// The taints or `spec.unschedulable` changed.
    NodeTaints,
    NodeAllocatable,
    NodeDeclaredFeatures,
    NamespaceLabels,
    /// This claim, or a volume that is reserved for it, was created or changed.
    Claim(Key),
    /// A volume without a claim was created or changed, or a pod gave up the volumes that were assumed for it.
    VolumeAvailable,
    StorageClass,
    /// A CSIDriver or a CSIStorageCapacity changed.
    StorageCapacity,
    /// A CSIDriver or the drivers in a CSINode changed, or a VolumeAttachment was deleted.
    VolumeLimits,
    /// This ResourceClaim was created, or its status changed.
    ResourceClaim(Key),
    /// A ResourceSlice or a DeviceTaintRule changed, or devices were freed.
    DevicesAvailable,
    DeviceClass,
}

/// A pod has taken or freed something on a node. These changes are frequent, so they are judged once for all pods of a template.
pub(crate) struct PodChange<'a> {
    /// The pod as it was. It is `None` if the pod is new on the node.
    pub(crate) old: Option<&'a PodInfo>,
    /// The pod as it is. It is `None` if the pod was deleted, finished, failed to bind or lost its nomination.
    pub(crate) new: Option<&'a PodInfo>,
    /// The node after the change, if it exists.
    pub(crate) node: Option<&'a NodeInfo>,
    pub(crate) cache: &'a Cache,
}

impl PodChange<'_> {
    /// The pod, if it has left the node.
    pub(crate) fn removed(&self) -> Option<&PodInfo> {
        self.old.filter(|_| self.new.is_none())
    }

    /// Whether preemption, which failed for a reason that the queue does not know, may now work for the rejected pods.
    pub(crate) fn may_allow_preemption(&self, rejected: &Template) -> bool {
        let frees_node = self.old.is_some() && self.node.is_some_and(|node| node.has_pods_below(rejected.priority));
        frees_node || self.may_allow_preemption_elsewhere(rejected)
    }

    /// The same for other nodes than the one that has changed.
    pub(crate) fn may_allow_preemption_elsewhere(&self, rejected: &Template) -> bool {
        let has_wide_rules =
            rejected.has_claims || !(rejected.affinity.is_empty() && rejected.anti_affinity.is_empty() && rejected.spread.is_empty());
        self.old.is_some_and(|old| has_wide_rules || !old.anti_affinity.is_empty()) && self.cache.has_pods_below(rejected.priority)
    }

    pub(crate) fn versions(&self) -> impl Iterator<Item = &PodInfo> {
        self.old.into_iter().chain(self.new)
    }
}

/// When to try a rejected pod again after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueingHint {
    Skip,
    AfterBackoff,
    /// The pod was waiting for this very object, so a back-off would only delay its start.
    Immediately,
}
