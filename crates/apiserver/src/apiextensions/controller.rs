//! The CRD controller: accepts names, establishes CRDs, reports invalid rules, and deletes the objects of terminating ones.

use super::CustomResources;
use super::naming::{CrdNaming, NamingResult, resolve_names};
use super::rules_condition::RulesCondition;
use crate::handlers::custom::crd::{CLEANUP_FINALIZER, ESTABLISHED, TERMINATING, condition, crd_resource, holds};
use crate::handlers::custom::stored_handler;
use crate::handlers::{ResourceHandler, Target};
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::WriteParameters;
use crate::rest::verbs::delete_with_definition;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tricorn_meta::Status;
use tricorn_registry::{Freshness, Object, Predicate, UpdateAction, Watch, WriteOptions};
use tricorn_schema::kinds::is_protected_group;

/// The delay before a failure is retried. Unfinished cleanups are polled at this interval too, because removing an object's finalizer does
/// not change the CRD.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// One cleanup pass deletes at most this many objects, so that other CRDs get their turn.
const MAX_DELETES_PER_PASS: usize = 1024;
const MAX_CONCURRENT_DELETES: usize = 16;

/// Runs the controller until shutdown.
pub(crate) async fn run(resources: Arc<CustomResources>) {
    let mut leadership = resources.storage.registry.store().leadership();
    loop {
        if let Err(error) = run_once(&resources, &mut leadership, |now| now.is_leader).await
            && !resources.is_failing.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%error, "failed to watch CustomResourceDefinitions; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Runs until a watch fails. `is_leader` reads from `leadership` whether this server is the leader.
async fn run_once<L>(resources: &CustomResources, leadership: &mut watch::Receiver<L>, is_leader: fn(&L) -> bool) -> Result<(), Status> {
    // Run concurrently, so that serving a new CRD does not wait for status writes.
    tokio::try_join!(resources.sync_handlers(), run_reconciler(&resources.pipeline, leadership, is_leader)).map(drop)
}

/// Reconciles all CRDs whenever one changes or the leader does.
async fn run_reconciler<L>(pipeline: &WritePipeline, leadership: &mut watch::Receiver<L>, is_leader: fn(&L) -> bool) -> Result<(), Status> {
    let stored = crd_resource();
    let (mut all, _, mut changes) = pipeline.storage.registry.watch_list(&stored, None, Freshness::Any, Predicate::all()).await?;
    let cache = pipeline.storage.registry.cache(&stored);
    let (mut failing, mut rules) = (HashSet::new(), RulesCondition::default());
    loop {
        let results = resolve_names(&all);
        loop {
            let leading = is_leader(&leadership.borrow_and_update());
            let done = reconcile(pipeline, &results, leading, &mut failing, &mut rules).await;
            tokio::select! {
                changed = next_change(&mut changes) => {
                    changed?;
                    break;
                }
                // A new leader must resume cleanups even if no CRD changes.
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

/// Establishes new CRDs, finalizes terminating ones, and reports invalid rules. One CRD's failure does not block the others. Returns whether all are done.
///
/// `failing` holds the CRDs whose last attempt failed, so that only the first failure and the recovery are logged.
async fn reconcile(
    pipeline: &WritePipeline,
    results: &[CrdNaming<'_>],
    is_leader: bool,
    failing: &mut HashSet<String>,
    rules: &mut RulesCondition,
) -> bool {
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
    for (crd, naming_result) in &live {
        done &= report(crd, establish(pipeline, crd, naming_result).await.map(|()| true));
    }
    // Only the leader deletes custom objects.
    for (crd, _) in terminating.into_iter().filter(|_| is_leader) {
        done &= report(crd, finalize(pipeline, crd).await);
    }
    // Last, and only on the leader, because it compiles the rules of each CRD once.
    if is_leader {
        for (crd, status) in rules.changed_statuses(live.iter().map(|(crd, _)| *crd).collect()).await {
            done &= report(crd, write_status(pipeline, crd, &status).await.map(|()| true));
        }
    }
    done
}

/// Writes the accepted names and the conditions, if they have changed.
async fn establish(pipeline: &WritePipeline, crd: &Arc<Object>, naming: &NamingResult) -> Result<(), Status> {
    write_status(pipeline, crd, &desired_status(crd.value(), naming)).await
}

/// Sets the CRD's status to `next`, unless the CRD has changed since it was read.
async fn write_status(pipeline: &WritePipeline, crd: &Arc<Object>, next: &Value) -> Result<(), Status> {
    // Most passes change nothing and need no request to the store.
    if *next == crd.value()["status"] {
        return Ok(());
    }
    let Some(handler) = &pipeline.storage.any_version("apiextensions.k8s.io", "customresourcedefinitions") else { return Ok(()) };
    let target = Target { handler, subresource: "status", namespace: "", name: crd.name() };
    let parameters = &WriteParameters::internal();
    // A CRD that has changed is reconciled again when its event arrives.
    let change = |current: Arc<Object>| async move {
        if current.revision() != crd.revision() {
            return Ok(UpdateAction::Keep);
        }
        let mut whole = current.value().clone();
        // Pretend that the empty list existed, so that no field manager owns the list itself.
        let mut before = whole.clone();
        if before["status"]["conditions"].is_null() {
            before["status"]["conditions"] = json!([]);
        }
        whole["status"] = next.clone();
        pipeline.track_managed_fields(target, Some(&before), &mut whole, parameters);
        Ok(UpdateAction::Put(whole))
    };
    match pipeline.storage.registry.guaranteed_update(&crd_resource(), "", crd.name(), WriteOptions::default(), change).await {
        Err(err) if !err.is_not_found() => Err(err),
        _ => Ok(()),
    }
}

/// The status that a CRD should have.
fn desired_status(crd: &Value, naming: &NamingResult) -> Value {
    let mut next = crd["status"].clone();
    next["acceptedNames"] = naming.accepted.clone();
    match &naming.conflict {
        None => condition(&mut next, "NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => condition(&mut next, "NamesAccepted", false, reason, message),
    }
    // An established CRD stays established under its accepted names.
    if !holds(crd, ESTABLISHED) {
        match naming.conflict {
            None => condition(&mut next, ESTABLISHED, true, "InitialNamesAccepted", "the initial names have been accepted"),
            Some(_) => condition(&mut next, ESTABLISHED, false, "NotAccepted", "not all names are accepted"),
        }
    }
    if let Some((is_approved, reason, message)) = approval(crd) {
        condition(&mut next, "KubernetesAPIApprovalPolicyConformant", is_approved, reason, &message);
    }
    next
}

/// The approval condition of a CRD in a protected Kubernetes group. Validation rejects such CRDs without the annotation.
fn approval(crd: &Value) -> Option<(bool, &'static str, String)> {
    let is_guarded = crd["spec"]["group"].as_str().is_some_and(is_protected_group);
    let note = crd["metadata"]["annotations"]["api-approved.kubernetes.io"].as_str().filter(|_| is_guarded)?;
    Some(if note.starts_with("unapproved") {
        (false, "UnapprovedAnnotation", format!("not approved: {note:?}"))
    } else {
        (true, "ApprovedAnnotation", format!("approved in {note}"))
    })
}

/// Deletes the objects of a terminating CRD and then removes its finalizer. Returns `false` while objects remain, which finalizers may
/// keep.
async fn finalize(pipeline: &WritePipeline, crd: &Arc<Object>) -> Result<bool, Status> {
    if !object_meta::finalizers(crd.value()).iter().any(|name| name == CLEANUP_FINALIZER) {
        return Ok(true);
    }
    if let Some(handler) = stored_handler(&pipeline.storage.handlers.load_full(), crd) {
        let objects = pipeline.storage.list_all(&handler.stored, Freshness::Latest).await?;
        // Check the UID after listing, or the objects could belong to a newer CRD of the same name.
        match pipeline.storage.registry.read(&crd_resource(), "", crd.name()).await {
            Ok(current) if current.uid() == crd.uid() => delete_objects(pipeline, &handler, objects).await?,
            Err(err) if !err.is_not_found() => return Err(err),
            _ => return Ok(true),
        }
        let left = pipeline.storage.list_all(&handler.stored, Freshness::Latest).await?.len();
        if left > 0 {
            tracing::debug!(definition = crd.name(), left, "waiting for custom objects to be deleted");
            let mut waiting = crd.value()["status"].clone();
            condition(&mut waiting, TERMINATING, true, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
            write_status(pipeline, crd, &waiting).await?;
            return Ok(false);
        }
    }
    let change = |current: Arc<Object>| async move {
        if current.uid() != crd.uid() {
            return Ok(UpdateAction::Keep);
        }
        let mut next = current.value().clone();
        let left: Vec<_> = object_meta::finalizers(&next).into_iter().filter(|name| name != CLEANUP_FINALIZER).collect();
        object_meta::set_finalizers(&mut next, left);
        condition(&mut next["status"], TERMINATING, false, "InstanceDeletionCompleted", "removed all instances");
        Ok(if object_meta::is_removable(&next) { UpdateAction::Delete } else { UpdateAction::Put(next) })
    };
    match pipeline.storage.registry.guaranteed_update(&crd_resource(), "", crd.name(), WriteOptions::default(), change).await {
        Err(err) if !err.is_not_found() => Err(err),
        _ => Ok(true),
    }
}

/// Deletes a batch of the objects that are not terminating yet. One failure does not stop the others.
async fn delete_objects(pipeline: &WritePipeline, handler: &ResourceHandler, objects: Vec<Arc<Object>>) -> Result<(), Status> {
    let live = objects.into_iter().filter(|object| !object_meta::is_terminating(object.value()));
    let deletions = live
        .take(MAX_DELETES_PER_PASS)
        .map(|object| async move { delete_with_definition(&pipeline.storage.registry, handler, &object).await });
    let results: Vec<_> = stream::iter(deletions).buffer_unordered(MAX_CONCURRENT_DELETES).collect().await;
    results.into_iter().collect()
}

#[cfg(test)]
mod tests;
