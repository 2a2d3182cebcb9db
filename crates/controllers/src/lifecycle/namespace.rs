//! The namespace controller: deletes the content of terminating namespaces, and then removes their finalizer.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::api::{DeleteParams, Preconditions};
use tricorn_client::{Clock, Informer, Key, Next, Objects, Queue, RequestError};

use self::plan::{Progress, Remaining};
use super::dynamic::DynamicApi;
use super::garbage_collector::{FOREGROUND, ORPHAN, has_finalizer};
use crate::framework::discovery::{self, ServedResource};
use crate::framework::{Builder, Context, ControllerError, pacer, parallelize};

const WORKERS: usize = 10;
/// The entry of `spec.finalizers` that stands for a namespace's content.
const FINALIZER: &str = "kubernetes";
/// How often content that is still terminating is listed again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least time until the next listing, for each object that is left, so that listing takes a fixed share of the time at any size.
const DELAY_PER_OBJECT: Duration = Duration::from_micros(200);

struct Controller {
    queue: Queue<Key>,
    namespaces: Informer<Namespace>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "namespace").workers(WORKERS);
    let this =
        Controller { queue: builder.queue(), namespaces: builder.watches(), objects: context.objects(), clock: context.clock.clone() };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(namespace) = self.namespaces.get(&key) else { return Ok(Next::Done) };
        let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default();
        if namespace.metadata.deletion_timestamp.is_none() || !finalizers.iter().any(|name| name == FINALIZER) {
            return Ok(Next::Done);
        }
        let mut progress = self.delete_content(&namespace).await?;
        let mut updated = namespace.as_ref().clone();
        if progress.is_done() {
            updated.spec.get_or_insert_default().finalizers.get_or_insert_default().retain(|name| name != FINALIZER);
            return match self.objects.update_subresource("finalize", &updated).await {
                Err(error) if !error.is_not_found() => Err(error),
                _ => Ok(Next::Done),
            };
        }
        self.queue.hold(key, pacer::times(DELAY_PER_OBJECT, progress.remaining.iter().map(|remaining| remaining.count).sum()));
        progress.update_conditions(updated.status.get_or_insert_default().conditions.get_or_insert_default(), self.clock.now());
        if updated.status != namespace.status
            && let Err(error) = self.objects.update_status(&updated).await
            && !error.is_not_found()
            && !error.is_conflict()
        {
            return Err(error);
        }
        progress.failures.pop().map_or(Ok(Next::After(POLL_INTERVAL)), Err)
    }

    async fn delete_content(&self, namespace: &Namespace) -> Result<Progress, RequestError> {
        let (mut resources, is_discovered) = discovery::resources(self.objects.client()).await?;
        resources.retain(|found| found.namespaced && found.supports(&["delete", "list"]));
        let (pods, others): (Vec<ServedResource>, Vec<ServedResource>) = resources.into_iter().partition(|found| found.label() == "pods");
        let mut progress = Progress { is_discovered, remaining: Vec::new(), failures: Vec::new() };
        // Pods go first, so that they keep their Secrets and NetworkPolicies while they terminate.
        for stage in [pods, others] {
            for result in parallelize::each(stage, |found| async move { self.delete_all(namespace, &found).await }).await {
                match result {
                    Ok(remaining) => progress.remaining.extend(remaining),
                    Err(error) => progress.failures.push(error),
                }
            }
            if !progress.remaining.is_empty() || !progress.failures.is_empty() {
                break;
            }
        }
        Ok(progress)
    }

    /// Deletes all objects of one resource, and returns those that are still there.
    ///
    /// If another client removes the finalizer, a new namespace can take this one's name at any time. So objects are deleted by UID, and
    /// only if the terminating namespace still existed after they were listed.
    async fn delete_all(&self, namespace: &Namespace, resource: &ServedResource) -> Result<Option<Remaining>, RequestError> {
        let name = namespace.name_any();
        let api = &DynamicApi::new(self.objects.client(), resource, &name);
        let mut listed = api.list(|_| true).await?;
        let to_delete: Vec<ObjectMeta> = listed.iter().map(|object| &object.metadata).filter(|meta| needs_delete(meta)).cloned().collect();
        if !to_delete.is_empty() {
            if self.objects.get::<Namespace>(None, &name).await?.is_none_or(|latest| latest.metadata.uid != namespace.metadata.uid) {
                return Ok(None);
            }
            let deletions = parallelize::each(to_delete, |meta| async move {
                let params = DeleteParams::background().preconditions(Preconditions { uid: meta.uid, resource_version: None });
                api.delete(&meta.name.unwrap_or_default(), &params).await
            });
            deletions.await.into_iter().collect::<Result<(), _>>()?;
            listed = api.list(|_| true).await?;
        }
        let finalizers = listed.iter().flat_map(|object| object.finalizers().to_vec()).collect();
        Ok((!listed.is_empty()).then(|| Remaining { resource: resource.label(), count: listed.len(), finalizers }))
    }
}

/// Deleting a terminating object again changes nothing, except that it stops waiting for its dependents.
fn needs_delete(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_none() || has_finalizer(meta, ORPHAN) || has_finalizer(meta, FOREGROUND)
}
