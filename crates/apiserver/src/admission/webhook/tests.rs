#![allow(clippy::unwrap_used)]

mod failures;
mod operations;

use crate::testing::{MockWebhook, TestApi};
use crate::{Audit, AuditLog, AuditMode, PluginSelection, Rotation};
use axum::body::Body;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::{CONTENT_TYPE, WARNING};
use http::{Request, Response};
use serde_json::{Value, json};
use std::future::ready;
use std::sync::Arc;
use tokio::sync::Barrier;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
const VALIDATING: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn merged(mut base: Value, more: &Value) -> Value {
    tricorn_patch::merge_patch(&mut base, more).unwrap();
    base
}

/// Answers `review` with a response that allows it, changed by `fields`.
fn answer(review: &Value, fields: &Value) -> Response<Body> {
    let response = merged(json!({"uid": review["request"]["uid"], "allowed": true}), fields);
    Response::new(json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response}).to_string().into())
}

/// The fields of a response with this patch.
fn patch(operations: &Value) -> Value {
    json!({"patchType": "JSONPatch", "patch": BASE64_STANDARD.encode(operations.to_string())})
}

fn add(path: &str, value: impl Into<Value>) -> Value {
    json!({"op": "add", "path": path, "value": value.into()})
}

/// A webhook whose response has the fields that `decide` returns for the AdmissionRequest.
async fn mock(decide: impl Fn(&Value) -> Value + Send + Sync + 'static) -> MockWebhook {
    MockWebhook::start(move |review| ready(answer(&review, &decide(&review["request"])))).await
}

async fn allowing() -> MockWebhook {
    mock(|_| json!({})).await
}

async fn denying() -> MockWebhook {
    mock(|_| json!({"allowed": false, "status": {"code": 403, "message": "no"}})).await
}

async fn patching(operations: Value) -> MockWebhook {
    mock(move |_| patch(&operations)).await
}

/// The AdmissionRequests that a webhook has received.
fn seen(webhook: &MockWebhook) -> Vec<Value> {
    webhook.requests().into_iter().map(|mut review| review["request"].take()).collect()
}

fn last_seen(webhook: &MockWebhook) -> Value {
    seen(webhook).pop().unwrap()
}

fn rule(resource: &str) -> Value {
    json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]})
}

/// Creates the configuration `name` in `collection`, with one webhook `name.example.org` for `resource`, changed by `fields`.
async fn configure(api: &TestApi, collection: &str, name: &str, webhook: &MockWebhook, resource: &str, fields: Value) {
    let webhook = json!({
        "name": format!("{name}.example.org"), "clientConfig": webhook.client_config(), "rules": [rule(resource)],
        "admissionReviewVersions": ["v1"], "sideEffects": "None",
    });
    api.create(collection, &json!({"metadata": {"name": name}, "webhooks": [merged(webhook, &fields)]})).await;
}

fn error((code, status): &(u16, Value)) -> (u16, &str) {
    (*code, status["message"].as_str().unwrap_or_default())
}

#[tokio::test]
async fn a_configuration_applies_to_the_next_request_and_never_to_configurations() {
    let (api, webhook) = (TestApi::start().await, denying().await);
    for round in 0..5 {
        configure(&api, VALIDATING, "a", &webhook, "*/*", json!({})).await;
        assert_eq!(error(&api.post(MAPS, &named("a")).await), (403, "admission webhook \"a.example.org\" denied the request: no"));
        api.create(MUTATING, &named(&format!("empty-{round}"))).await;
        assert_eq!(api.delete(&format!("{VALIDATING}/a")).await.0, 200);
        api.create(MAPS, &named(&format!("after-{round}"))).await;
    }
    assert_eq!(webhook.requests().len(), 5);
    api.stop().await;
}

#[tokio::test]
async fn a_server_that_starts_later_loads_the_configurations_before_its_first_write() {
    let (api, webhook) = (TestApi::start().await, denying().await);
    configure(&api, VALIDATING, "a", &webhook, "configmaps", json!({})).await;
    let other = api.another_server();
    assert_eq!(other.post(MAPS, &named("a")).await.0, 403);
    other.server.storage.registry.shutdown().await;
    api.stop().await;
}

