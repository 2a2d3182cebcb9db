//! Tests of configured authorizers, through the API.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::auth::IN_PROCESS_EXTRA;
use crate::auth::testing::{configuration, documented_example, file, json_response, kubeconfig, merged};
use crate::testing::{MockWebhook, TestApi};
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";

/// A webhook whose answer depends on the name of the object.
struct Policy {
    mock: MockWebhook,
    kubeconfig: NamedTempFile,
}

impl Policy {
    async fn start() -> Self {
        let mock = MockWebhook::start(|review| async move {
            let status = |status| json_response(&json!({"status": status}));
            match review["spec"]["resourceAttributes"]["name"].as_str().unwrap_or_default() {
                "allow" => status(json!({"allowed": true, "reason": "fine"})),
                "deny" => status(json!({"allowed": false, "denied": true, "reason": "never"})),
                "both" => status(json!({"allowed": true, "denied": true})),
                "hang" => std::future::pending().await,
                "garbage" => Response::new(Body::from("<html>")),
                "other-kind" => json_response(&json!({"kind": "TokenReview", "status": {"allowed": true}})),
                "endless" => Response::new(Body::from_stream(futures::stream::repeat(Ok::<_, String>(Bytes::from(vec![b' '; 1 << 16]))))),
                _ => status(json!({"allowed": false, "reason": "unsure"})),
            }
        })
        .await;
        Self { kubeconfig: kubeconfig(&mock), mock }
    }

    /// An entry of `authorizers`, whose `webhook` has the changes in `patch`.
    fn entry(&self, patch: &Value) -> Value {
        let webhook = json!({"timeout": "20s", "subjectAccessReviewVersion": "v1", "matchConditionSubjectAccessReviewVersion": "v1",
            "failurePolicy": "Deny", "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": self.kubeconfig.path()}});
        json!({"type": "Webhook", "name": "policy", "webhook": merged(webhook, patch)})
    }

    /// A server with this webhook before RBAC, which lets `eve` read ConfigMaps.
    async fn before_rbac(&self, patch: &Value) -> TestApi {
        let api = serve(load(&json!([self.entry(patch), rbac()])).await.unwrap()).await;
        api.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "list"]}]));
        api
    }

    fn last_spec(&self) -> Value {
        self.mock.requests().pop().unwrap()["spec"].take()
    }
}

fn rbac() -> Value {
    json!({"type": "RBAC", "name": "rbac"})
}

fn text(authorizers: &Value) -> String {
    configuration("AuthorizationConfiguration", json!({"authorizers": authorizers}))
}

async fn load(authorizers: &Value) -> Result<Authorizers, String> {
    let config = file(&text(authorizers));
    Authorizers::load(&AuthorizationOptions { config_file: Some(config.path().into()), ..AuthorizationOptions::default() }).await
}

async fn serve(authorizers: Authorizers) -> TestApi {
    TestApi::with(|config| config.authorizers = Arc::new(authorizers)).await
}

/// The status of eve's request for a ConfigMap that does not exist: 404 if it is authorized.
async fn get(api: &TestApi, name: &str) -> u16 {
    api.as_eve(Request::get(format!("{MAPS}/{name}")), "").await.status().as_u16()
}

async fn post_as_eve(api: &TestApi, path: &str, object: &Value) -> Value {
    let response = api.as_eve(Request::post(path).header(CONTENT_TYPE, "application/json"), object.to_string()).await;
    serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap()
}

async fn review(api: &TestApi, attributes: Value) -> Value {
    api.create(REVIEWS, &json!({"spec": {"user": "bob", "resourceAttributes": attributes}})).await["status"].take()
}

