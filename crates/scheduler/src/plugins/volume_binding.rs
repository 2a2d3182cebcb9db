//! Schedules a pod only where all of its claims can be used, and binds the claims that wait for their first consumer.

mod by_node_label;
mod capacity;
mod reservation;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use serde::Deserialize;
use tricorn_client::{Key, volumes};

use self::by_node_label::ByNodeLabel;
use self::capacity::Capacity;
use self::reservation::{ClaimBinding, VolumeReservation};
use super::shape::Shape;
use crate::cache::{Assumption, Cache, NodeInfo, PodInfo, Storage};
use crate::framework::args::{Args, decode};
use crate::framework::{
    ClusterEvent, DEFAULT_PRE_BIND_TIMEOUT, Filter, Plugin, PreFilterResult, QueueingHint, Rejection, Reservation, Scorer,
};

const UNBOUND_IMMEDIATE: &str = "pod has unbound immediate PersistentVolumeClaims";
const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";
const VOLUME_MISSING: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct VolumeBinding {
    bind_timeout_seconds: Option<u32>,
    /// Scores the share of a node's storage that the pod's claims would take.
    shape: Shape,
}

impl Default for VolumeBinding {
    fn default() -> Self {
        Self { bind_timeout_seconds: None, shape: Shape::falling() }
    }
}

impl Plugin for VolumeBinding {
    fn name(&self) -> &'static str {
        "VolumeBinding"
    }

    fn configure(&self, args: Args) -> Result<Arc<dyn Plugin>, String> {
        let plugin: Self = decode(args)?;
        plugin.shape.check("shape")?;
        Ok(Arc::new(plugin))
    }

    fn requeues_on(&self, event: &ClusterEvent) -> bool {
        use ClusterEvent::{Claim, NodeLabels, StorageCapacity, StorageClass, VolumeAvailable};
        matches!(event, NodeLabels | Claim(_) | VolumeAvailable | StorageClass | StorageCapacity)
    }

    fn queueing_hint(&self, event: &ClusterEvent, pod: &PodInfo) -> QueueingHint {
        match event {
            ClusterEvent::Claim(claim) if !pod.claims.contains(claim) => QueueingHint::Skip,
            ClusterEvent::NodeLabels | ClusterEvent::StorageCapacity => QueueingHint::AfterBackoff,
            _ => QueueingHint::Immediately,
        }
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        if pod.claims.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(PodClaims::new(pod, &cache.storage)?)))
    }

    fn pre_score<'a>(&'a self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let claims = PodClaims::new(pod, &cache.storage).ok().filter(|claims| !claims.unbound.is_empty())?;
        Some(Scorer::new(move |node| {
            let classes = claims.usage_on(node);
            let (sum, count) =
                classes.values().fold((0, 0), |(sum, count), (used, capacity)| (sum + self.shape.score(*used, *capacity), count + 1));
            i64::checked_div(sum + count / 2, count).unwrap_or(0)
        }))
    }

    fn reserve(&self, pod: &PodInfo, node: &str, cache: &mut Cache) -> Option<Arc<dyn Reservation>> {
        let bindings = PodClaims::new(pod, &cache.storage).ok()?.bindings_on(cache.node(node)?).ok()?;
        if bindings.is_empty() {
            return None;
        }
        let timeout = self.bind_timeout_seconds.map_or(DEFAULT_PRE_BIND_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
        Some(Arc::new(VolumeReservation::assume(bindings, node, timeout, cache)))
    }
}

fn phase(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

/// The phase is written last. Waiting for it saves the kubelet from finding a Pending claim and backing off.
fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volumes::is_bound(claim) && phase(claim) == Some("Bound")
}

