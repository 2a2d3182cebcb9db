//! Applies changes from the informers to the cache and the queue.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use kube::ResourceExt;
use tricorn_client::Key;

use super::Scheduler;
use crate::cache::{Delta, PodInfo, claim_of, not_scheduled_condition};
use crate::framework::ClusterEvent;

/// A change to an object of a kind that the scheduler watches.
pub(crate) enum Update {
    Node(Delta<Node>),
    Pod(Delta<Pod>),
    Namespace(Delta<Namespace>),
    Claim(Delta<PersistentVolumeClaim>),
    Volume(Delta<PersistentVolume>),
    StorageClass(Delta<StorageClass>),
    CsiNode(Delta<CSINode>),
    CsiDriver(Delta<CSIDriver>),
    StorageCapacity(Delta<CSIStorageCapacity>),
    Attachment(Delta<VolumeAttachment>),
    DeviceClass(Delta<DeviceClass>),
    ResourceSlice(Delta<ResourceSlice>),
    ResourceClaim(Delta<ResourceClaim>),
    DeviceTaintRule(Delta<DeviceTaintRule>),
    Budget(Delta<PodDisruptionBudget>),
    Service(Delta<Service>),
    ReplicaSet(Delta<ReplicaSet>),
    ReplicationController(Delta<ReplicationController>),
    StatefulSet(Delta<StatefulSet>),
}

impl Scheduler {
    /// Applies the objects that exist at the start. Pods that an earlier leader has rejected queue behind the others of their priority.
    pub(crate) fn load(&mut self, updates: Vec<Update>, now: Instant) {
        let mut rejected: Vec<Key> = Vec::new();
        for update in updates {
            if let Update::Pod(delta) = &update
                && not_scheduled_condition(&delta.object).is_some()
            {
                rejected.push(Key::of(delta.object.as_ref()));
            }
            self.apply(update, now);
        }
        for key in rejected {
            if let Some(pod) = self.queue.get(&key).cloned() {
                self.queue.remove(&key);
                self.queue.upsert(pod);
            }
        }
    }

    pub(crate) fn apply(&mut self, update: Update, now: Instant) {
        match update {
            Update::Node(delta) => self.update_node(delta, now),
            Update::Pod(delta) => self.update_pod(delta, now),
            Update::Namespace(delta) => self.update_namespace(&delta, now),
            Update::Claim(delta) => {
                self.cache.storage.claims.apply(&delta);
                self.storage_changed(ClusterEvent::Claim(Key::of(delta.object.as_ref())), delta.deleted, now);
            }
            Update::Volume(delta) => {
                self.cache.storage.apply_volume(&delta);
                self.storage_changed(
                    claim_of(&delta.object).map_or(ClusterEvent::VolumeAvailable, ClusterEvent::Claim),
                    delta.deleted,
                    now,
                );
            }
            Update::StorageClass(delta) => {
                self.cache.storage.classes.apply(&delta);
                self.storage_changed(ClusterEvent::StorageClass, delta.deleted, now);
            }
            Update::CsiNode(delta) => {
                if self.cache.storage.csi_nodes.apply(&delta).is_none_or(|old| delta.deleted || old.spec != delta.object.spec) {
                    self.queue.on_event(&ClusterEvent::VolumeLimits, now);
                }
            }
            Update::CsiDriver(delta) => {
                self.cache.storage.drivers.apply(&delta);
                self.queue.on_event(&ClusterEvent::VolumeLimits, now);
                self.queue.on_event(&ClusterEvent::StorageCapacity, now);
            }
            Update::StorageCapacity(delta) => {
                self.cache.storage.capacities.apply(&delta);
                if !delta.deleted {
                    self.queue.on_event(&ClusterEvent::StorageCapacity, now);
                }
            }
            Update::Attachment(delta) => {
                self.cache.storage.apply_attachment(&delta);
                if delta.deleted {
                    self.queue.on_event(&ClusterEvent::VolumeLimits, now);
                }
            }
            Update::DeviceClass(delta) => {
                self.cache.devices.apply_class(&delta);
                self.queue.on_event(&ClusterEvent::DeviceClass, now);
            }
            Update::ResourceSlice(delta) => {
                self.cache.devices.pools.apply(&delta);
                self.queue.on_event(&ClusterEvent::DevicesAvailable, now);
            }
            Update::ResourceClaim(delta) => self.update_resource_claim(&delta, now),
            Update::DeviceTaintRule(delta) => {
                if self.cache.devices.taint_rules.apply(&delta).is_some_and(|old| delta.deleted || old.spec != delta.object.spec) {
                    self.queue.on_event(&ClusterEvent::DevicesAvailable, now);
                }
            }
            Update::Budget(delta) => drop(self.cache.budgets.apply(&delta)),
            Update::Service(delta) => self.cache.services.apply(&delta),
            Update::ReplicaSet(delta) => drop(self.cache.replica_sets.apply(&delta)),
            Update::ReplicationController(delta) => drop(self.cache.replication_controllers.apply(&delta)),
            Update::StatefulSet(delta) => drop(self.cache.stateful_sets.apply(&delta)),
        }
    }

