//! Keeps claims, volumes and VolumeAttributesClasses from being deleted while they are in use. Admission gives each a finalizer; these
//! controllers add it where it is missing, and remove it from a deleted object once nothing uses that object.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use kube::ResourceExt;
use kube::api::ListParams;
use parking_lot::Mutex;
use tricorn_client::{Change, Index, Informer, Key, Kind, Next, Objects, Queue, RequestError, volumes};

use crate::framework::own_writes::revision;
use crate::framework::{Builder, Context, ControllerError, pods};

/// Tells whether objects of one kind are in use.
trait Usage: Send + Sync + 'static {
    type Object: Kind;
    const FINALIZER: &str;

    fn is_used(&self, object: &Self::Object, objects: &Objects) -> impl Future<Output = Result<bool, RequestError>> + Send;
}

struct Protection<U: Usage> {
    protected: Informer<U::Object>,
    usage: U,
    objects: Objects,
}

impl<U: Usage> Protection<U> {
    async fn run(context: &Context, mut builder: Builder, usage: U) -> Result<(), ControllerError> {
        let this = Arc::new(Self { protected: builder.watches(), usage, objects: context.objects() });
        builder.workers(2).reconcile(this, Self::reconcile).await
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(object) = self.protected.get(&key) else { return Ok(Next::Done) };
        let deleted = kube::Resource::meta(&*object).deletion_timestamp.is_some();
        let protected = object.finalizers().iter().any(|name| name == U::FINALIZER);
        if deleted != protected || (deleted && self.usage.is_used(&object, &self.objects).await?) {
            return Ok(Next::Done);
        }
        let mut object = Arc::unwrap_or_clone(object);
        if deleted {
            object.finalizers_mut().retain(|name| name != U::FINALIZER);
        } else {
            object.finalizers_mut().push(U::FINALIZER.to_owned());
        }
        match self.objects.update(&object).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}

struct ClaimUsage {
    pods_by_claim: Index<Pod>,
    last_listing: Mutex<Option<Listing>>,
}

/// What a list of a namespace's pods showed. All claims that were deleted before it share it.
struct Listing {
    namespace: String,
    revision: u64,
    /// The claims that any pod named.
    claims: HashSet<String>,
}

impl Listing {
    fn proves_unused(&self, claim: &PersistentVolumeClaim) -> bool {
        claim.metadata.namespace.as_ref() == Some(&self.namespace)
            && revision(claim.metadata.resource_version.as_deref()).is_some_and(|deleted| deleted <= self.revision)
            && !self.claims.contains(&claim.name_any())
    }
}

/// Runs the protection of claims until shutdown.
pub(super) async fn claims(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "pvcprotection");
    let pods = builder.reads::<Pod>();
    builder.on_later_change(&pods, queue_claims);
    let usage = ClaimUsage { pods_by_claim: builder.index(pods::by_claim), last_listing: Mutex::default() };
    Protection::run(&context, builder, usage).await
}

/// Queues the claims of a pod that has changed.
pub(super) fn queue_claims(change: &Change<Pod>, queue: &Queue<Key>) {
    // The old version counts too: after a relist it may be an earlier pod of the same name.
    for pod in change.old().into_iter().chain([change.latest()]) {
        volumes::claim_names(pod).for_each(|name| queue.add(Key::new(pod.namespace().unwrap_or_default(), name)));
    }
}

impl Usage for ClaimUsage {
    type Object = PersistentVolumeClaim;
    const FINALIZER: &str = "kubernetes.io/pvc-protection";

    async fn is_used(&self, claim: &PersistentVolumeClaim, objects: &Objects) -> Result<bool, RequestError> {
        let key = Key::of(claim);
        if self.pods_by_claim.get(&key.to_string()).iter().any(|pod| uses(pod, claim)) {
            return Ok(true);
        }
        // A pod that the cache has not seen yet may use it.
        if self.last_listing.lock().as_ref().is_some_and(|listing| listing.proves_unused(claim)) {
            return Ok(false);
        }
        let listed = objects.list::<Pod>(key.namespace(), &ListParams::default()).await?;
        let claims = listed.iter().flat_map(volumes::claim_names).collect();
        let revision = revision(listed.metadata.resource_version.as_deref()).unwrap_or(0);
        *self.last_listing.lock() = Some(Listing { namespace: key.namespace, revision, claims });
        Ok(listed.iter().any(|pod| uses(pod, claim)))
    }
}

/// A pod without a node does not count, since it is not started with a claim that is being deleted.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    // With foreground deletion a pod that has shut down waits for its ephemeral claim, so that claim must not wait for the pod.
    let is_shut_down = pods::is_deleting(pod) && pod.metadata.deletion_grace_period_seconds == Some(0);
    let mut named =
        pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|v| volumes::claim_name(pod, v) == claim.metadata.name);
    pods::node(pod).is_some() && named.any(|volume| volume.ephemeral.is_none() || (!is_shut_down && volumes::is_created_for(claim, pod)))
}

struct VolumeUsage;

/// Runs the protection of volumes until shutdown.
pub(super) async fn volumes(context: Context) -> Result<(), ControllerError> {
    Protection::run(&context, Builder::new(&context, "pvprotection"), VolumeUsage).await
}

