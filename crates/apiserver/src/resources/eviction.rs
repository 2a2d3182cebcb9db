//! `pods/eviction`: a deletion that respects PodDisruptionBudgets.

use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::{DeleteParameters, WriteParameters};
use crate::rest::pipeline::checks::check_namespace;
use crate::rest::verbs::delete_object;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_meta::{LabelSelector, Reason, Status, StatusCause, StatusDetails};
use tricorn_registry::{ListOutcome, ListQuery, Object, UpdateAction};

/// The limit on a budget's `disruptedPods`, which its controller has yet to see deleted. Upstream's value.
const MAX_DISRUPTED_PODS: usize = 2000;
/// How often the eviction of a pending pod is retried while the pod keeps changing. Upstream's value.
const MAX_ATTEMPTS: usize = 20;

pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let mut parameters = WriteParameters::parse(context)?;
    let eviction = decode::unstored(context, bytes, ("policy", "v1", "Eviction"))?;
    let delete_options = |eviction: &Value| DeleteParameters::parse(&context.query, &eviction["deleteOptions"]);
    parameters.dry_run |= delete_options(&eviction)?.dry_run;
    let target = Target::new(handler, context);
    check_namespace(target, &eviction)?;
    let check = |eviction: &mut Value| match object_meta::text(eviction, "name") == target.name {
        true => Ok(()),
        false => Err(Status::bad_request("name in URL does not match name in Eviction object")),
    };
    // Admission runs before the budget is charged, so that a denied eviction does not use it up. It does not see the deletion.
    let eviction = pipeline.admission.admit_unstored(context, target, &parameters, eviction, check).await?;
    let mut deletion = DeleteParameters { is_admitted: true, ..delete_options(&eviction)? };
    parameters.dry_run |= deletion.dry_run;
    deletion.dry_run = parameters.dry_run;
    // A Job's pod failure policy uses this to tell a node drain from a failure of the workload.
    deletion.condition =
        Some(json!({"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"}));
    let (target, may_pin, mut tries) = (Target { subresource: "", ..target }, deletion.resource_version.is_none(), 1..MAX_ATTEMPTS);
    loop {
        let pod = pipeline.storage.registry.read(&handler.stored, target.namespace, target.name).await?;
        deletion.uid.get_or_insert_with(|| pod.uid().to_owned());
        let uncharged = if needs_budget(pod.value()) { charge(pipeline, context, &pod, parameters.dry_run).await? } else { None };
        let is_starting = pod.value()["status"]["phase"] == "Pending" && !object_meta::is_terminating(pod.value());
        if may_pin {
            // An uncharged pod may become ready meanwhile, so delete only this revision.
            deletion.resource_version = (uncharged.is_some() || is_starting).then(|| pod.revision().to_string());
        }
        match (delete_object(pipeline, context, target, &deletion).await, uncharged) {
            (Err(err), Some(budget)) if may_pin && err.is_conflict() => return Err(still_processing(&budget)),
            (Err(err), None) if may_pin && err.is_conflict() && is_starting && tries.next().is_some() => {}
            (deleted, _) => return deleted.and_then(|_| respond::status(context, StatusCode::CREATED, &Status::success(None))),
        }
    }
}

/// A pod that is not running, or is already terminating, needs no budget.
fn needs_budget(pod: &Value) -> bool {
    !object_meta::is_terminating(pod) && !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed" | "Pending"))
}

/// Whether the budget lets an unready pod go without a charge, since it is not among the healthy pods.
fn allows_unhealthy(budget: &Value, pod: &Value) -> bool {
    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    if pod["status"]["conditions"].as_array().into_iter().flatten().any(is_ready) {
        return false;
    }
    let [current, desired] = ["currentHealthy", "desiredHealthy"].map(|count| budget["status"][count].as_i64().unwrap_or(0));
    budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow" || (current >= desired && desired > 0)
}

/// Takes one disruption from the budget that covers the pod. Returns the budget's name if it lets the pod go uncharged.
async fn charge(pipeline: &WritePipeline, context: &RequestContext, pod: &Object, dry_run: bool) -> Result<Option<String>, Status> {
    let Some(budgets) = pipeline.storage.any_version("policy", "poddisruptionbudgets") else { return Ok(None) };
    let query = ListQuery { namespace: Some(pod.namespace().to_owned()), ..ListQuery::default() };
    let ListOutcome::Page(listing) = pipeline.storage.registry.list(&budgets.stored, &query).await? else { return Ok(None) };
    let covers = |budget: &&Arc<Object>| {
        let selector = &budget.value()["spec"]["selector"];
        !selector.is_null() && LabelSelector::from_json(selector).is_ok_and(|selector| selector.matches_object(pod.value()))
    };
    let mut covering = listing.objects.iter().filter(covers);
    let Some(budget) = covering.next() else { return Ok(None) };
    if covering.next().is_some() {
        let message = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
        return Err(Status::custom(500, Reason::Unknown, message, None));
    }
    let name = budget.name();
    if allows_unhealthy(budget.value(), pod.value()) {
        return Ok(Some(name.to_owned()));
    }
    let target = Target { handler: &budgets, subresource: "status", namespace: pod.namespace(), name };
    let change = |current: Arc<Object>| async move {
        let mut new = disrupted(&current, pod)?;
        pipeline.track_managed_fields(target, Some(current.value()), &mut new, &WriteParameters::internal());
        Ok(UpdateAction::Put(new))
    };
    pipeline
        .storage
        .registry
        .guaranteed_update(&budgets.stored, pod.namespace(), name, context.write_options(dry_run), change)
        .await
        .map(|_| None)
}