#[tokio::test]
async fn a_webhook_keeps_its_connection_while_other_configurations_change() {
    let (api, webhook) = (TestApi::start().await, allowing().await);
    configure(&api, VALIDATING, "a", &webhook, "configmaps", json!({})).await;
    api.create(MAPS, &named("a")).await;
    api.create(VALIDATING, &named("other")).await;
    assert_eq!(api.patch(&format!("{VALIDATING}/a"), &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);
    api.create(MAPS, &named("b")).await;
    assert_eq!((webhook.requests().len(), webhook.connections()), (2, 1));
    api.stop().await;
}

#[tokio::test]
async fn selectors_scope_and_match_conditions_decide_who_is_called() {
    let (api, webhook) = (TestApi::start().await, allowing().await);
    let selected = json!({"matchLabels": {"selected": "yes"}});
    let labelled = |name: &str| json!({"metadata": {"name": name, "labels": {"selected": "yes"}}});
    api.create("/api/v1/namespaces", &labelled("chosen")).await;
    let scoped = |scope: &str| json!({"rules": [merged(rule("*"), &json!({"scope": scope}))]});
    let cases = [
        (json!({"namespaceSelector": selected}), vec!["in-chosen", "labelled-namespace", "node"]),
        (json!({"objectSelector": selected}), vec!["labelled", "labelled-namespace"]),
        (scoped("Cluster"), vec!["labelled-namespace", "namespace", "node"]),
        (scoped("Namespaced"), vec!["plain", "labelled", "in-chosen"]),
        (json!({"rules": [merged(rule("*"), &json!({"operations": ["DELETE"]}))]}), vec![]),
        (json!({"matchConditions": [{"name": "a", "expression": "object.metadata.name.startsWith('n')"}]}), vec!["namespace", "node"]),
    ];
    for (fields, expected) in cases {
        configure(&api, VALIDATING, "a", &webhook, "*", fields.clone()).await;
        let before = webhook.requests().len();
        for (path, object) in [
            (MAPS, named("plain")),
            (MAPS, labelled("labelled")),
            ("/api/v1/namespaces/chosen/configmaps", named("in-chosen")),
            ("/api/v1/namespaces", labelled("labelled-namespace")),
            ("/api/v1/namespaces", named("namespace")),
            ("/api/v1/nodes", named("node")),
        ] {
            api.create(&format!("{path}?dryRun=All"), &object).await;
        }
        let names: Vec<Value> = seen(&webhook)[before..].iter().map(|request| request["name"].clone()).collect();
        assert_eq!(names, expected, "{fields}");
        api.delete(&format!("{VALIDATING}/a")).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn a_failed_match_condition_follows_the_failure_policy() {
    let (api, webhook) = (TestApi::start().await, denying().await);
    let conditions = json!([{"name": "a", "expression": "object.data.missing == 'x'"}]);
    configure(&api, MUTATING, "open", &webhook, "configmaps", json!({"matchConditions": conditions, "failurePolicy": "Ignore"})).await;
    api.create(MAPS, &named("a")).await;
    configure(&api, MUTATING, "closed", &webhook, "configmaps", json!({"matchConditions": conditions})).await;
    let why = "configmaps \"b\" is forbidden: expression 'object.data.missing == 'x'' resulted in error: no such key: data";
    assert_eq!(error(&api.post(MAPS, &named("b")).await), (403, why));
    assert_eq!(webhook.requests().len(), 0);
    api.stop().await;
}

#[tokio::test]
async fn an_injected_container_gets_defaults_and_a_token() {
    let api = TestApi::start().await;
    api.create("/api/v1/namespaces/default/serviceaccounts", &named("default")).await;
    let sidecar = json!({"name": "sidecar", "image": "i", "unknown": 1});
    let limits = add("/spec/containers/0/resources/limits", json!({"cpu": "1000m"}));
    let webhook = patching(json!([add("/spec/containers/-", sidecar), limits])).await;
    configure(&api, MUTATING, "a", &webhook, "pods", json!({})).await;
    let pod = api.create(PODS, &json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})).await;
    let (own, sidecar) = (&pod["spec"]["containers"][0], &pod["spec"]["containers"][1]);
    assert_eq!((&own["resources"]["requests"]["cpu"], &pod["status"]["qosClass"]), (&json!("1"), &json!("Burstable")));
    assert_eq!((&sidecar["imagePullPolicy"], sidecar.get("unknown")), (&json!("Always"), None));
    assert_eq!(sidecar["volumeMounts"][0]["name"], pod["spec"]["volumes"][0]["name"]);
    assert!(!pod["metadata"]["managedFields"].to_string().contains("sidecar"));
    api.stop().await;
}

#[tokio::test]
async fn a_webhook_is_reinvoked_once_if_it_asks_and_the_object_changed_after_it() {
    let api = TestApi::start().await;
    let appending = |letter: &'static str| {
        mock(move |request| {
            patch(&json!([add("/data/calls", format!("{}{letter}", request["object"]["data"]["calls"].as_str().unwrap()))]))
        })
    };
    let webhooks = [appending("a").await, appending("b").await, appending("c").await, allowing().await];
    for (webhook, (name, policy)) in webhooks.iter().zip([("a", "IfNeeded"), ("b", "Never"), ("c", "IfNeeded"), ("d", "IfNeeded")]) {
        configure(&api, MUTATING, name, webhook, "configmaps", json!({"reinvocationPolicy": policy})).await;
    }
    let map = |name: &str| json!({"metadata": {"name": name}, "data": {"calls": ""}});
    assert_eq!(api.create(MAPS, &map("a")).await["data"]["calls"], "abcac");
    assert_eq!(webhooks[3].requests().len(), 2);
    api.delete(&format!("{MUTATING}/a")).await;
    assert_eq!(api.create(MAPS, &map("b")).await["data"]["calls"], "bc");
    assert_eq!(webhooks[3].requests().len(), 3);
    api.stop().await;
}

