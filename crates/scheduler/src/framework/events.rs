//! Changes in the cluster that can make a rejected pod schedulable.

use tricorn_client::Key;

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
    /// A pod was bound to a node, or the labels of a bound pod changed.
    PodAssigned,
    /// A pod stopped using a node: it was deleted, finished, failed to bind or lost its nomination.
    PodRemoved,
    /// The requests of a bound pod changed.
    PodResized,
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

/// When to try a rejected pod again after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueingHint {
    Skip,
    AfterBackoff,
    /// The pod was waiting for this very object, so a back-off would only delay its start.
    Immediately,
}
