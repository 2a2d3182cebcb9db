//! The `delete` verb: immediate, after a grace period, or once the finalizers are gone.

use super::respond_with;
use crate::allocator::HeldAllocations;
use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::custom::crd::{CLEANUP_FINALIZER, mark_terminating};
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::admission::Admission;
use crate::rest::options::{DeleteParameters, Propagation};
use crate::rest::pipeline::WritePipeline;
use futures::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_admission::{AdmissionAttributes, Operation};
use tricorn_meta::json::list;
use tricorn_meta::{Status, StatusDetails, Timestamp};
use tricorn_registry::{Object, Registry, UpdateAction, WriteOptions};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// A thousand years. A larger grace period could give a deletion timestamp that clients cannot parse.
const MAX_GRACE_SECONDS: i64 = 1000 * 365 * 24 * 60 * 60;

pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let options = decode::delete_options(context, bytes)?;
    if DeleteParameters::ignores_read_errors(&context.query, &options) {
        return Box::pin(super::delete_unreadable::serve(pipeline, context, Target::new(handler, context), &options)).await;
    }
    let mut parameters = DeleteParameters::parse(&context.query, &options)?;
    // Only for a single object. In a collection's query, `resourceVersion` belongs to the list.
    for (name, precondition) in [("uid", &mut parameters.uid), ("resourceVersion", &mut parameters.resource_version)] {
        *precondition = precondition.take().or_else(|| context.query.get(name).map(str::to_owned));
    }
    warn_of_orphans(context, handler, &parameters);
    let target = Target::new(handler, context);
    let object = delete_object(pipeline, context, target, &parameters).await?;
    let ending = object.excerpt(object_meta::DELETION_FIELDS);
    let gone = !object_meta::is_terminating(&ending) || object_meta::is_removable(&ending);
    if gone && !handler.resource.returns_deleted() {
        let details = StatusDetails {
            name: target.name.to_owned(),
            group: handler.group.clone(),
            kind: handler.plural.clone(),
            uid: object.uid().to_owned(),
            ..StatusDetails::default()
        };
        return respond::status(context, StatusCode::OK, &Status::success(Some(details)));
    }
    // Upstream returns 202 only for `orphanDependents=false`, for compatibility with old clients.
    let code = if !gone && parameters.orphan_dependents == Some(false) { StatusCode::ACCEPTED } else { StatusCode::OK };
    respond_with(context, handler, code, object).await
}

/// Deletes one object or marks it for deletion, and returns its last state.
pub(crate) fn delete_object<'a>(
    pipeline: &'a WritePipeline,
    context: &'a RequestContext,
    target: Target<'a>,
    parameters: &'a DeleteParameters,
) -> BoxFuture<'a, Result<Arc<Object>, Status>> {
    Box::pin(async move {
        let handler = target.handler;
        let last = &Mutex::new(None::<Arc<Object>>);
        let change = |old: Arc<Object>| async move {
            check_preconditions(target, &old, parameters)?;
            if !parameters.is_admitted {
                admit(pipeline, context, target, &old, parameters).await?;
            }
            let step = match plan(handler, old.value(), parameters) {
                UpdateAction::Delete => pipeline.allocator.delete_step(target, &old).await?,
                // A full store rejects the write that marks the pod, and may stay full for as long as such pods exist.
                UpdateAction::Put(marked)
                    if is_pod(handler) && object_meta::is_removable(&marked) && pipeline.storage.registry.store().is_full() =>
                {
                    UpdateAction::Delete
                }
                UpdateAction::Put(marked) if !handler.is_builtin() => UpdateAction::Put(handler.with_current_schema(&marked).into_owned()),
                step => step,
            };
            *last.lock() = Some(old);
            Ok(step)
        };
        let options = context.write_options(parameters.dry_run);
        let mut object =
            pipeline.storage.registry.guaranteed_update(&handler.stored, target.namespace, target.name, options, change).await?;
        // An IPAddress may have been replaced instead of deleted. Respond with the one that the client deleted.
        if let Some(last) = last.lock().take().filter(|last| last.uid() != object.uid()) {
            object = last;
        }
        if is_pod(handler) && !parameters.dry_run && object_meta::is_removable(&object.excerpt(object_meta::DELETION_FIELDS)) {
            object = remove_marked_pod(pipeline, context, target, object).await?;
        }
        if !parameters.dry_run {
            pipeline.allocator.release_unused(target, &object, &HeldAllocations::default()).await;
        }
        Ok(object)
    })
}