/// The 429 for an eviction that would violate a budget. Clients retry on their own if `retry_after_seconds` is not 0.
fn budget_violation(why: String, retry_after_seconds: u32) -> Status {
    let cause = StatusCause { reason: "DisruptionBudget".to_owned(), message: why, ..StatusCause::default() };
    let details = StatusDetails { causes: vec![cause], retry_after_seconds, ..StatusDetails::default() };
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    Status::custom(429, Reason::TooManyRequests, message, Some(details))
}

/// The 403 for a budget whose status allows no decision. Clients tell it from a denied permission by its cause.
fn invalid_budget(name: &str, why: &str, cause: &str) -> Status {
    let message = format!("The disruption budget {name} does not allow evicting pods currently: {cause}");
    let causes = vec![StatusCause { reason: "DisruptionBudget".to_owned(), message, ..StatusCause::default() }];
    let (group, kind) = ("policy".to_owned(), "poddisruptionbudget".to_owned());
    let message = format!("{kind}.{group} {name:?} is forbidden: {why}");
    Status::custom(
        403,
        Reason::Forbidden,
        message,
        Some(StatusDetails { name: name.to_owned(), group, kind, causes, ..StatusDetails::default() }),
    )
}

/// The error while the disruption controller is behind. Upstream suggests 10 seconds; this controller needs far less than one.
fn still_processing(budget: &str) -> Status {
    budget_violation(format!("The disruption budget {budget} is still being processed by the server."), 1)
}

