//! Finds where a CSI driver reports enough free storage for a new volume.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use kube::core::{Selector, SelectorExt};
use tricorn_client::pod_resources::scaled;
use tricorn_client::{Key, volumes};

use crate::cache::{NodeInfo, Storage};

/// The nodes that have enough storage for one claim.
pub(super) enum Capacity {
    /// The driver does not report its capacity.
    Unlimited,
    /// The nodes that match one of these topologies.
    Within(Vec<Selector>),
}

impl Capacity {
    pub(super) fn new(claim: &PersistentVolumeClaim, class: &StorageClass, storage: &Storage) -> Self {
        if storage.drivers.get(&Key::new("", &class.provisioner)).is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
            return Self::Unlimited;
        }
        let bytes = volumes::requested_size(claim).value();
        let suffices = |reported: &CSIStorageCapacity| {
            let largest = reported.maximum_volume_size.as_ref().or(reported.capacity.as_ref());
            class.metadata.name.as_ref() == Some(&reported.storage_class_name) && largest.is_some_and(|size| scaled(size, 1) >= bytes)
        };
        // Storage without a topology is accessible from no node.
        let topologies =
            storage.capacities.all().filter(|reported| suffices(reported)).filter_map(|reported| reported.node_topology.clone());
        Self::Within(topologies.filter_map(|topology| Selector::try_from(topology).ok()).collect())
    }

    pub(super) fn suffices_on(&self, node: &NodeInfo) -> bool {
        match self {
            Self::Unlimited => true,
            Self::Within(topologies) => topologies.iter().any(|topology| topology.matches(node.labels())),
        }
    }
}