/// Checks that each of the pod's claims exists and may be used.
fn check_claims(pod: &PodInfo, storage: &Storage) -> Result<(), String> {
    for volume in pod.volumes() {
        let Some(name) = volumes::claim_name(&pod.pod, volume) else { continue };
        let (key, is_ephemeral) = (Key::new(&pod.key.namespace, &name), volume.ephemeral.is_some());
        return Err(match storage.claims.get(&key) {
            None if is_ephemeral => format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"),
            None => format!("persistentvolumeclaim {name:?} not found"),
            Some(claim) if phase(claim) == Some("Lost") => {
                let volume = volumes::volume_name(claim).unwrap_or_default();
                format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}")
            }
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => format!("persistentvolumeclaim {name:?} is being deleted"),
            Some(claim) if is_ephemeral && !volumes::is_created_for(claim, &pod.pod) => {
                format!("PVC {key} was not created for pod {} (pod is not owner)", pod.key)
            }
            Some(_) => continue,
        });
    }
    Ok(())
}

/// The claims of one pod.
struct PodClaims<'a> {
    /// The volume of each bound claim, or `None` if it does not exist.
    bound: Vec<Option<&'a Arc<PersistentVolume>>>,
    /// The smallest request first, so that a small claim takes a small volume and leaves the large ones.
    unbound: Vec<UnboundClaim<'a>>,
}

impl<'a> PodClaims<'a> {
    fn new(pod: &PodInfo, storage: &'a Storage) -> Result<Self, String> {
        check_claims(pod, storage)?;
        let mut claims = Self { bound: Vec::new(), unbound: Vec::new() };
        for claim in pod.claims.iter().filter_map(|key| storage.claims.get(key)) {
            if is_bound(claim) {
                claims.bound.push(storage.volume_of(claim));
                continue;
            }
            let class = storage.class_of(claim).filter(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
            match class {
                Some(class) if volumes::volume_name(claim).is_none() => claims.unbound.push(UnboundClaim::new(claim, class, storage)),
                _ => return Err(UNBOUND_IMMEDIATE.to_owned()),
            }
        }
        claims.unbound.sort_by_cached_key(|unbound| volumes::requested_size(unbound.claim));
        Ok(claims)
    }

    /// How each unbound claim would get its volume on this node, or the reason why one of them cannot.
    fn bindings_on(&self, node: &NodeInfo) -> Result<Vec<ClaimBinding>, &'static str> {
        let mut bindings: Vec<ClaimBinding> = Vec::new();
        for unbound in &self.unbound {
            let is_taken = |volume: &Arc<PersistentVolume>| bindings.iter().any(|binding| binding.uses(volume));
            let volume = unbound.find_volume(node, is_taken);
            if volume.is_none() && !unbound.can_provision_on(node) {
                return Err(BIND_CONFLICT);
            }
            if volume.is_none() && !unbound.capacity.suffices_on(node) {
                return Err(NOT_ENOUGH_SPACE);
            }
            bindings.push(ClaimBinding::new(unbound.claim.clone(), volume.cloned()));
        }
        Ok(bindings)
    }

    /// By StorageClass, the bytes that the claims request and the bytes that they would be taken from. As upstream, volumes that are yet to
    /// be provisioned count only if the pod gets no existing one.
    fn usage_on(&self, node: &NodeInfo) -> BTreeMap<&str, (i64, i64)> {
        let bindings = self.bindings_on(node).unwrap_or_default();
        let has_existing = bindings.iter().any(|binding| binding.volume.is_some());
        let mut classes = BTreeMap::new();
        for (unbound, binding) in self.unbound.iter().zip(&bindings) {
            let class = volumes::claim_class(unbound.claim);
            let (used, capacity): (i64, i64) = classes.get(class).copied().unwrap_or_default();
            let capacity = match (&binding.volume, unbound.capacity.reported_on(node)) {
                (Some(volume), _) => capacity.saturating_add(volumes::capacity(volume).value()),
                (None, Some(reported)) if !has_existing => reported,
                (None, _) => continue,
            };
            classes.insert(class, (used.saturating_add(volumes::requested_size(unbound.claim).value()), capacity));
        }
        classes
    }
}

impl Filter<'_> for PodClaims<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let unbound = self.bindings_on(node).err();
        let checks = [
            (NODE_CONFLICT, self.bound.iter().flatten().any(|volume| !volumes::is_accessible_from(volume, &node.node))),
            (unbound.unwrap_or_default(), unbound.is_some()),
            (VOLUME_MISSING, self.bound.iter().any(Option::is_none)),
        ];
        let mut result = Ok(());
        checks.into_iter().filter(|(_, failed)| *failed).for_each(|(reason, _)| Rejection::unresolvable(reason).add_to(&mut result));
        result
    }
}