/// Why a budget allows no disruption.
fn exhausted(name: &str, status: &Value) -> String {
    let [current, desired] = ["currentHealthy", "desiredHealthy"].map(|count| status[count].as_i64().unwrap_or(0));
    let failure = status["conditions"].as_array().into_iter().flatten().find(|condition| condition["reason"] == "SyncFailed");
    match failure.and_then(|condition| condition["message"].as_str()) {
        Some(cause) => format!("The disruption budget {name} does not allow evicting pods currently because it failed sync: {cause}"),
        None if current <= desired => format!("The disruption budget {name} needs {desired} healthy pods and has {current} currently"),
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

fn disrupted(budget: &Object, pod: &Object) -> Result<Value, Status> {
    let (mut new, name) = (budget.value().clone(), budget.name());
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    let status = &new["status"];
    if number(&status["observedGeneration"]) < number(&new["metadata"]["generation"]) {
        return Err(still_processing(name));
    }
    let allowed = number(&status["disruptionsAllowed"]);
    if allowed < 0 {
        return Err(invalid_budget(name, "pdb disruptions allowed is negative", "pdb disruptions allowed is negative"));
    }
    if status["disruptedPods"].as_object().is_some_and(|pods| pods.len() > MAX_DISRUPTED_PODS) {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(invalid_budget(name, why, "too many pending evictions not confirmed by PDB controller"));
    }
    if allowed == 0 {
        return Err(budget_violation(exhausted(name, status), 0));
    }
    new["status"]["disruptionsAllowed"] = json!(allowed - 1);
    // The controller takes an entry that is older than the pod to be about its predecessor, and the server that created the pod may have a
    // clock that is ahead. These timestamps sort as text.
    let now = object_meta::now().rfc3339();
    new["status"]["disruptedPods"][pod.name()] = json!(now.as_str().max(object_meta::text(pod.value(), "creationTimestamp")));
    if allowed == 1 {
        let seen = new["status"]["observedGeneration"].clone();
        let spent = json!({"type": "DisruptionAllowed", "status": "False", "observedGeneration": seen, "reason": "InsufficientPods", "message": ""});
        object_meta::put_condition(&mut new, spent);
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::TestApi;
    use http::Request;
    use http::header::CONTENT_TYPE;
    use tricorn_meta::UserInfo;

    const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

    #[tokio::test]
    async fn an_eviction_must_name_the_pod_in_the_url() {
        let api = TestApi::start().await;
        api.create_pod("a", &json!({"phase": "Running"})).await;
        let name = "name in URL does not match name in Eviction object";
        let namespace = "the namespace of the provided object does not match the namespace sent on the request";
        for (metadata, why) in [
            (json!({}), name),
            (json!({"name": "b"}), name),
            (json!({"name": "b", "namespace": "other"}), namespace),
            (json!({"name": "a", "namespace": "other"}), namespace),
        ] {
            let (code, err) = api.post("/api/v1/namespaces/default/pods/a/eviction", &json!({"metadata": metadata})).await;
            assert_eq!((code, err["message"].as_str()), (400, Some(why)), "{metadata}");
        }
        let own = json!({"metadata": {"name": "a", "namespace": "default"}});
        api.create("/api/v1/namespaces/default/pods/a/eviction", &own).await;
        api.stop().await;
    }

    #[test]
    fn an_eviction_is_never_recorded_as_older_than_its_pod() {
        let budget = Object::unstored(json!({"metadata": {"name": "b"}, "status": {"disruptionsAllowed": 2}})).unwrap();
        let pod = Object::unstored(json!({"metadata": {"name": "a", "creationTimestamp": "2999-01-01T00:00:00Z"}})).unwrap();
        assert_eq!(disrupted(&budget, &pod).unwrap()["status"]["disruptedPods"]["a"], "2999-01-01T00:00:00Z");
    }

    /// Admission lets a kubelet evict only its own pods.
    #[tokio::test]
    async fn a_denied_eviction_charges_no_budget() {
        let api = TestApi::start().await;
        api.create(BUDGETS, &json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {}}})).await;
        let status = json!({"observedGeneration": 9, "disruptionsAllowed": 1, "currentHealthy": 2, "desiredHealthy": 1});
        assert_eq!(api.patch(&format!("{BUDGETS}/b/status"), &json!({"status": status})).await.0, 200);
        api.create_pod("a", &json!({"phase": "Running"})).await;
        let request = Request::post("/api/v1/namespaces/default/pods/a/eviction").header(CONTENT_TYPE, "application/json");
        let eviction = json!({"metadata": {"name": "a"}}).to_string();
        let response = api.request_as(UserInfo::new("system:node:n", ["system:nodes"]), request, eviction).await;
        assert!(response.status().is_client_error(), "{response:?}");
        let (_, budget) = api.get(&format!("{BUDGETS}/b"), "application/json").await;
        assert_eq!(budget["status"]["disruptionsAllowed"], 1);
        api.stop().await;
    }

    #[tokio::test]
    async fn unready_pods_follow_the_unhealthy_pod_eviction_policy() {
        let api = TestApi::start().await;
        api.create(BUDGETS, &json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {}}})).await;
        for (pod, ready, policy, healthy, expected) in [
            ("a", "True", Some("AlwaysAllow"), 1, 429),
            ("b", "False", None, 0, 429),
            ("c", "False", None, 1, 201),
            ("d", "False", Some("AlwaysAllow"), 0, 201),
        ] {
            api.create_pod(pod, &json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]})).await;
            let status = json!({"observedGeneration": 9, "disruptionsAllowed": 0, "currentHealthy": healthy, "desiredHealthy": 1});
            for (path, patch) in [("b", json!({"spec": {"unhealthyPodEvictionPolicy": policy}})), ("b/status", json!({"status": status}))] {
                assert_eq!(api.patch(&format!("{BUDGETS}/{path}"), &patch).await.0, 200);
            }
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
            let (code, response) = api.post(&format!("/api/v1/namespaces/default/pods/{pod}/eviction"), &eviction).await;
            assert_eq!(code, expected, "{pod}: {response}");
        }
        api.stop().await;
    }

    #[test]
    fn a_budget_is_charged_only_if_it_is_current_and_allows_a_disruption() {
        let budget = |status: Value| {
            let metadata = json!({"name": "b", "namespace": "n", "generation": 2});
            disrupted(
                &Object::unstored(json!({"metadata": metadata, "status": status})).unwrap(),
                &Object::unstored(json!({"metadata": {"name": "a"}})).unwrap(),
            )
        };
        let refused = |status: Value| {
            let err = budget(status).unwrap_err();
            let cause = err.to_json()["details"]["causes"][0].clone();
            (err.code(), err.retry_after(), cause["reason"].clone(), cause["message"].clone())
        };
        let reason = json!("DisruptionBudget");
        let why = json!("The disruption budget b is still being processed by the server.");
        assert_eq!(refused(json!({"observedGeneration": 1, "disruptionsAllowed": 5})), (429, Some(1), reason.clone(), why));
        let why = json!("The disruption budget b needs 3 healthy pods and has 2 currently");
        let counted = json!({"observedGeneration": 2, "disruptionsAllowed": 0, "desiredHealthy": 3, "currentHealthy": 2});
        assert_eq!(refused(counted), (429, None, reason, why));
        let failed = json!({"observedGeneration": 2, "conditions": [{"reason": "SyncFailed", "message": "no scale"}]});
        assert_eq!(refused(failed).3, "The disruption budget b does not allow evicting pods currently because it failed sync: no scale");
        assert_eq!(refused(json!({"observedGeneration": 2, "disruptionsAllowed": -1})).0, 403);
        let many: serde_json::Map<_, _> = (0..=MAX_DISRUPTED_PODS).map(|n| (n.to_string(), json!("2020-01-01T00:00:00Z"))).collect();
        assert_eq!(refused(json!({"observedGeneration": 2, "disruptionsAllowed": 1, "disruptedPods": many})).0, 403);
        let charged = budget(json!({"observedGeneration": 2, "disruptionsAllowed": 2})).unwrap();
        assert_eq!(charged["status"]["disruptionsAllowed"], 1);
        assert!(charged["status"]["disruptedPods"]["a"].is_string());
    }
}
