//! Claims, volumes, storage classes and CSI objects, and the bindings that the scheduler has decided but not yet seen through its watch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use kube::ResourceExt;
use tricorn_client::{Key, volumes};

use super::{Counts, Delta, Store};

#[derive(Clone, Default)]
pub(crate) struct Storage {
    pub(crate) claims: Store<PersistentVolumeClaim>,
    pub(crate) classes: Store<StorageClass>,
    pub(crate) csi_nodes: Store<CSINode>,
    pub(crate) drivers: Store<CSIDriver>,
    pub(crate) capacities: Store<CSIStorageCapacity>,
    pub(crate) assumed: AssumeCache,
    volumes: Store<PersistentVolume>,
    /// Volumes by the claim in their `claimRef`, then by name.
    by_claim: HashMap<Option<Key>, BTreeMap<String, Arc<PersistentVolume>>>,
    /// The volume of each VolumeAttachment, by node and then by the attachment's name.
    attachments: HashMap<String, HashMap<String, String>>,
}

/// The claim that a volume's `claimRef` names.
pub(crate) fn claim_of(volume: &PersistentVolume) -> Option<Key> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(reference.namespace.clone().unwrap_or_default(), reference.name.clone().unwrap_or_default()))
}

impl Storage {
    pub(crate) fn apply_volume(&mut self, delta: &Delta<PersistentVolume>) {
        let name = delta.object.name_any();
        if let Some(old) = self.volumes.apply(delta) {
            let claim = claim_of(&old);
            let volumes = self.by_claim.entry(claim.clone()).or_default();
            volumes.remove(&name);
            if volumes.is_empty() {
                self.by_claim.remove(&claim);
            }
        }
        if !delta.deleted {
            self.by_claim.entry(claim_of(&delta.object)).or_default().insert(name, delta.object.clone());
        }
    }

    pub(crate) fn apply_attachment(&mut self, delta: &Delta<VolumeAttachment>) {
        let (name, spec) = (delta.object.name_any(), &delta.object.spec);
        let of_node = self.attachments.entry(spec.node_name.clone()).or_default();
        match spec.source.persistent_volume_name.clone().filter(|_| !delta.deleted) {
            Some(volume) => of_node.insert(name, volume),
            None => of_node.remove(&name),
        };
        if of_node.is_empty() {
            self.attachments.remove(&spec.node_name);
        }
    }

    /// The volumes that have a VolumeAttachment for this node.
    pub(crate) fn attached_to(&self, node: &str) -> impl Iterator<Item = &Arc<PersistentVolume>> + use<'_> {
        self.attachments.get(node).into_iter().flat_map(HashMap::values).filter_map(|name| self.volume(name))
    }

    pub(crate) fn attachment_count(&self, node: &str) -> usize {
        self.attachments.get(node).map_or(0, HashMap::len)
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.volumes.get(&Key::new("", name))
    }

    /// The volume that a claim names.
    pub(crate) fn volume_of(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<PersistentVolume>> {
        self.volume(volumes::volume_name(claim)?)
    }

    pub(crate) fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(&Key::new("", volumes::claim_class(claim)))
    }

    /// The volumes whose `claimRef` has the name of this claim.
    pub(crate) fn volumes_naming(&self, claim: &Key) -> impl Iterator<Item = &Arc<PersistentVolume>> + use<'_> {
        self.by_claim.get(&Some(claim.clone())).into_iter().flat_map(BTreeMap::values)
    }

    /// The volumes that have no `claimRef` and are not assumed for any claim.
    pub(crate) fn free_volumes(&self) -> impl Iterator<Item = &Arc<PersistentVolume>> {
        let unclaimed = self.by_claim.get(&None).into_iter().flatten();
        unclaimed.filter(|(name, _)| self.assumed.volumes.get(name) == 0).map(|(_, volume)| volume)
    }
}

/// Bindings that are assumed from Reserve until PreBind ends. They are stored apart from the objects, so an unrelated update of a claim or
/// volume does not drop them. Pods that share a claim make the same decision, and it holds until the last of them releases it.
#[derive(Clone, Default)]
pub(crate) struct AssumeCache {
    /// By claim UID: the decision, and the number of pods that hold it.
    claims: HashMap<String, (Assumption, usize)>,
    volumes: Counts<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Assumption {
    /// The claim is to be bound to this existing volume.
    Volume(String),
    /// A volume is to be provisioned for this node.
    Node(String),
}

impl AssumeCache {
    pub(crate) fn get(&self, claim: &PersistentVolumeClaim) -> Option<&Assumption> {
        self.claims.get(uid(claim)).map(|(assumption, _)| assumption)
    }

    pub(crate) fn assume(&mut self, claim: &PersistentVolumeClaim, assumption: Assumption) {
        let (assumption, holders) = self.claims.entry(uid(claim).to_owned()).or_insert((assumption, 0));
        *holders += 1;
        if let Assumption::Volume(volume) = assumption {
            self.volumes.increment(volume);
        }
    }

    pub(crate) fn release(&mut self, claim: &PersistentVolumeClaim) {
        let Some((assumption, holders)) = self.claims.get_mut(uid(claim)) else { return };
        *holders -= 1;
        if let Assumption::Volume(volume) = assumption {
            self.volumes.decrement(volume);
        }
        if *holders == 0 {
            self.claims.remove(uid(claim));
        }
    }
}

fn uid(claim: &PersistentVolumeClaim) -> &str {
    claim.metadata.uid.as_deref().unwrap_or_default()
}