/// A claim that waits for its first consumer.
struct UnboundClaim<'a> {
    claim: &'a Arc<PersistentVolumeClaim>,
    class: &'a StorageClass,
    options: VolumeOptions<'a>,
    capacity: Capacity,
}

enum VolumeOptions<'a> {
    /// A volume is being provisioned for this node.
    SelectedNode(&'a str),
    /// This volume is reserved or assumed for the claim. It is `None` if it has been deleted since.
    Reserved(Option<&'a Arc<PersistentVolume>>),
    /// One of these free volumes, or else a new one.
    Open(ByNodeLabel<&'a Arc<PersistentVolume>>),
}

impl<'a> UnboundClaim<'a> {
    fn new(claim: &'a Arc<PersistentVolumeClaim>, class: &'a StorageClass, storage: &'a Storage) -> Self {
        let matches = |volume: &&Arc<PersistentVolume>| volumes::find_matching_volume(claim, [volume.as_ref()], None).is_some();
        let options = match (claim.annotations().get(volumes::SELECTED_NODE), storage.assumed.get(claim)) {
            (Some(node), _) | (None, Some(Assumption::Node(node))) => VolumeOptions::SelectedNode(node),
            (None, Some(Assumption::Volume(name))) => VolumeOptions::Reserved(storage.volume(name)),
            (None, None) => match storage.volumes_naming(&Key::of(claim.as_ref())).find(matches) {
                Some(volume) => VolumeOptions::Reserved(Some(volume)),
                None => {
                    VolumeOptions::Open(ByNodeLabel::new(storage.free_volumes().filter(matches).collect(), |volume| node_labels(volume)))
                }
            },
        };
        Self { claim, class, options, capacity: Capacity::new(claim, class, storage) }
    }

    fn find_volume(&self, node: &NodeInfo, is_taken: impl Fn(&Arc<PersistentVolume>) -> bool) -> Option<&'a Arc<PersistentVolume>> {
        let candidates: Vec<&'a Arc<PersistentVolume>> = match &self.options {
            VolumeOptions::SelectedNode(_) => return None,
            VolumeOptions::Reserved(volume) => vec![(*volume)?],
            VolumeOptions::Open(free) => free.near(node).copied().collect(),
        };
        let usable = candidates.iter().filter(|volume| volumes::is_accessible_from(volume, &node.node) && !is_taken(volume));
        let best = volumes::find_matching_volume(self.claim, usable.map(|volume| volume.as_ref()), None)?;
        candidates.iter().copied().find(|volume| std::ptr::eq(volume.as_ref(), best))
    }

    fn can_provision_on(&self, node: &NodeInfo) -> bool {
        let is_allowed = match self.options {
            VolumeOptions::SelectedNode(selected) => selected == node.name(),
            VolumeOptions::Reserved(_) => false,
            VolumeOptions::Open(_) => true,
        };
        let topologies = self.class.allowed_topologies.as_deref().unwrap_or_default();
        is_allowed
            && self.class.provisioner != volumes::NO_PROVISIONER
            && (topologies.is_empty() || topologies.iter().any(|term| matches_topology(term, node)))
    }
}

/// The labels of which a node needs one to reach the volume, if each term of its node affinity lists some.
fn node_labels(volume: &PersistentVolume) -> Option<Vec<(&str, &str)>> {
    let mut labels = Vec::new();
    for term in &volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms {
        let listed = term.match_expressions.iter().flatten().find(|expression| expression.operator == "In")?;
        labels.extend(listed.values.iter().flatten().map(|value| (listed.key.as_str(), value.as_str())));
    }
    Some(labels)
}

/// An empty term matches no node.
fn matches_topology(term: &TopologySelectorTerm, node: &NodeInfo) -> bool {
    let required = term.match_label_expressions.as_deref().unwrap_or_default();
    !required.is_empty() && required.iter().all(|label| node.labels().get(&label.key).is_some_and(|value| label.values.contains(value)))
}