#[tokio::test]
async fn the_first_authorizer_with_an_opinion_decides_and_answers_are_cached() {
    let policy = Policy::start().await;
    let api = policy.before_rbac(&json!({"cacheUnauthorizedRequests": false})).await;
    assert_eq!(policy.mock.requests().len(), 0, "system:masters is not reviewed");
    assert_eq!((get(&api, "deny").await, get(&api, "deny").await, get(&api, "other").await), (403, 403, 404));
    api.allow_eve(&json!([]));
    assert_eq!((get(&api, "other").await, get(&api, "allow").await, get(&api, "allow").await), (403, 404, 404));
    assert_eq!(policy.mock.requests().len(), 5);
    let attributes = json!({"namespace": "default", "verb": "get", "version": "v1", "resource": "configmaps", "name": "allow"});
    assert_eq!(policy.last_spec(), json!({"user": "eve", "groups": ["system:authenticated"], "resourceAttributes": attributes}));
    let metrics = api.server.render_metrics().unwrap();
    for line in [
        r#"apiserver_authorization_decisions_total{type="Webhook",name="policy",decision="denied"} 2"#,
        r#"apiserver_authorization_webhook_evaluations_total{name="policy",result="success"} 5"#,
        r#"authorization_attempts_total{result="no-opinion"} 1"#,
        r#"apiserver_authorization_config_controller_last_config_info{apiserver_id_hash="sha256:"#,
    ] {
        assert!(metrics.contains(line), "{line}");
    }
    api.stop().await;
}

#[tokio::test]
async fn the_failure_policy_decides_when_the_webhook_misbehaves() {
    let policy = Policy::start().await;
    let failures = [("garbage", "not JSON"), ("other-kind", "not a SubjectAccessReview"), ("endless", "larger than 1 MiB")];
    for (failure_policy, code) in [("Deny", 500), ("NoOpinion", 404)] {
        let api = policy.before_rbac(&json!({"failurePolicy": failure_policy})).await;
        for (name, expected) in failures {
            assert_eq!(get(&api, name).await, code, "{failure_policy} {name}");
            let status = review(&api, json!({"name": name})).await;
            assert!(status["allowed"] == false && status["evaluationError"].as_str().unwrap().contains(expected), "{status}");
        }
        assert_eq!(get(&api, "both").await, 500);
        let impatient = json!([policy.entry(&json!({"failurePolicy": failure_policy, "timeout": "50ms"})), rbac()]);
        api.server.config.authorizers.reload(&text(&impatient)).await.unwrap();
        assert_eq!(get(&api, "hang").await, code);
        api.stop().await;
    }
}

#[tokio::test]
async fn match_conditions_select_what_is_sent() {
    let policy = Policy::start().await;
    let conditions = ["request.extra['team'][0] == 'a'", "has(request.resourceAttributes) && request.resourceAttributes.name != 'deny'"];
    let api = policy.before_rbac(&json!({"matchConditions": conditions.map(|source| json!({"expression": source}))})).await;
    assert_eq!(get(&api, "deny").await, 404, "a false condition outweighs an error");
    assert_eq!(get(&api, "allow").await, 500);
    assert_eq!(policy.mock.requests().len(), 0);
    let spec = json!({"user": "bob", "extra": {"team": ["a"]}, "resourceAttributes": {"name": "allow"}});
    assert_eq!(api.create(REVIEWS, &json!({"spec": spec})).await["status"], json!({"allowed": true, "reason": "fine"}));
    api.stop().await;
}

#[tokio::test]
async fn selectors_are_sent_only_where_they_narrow_the_request() {
    let policy = Policy::start().await;
    let (api, query) = (policy.before_rbac(&json!({})).await, "fieldSelector=metadata.name!%3Da&labelSelector=b%3Dc,!d");
    let fields = json!({"requirements": [{"key": "metadata.name", "operator": "NotIn", "values": ["a"]}]});
    let labels =
        json!({"requirements": [{"key": "b", "operator": "In", "values": ["c"]}, {"key": "d", "operator": "DoesNotExist", "values": []}]});
    let sent = || ["fieldSelector", "labelSelector"].map(|selector| policy.last_spec()["resourceAttributes"][selector].take());
    assert_eq!(api.as_eve(Request::get(format!("{MAPS}?{query}")), "").await.status(), 200);
    assert_eq!(sent(), [fields.clone(), labels.clone()]);
    assert_eq!(api.as_eve(Request::get(format!("{MAPS}/a?{query}")), "").await.status(), 404);
    assert_eq!(sent(), [Value::Null, Value::Null]);
    review(&api, json!({"verb": "list", "fieldSelector": fields, "labelSelector": labels})).await;
    assert_eq!(sent(), [fields, labels]);
    api.stop().await;
}