/// Deletes an object of a terminating CRD, or marks it if it has finalizers. As upstream, admission does not see this. Nor is the object
/// converted, so a CRD can be deleted after the operator that served its webhooks is gone.
pub(crate) async fn delete_with_definition(registry: &Registry, handler: &ResourceHandler, object: &Object) -> Result<(), Status> {
    let change = |current: Arc<Object>| async move {
        // A new object may have taken the name.
        let is_same = current.uid() == object.uid();
        Ok(if is_same { plan(handler, current.value(), &DeleteParameters::default()) } else { UpdateAction::Keep })
    };
    match registry.guaranteed_update(&handler.stored, object.namespace(), object.name(), WriteOptions::default(), change).await {
        Err(err) if !err.is_not_found() => Err(err),
        _ => Ok(()),
    }
}

/// Runs both phases of admission for a deletion.
async fn admit(
    pipeline: &WritePipeline,
    context: &RequestContext,
    target: Target<'_>,
    old: &Arc<Object>,
    parameters: &DeleteParameters,
) -> Result<(), Status> {
    let handler = target.handler;
    let old_object = handler.stored_to_internal(old).await?;
    // As upstream, the options show the grace period that the pod will get.
    let of_pod =
        is_pod(handler).then(|| DeleteParameters { grace_seconds: grace_seconds(handler, &old_object, parameters), ..parameters.clone() });
    let mut request = AdmissionAttributes {
        old_object: Some(old_object),
        options: Some(of_pod.as_ref().unwrap_or(parameters)),
        dry_run: parameters.dry_run,
        ..Admission::request(context, target, Operation::Delete)
    };
    pipeline.admission.mutate(context, handler, &mut request).await?;
    pipeline.admission.validate(context, handler, &mut request).await
}

/// Removes a pod that was just marked with no grace period, unless a finalizer has been added since. Returns its last state.
async fn remove_marked_pod(
    pipeline: &WritePipeline,
    context: &RequestContext,
    target: Target<'_>,
    marked: Arc<Object>,
) -> Result<Arc<Object>, Status> {
    let uid = marked.uid();
    let change = |current: Arc<Object>| async move {
        let may_go = current.uid() == uid && object_meta::is_removable(&current.excerpt(object_meta::DELETION_FIELDS));
        Ok(if may_go { UpdateAction::Delete } else { UpdateAction::Keep })
    };
    let options = context.write_options(false);
    match pipeline.storage.registry.guaranteed_update(&target.handler.stored, target.namespace, target.name, options, change).await {
        Ok(last) if last.uid() == uid => Ok(last),
        Err(err) if !err.is_not_found() => Err(err),
        // Another request has removed it.
        _ => Ok(marked),
    }
}

fn check_preconditions(target: Target<'_>, old: &Object, parameters: &DeleteParameters) -> Result<(), Status> {
    let handler = target.handler;
    let refuse = |what: &str, wanted: &str, actual: &str, why: &str| {
        if is_namespace(handler) || is_definition(handler) {
            let text = format!("Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {actual}");
            return Err(Status::conflict(&handler.group, &handler.plural, target.name, text));
        }
        // Upstream names the kind here, although other conflicts name the resource.
        let text = format!(
            "the {what} in the precondition ({wanted}) does not match the {what} in record ({actual}). The object might have been {why}"
        );
        Err(Status::conflict(&handler.group, &handler.kind, target.name, text))
    };
    let actual = old.revision().to_string();
    match (&parameters.uid, &parameters.resource_version) {
        (Some(uid), _) if uid != old.uid() => refuse("UID", uid, old.uid(), "deleted and then recreated"),
        (_, Some(version)) if *version != actual => refuse("ResourceVersion", version, &actual, "modified"),
        _ => Ok(()),
    }
}

