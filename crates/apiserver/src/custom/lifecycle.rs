//! From a CustomResourceDefinition that somebody wrote to one that is established, and to its end.

use super::kind::stored_endpoint;
use super::names::{Judged, Judgement, holds, judge};
use super::published;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::options::{DeleteParameters, WriteParameters};
use crate::pipeline::Target;
use crate::server::Server;
use crate::stamp;
use crate::verbs::delete_object;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tricorn_meta::{Status, UserInfo};
use tricorn_registry::{Beside, Object, Predicate, Step, StoredResource, Version, Watch, WriteOptions};
use tricorn_schema::kinds::is_guarded;

/// Pause before what broke is begun again, and before a cleanup that is not done is looked at again: whoever holds its objects writes to them and not to
/// the definition.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
pub(super) const ESTABLISHED: &str = "Established";
const TERMINATING: &str = "Terminating";
/// Holds a definition that is being deleted until its objects are gone.
pub(crate) const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// One cleanup deletes at most this many objects before others get their turn, so many of them at a time.
const CLEANUP_BATCH: usize = 1024;
const CLEANUP_PARALLEL: usize = 16;

/// Where the definitions lie.
pub(crate) fn definitions() -> StoredResource {
    StoredResource::builtin("apiextensions.k8s.io", "customresourcedefinitions", false)
}