#[tokio::test]
async fn every_check_asks_the_webhook() {
    let policy = Policy::start().await;
    let api = policy.before_rbac(&json!({})).await;
    let (rbac, certificates) = ("rbac.authorization.k8s.io", "certificates.k8s.io");
    api.allow_eve(&json!([{"apiGroups": [rbac, "authorization.k8s.io"], "resources": ["*"], "verbs": ["create"]},
        {"apiGroups": ["*"], "resources": ["*"], "verbs": ["impersonate", "escalate"], "resourceNames": ["deny"]}]));
    for (name, impersonated, escalated) in [("allow", 404, "ClusterRole"), ("deny", 403, "Status")] {
        assert_eq!(api.as_eve(Request::get(format!("{MAPS}/allow")).header("impersonate-user", name), "").await.status(), impersonated);
        let role = json!({"metadata": {"name": name}, "rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]});
        assert_eq!(post_as_eve(&api, &format!("/apis/{rbac}/v1/clusterroles"), &role).await["kind"], escalated);
    }
    assert_eq!(review(&api, json!({"name": "deny"})).await, json!({"allowed": false, "denied": true, "reason": "never"}));
    let rules = post_as_eve(&api, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &json!({"spec": {"namespace": "a"}})).await;
    assert_eq!(rules["status"]["evaluationError"], "webhook authorizer does not support user rule resolution");
    assert!(rules["status"]["incomplete"] == true && rules["status"]["resourceRules"][1].is_object(), "{rules}");

    // Admission's two entry points.
    let (bob, authorization) = (UserInfo::new("bob", ["a"]), &api.server.authorization);
    let sign = Attributes { name: "allow", ..Attributes::resource(&bob, "sign", certificates, "signers") };
    assert_eq!(authorization.try_decide(&sign), None);
    assert!(authorization.decide(&sign).await.allowed());
    assert!(authorization.try_decide(&sign).unwrap().allowed());
    api.stop().await;
}

#[tokio::test]
async fn in_process_clients_skip_webhooks_and_cannot_be_imitated() {
    let policy = Policy::start().await;
    let (api, request) = (policy.before_rbac(&json!({})).await, || Request::get(format!("{MAPS}/deny")));
    let controller = api.server.config.authorizers.in_process(UserInfo::new("eve", ["system:authenticated"]));
    assert_eq!(api.request_as(controller, request(), "").await.status(), 404);
    assert_eq!(policy.mock.requests().len(), 0);
    let header = format!("impersonate-extra-{}", IN_PROCESS_EXTRA.replace('/', "%2f"));
    assert_eq!(api.request(request().header("impersonate-user", "eve").header(header, "true"), "").await.status(), 400);
    api.stop().await;
}

#[tokio::test]
async fn flags_describe_a_v1beta1_webhook_whose_failures_are_no_opinion() {
    let policy = Policy::start().await;
    let modes = ["Node", "Webhook", "RBAC", "AlwaysDeny"].map(str::to_owned).into();
    let options =
        AuthorizationOptions { modes, webhook_config_file: Some(policy.kubeconfig.path().into()), ..AuthorizationOptions::default() };
    let api = serve(Authorizers::load(&options).await.unwrap()).await;
    assert_eq!(review(&api, json!({"name": "other"})).await["reason"], "unsure\nEverything is forbidden.");
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}]));
    assert_eq!(get(&api, "garbage").await, 404);
    let sent = policy.mock.requests().pop().unwrap();
    assert_eq!((&sent["apiVersion"], &sent["spec"]["group"]), (&json!("authorization.k8s.io/v1beta1"), &json!(["system:authenticated"])));
    assert_eq!(sent["spec"].get("groups"), None);
    api.stop().await;
}