/// Decides what a deletion does to the current object.
fn plan(handler: &ResourceHandler, old: &Value, parameters: &DeleteParameters) -> UpdateAction {
    let terminating = object_meta::is_terminating(old);
    let before = object_meta::finalizers(old);
    let finalizers = finalizers(&before, propagation(handler, &before, parameters));
    let has_contents = is_namespace(handler) && !list(old, "spec.finalizers").is_empty();
    match terminating {
        true if has_contents => return UpdateAction::Keep,
        false if has_contents => return UpdateAction::Put(mark_for_cleanup(old, finalizers)),
        false if is_definition(handler) => {
            let cleanup = (!before.iter().any(|name| name == CLEANUP_FINALIZER)).then(|| CLEANUP_FINALIZER.to_owned());
            let mut new = mark_for_cleanup(old, before.into_iter().chain(cleanup).collect());
            mark_terminating(&mut new);
            return UpdateAction::Put(new);
        }
        _ => {}
    }
    let Some(grace) = grace_seconds(handler, old, parameters) else { return UpdateAction::Keep };
    // A pod is always marked first, even without a grace period, so that watchers see its deletion timestamp.
    if grace == 0 && finalizers.is_empty() && (terminating || !is_pod(handler)) {
        return UpdateAction::Delete;
    }
    let shorter = old["metadata"]["deletionGracePeriodSeconds"].as_i64().is_none_or(|left| grace < left);
    if terminating && !shorter && finalizers == before {
        return UpdateAction::Keep;
    }
    let mut new = old.clone();
    object_meta::set_finalizers(&mut new, finalizers);
    if let Some(condition) = &parameters.condition {
        object_meta::put_condition(&mut new, condition.clone());
    }
    if !terminating || shorter {
        mark(&mut new, old, grace);
        if !terminating {
            object_meta::bump_generation(&mut new);
        }
    }
    UpdateAction::Put(new)
}

/// Marks a namespace or CRD whose contents must be deleted first. These have no grace period.
fn mark_for_cleanup(old: &Value, finalizers: Vec<String>) -> Value {
    let mut new = old.clone();
    object_meta::set_finalizers(&mut new, finalizers);
    begin(&mut new, object_meta::now());
    new
}

/// Sets the deletion timestamp, and a namespace's phase.
fn begin(new: &mut Value, until: Timestamp) {
    new["metadata"]["deletionTimestamp"] = until.rfc3339().into();
    if new["kind"] == "Namespace" && new["apiVersion"] == "v1" {
        new["status"]["phase"] = json!("Terminating");
    }
}

/// The propagation policy: the client's, or else what the finalizers imply, or else the kind's default.
fn propagation(handler: &ResourceHandler, finalizers: &[String], parameters: &DeleteParameters) -> Option<Propagation> {
    // The garbage collector ignores events and would never remove their finalizer.
    if handler.stored_group().is_empty() && handler.plural == "events" {
        return None;
    }
    let decided = finalizers.iter().any(|name| name == ORPHAN || name == FOREGROUND);
    parameters.propagation.or_else(|| (!decided && orphans_by_default(handler)).then_some(Propagation::Orphan))
}

/// For backward compatibility, these kinds orphan their dependents by default.
fn orphans_by_default(handler: &ResourceHandler) -> bool {
    matches!((handler.group.as_str(), handler.plural.as_str()), ("", "replicationcontrollers") | ("batch", "jobs"))
}

