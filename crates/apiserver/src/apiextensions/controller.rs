//! From a CustomResourceDefinition that somebody wrote to one that is established, and to its end.

use super::CustomResources;
use super::naming::{CrdNaming, NamingResult, resolve_names};
use crate::context::RequestContext;
use crate::handlers::custom::crd::{CLEANUP_FINALIZER, ESTABLISHED, TERMINATING, condition, crd_resource, holds};
use crate::handlers::custom::stored_handler;
use crate::handlers::{ResourceHandler, Target};
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::{DeleteParameters, WriteParameters};
use crate::rest::verbs::delete_object;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tricorn_meta::{Status, UserInfo};
use tricorn_registry::{Object, Predicate, Step, Version, Watch, WriteOptions};
use tricorn_schema::kinds::is_guarded;

/// Pause before what broke is begun again, and before a cleanup that is not done is looked at again: whoever holds its objects writes to them and not to
/// the definition.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// One cleanup deletes at most this many objects before others get their turn, so many of them at a time.
const MAX_DELETES_PER_PASS: usize = 1024;
const MAX_CONCURRENT_DELETES: usize = 16;

/// Runs the controller until shutdown.
pub(crate) async fn run(resources: Arc<CustomResources>) {
    let mut leadership = resources.storage.registry.store().leadership();
    let mut failed_at = None;
    loop {
        if let Err(error) = run_once(&resources, &mut leadership, |now| now.is_leader).await {
            // Log once, until the handlers have been synced to a newer revision.
            let revision = *resources.revision.borrow();
            if failed_at.replace(revision) != Some(revision) {
                tracing::warn!(%error, "failed to watch CustomResourceDefinitions; retrying");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// `leads` reads out of `leadership` whether this server leads.
async fn run_once<L>(resources: &CustomResources, leadership: &mut watch::Receiver<L>, is_leader: fn(&L) -> bool) -> Result<(), Status> {
    // Side by side: what is served does not wait for what is written.
    tokio::try_join!(resources.sync_handlers(), run_reconciler(&resources.pipeline, leadership, is_leader)).map(drop)
}

/// Looks after the definitions whenever they change, or the leader does.
async fn run_reconciler<L>(pipeline: &WritePipeline, leadership: &mut watch::Receiver<L>, is_leader: fn(&L) -> bool) -> Result<(), Status> {
    let stored = crd_resource();
    let (mut all, _, mut changes) = pipeline.storage.registry.watch_list(&stored, None, Version::Any, Predicate::all()).await?;
    let cache = pipeline.storage.registry.cache(&stored);
    let mut failing = HashSet::new();
    loop {
        let results = resolve_names(&all);
        loop {
            let leading = is_leader(&leadership.borrow_and_update());
            let done = reconcile(pipeline, &results, leading, &mut failing).await;
            tokio::select! {
                changed = next_change(&mut changes) => {
                    changed?;
                    break;
                }
                // A new leader goes on where the last one stopped, whether a definition changes or not.
                changed = leadership.changed() => changed.map_err(|_| Status::service_unavailable("the store has stopped"))?,
                () = tokio::time::sleep(RETRY_DELAY), if !done => {}
            }
        }
        all = cache.all();
    }
}

async fn next_change(changes: &mut Watch) -> Result<(), Status> {
    while changes.next().await?.events.is_empty() {}
    Ok(())
}

/// Establishes new CRDs, then finalizes terminating ones. One CRD's failure does not block the others. Returns whether nothing is left to do.
///
/// `failing` holds the CRDs whose last attempt failed, so that only the first failure and the recovery are logged.
async fn reconcile(pipeline: &WritePipeline, results: &[CrdNaming<'_>], is_leader: bool, failing: &mut HashSet<String>) -> bool {
    let (terminating, live): (Vec<_>, Vec<_>) = results.iter().partition(|(crd, _)| object_meta::is_terminating(crd.value()));
    let failed_before = std::mem::take(failing);
    let mut report = |crd: &Object, result: Result<bool, Status>| {
        match (&result, failed_before.contains(crd.name())) {
            (Err(error), false) => tracing::warn!(crd = crd.name(), %error, "failed to reconcile a CustomResourceDefinition; retrying"),
            (Ok(_), true) => tracing::info!(crd = crd.name(), "reconciled a CustomResourceDefinition after failures"),
            _ => {}
        }
        failing.extend(result.is_err().then(|| crd.name().to_owned()));
        result.unwrap_or(false)
    };
    let mut done = true;
    for (crd, naming_result) in live {
        done &= report(crd, establish(pipeline, crd, naming_result).await.map(|()| true));
    }
    // Only the leader deletes custom objects.
    for (crd, _) in terminating.into_iter().filter(|_| is_leader) {
        done &= report(crd, finalize(pipeline, crd).await);
    }
    done
}

/// Writes down what has become of the names and how far the definition is, once.
async fn establish(pipeline: &WritePipeline, crd: &Arc<Object>, results: &NamingResult) -> Result<(), Status> {
    write_status(pipeline, crd, &desired_status(crd.value(), results)).await
}

/// Gives a definition the status `next`, if it is still the newest.
async fn write_status(pipeline: &WritePipeline, crd: &Arc<Object>, next: &Value) -> Result<(), Status> {
    // Most wake-ups change nothing: that is seen without the store.
    if *next == crd.value()["status"] {
        return Ok(());
    }
    let Some(handler) = &pipeline.storage.any_version("apiextensions.k8s.io", "customresourcedefinitions") else { return Ok(()) };
    let target = Target { handler, subresource: "status", namespace: "", name: crd.name() };
    let parameters = &WriteParameters::internal();
    // What has changed meanwhile is judged anew when that is heard of.
    let change = |current: Arc<Object>| async move {
        if current.revision() != crd.revision() {
            return Ok(Step::Keep);
        }
        let mut whole = current.value().clone();
        // The list of conditions is there before its first one, and nobody's.
        let mut before = whole.clone();
        if before["status"]["conditions"].is_null() {
            before["status"]["conditions"] = json!([]);
        }
        whole["status"] = next.clone();
        pipeline.track_managed_fields(target, Some(&before), &mut whole, parameters);
        Ok(Step::Put(whole))
    };
    match pipeline.storage.registry.update(&crd_resource(), "", crd.name(), WriteOptions::default(), change).await {
        Err(err) if !err.is_not_found() => Err(err),
        _ => Ok(()),
    }
}

/// The status that a definition is to have.
fn desired_status(crd: &Value, results: &NamingResult) -> Value {
    let mut next = crd["status"].clone();
    next["acceptedNames"] = results.accepted.clone();
    match &results.conflict {
        None => condition(&mut next, "NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => condition(&mut next, "NamesAccepted", false, reason, message),
    }
    // Who has been served once goes on under the names of then.
    if !holds(crd, ESTABLISHED) {
        match results.conflict {
            None => condition(&mut next, ESTABLISHED, true, "InitialNamesAccepted", "the initial names have been accepted"),
            Some(_) => condition(&mut next, ESTABLISHED, false, "NotAccepted", "not all names are accepted"),
        }
    }
    if let Some((is_approved, reason, message)) = approval(crd) {
        condition(&mut next, "KubernetesAPIApprovalPolicyConformant", is_approved, reason, &message);
    }
    next
}

/// Whether a group of Kubernetes' own is used with its leave. Definitions of such groups that say neither are refused when they are written.
fn approval(crd: &Value) -> Option<(bool, &'static str, String)> {
    let is_guarded = crd["spec"]["group"].as_str().is_some_and(is_guarded);
    let note = crd["metadata"]["annotations"]["api-approved.kubernetes.io"].as_str().filter(|_| is_guarded)?;
    Some(if note.starts_with("unapproved") {
        (false, "UnapprovedAnnotation", format!("not approved: {note:?}"))
    } else {
        (true, "ApprovedAnnotation", format!("approved in {note}"))
    })
}

/// Deletes what a terminating definition defined, then lets it go. Says whether it is done: finalizers may hold some of the objects.
async fn finalize(pipeline: &WritePipeline, crd: &Arc<Object>) -> Result<bool, Status> {
    if !object_meta::finalizers(crd.value()).iter().any(|name| name == CLEANUP_FINALIZER) {
        return Ok(true);
    }
    if let Some(handler) = stored_handler(&pipeline.storage.handlers.load_full(), crd) {
        let objects = pipeline.storage.list_all(&handler.stored, Version::Latest).await?;
        // Only if it is still there after they were listed are they its own, and not those of a later one of its name.
        match pipeline.storage.registry.read(&crd_resource(), "", crd.name()).await {
            Ok(current) if current.uid() == crd.uid() => delete_objects(pipeline, &handler, objects).await?,
            Err(err) if !err.is_not_found() => return Err(err),
            _ => return Ok(true),
        }
        let left = pipeline.storage.list_all(&handler.stored, Version::Latest).await?.len();
        if left > 0 {
            tracing::debug!(definition = crd.name(), left, "objects are still there");
            let mut waiting = crd.value()["status"].clone();
            condition(&mut waiting, TERMINATING, true, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
            write_status(pipeline, crd, &waiting).await?;
            return Ok(false);
        }
    }
    let change = |current: Arc<Object>| async move {
        if current.uid() != crd.uid() {
            return Ok(Step::Keep);
        }
        let mut next = current.value().clone();
        let left: Vec<_> = object_meta::finalizers(&next).into_iter().filter(|name| name != CLEANUP_FINALIZER).collect();
        object_meta::set_finalizers(&mut next, left);
        condition(&mut next["status"], TERMINATING, false, "InstanceDeletionCompleted", "removed all instances");
        Ok(if object_meta::is_removable(&next) { Step::Delete } else { Step::Put(next) })
    };
    match pipeline.storage.registry.update(&crd_resource(), "", crd.name(), WriteOptions::default(), change).await {
        Err(err) if !err.is_not_found() => Err(err),
        _ => Ok(true),
    }
}

/// Deletes a batch of what is not on its way out yet. One that cannot be deleted keeps none of the others.
async fn delete_objects(pipeline: &WritePipeline, handler: &ResourceHandler, objects: Vec<Arc<Object>>) -> Result<(), Status> {
    let context = &RequestContext::internal(UserInfo::new("system:apiserver", ["system:masters"]));
    let live = objects.into_iter().filter(|object| !object_meta::is_terminating(object.value()));
    let deletions = live.take(MAX_DELETES_PER_PASS).map(|object| async move {
        let target = Target { handler, subresource: "", namespace: object.namespace(), name: object.name() };
        let parameters = DeleteParameters { uid: Some(object.uid().to_owned()), ..DeleteParameters::default() };
        match delete_object(pipeline, context, target, &parameters).await {
            // In a conflict, another has its name by now.
            Err(err) if !matches!(err.code(), 404 | 409) => Err(err),
            _ => Ok(()),
        }
    });
    let results: Vec<_> = stream::iter(deletions).buffer_unordered(MAX_CONCURRENT_DELETES).collect().await;
    results.into_iter().collect()
}

#[cfg(test)]
mod tests;
