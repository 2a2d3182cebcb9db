//! Finds where a volume is needed and where it is attached, and which volumes a change concerns.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kube::ResourceExt;
use parking_lot::Mutex;
use tricorn_client::{Change, Index, Informer, Key, Kind, volumes};

use super::volume::{self, NodeState, VolumeId};
use crate::framework::{Builder, pods};

/// The pods that need a volume on one node.
pub(super) struct Demand {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) pods: Vec<Arc<Pod>>,
}

#[derive(Clone)]
pub(super) struct Caches {
    pub(super) nodes: Informer<Node>,
    pub(super) attachments: Informer<VolumeAttachment>,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    drivers: Informer<CSIDriver>,
    volumes_by_id: Index<PersistentVolume>,
    pods_by_claim: Index<Pod>,
    pods_by_node: Index<Pod>,
    attachments_by_volume: Index<VolumeAttachment>,
    attachments_by_node: Index<VolumeAttachment>,
    nodes_by_reported: Index<Node>,
    /// The names of the attachments whose Node did not use them when it was deleted.
    left_unused: Arc<Mutex<HashSet<String>>>,
}

impl Caches {
    /// Makes each change queue the volumes that it concerns.
    pub(super) fn new(builder: &mut Builder<VolumeId>) -> Self {
        let this = Self {
            nodes: builder.reads(),
            attachments: builder.reads(),
            volumes: builder.reads(),
            claims: builder.reads(),
            drivers: builder.reads(),
            volumes_by_id: builder.index(|volume: &PersistentVolume| VolumeId::of(volume).iter().map(VolumeId::to_string).collect()),
            pods_by_claim: builder.index(pods::by_claim),
            pods_by_node: builder.index(pods::by_node),
            attachments_by_volume: builder.index(|one: &VolumeAttachment| one.spec.source.persistent_volume_name.iter().cloned().collect()),
            attachments_by_node: builder.index(|one: &VolumeAttachment| vec![one.spec.node_name.clone()]),
            nodes_by_reported: builder.index(|node: &Node| volume::reported(node).map(str::to_owned).collect()),
            left_unused: Arc::default(),
        };
        this.queue_on(builder, Self::on_node);
        this.queue_on(builder, Self::on_pod);
        this.queue_on(builder, Self::on_attachment);
        this.queue_on(builder, |_, change: &Change<PersistentVolume>| versions(change).filter_map(VolumeId::of).collect());
        this.queue_on(builder, |this, change: &Change<PersistentVolumeClaim>| {
            versions(change).filter_map(|claim| this.of_claim(claim)).collect()
        });
        this.queue_on(builder, |this, change: &Change<CSIDriver>| {
            let (all, driver) = (this.volumes_by_id.values(), change.latest().name_any());
            all.iter().filter_map(|name| VolumeId::parse(name)).filter(|id| id.driver == driver).collect()
        });
        this
    }

    fn queue_on<K: Kind>(&self, builder: &mut Builder<VolumeId>, concerned: fn(&Self, &Change<K>) -> Vec<VolumeId>) {
        let (this, informer) = (self.clone(), builder.reads::<K>());
        builder.on_change(&informer, move |change, queue| concerned(&this, change).into_iter().for_each(|id| queue.add(id)));
    }

    fn on_pod(&self, change: &Change<Pod>) -> Vec<VolumeId> {
        match change {
            Change::Updated { old, new } if pods::uid(old) == pods::uid(new) && volume::needed_on(old) == volume::needed_on(new) => {
                Vec::new()
            }
            _ => versions(change).flat_map(|pod| self.of_pod(pod)).collect(),
        }
    }

    fn on_node(&self, change: &Change<Node>) -> Vec<VolumeId> {
        if let Change::Updated { old, new } = change
            && NodeState::of(old) == NodeState::of(new)
        {
            let [old_reported, new_reported] = [old, new].map(|node| volume::reported(node).collect::<HashSet<_>>());
            let [old_in_use, new_in_use] = [old, new].map(|node| volume::in_use(node).collect::<HashSet<_>>());
            let changed = old_reported.symmetric_difference(&new_reported).chain(old_in_use.difference(&new_in_use));
            return changed.filter_map(|name| VolumeId::parse(name)).collect();
        }
        let name = change.latest().name_any();
        let mut all: Vec<VolumeId> = versions(change).flat_map(volume::reported).filter_map(VolumeId::parse).collect();
        all.extend(self.pods_by_node.get(&name).iter().flat_map(|pod| self.of_pod(pod)));
        for attachment in self.attachments_by_node.get(&name) {
            let Some(id) = self.of_attachment(&attachment) else { continue };
            let is_unused = |node: &Node| NodeState::of(node).is_managed && !volume::in_use(node).any(|used| used == id.to_string());
            if matches!(change, Change::Deleted(node) if is_unused(node)) {
                self.left_unused.lock().insert(attachment.name_any());
            } else {
                self.left_unused.lock().remove(&attachment.name_any());
            }
            all.push(id);
        }
        all
    }