#[tokio::test]
async fn a_reload_changes_only_webhooks_and_the_order() {
    let policy = Policy::start().await;
    let (api, webhook) = (policy.before_rbac(&json!({})).await, policy.entry(&json!({})));
    for (authorizers, is_applied, code) in [
        (json!([{"type": "AlwaysAllow", "name": "alwaysallow"}, rbac()]), false, 403),
        (json!([rbac(), policy.entry(&json!({"timeout": null}))]), false, 403),
        (json!([rbac(), webhook]), true, 404),
        (json!([webhook, rbac()]), true, 403),
        (json!([rbac()]), true, 404),
    ] {
        assert_eq!(api.server.config.authorizers.reload(&text(&authorizers)).await.is_ok(), is_applied, "{authorizers}");
        assert_eq!(get(&api, "deny").await, code, "{authorizers}");
    }
    api.stop().await;
}

#[tokio::test]
async fn invalid_configurations_are_refused() {
    let policy = Policy::start().await;
    let (webhook, condition) =
        (|patch| json!([rbac(), policy.entry(&patch)]), |source| json!({"matchConditions": [{"expression": source}]}));
    for (authorizers, expected) in [
        (json!([policy.entry(&json!({}))]), "RBAC must be among the authorizers"),
        (json!([rbac(), {"type": "ABAC", "name": "abac"}]), r#"authorizers[1].type: Unsupported value: "ABAC""#),
        (json!([rbac(), rbac()]), "authorizers[1].type: Duplicate value"),
        (json!([{"type": "RBAC", "name": "roles"}]), "expected name rbac"),
        (json!([rbac(), {"type": "Webhook", "name": "a"}]), "required when type=Webhook"),
        (webhook(json!({"timeout": "31s"})), "must be > 0s and <= 30s"),
        (webhook(json!({"timeout": 3})), "authorizers[1].webhook.timeout: invalid type"),
        (webhook(json!({"authorizedTTL": "-1s"})), "must be > 0s"),
        (webhook(json!({"failurePolicy": "Ignore"})), r#"failurePolicy: Unsupported value: "Ignore""#),
        (webhook(json!({"matchCondition": []})), "unknown field `matchCondition`"),
        (webhook(json!({"connectionInfo": {"type": "InClusterConfig"}})), r#"Unsupported value: "InClusterConfig""#),
        (webhook(json!({"connectionInfo": {"kubeConfigFile": "a"}})), "must be an absolute path"),
        (
            webhook(json!({"connectionInfo": {"kubeConfigFile": policy.kubeconfig.path().join("a")}})),
            "failed to load the webhook's kubeconfig",
        ),
        (webhook(condition("request.user")), "must evaluate to bool but got string"),
        (webhook(condition("request.username == ''")), "undefined field 'username'"),
    ] {
        let error = load(&authorizers).await.err().unwrap_or_default();
        assert!(error.contains(expected), "{authorizers}: {error}");
    }
    let (none, path) = (AuthorizationOptions::default, || Some(policy.kubeconfig.path().into()));
    let modes = |modes: &str| AuthorizationOptions { modes: modes.split(',').map(str::to_owned).collect(), ..none() };
    for (options, expected) in [
        (modes("Node"), "RBAC must be among the authorizers"),
        (modes("RBAC,Webhook"), "needs --authorization-webhook-config-file"),
        (AuthorizationOptions { webhook_config_file: path(), ..none() }, "without mode Webhook"),
        (AuthorizationOptions { webhook_authorized_ttl: Some(Duration::ZERO), ..none() }, "need --authorization-webhook-config-file"),
        (AuthorizationOptions { config_file: path(), ..modes("RBAC") }, "can not be specified when"),
    ] {
        let error = Authorizers::load(&options).await.err().unwrap_or_default();
        assert!(error.contains(expected), "{options:?}: {error}");
    }
}

#[tokio::test]
async fn the_documented_example_works() {
    let policy = Policy::start().await;
    let example = documented_example(include_str!("../../../../../docs/authorization.md"));
    let api = serve(Authorizers::default()).await;
    let example = example.replace("/etc/tricorn/policy.kubeconfig", policy.kubeconfig.path().to_str().unwrap());
    api.server.config.authorizers.reload(&example).await.unwrap();
    for (resource, is_allowed) in [("secrets", true), ("pods", false)] {
        assert_eq!(review(&api, json!({"resource": resource, "name": "allow"})).await["allowed"], is_allowed);
    }
    api.stop().await;
}
