//! The ResourceClaim controller: generates claims from templates, reserves claims for pods that bypass the scheduler, and frees the claims
//! of pods that are done.

mod plan;

use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::resource_claims::{self, ClaimRef};
use tricorn_client::{Change, Deletion, EventKind, Informer, Key, Next, Objects, Recorder, RequestError};

use crate::framework::{Builder, Context, ControllerError, owners, pods};

const WORKERS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Work {
    Pod(Key),
    Claim(Key),
}

impl fmt::Display for Work {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod(key) => write!(formatter, "pod {key}"),
            Self::Claim(key) => write!(formatter, "claim {key}"),
        }
    }
}

struct Controller {
    pods: Informer<Pod>,
    claims: Informer<ResourceClaim>,
    templates: Informer<ResourceClaimTemplate>,
    objects: Objects,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::<Work>::new(&context, "resource_claim").workers(WORKERS);
    let this = Controller {
        pods: builder.reads(),
        claims: builder.reads(),
        templates: builder.reads(),
        objects: context.objects(),
        recorder: context.recorder.named("resource_claim"),
    };
    let claims = this.claims.clone();
    builder.on_change(&this.pods, move |change, queue| {
        let pod = &**change.latest();
        if matches!(change, Change::Deleted(_)) || plan::is_done(pod) {
            let owned = claims.controlled_by(pods::uid(pod));
            claim_keys(pod).chain(owned.iter().map(|claim| Key::of(&**claim))).for_each(|key| queue.add(Work::Claim(key)));
        } else if !resource_claims::entries(pod).is_empty() {
            queue.add(Work::Pod(Key::of(pod)));
        }
    });
    let pods_by_claim = builder.index(|pod: &Pod| claim_keys(pod).map(|key| key.to_string()).collect());
    builder.on_change(&this.claims, move |change, queue| {
        let key = Key::of(&**change.latest());
        pods_by_claim.get(&key.to_string()).iter().for_each(|pod| queue.add(Work::Pod(Key::of(&**pod))));
        queue.add(Work::Claim(key));
    });
    let pods_by_template = builder.index(|pod: &Pod| {
        let names = resource_claims::entries(pod).iter().filter_map(|entry| entry.resource_claim_template_name.as_deref());
        names.map(|name| key_beside(pod, name).to_string()).collect()
    });
    builder.on_change(&this.templates, move |change, queue| {
        pods_by_template.get(&Key::of(&**change.latest()).to_string()).iter().for_each(|pod| queue.add(Work::Pod(Key::of(&**pod))));
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

/// The key of the object `name` in the pod's namespace.
fn key_beside(pod: &Pod, name: &str) -> Key {
    Key::new(pod.namespace().unwrap_or_default(), name)
}

fn claim_keys(pod: &Pod) -> impl Iterator<Item = Key> {
    resource_claims::of_pod(pod).filter_map(ClaimRef::name).map(move |name| key_beside(pod, name))
}

impl Controller {
    async fn reconcile(self: Arc<Self>, work: Work) -> Result<Next, RequestError> {
        let result = match work {
            Work::Pod(key) => self.sync_pod(&key).await,
            Work::Claim(key) => self.sync_claim(&key).await,
        };
        match result {
            Err(error) if !error.is_not_found() && !error.is_namespace_terminating() => Err(error),
            _ => Ok(Next::Done),
        }
    }

    async fn sync_pod(&self, key: &Key) -> Result<(), RequestError> {
        let Some(pod) = self.pods.get(key).filter(|pod| pods::is_active(pod)) else { return Ok(()) };
        let mut statuses = Vec::new();
        for entry in resource_claims::entries(&pod) {
            let name = self.generate(&pod, entry).await.inspect_err(|error| self.warn(&pod, entry, &error.to_string()))?;
            statuses.extend(name.map(|name| json!({"name": entry.name, "resourceClaimName": name})));
        }
        if !statuses.is_empty() {
            let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"resourceClaimStatuses": statuses}});
            self.objects.strategic_status::<Pod>(key.namespace(), &key.name, patch).await?;
        }
        for reference in resource_claims::of_pod(&pod).filter(|_| pods::node(&pod).is_some()) {
            let claim = reference.name().and_then(|name| self.claims.get(&key_beside(&pod, name)));
            if let Some(reserved) = claim.filter(|claim| reference.admits(claim, &pod)).and_then(|claim| plan::reserve(&claim, &pod)) {
                self.objects.update_status(&reserved).await?;
            }
        }
        Ok(())
    }