/// Follows the definitions for as long as the server runs.
pub(crate) async fn run(server: Arc<Server>) {
    let mut leadership = server.registry.store().leadership();
    loop {
        if let Err(error) = follow(&server, &mut leadership, |now| now.is_leader).await {
            tracing::warn!(%error, "custom resource definitions could not be followed; trying again");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// `leads` reads out of `leadership` whether this server leads.
async fn follow<L>(server: &Server, leadership: &mut watch::Receiver<L>, leads: fn(&L) -> bool) -> Result<(), Status> {
    // Side by side: what is served does not wait for what is written.
    tokio::try_join!(published::follow(server), tend(server, leadership, leads)).map(drop)
}

/// Looks after the definitions whenever they change, or the leader does.
async fn tend<L>(server: &Server, leadership: &mut watch::Receiver<L>, leads: fn(&L) -> bool) -> Result<(), Status> {
    let stored = definitions();
    let (mut all, _, mut changes) = server.registry.watch_list(&stored, None, Version::Any, Predicate::all()).await?;
    let cache = server.registry.cache(&stored);
    loop {
        let judged = judge(&all);
        loop {
            let leading = leads(&leadership.borrow_and_update());
            let done = look_after(server, &judged, leading).await;
            tokio::select! {
                changed = next_change(&mut changes) => {
                    changed?;
                    break;
                }
                // A new leader goes on where the last one stopped, whether a definition changes or not.
                changed = leadership.changed() => changed.map_err(|_| Status::service_unavailable("the store has stopped"))?,
                () = tokio::time::sleep(RETRY_PAUSE), if !done => {}
            }
        }
        all = cache.all();
    }
}

async fn next_change(changes: &mut Watch) -> Result<(), Status> {
    while changes.next().await?.events.is_empty() {}
    Ok(())
}

/// Establishes what is new, then cleans up behind what is to go; neither waits for another definition's trouble. Says whether nothing is left to do.
async fn look_after(server: &Server, judged: &[Judged<'_>], leads: bool) -> bool {
    let (going, staying): (Vec<_>, Vec<_>) = judged.iter().partition(|(crd, _)| stamp::is_terminating(crd.value()));
    let mut done = true;
    for (crd, judgement) in staying {
        if let Err(error) = establish(server, crd, judgement).await {
            tracing::warn!(definition = crd.name(), %error, "a custom resource definition could not be established yet");
            done = false;
        }
    }
    // One server cleans up: the leader.
    for (crd, _) in going.into_iter().filter(|_| leads) {
        done &= clean_up(server, crd).await.unwrap_or_else(|error| {
            tracing::warn!(definition = crd.name(), %error, "objects of a custom resource definition could not be deleted yet");
            false
        });
    }
    done
}

/// Writes down what has become of the names and how far the definition is, once.
async fn establish(server: &Server, crd: &Arc<Object>, judged: &Judgement) -> Result<(), Status> {
    rewrite(server, crd, &established(crd.value(), judged)).await
}

/// Gives a definition the status `next`, if it is still the newest.
async fn rewrite(server: &Server, crd: &Arc<Object>, next: &Value) -> Result<(), Status> {
    // Most wake-ups change nothing: that is seen without the store.
    if *next == crd.value()["status"] {
        return Ok(());
    }
    let Some(endpoint) = &server.any_version("apiextensions.k8s.io", "customresourcedefinitions") else { return Ok(()) };
    let target = Target { endpoint, subresource: "status", namespace: "", name: crd.name() };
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
        server.track(target, Some(&before), &mut whole, parameters);
        Ok(Step::Put(whole))
    };
    match server.registry.update(&definitions(), "", crd.name(), WriteOptions::default(), change).await {
        Err(refusal) if !refusal.is_not_found() => Err(refusal),
        _ => Ok(()),
    }
}

/// The status that a definition is to have.
fn established(crd: &Value, judged: &Judgement) -> Value {
    let mut next = crd["status"].clone();
    next["acceptedNames"] = judged.accepted.clone();
    match &judged.conflict {
        None => condition(&mut next, "NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => condition(&mut next, "NamesAccepted", false, reason, message),
    }
    // Who has been served once goes on under the names of then.
    if !holds(crd, ESTABLISHED) {
        match judged.conflict {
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

/// Writes a condition. It is as old as its status, whatever the reasons for that.
fn condition(status: &mut Value, kind: &str, is_so: bool, reason: &str, message: &str) {
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    let status = if is_so { "True" } else { "False" };
    let mut next =
        json!({"type": kind, "status": status, "lastTransitionTime": stamp::now().rfc3339(), "reason": reason, "message": message});
    match conditions.iter_mut().find(|condition| condition["type"] == kind) {
        None => conditions.push(next),
        Some(condition) => {
            if condition["status"] == status && condition["lastTransitionTime"].is_string() {
                next["lastTransitionTime"] = condition["lastTransitionTime"].take();
            }
            *condition = next;
        }
    }
}

/// Tells those who look at a definition that is being deleted why it is still there.
pub(crate) fn begin_to_end(crd: &mut Value) {
    let why = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    condition(&mut crd["status"], TERMINATING, true, "InstanceDeletionPending", why);
}

impl Server {
    /// Has a new object of a custom kind written only while its definition is to stay: it would outlive it.
    pub(crate) async fn hold_definition(&self, Target { endpoint, name, .. }: Target<'_>, mut beside: Beside) -> Result<Beside, Status> {
        if endpoint.is_builtin() {
            return Ok(beside);
        }
        let (definitions, definition) = (definitions(), format!("{}.{}", endpoint.plural, endpoint.group));
        let crd = self.registry.get(&definitions, "", &definition, Version::Any).await?;
        // It has been made anew, and the object would lie where nobody looks for it.
        if (crd.value()["spec"]["scope"] == "Namespaced") != endpoint.namespaced {
            return Err(Status::path_not_found());
        }
        if stamp::is_terminating(crd.value()) {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(&endpoint.group, &endpoint.plural, name, why));
        }
        beside.unchanged(&definitions, "", &definition, crd.revision());
        Ok(beside)
    }
}

/// Deletes what a terminating definition defined, then lets it go. Says whether it is done: finalizers may hold some of the objects.
async fn clean_up(server: &Server, crd: &Arc<Object>) -> Result<bool, Status> {
    if !stamp::finalizers(crd.value()).iter().any(|name| name == CLEANUP) {
        return Ok(true);
    }
    if let Some(endpoint) = stored_endpoint(server, crd) {
        let objects = server.all(&endpoint.stored, Version::Latest).await?;
        // Only if it is still there after they were listed are they its own, and not those of a later one of its name.
        match server.registry.read(&definitions(), "", crd.name()).await {
            Ok(current) if current.uid() == crd.uid() => delete_objects(server, &endpoint, objects).await?,
            Err(refusal) if !refusal.is_not_found() => return Err(refusal),
            _ => return Ok(true),
        }
        let left = server.all(&endpoint.stored, Version::Latest).await?.len();
        if left > 0 {
            tracing::debug!(definition = crd.name(), left, "objects are still there");
            let mut waiting = crd.value()["status"].clone();
            condition(&mut waiting, TERMINATING, true, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
            rewrite(server, crd, &waiting).await?;
            return Ok(false);
        }
    }
    let change = |current: Arc<Object>| async move {
        if current.uid() != crd.uid() {
            return Ok(Step::Keep);
        }
        let mut next = current.value().clone();
        let left: Vec<_> = stamp::finalizers(&next).into_iter().filter(|name| name != CLEANUP).collect();
        stamp::set_finalizers(&mut next, left);
        condition(&mut next["status"], TERMINATING, false, "InstanceDeletionCompleted", "removed all instances");
        Ok(if stamp::may_vanish(&next) { Step::Delete } else { Step::Put(next) })
    };
    match server.registry.update(&definitions(), "", crd.name(), WriteOptions::default(), change).await {
        Err(refusal) if !refusal.is_not_found() => Err(refusal),
        _ => Ok(true),
    }
}

/// Deletes a batch of what is not on its way out yet. One that cannot be deleted keeps none of the others.
async fn delete_objects(server: &Server, endpoint: &Endpoint, objects: Vec<Arc<Object>>) -> Result<(), Status> {
    let context = &Context::internal(UserInfo::new("system:apiserver", ["system:masters"]));
    let staying = objects.into_iter().filter(|object| !stamp::is_terminating(object.value()));
    let deletions = staying.take(CLEANUP_BATCH).map(|object| async move {
        let target = Target { endpoint, subresource: "", namespace: object.namespace(), name: object.name() };
        let parameters = DeleteParameters { uid: Some(object.uid().to_owned()), ..DeleteParameters::default() };
        match delete_object(server, context, target, &parameters).await {
            // In a conflict, another has its name by now.
            Err(refusal) if !matches!(refusal.code(), 404 | 409) => Err(refusal),
            _ => Ok(()),
        }
    });
    let results: Vec<_> = stream::iter(deletions).buffer_unordered(CLEANUP_PARALLEL).collect().await;
    results.into_iter().collect()
}

#[cfg(test)]
mod tests;