/// Warns a client that deletes Jobs without a propagation policy that their pods remain.
pub(super) fn warn_of_orphans(context: &RequestContext, handler: &ResourceHandler, parameters: &DeleteParameters) {
    if parameters.propagation.is_none() && handler.group == "batch" && orphans_by_default(handler) {
        context.warn(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or \
             set propagationPolicy=Orphan to suppress this warning",
        );
    }
}

fn is_pod(handler: &ResourceHandler) -> bool {
    handler.is("", "pods")
}

fn is_namespace(handler: &ResourceHandler) -> bool {
    handler.is("", "namespaces")
}

fn is_definition(handler: &ResourceHandler) -> bool {
    handler.group == "apiextensions.k8s.io" && handler.plural == "customresourcedefinitions"
}

/// Sets the deletion timestamp and the grace period.
fn mark(new: &mut Value, old: &Value, grace: i64) {
    // A shortened grace period counts from when the deletion began.
    let began = old["metadata"]["deletionTimestamp"].as_str().and_then(Timestamp::parse);
    let left = old["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    let start = began.map_or(object_meta::now(), |at| at.plus_seconds(-left));
    begin(new, start.plus_seconds(grace));
    new["metadata"]["deletionGracePeriodSeconds"] = grace.into();
}

/// The grace period in seconds. Only scheduled pods that have not finished get one. `None` keeps the current one: a terminating object's
/// period changes only if the client asks for a shorter one.
fn grace_seconds(handler: &ResourceHandler, old: &Value, parameters: &DeleteParameters) -> Option<i64> {
    // As upstream, a negative period means one second.
    let positive = |seconds: i64| if seconds < 0 { 1 } else { seconds.min(MAX_GRACE_SECONDS) };
    let asked = parameters.grace_seconds.map(positive);
    if object_meta::is_terminating(old) {
        let given = old["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
        return if given > 0 { asked.filter(|asked| *asked < given) } else { Some(0) };
    }
    let unscheduled = old["spec"]["nodeName"].as_str().unwrap_or_default().is_empty();
    let ended = matches!(old["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    if !is_pod(handler) || unscheduled || ended {
        return Some(0);
    }
    Some(asked.unwrap_or_else(|| positive(old["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30))))
}

/// The finalizers after applying the propagation policy.
fn finalizers(before: &[String], propagation: Option<Propagation>) -> Vec<String> {
    let Some(propagation) = propagation else { return before.to_vec() };
    let mut after: Vec<String> = before.iter().filter(|name| *name != ORPHAN && *name != FOREGROUND).cloned().collect();
    match propagation {
        Propagation::Orphan => after.push(ORPHAN.to_owned()),
        Propagation::Foreground => after.push(FOREGROUND.to_owned()),
        Propagation::Background => {}
    }
    if after.len() == before.len() && after.last().is_none_or(|last| before.contains(last)) { before.to_vec() } else { after }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use http::Method;
    use serde_json::{Value, json};

    #[tokio::test(flavor = "multi_thread")]
    async fn only_orphan_dependents_false_gets_202() {
        let api = TestApi::start().await;
        let all = "/api/v1/namespaces/default/configmaps";
        for (name, finalizers, options, expected) in [
            ("a", json!(["example.com/keep"]), "orphanDependents=false", (202, "ConfigMap")),
            ("b", json!(["example.com/keep"]), "propagationPolicy=Background", (200, "ConfigMap")),
            ("c", json!([]), "propagationPolicy=Foreground", (200, "ConfigMap")),
            ("d", json!([]), "orphanDependents=false", (200, "Status")),
        ] {
            api.create(all, &json!({"metadata": {"name": name, "finalizers": finalizers}})).await;
            let (code, response) = api.delete(&format!("{all}/{name}?{options}")).await;
            assert_eq!((code, response["kind"].as_str().unwrap_or_default()), expected, "{name}: {response}");
        }
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_event_does_not_wait_for_the_garbage_collector() {
        let api = TestApi::start().await;
        let all = "/api/v1/namespaces/default/events";
        api.create(all, &json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}})).await;
        assert_eq!(api.delete(&format!("{all}/a?propagationPolicy=Foreground")).await.0, 200);
        assert_eq!(api.get(&format!("{all}/a"), "").await.0, 404);
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_grace_period_is_shortened_only_on_request() {
        let api = TestApi::start().await;
        api.create("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
        let (pods, one) = ("/api/v1/namespaces/default/pods", "/api/v1/namespaces/default/pods/a");
        let spec = json!({"nodeName": "n", "terminationGracePeriodSeconds": 20, "containers": [{"name": "c", "image": "i"}]});
        api.create(pods, &json!({"metadata": {"name": "a"}, "spec": spec})).await;
        for (options, expected) in [
            ("gracePeriodSeconds=60", 60),
            ("", 60),
            ("gracePeriodSeconds=90", 60),
            ("propagationPolicy=Foreground", 60),
            ("gracePeriodSeconds=40", 40),
        ] {
            let (code, pod) = api.delete(&format!("{one}?{options}")).await;
            let seconds = &pod["metadata"]["deletionGracePeriodSeconds"];
            assert_eq!((code, seconds, &pod["metadata"]["finalizers"]), (200, &json!(expected), &Value::Null), "{options}");
        }
        // A finished pod keeps its grace period, for the kubelet's cleanup.
        api.patch(&format!("{one}/status"), &json!({"status": {"phase": "Succeeded"}})).await;
        assert_eq!(api.delete(one).await.0, 200);
        assert_eq!(api.get(one, "").await.0, 200);
        api.delete(&format!("{one}?gracePeriodSeconds=0")).await;
        assert_eq!(api.get(one, "").await.0, 404);
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pods_without_a_grace_period_can_be_deleted_from_a_full_store() {
        let api = TestApi::start().await;
        api.create("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
        let pods = "/api/v1/namespaces/default/pods";
        for (name, node) in [("running", "n"), ("waiting", "")] {
            let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
            api.create(pods, &json!({"metadata": {"name": name}, "spec": spec})).await;
        }
        assert!(api.server.storage.registry.store().set_quota(1).await.is_ok());
        for (asked, code) in [("running", 500), ("running?gracePeriodSeconds=0", 200), ("waiting", 200)] {
            assert_eq!(api.delete(&format!("{pods}/{asked}")).await.0, code, "{asked}");
        }
        assert_eq!(api.get(pods, "").await.1["items"], json!([]));
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_preconditions_prevent_the_deletion() {
        let api = TestApi::start().await;
        let all = "/api/v1/namespaces/default/configmaps";
        let made = api.create(all, &json!({"metadata": {"name": "a"}})).await;
        let (uid, version) =
            (made["metadata"]["uid"].as_str().unwrap_or_default(), made["metadata"]["resourceVersion"].as_str().unwrap_or_default());
        for (preconditions, why) in [
            (
                json!({"uid": "u"}),
                format!(
                    "the UID in the precondition (u) does not match the UID in record ({uid}). The object might have been deleted and then recreated"
                ),
            ),
            (
                json!({"resourceVersion": "1"}),
                format!(
                    "the ResourceVersion in the precondition (1) does not match the ResourceVersion in record ({version}). The object might have been modified"
                ),
            ),
        ] {
            let options = json!({"preconditions": preconditions});
            let (code, err) = api.send_json(Method::DELETE, &format!("{all}/a"), "", Some(("application/json", &options))).await;
            assert_eq!((code, &err["details"]["kind"]), (409, &json!("ConfigMap")));
            assert_eq!(err["message"], format!("Operation cannot be fulfilled on ConfigMap \"a\": {why}"));
        }
        api.stop().await;
    }
}