#[tokio::test]
async fn a_mutating_webhook_cannot_forge_what_the_server_sets() {
    let api = TestApi::start().await;
    let webhook = patching(json!([
        add("/metadata/uid", "forged"),
        add("/metadata/generation", 7),
        add("/metadata/creationTimestamp", "2020-01-01T00:00:00Z"),
        add("/metadata/deletionTimestamp", "2020-01-01T00:00:00Z"),
        add("/metadata/managedFields/0/operation", "Forge"),
        add("/status/disruptionsAllowed", 7),
    ]))
    .await;
    configure(&api, MUTATING, "a", &webhook, "poddisruptionbudgets", json!({})).await;
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = api.create(budgets, &json!({"metadata": {"name": "a"}, "spec": {"minAvailable": 1}})).await;
    let metadata = &budget["metadata"];
    assert!(metadata["uid"] != "forged" && metadata["creationTimestamp"] != "2020-01-01T00:00:00Z", "{budget}");
    assert_eq!((&metadata["generation"], metadata.get("deletionTimestamp")), (&json!(1), None));
    assert_eq!((&metadata["managedFields"][0]["operation"], &budget["status"]["disruptionsAllowed"]), (&json!("Update"), &json!(0)));
    let why = "PodDisruptionBudget.policy \"a\" is invalid: metadata.uid: Invalid value: \"forged\": field is immutable";
    assert_eq!(error(&api.put(&format!("{budgets}/a"), &budget).await), (422, why));
    api.stop().await;
}

#[tokio::test]
async fn a_mutating_webhook_may_name_a_new_object_but_not_move_one() {
    let api = TestApi::start().await;
    let webhook = mock(|request| {
        let field = request["object"]["data"]["set"].as_str().unwrap();
        if field.is_empty() { json!({}) } else { patch(&json!([add(&format!("/metadata/{field}"), "other")])) }
    })
    .await;
    let validating = allowing().await;
    configure(&api, MUTATING, "a", &webhook, "configmaps", json!({})).await;
    configure(&api, VALIDATING, "a", &validating, "configmaps", json!({})).await;
    let generated = |field: &str| json!({"metadata": {"generateName": "a-", "uid": "sent"}, "data": {"set": field}});

    let map = api.create(MAPS, &generated("")).await;
    let (early, late) = (last_seen(&webhook), last_seen(&validating));
    assert_eq!((early.get("name"), early["object"]["metadata"].get("name"), early["object"]["metadata"].get("uid")), (None, None, None));
    assert_eq!((&late["name"], &late["object"]["metadata"]["uid"]), (&map["metadata"]["name"], &map["metadata"]["uid"]));

    assert_eq!(api.create(MAPS, &generated("name")).await["metadata"]["name"], "other");
    assert_eq!(api.post(MAPS, &generated("namespace")).await.0, 400);
    let path = format!("{MAPS}/{}", map["metadata"]["name"].as_str().unwrap());
    assert_eq!(api.patch(&path, &json!({"data": {"set": "name"}})).await.0, 422);
    assert_eq!(api.patch(&path, &json!({"data": {"set": "namespace"}})).await.0, 400);
    api.stop().await;
}