    /// Makes sure that an entry with a template has its claim. Returns the claim's name if the pod's status may lack it.
    async fn generate(&self, pod: &Pod, entry: &PodResourceClaim) -> Result<Option<String>, RequestError> {
        let Some(template) = &entry.resource_claim_template_name else { return Ok(None) };
        match resource_claims::resolve(pod, entry) {
            ClaimRef::Generated(name) if self.owns(pod, name).await? => return Ok(None),
            ClaimRef::Named(_) | ClaimRef::NotNeeded => return Ok(None),
            ClaimRef::Generated(_) | ClaimRef::Pending => {}
        }
        let is_for_entry = |claim: &Arc<ResourceClaim>| claim.namespace() == pod.namespace() && plan::is_for_entry(claim, entry);
        if let Some(claim) = self.claims.controlled_by(pods::uid(pod)).into_iter().find(is_for_entry) {
            return Ok(Some(claim.name_any()));
        }
        let Some(found) = self.templates.get(&key_beside(pod, template)) else {
            self.warn(
                pod,
                entry,
                &format!("resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found"),
            );
            return Ok(None);
        };
        let claim = plan::new_claim(pod, entry, &found);
        let name = claim.name_any();
        match self.objects.create(&claim).await {
            Err(error) if !error.is_already_exists() || !self.owns(pod, &name).await? => Err(error),
            _ => Ok(Some(name)),
        }
    }

    /// Whether the claim `name` exists and is the pod's own. The cache may not have a new one yet.
    async fn owns(&self, pod: &Pod, name: &str) -> Result<bool, RequestError> {
        let key = key_beside(pod, name);
        if self.claims.get(&key).is_some_and(|claim| resource_claims::is_created_for(&claim, pod)) {
            return Ok(true);
        }
        let claim = self.objects.get::<ResourceClaim>(key.namespace(), name).await?;
        Ok(claim.is_some_and(|claim| resource_claims::is_created_for(&claim, pod)))
    }

    fn warn(&self, pod: &Pod, entry: &PodResourceClaim, cause: &str) {
        self.recorder.event(pod, EventKind::Warning, "FailedResourceClaimCreation", format!("PodResourceClaim {}: {cause}", entry.name));
    }

    async fn sync_claim(&self, key: &Key) -> Result<(), RequestError> {
        let Some(claim) = self.claims.get(key) else { return Ok(()) };
        let mut remaining = Vec::new();
        for consumer in resource_claims::consumers(&claim) {
            if self.is_in_use_by(key, consumer).await? {
                remaining.push(consumer.clone());
            }
        }
        let is_unused = remaining.is_empty();
        let released = match plan::release(&claim, remaining) {
            Some(released) => Some(self.objects.update_status(&released).await?),
            None => None,
        };
        if let Some(unprotected) = plan::unprotect(released.as_ref().unwrap_or(&claim), released.is_some()) {
            self.objects.update(&unprotected).await?;
        }
        // The garbage collector deletes the claim of a pod that is gone.
        let owner = owners::controller_key("Pod", &claim.metadata).and_then(|owner| self.pods.get(&owner));
        let is_spent = owner.is_some_and(|pod| resource_claims::is_created_for(&claim, &pod) && plan::is_done(&pod));
        if is_unused && is_spent && claim.metadata.deletion_timestamp.is_none() {
            self.objects.delete::<ResourceClaim>(key.namespace(), &key.name, &Deletion::of_uid(claim.uid().unwrap_or_default())).await?;
        }
        Ok(())
    }

    /// Whether a consumer may still use the claim. One that is not a pod always may.
    async fn is_in_use_by(&self, claim: &Key, consumer: &ResourceClaimConsumerReference) -> Result<bool, RequestError> {
        if consumer.resource != "pods" || consumer.api_group.as_deref().is_some_and(|group| !group.is_empty()) {
            return Ok(true);
        }
        let is_it = |pod: &Pod| pods::uid(pod) == consumer.uid;
        if let Some(pod) = self.pods.get(&Key::new(&claim.namespace, &consumer.name)).filter(|pod| is_it(pod)) {
            return Ok(!plan::is_done(&pod));
        }
        // The pod may be newer than the cache, and its devices must not go to another.
        let pod = self.objects.get::<Pod>(claim.namespace(), &consumer.name).await?;
        Ok(pod.is_some_and(|pod| is_it(&pod) && !plan::is_done(&pod)))
    }
}
