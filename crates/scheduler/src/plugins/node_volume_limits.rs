//! Rejects nodes on which a CSI driver would have more volumes than its entry in the node's CSINode allows, and nodes that lack a driver
//! whose CSIDriver has `preventPodSchedulingIfMissing`.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::PersistentVolume;
use tricorn_client::Key;

use crate::cache::{Cache, NodeInfo, PodInfo, Storage, Template};
use crate::framework::{ClusterEvent, Plugin, PodChange, PreFilterResult, QueueingHint, Rejection, filter_with};

pub(super) struct NodeVolumeLimits;

impl Plugin for NodeVolumeLimits {
    fn name(&self) -> &'static str {
        "NodeVolumeLimits"
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        matches!(event, ClusterEvent::VolumeLimits | ClusterEvent::Claim(_))
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        change.removed().is_some_and(|gone| gone.has_claims) || change.may_allow_preemption(rejected)
    }

    fn queueing_hint(&self, event: &ClusterEvent, pod: &PodInfo) -> QueueingHint {
        match event {
            ClusterEvent::Claim(claim) if !pod.claims.contains(claim) => QueueingHint::Skip,
            _ => QueueingHint::AfterBackoff,
        }
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        let storage = &cache.storage;
        // A missing claim is reported by VolumeBinding.
        let wanted: HashSet<CsiVolume<'a>> = pod.claims.iter().filter_map(|claim| CsiVolume::of_claim(claim, storage)).collect();
        if wanted.is_empty() {
            return Ok(None);
        }
        let is_required = |driver: &&str| {
            storage.drivers.get(&Key::new("", *driver)).is_some_and(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true))
        };
        let required: BTreeSet<&'a str> = wanted.iter().map(|volume| volume.driver).filter(is_required).collect();
        filter_with(move |node| {
            if let Some(driver) = required.iter().find(|driver| !is_installed(driver, node, storage)) {
                return Err(Rejection::unresolvable(format!("{driver} CSI driver is not installed on the node")));
            }
            fits(&wanted, node, storage).ok_or_else(|| Rejection::unschedulable("node(s) exceed max volume count"))
        })
    }
}

fn is_installed(driver: &str, node: &NodeInfo, storage: &Storage) -> bool {
    storage.csi_nodes.get(&Key::new("", node.name())).is_some_and(|csi_node| csi_node.spec.drivers.iter().any(|one| one.name == driver))
}

/// A volume that counts towards its driver's limit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CsiVolume<'a> {
    driver: &'a str,
    /// The volume handle, or the claim's UID until its volume exists.
    id: &'a str,
}

impl<'a> CsiVolume<'a> {
    fn of_volume(volume: &'a PersistentVolume) -> Option<Self> {
        let csi = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Self { driver: &csi.driver, id: &csi.volume_handle })
    }

    fn of_claim(claim: &Key, storage: &'a Storage) -> Option<Self> {
        let claim = storage.claims.get(claim)?;
        match storage.volume_of(claim) {
            Some(volume) => Self::of_volume(volume),
            None => Some(Self { driver: &storage.class_of(claim)?.provisioner, id: claim.metadata.uid.as_deref()? }),
        }
    }
}

fn fits<'a>(wanted: &HashSet<CsiVolume<'a>>, node: &NodeInfo, storage: &'a Storage) -> bool {
    let Some(csi_node) = storage.csi_nodes.get(&Key::new("", node.name())) else { return true };
    // Most nodes are far from any limit, which shows without looking up their claims.
    let limits = csi_node.spec.drivers.iter().filter_map(|driver| usize::try_from(driver.allocatable.as_ref()?.count?).ok());
    let at_most = || wanted.len() + storage.attachment_count(node.name()) + node.pods.iter().map(|pod| pod.claims.len()).sum::<usize>();
    if limits.min().is_none_or(|lowest| at_most() <= lowest) {
        return true;
    }
    let of_pods = node.pods.iter().flat_map(|pod| &pod.claims).filter_map(|claim| CsiVolume::of_claim(claim, storage));
    // A volume whose pods are gone takes its place until it is detached.
    let attached = storage.attached_to(node.name()).filter_map(|volume| CsiVolume::of_volume(volume));
    let present: HashSet<CsiVolume<'a>> = of_pods.chain(attached).collect();
    csi_node.spec.drivers.iter().all(|driver| {
        let Some(limit) = driver.allocatable.as_ref().and_then(|allocatable| usize::try_from(allocatable.count?).ok()) else { return true };
        let added = wanted.difference(&present).filter(|volume| volume.driver == driver.name).count();
        added == 0 || added + present.iter().filter(|volume| volume.driver == driver.name).count() <= limit
    })
}