#[tokio::test]
async fn validating_webhooks_are_called_together_and_all_their_warnings_arrive() {
    let (api, barrier) = (TestApi::start().await, Arc::new(Barrier::new(2)));
    let mut webhooks = Vec::new();
    for (name, allowed) in [("a", false), ("b", true)] {
        let barrier = barrier.clone();
        let webhook = MockWebhook::start(move |review| {
            let barrier = barrier.clone();
            async move {
                barrier.wait().await;
                answer(&review, &json!({"allowed": allowed, "warnings": [name]}))
            }
        })
        .await;
        configure(&api, VALIDATING, name, &webhook, "configmaps", json!({})).await;
        webhooks.push(webhook);
    }
    let response = api.request(Request::post(MAPS).header(CONTENT_TYPE, "application/json"), named("a").to_string()).await;
    let mut warnings: Vec<_> = response.headers().get_all(WARNING).iter().collect();
    warnings.sort();
    assert_eq!(warnings, ["299 - \"a\"", "299 - \"b\""]);
    assert_eq!(response.status(), 400);
    api.stop().await;
}

#[tokio::test]
async fn calls_are_audited_and_counted() {
    for (level, shows_patch) in [("Metadata", false), ("Request", true)] {
        let directory = tempfile::tempdir().unwrap();
        let (policy, path) = (directory.path().join("policy"), directory.path().join("log"));
        let rules = format!("[{{level: {level}, resources: [{{resources: [configmaps]}}], omitStages: [RequestReceived]}}]");
        std::fs::write(&policy, format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: {rules}}}")).unwrap();
        let log = AuditLog { path: path.clone(), mode: AuditMode::Blocking, rotation: Rotation::new(1, 1, 1) };
        let audit = Audit::start(&policy, Some(log), None).await.unwrap();
        let api = TestApi::with(|config| config.audit = Some(audit.clone())).await;
        let annotations = json!({"auditAnnotations": {"key": "value", "not/valid": "x"}});
        let mutating = mock(move |_| merged(patch(&json!([add("/data", json!({"a": "b"}))])), &annotations)).await;
        let broken = mock(|_| json!({"uid": "other"})).await;
        configure(&api, MUTATING, "a", &mutating, "configmaps", json!({})).await;
        configure(&api, VALIDATING, "b", &broken, "configmaps", json!({"failurePolicy": "Ignore"})).await;
        api.create(MAPS, &named("a")).await;
        audit.flush().await;

        let event: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let annotations = &event["annotations"];
        assert_eq!((&annotations["a.example.org/key"], annotations.get("a.example.org/not/valid")), (&json!("value"), None));
        let mutation = r#"{"configuration":"a","webhook":"a.example.org","mutated":true}"#;
        assert_eq!(annotations["mutation.webhook.admission.k8s.io/round_0_index_0"], mutation);
        assert_eq!(annotations["failed-open.validating.webhook.admission.k8s.io/round_0_index_0"], "b.example.org");
        assert_eq!(annotations.get("patch.webhook.admission.k8s.io/round_0_index_0").is_some(), shows_patch);
        let metrics = api.server.render_metrics().unwrap();
        for series in [
            r#"webhook_request_total{code="200",name="a.example.org",operation="CREATE",rejected="false",type="admit"} 1"#,
            r#"webhook_fail_open_count{name="b.example.org",type="validating"} 1"#,
            r#"controller_admission_duration_seconds_count{name="NamespaceLifecycle",operation="CREATE",rejected="false",type="admit"} 2"#,
        ] {
            assert!(metrics.contains(&format!("apiserver_admission_{series}")), "{series} in {metrics}");
        }
        api.stop().await;
    }
}

#[tokio::test]
async fn a_disabled_plugin_calls_no_webhook() {
    let selection = PluginSelection::new(Vec::new(), vec!["MutatingAdmissionWebhook".to_owned()]).unwrap();
    let (api, webhook) = (TestApi::with(|config| config.admission_plugins = selection).await, allowing().await);
    configure(&api, MUTATING, "a", &webhook, "configmaps", json!({})).await;
    configure(&api, VALIDATING, "a", &webhook, "configmaps", json!({})).await;
    api.create(MAPS, &named("a")).await;
    assert_eq!(webhook.requests().len(), 1);
    api.stop().await;
}
