//! Finds how many replicas the owners of a budget's pods want.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::core::GroupVersion;
use kube::{Api, Client, ResourceExt};
use tricorn_client::{Change, Index, Informer, Key, Kind, Queue};

use crate::framework::{Builder, labels, owners, pods};

/// A cache of one built-in kind of owner.
struct Cached<K> {
    informer: Informer<K>,
    replicas: fn(&K) -> Option<i32>,
}

impl<K: Kind> Cached<K> {
    /// An owner that is created, scaled or deleted queues the budgets of its pods, and of the pods of its ReplicaSets.
    fn new(builder: &mut Builder, budgets: &Index<PodDisruptionBudget>, replicas: fn(&K) -> Option<i32>) -> Self {
        let (informer, budgets) = (builder.reads::<K>(), budgets.clone());
        let (sets, pods) = (builder.reads::<ReplicaSet>(), builder.reads::<Pod>());
        builder.on_later_change(&informer, move |change: &Change<K>, queue: &Queue<Key>| {
            if budgets.informer().is_empty() || matches!(change, Change::Updated { old, new } if replicas(old) == replicas(new)) {
                return;
            }
            let uid = change.latest().uid().unwrap_or_default();
            let owners = sets.controlled_by(&uid).into_iter().filter_map(|set| set.uid()).chain([uid.clone()]);
            let affected = owners.flat_map(|uid| pods.controlled_by(&uid)).flat_map(|pod| labels::selecting(&budgets, pod.as_ref()));
            affected.for_each(|budget| queue.add(Key::of(budget.as_ref())));
        });
        Self { informer, replicas }
    }

    fn get(&self, namespace: &str, owner: &OwnerReference) -> Option<Arc<K>> {
        self.informer.get(&Key::new(namespace, &owner.name)).filter(|object| object.meta().uid.as_ref() == Some(&owner.uid))
    }

    fn scale(&self, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
        Some((owner.uid.clone(), (self.replicas)(&*self.get(namespace, owner)?)?))
    }
}

/// Reads the scale of built-in owners from the caches, and that of any other kind from its `scale` subresource.
pub(super) struct Scales {
    deployments: Cached<Deployment>,
    replica_sets: Cached<ReplicaSet>,
    stateful_sets: Cached<StatefulSet>,
    replication_controllers: Cached<ReplicationController>,
    client: Client,
}

impl Scales {
    pub(super) fn new(builder: &mut Builder, budgets: &Index<PodDisruptionBudget>, client: Client) -> Self {
        Self {
            deployments: Cached::new(builder, budgets, |owner: &Deployment| owner.spec.replicas),
            replica_sets: Cached::new(builder, budgets, |owner: &ReplicaSet| owner.spec.replicas),
            stateful_sets: Cached::new(builder, budgets, |owner: &StatefulSet| owner.spec.replicas),
            replication_controllers: Cached::new(builder, budgets, |owner: &ReplicationController| owner.spec.as_ref()?.replicas),
            client,
        }
    }

    /// The sum of the replicas of the pods' owners, each counted once, and whether any was read from the API, where no change is noticed.
    pub(super) async fn total(&self, namespace: &str, pods: &[Arc<Pod>]) -> Result<(i32, bool), String> {
        let (mut seen, mut scales, mut polled) = (HashSet::new(), HashMap::new(), false);
        for pod in pods {
            let Some(owner) = owners::controller_of(&pod.metadata).filter(|owner| seen.insert(&owner.uid)) else { continue };
            let mut scale = self.cached(namespace, owner);
            if scale.is_none() {
                polled = true;
                scale = self.read(namespace, owner).await?.map(|replicas| (owner.uid.clone(), replicas));
            }
            scales.extend([scale.ok_or_else(|| format!("found no controllers for pod {:?}", pods::name(pod)))?]);
        }
        Ok((scales.into_values().fold(0, i32::saturating_add), polled))
    }

    /// The UID and replicas of a built-in owner. A Deployment stands for all its ReplicaSets, so a rollout does not change the count.
    fn cached(&self, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
        let replica_set = self.replica_sets.get(namespace, owner);
        let parent = replica_set.as_ref().and_then(|set| owners::controller_of(&set.metadata));
        parent
            .and_then(|parent| self.deployments.scale(namespace, parent))
            .or_else(|| self.replica_sets.scale(namespace, owner))
            .or_else(|| self.stateful_sets.scale(namespace, owner))
            .or_else(|| self.replication_controllers.scale(namespace, owner))
    }

    /// The replicas in the owner's `scale` subresource; `None` if the owner is gone.
    async fn read(&self, namespace: &str, owner: &OwnerReference) -> Result<Option<i32>, String> {
        let failed = |cause: &dyn std::fmt::Display| format!("failed to read the scale of {} {}: {cause}", owner.kind, owner.name);
        let version: GroupVersion = owner.api_version.parse().map_err(|error| failed(&error))?;
        let discovered = match version.group.as_str() {
            "" => self.client.list_core_api_resources(&version.version).await,
            _ => self.client.list_api_group_resources(&owner.api_version).await,
        };
        let resources = discovered.map_err(|error| failed(&error))?.resources;
        let resource = resources.iter().find(|resource| resource.kind == owner.kind && !resource.name.contains('/'));
        let plural = &resource.ok_or_else(|| failed(&"the kind is not served"))?.name;
        if !resources.iter().any(|resource| resource.name.strip_suffix("/scale") == Some(plural)) {
            return Err(format!("{} does not implement the scale subresource", tricorn_meta::gvk::qualify(plural, &version.group)));
        }
        let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(&version.group, &version.version, &owner.kind), plural);
        match Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &resource).get_scale(&owner.name).await {
            Ok(Scale { metadata, spec, .. }) => {
                Ok((metadata.uid.as_ref() == Some(&owner.uid)).then(|| spec.and_then(|spec| spec.replicas).unwrap_or(0)))
            }
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }
}
