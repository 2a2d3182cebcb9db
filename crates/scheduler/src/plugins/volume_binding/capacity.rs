//! Finds where a CSI driver reports enough free storage for a new volume.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use kube::core::{Expression, Selector, SelectorExt};
use tricorn_client::pod_resources::scaled;
use tricorn_client::{Key, volumes};

use super::by_node_label::ByNodeLabel;
use crate::cache::{NodeInfo, Storage, required_label};

/// The nodes that have enough storage for one claim.
pub(super) enum Capacity {
    /// The driver does not report its capacity.
    Unlimited,
    /// The nodes that match one of these topologies. Each comes with its free bytes.
    Within(ByNodeLabel<(Vec<Expression>, i64)>),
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
        let read = |reported: &CSIStorageCapacity| {
            let free = reported.capacity.as_ref().or(reported.maximum_volume_size.as_ref())?;
            Some((Selector::try_from(reported.node_topology.clone()?).ok()?.into_iter().collect::<Vec<_>>(), scaled(free, 1)))
        };
        let all = storage.capacities.all().filter(|reported| suffices(reported)).filter_map(|reported| read(reported)).collect();
        Self::Within(ByNodeLabel::new(all, |(topology, _)| Some(vec![topology.iter().find_map(required_label)?])))
    }

    pub(super) fn suffices_on(&self, node: &NodeInfo) -> bool {
        matches!(self, Self::Unlimited) || self.reported_on(node).is_some()
    }

    /// The free bytes of the storage that the claim would be provisioned from.
    pub(super) fn reported_on(&self, node: &NodeInfo) -> Option<i64> {
        let Self::Within(topologies) = self else { return None };
        topologies
            .near(node)
            .find(|(topology, _)| topology.iter().all(|expression| expression.matches(node.labels())))
            .map(|(_, free)| *free)
    }
}