    fn on_attachment(&self, change: &Change<VolumeAttachment>) -> Vec<VolumeId> {
        if let Change::Deleted(attachment) = change {
            self.left_unused.lock().remove(&attachment.name_any());
        }
        self.of_attachment(change.latest()).into_iter().collect()
    }

    /// Whether this leader has seen the attachment's Node deleted while it did not use the volume.
    pub(super) fn was_left_unused(&self, attachment: &VolumeAttachment) -> bool {
        self.left_unused.lock().contains(&attachment.name_any())
    }

    fn of_pod(&self, pod: &Pod) -> Vec<VolumeId> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        volumes::claim_names(pod).filter_map(|name| self.of_claim(&*self.claims.get(&Key::new(namespace, name))?)).collect()
    }

    fn of_claim(&self, claim: &PersistentVolumeClaim) -> Option<VolumeId> {
        VolumeId::of(&*self.volumes.named(volumes::volume_name(claim)?)?)
    }

    /// If the PersistentVolume was removed by force, only the Node still has the volume's handle.
    fn of_attachment(&self, attachment: &VolumeAttachment) -> Option<VolumeId> {
        if let Some(volume) = self.volumes.named(attachment.spec.source.persistent_volume_name.as_ref()?) {
            return VolumeId::of(&volume);
        }
        let (node, name) = (self.nodes.named(&attachment.spec.node_name)?, attachment.name_any());
        volume::reported(&node).filter_map(VolumeId::parse).find(|id| id.attachment_name(&attachment.spec.node_name) == name)
    }

    /// Where the volume has to be attached, by node.
    pub(super) fn demands(&self, id: &VolumeId) -> BTreeMap<String, Demand> {
        let mut demands = BTreeMap::new();
        // As upstream, a driver without a CSIDriver object is taken to need attaching.
        if self.drivers.named(&id.driver).is_some_and(|driver| driver.spec.attach_required == Some(false)) {
            return demands;
        }
        for volume in self.volumes_by_id.get(&id.to_string()) {
            let Some(claim) = self.bound_claim(&volume) else { continue };
            for pod in self.pods_by_claim.get(&Key::of(&*claim).to_string()) {
                let is_managed = |node: &&str| self.nodes.named(node).is_some_and(|node| NodeState::of(&node).is_managed);
                let Some(node) = volume::needed_on(&pod).filter(is_managed).filter(|_| may_use(&pod, &claim)) else { continue };
                demands
                    .entry(node.to_owned())
                    .or_insert_with(|| Demand { volume: volume.clone(), pods: Vec::new() })
                    .pods
                    .push(pod.clone());
            }
        }
        demands
    }

    /// The volume's claim, if both halves of the binding are written.
    fn bound_claim(&self, volume: &PersistentVolume) -> Option<Arc<PersistentVolumeClaim>> {
        let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
        let claim = self.claims.get(&Key::new(reference.namespace.as_deref()?, reference.name.as_deref()?))?;
        (reference.uid == claim.metadata.uid && volumes::volume_name(&claim) == volume.metadata.name.as_deref()).then_some(claim)
    }

    /// The nodes that have a VolumeAttachment of the volume, or list it in `volumesAttached`.
    pub(super) fn nodes_with(&self, id: &VolumeId) -> BTreeSet<String> {
        let name = id.to_string();
        let attachments = self.volumes_by_id.get(&name).into_iter().flat_map(|volume| self.attachments_by_volume.get(&volume.name_any()));
        let reporting = self.nodes_by_reported.get(&name).into_iter().map(|node| node.name_any());
        attachments.map(|attachment| attachment.spec.node_name.clone()).chain(reporting).collect()
    }
}

/// The object before and after a change. After a relist, the two may be different objects of the same name.
fn versions<K>(change: &Change<K>) -> impl Iterator<Item = &K> {
    change.old().into_iter().chain([change.latest()]).map(|object| &**object)
}

/// A claim that merely has the name of the pod's ephemeral volume is not the pod's.
fn may_use(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut named = all.filter(|volume| volumes::claim_name(pod, volume) == claim.metadata.name);
    named.any(|volume| volume.ephemeral.is_none() || volumes::is_created_for(claim, pod))
}