    fn storage_changed(&mut self, event: ClusterEvent, deleted: bool, now: Instant) {
        self.next_pre_bind_check = Some(now);
        // Deleting a reserved volume frees its claim to take another. No other deletion helps a pod.
        if !deleted || matches!(event, ClusterEvent::Claim(_)) {
            self.queue.on_event(&event, now);
        }
    }

    fn update_resource_claim(&mut self, delta: &Delta<ResourceClaim>, now: Instant) {
        let (claim, key) = (delta.object.as_ref(), Key::of(delta.object.as_ref()));
        let claims = &mut self.cache.devices.claims;
        let is_news = claims.get(&key).is_none_or(|old| old.metadata.uid != claim.metadata.uid || old.status != claim.status);
        if claims.apply(delta) {
            self.queue.on_event(&ClusterEvent::DevicesAvailable, now);
        }
        if is_news && !delta.deleted {
            self.queue.on_event(&ClusterEvent::ResourceClaim(key), now);
        }
        self.next_pre_bind_check = Some(now);
    }

    fn update_node(&mut self, Delta { object: node, deleted }: Delta<Node>, now: Instant) {
        let name = node.name_any();
        let events = match self.cache.node(&name) {
            _ if deleted => vec![ClusterEvent::NodeRemoved],
            None => vec![ClusterEvent::NodeAdded],
            Some(old) => node_events(&old.node, &node),
        };
        if deleted {
            self.cache.remove_node(&name);
        } else {
            self.cache.set_node(node);
        }
        // Most updates are heartbeats, which cause no event.
        for event in &events {
            self.next_pre_bind_check = Some(now);
            self.queue.on_event(event, now);
        }
    }

    fn update_namespace(&mut self, delta: &Delta<Namespace>, now: Instant) {
        let labels = (!delta.deleted).then(|| delta.object.labels());
        if self.cache.set_namespace(&delta.object.name_any(), labels) && !delta.deleted {
            self.queue.on_event(&ClusterEvent::NamespaceLabels, now);
        }
    }

    fn update_pod(&mut self, Delta { object, deleted }: Delta<Pod>, now: Instant) {
        let pod = Arc::new(PodInfo::new(object, &mut self.templates));
        let has_ended =
            deleted || matches!(pod.pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"));
        if !has_ended && pod.node_name().is_none() && !pod.is_terminating() && self.config.profile(&pod).is_some() {
            // The nomination may come from an earlier leader, or from another component such as an autoscaler.
            let is_assumed = self.cache.pod(&pod.key).is_some();
            if !is_assumed && self.queue.get(&pod.key).and_then(|old| old.nominated_node()) != pod.nominated_node() {
                self.set_nomination(&pod, pod.nominated_node(), now);
            }
            return self.queue.upsert(pod);
        }
        self.queue.remove(&pod.key);
        self.remove_nomination(&pod, now);
        self.cancel_pre_bind(&pod.key, now);
        let Some(node) = pod.node_name().filter(|_| !has_ended) else { return self.remove_pod(&pod.key, now) };
        let elsewhere = self.cache.node_of(&pod.key).is_some_and(|assumed| assumed != node);
        if elsewhere {
            self.remove_pod(&pod.key, now);
        }
        // Every version is stored, since preemption reads the start time and the deletion timestamp.
        let old = self.cache.set_pod(pod.clone(), node);
        // Other pods learn of an assumed pod only once it is bound.
        let was_bound = old.as_ref().is_some_and(|old| old.node_name().is_some());
        let changed = old.as_deref().filter(|old| !old.counts_like(&pod));
        if !was_bound || changed.is_some() {
            self.pod_changed(changed, Some(&pod), node, now);
        }
    }
}

fn node_events(old: &Node, new: &Node) -> Vec<ClusterEvent> {
    let [old_taints, new_taints] = [old, new].map(|node| node.spec.as_ref().map(|spec| (&spec.taints, spec.unschedulable)));
    let [old_allocatable, new_allocatable] = [old, new].map(|node| node.status.as_ref().map(|status| &status.allocatable));
    let [old_features, new_features] = [old, new].map(|node| node.status.as_ref().map(|status| &status.declared_features));
    let changes = [
        (ClusterEvent::NodeLabels, old.labels() != new.labels()),
        (ClusterEvent::NodeTaints, old_taints != new_taints),
        (ClusterEvent::NodeAllocatable, old_allocatable != new_allocatable),
        (ClusterEvent::NodeDeclaredFeatures, old_features != new_features),
    ];
    changes.into_iter().filter_map(|(event, changed)| changed.then_some(event)).collect()
}