impl Usage for VolumeUsage {
    type Object = PersistentVolume;
    const FINALIZER: &str = "kubernetes.io/pv-protection";

    async fn is_used(&self, volume: &PersistentVolume, _: &Objects) -> Result<bool, RequestError> {
        Ok(volumes::volume_phase(volume) == "Bound")
    }
}

struct ClassUsage {
    claims: Index<PersistentVolumeClaim>,
    volumes: Index<PersistentVolume>,
}

/// Runs the protection of VolumeAttributesClasses until shutdown.
pub(super) async fn attributes_classes(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "vacprotection");
    watch_users(&mut builder, classes_of_claim);
    watch_users(&mut builder, classes_of_volume);
    let usage = ClassUsage { claims: builder.index(classes_of_claim), volumes: builder.index(classes_of_volume) };
    Protection::run(&context, builder, usage).await
}

/// Queues the classes that a changed object used, and may use no more.
fn watch_users<K: Kind>(builder: &mut Builder, classes: fn(&K) -> Vec<String>) {
    let users = builder.reads::<K>();
    builder.on_change(&users, move |change: &Change<K>, queue: &Queue<Key>| {
        classes(change.old().unwrap_or(change.latest())).into_iter().for_each(|name| queue.add(Key::new("", name)));
    });
}

impl Usage for ClassUsage {
    type Object = VolumeAttributesClass;
    const FINALIZER: &str = "kubernetes.io/vac-protection";

    async fn is_used(&self, class: &VolumeAttributesClass, objects: &Objects) -> Result<bool, RequestError> {
        let (name, all) = (class.name_any(), ListParams::default());
        Ok(self.claims.count(&name) + self.volumes.count(&name) > 0
            || objects.list(None, &all).await?.iter().any(|claim| classes_of_claim(claim).contains(&name))
            || objects.list(None, &all).await?.iter().any(|volume| classes_of_volume(volume).contains(&name)))
    }
}

/// The classes that a claim asks for, has, or is being changed to.
fn classes_of_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    let status = claim.status.as_ref();
    let current = status.and_then(|status| status.current_volume_attributes_class_name.clone());
    let target = status.and_then(|status| status.modify_volume_status.as_ref()?.target_volume_attributes_class_name.clone());
    [wanted, current, target].into_iter().flatten().collect()
}

fn classes_of_volume(volume: &PersistentVolume) -> Vec<String> {
    volume.spec.iter().filter_map(|spec| spec.volume_attributes_class_name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::framework::harness::Harness;

    #[test]
    fn an_ephemeral_claim_is_used_only_by_its_owner_until_that_has_shut_down() {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true});
        let claim = from_value(json!({"metadata": {"name": "p-data", "ownerReferences": [owner]}})).unwrap();
        let pod = |metadata: Value| -> Pod {
            let spec = json!({"nodeName": "n", "containers": [], "volumes": [{"name": "data", "ephemeral": {}}]});
            from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let deleted =
            |grace| json!({"name": "p", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace});
        assert!(uses(&pod(deleted(30)), &claim));
        assert!(!uses(&pod(deleted(0)), &claim));
        assert!(!uses(&pod(json!({"name": "p", "uid": "other"})), &claim));
    }

    #[tokio::test]
    async fn deleted_objects_stay_while_they_are_used() {
        let protections = ["pvc-protection-controller", "pv-protection-controller", "volumeattributesclass-protection-controller"];
        let h = Harness::start(&[&protections[..], &["persistent-volume-binder"]].concat()).await;
        h.create::<VolumeAttributesClass>(json!({"metadata": {"name": "gold"}, "driverName": "d", "parameters": {"a": "b"}})).await;
        let (modes, size) = (["ReadWriteOnce"], json!({"storage": "1Gi"}));
        let csi = json!({"driver": "d", "volumeHandle": "h"});
        let spec = json!({"accessModes": modes, "capacity": size, "csi": csi, "volumeAttributesClassName": "gold"});
        h.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": spec})).await;
        let spec = json!({"accessModes": modes, "resources": {"requests": size}, "volumeAttributesClassName": "gold"});
        h.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": spec})).await;
        h.wait_for::<PersistentVolumeClaim>("c", volumes::is_bound).await;
        for (name, node) in [("running", Some("n")), ("unscheduled", None)] {
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}});
            let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
            h.create::<Pod>(json!({"metadata": {"name": name}, "spec": spec})).await;
        }

        h.delete::<VolumeAttributesClass>("gold").await;
        h.delete::<PersistentVolume>("v").await;
        h.delete::<PersistentVolumeClaim>("c").await;
        h.wait_idle().await;
        assert!(h.get::<PersistentVolumeClaim>("c").await.is_some());
        assert!(h.get::<PersistentVolume>("v").await.is_some());
        assert!(h.get::<VolumeAttributesClass>("gold").await.is_some());

        h.delete::<Pod>("running").await;
        h.wait_gone::<PersistentVolumeClaim>("c").await;
        h.wait_gone::<PersistentVolume>("v").await;
        h.wait_gone::<VolumeAttributesClass>("gold").await;
    }
}
