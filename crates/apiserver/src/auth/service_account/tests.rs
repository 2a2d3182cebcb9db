//! Tokens from their issue to their invalidation.

use super::*;
use crate::server::chain::{self, Caller};
use crate::testing::TestApi;
use axum::body::Body;
use serde_json::{Value, json};
use std::time::Duration;
use tricorn_pki::{Claims, LegacyClaims, Reference};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The audit annotations of an accepted token, or the reason for refusing it.
async fn check(api: &TestApi, token: &str) -> Result<Vec<String>, String> {
    // Consistent reads bring the caches up to date.
    for path in [ACCOUNTS, SECRETS, "/api/v1/nodes"] {
        api.get(path, "").await;
    }
    let (tokens, mut remarks) = (&api.server.authenticator.service_accounts, Remarks::default());
    let found = tokens.authenticate(token, std::slice::from_ref(&tokens.audience), &mut remarks).await;
    assert_eq!(found.map_err(|err| err.message().to_owned())?.unwrap().0.name, "system:serviceaccount:default:robot");
    Ok(remarks.audit_annotations.iter().map(|(key, value)| format!("{key}={value}")).collect())
}

fn metric(api: &TestApi, name: &str) -> String {
    let all = api.server.render_metrics().unwrap();
    all.lines().find_map(|line| line.strip_prefix(&format!("serviceaccount_{name}_total "))).unwrap().to_owned()
}

/// Creates a Secret with a token of `account`, as the token controller fills it in.
async fn legacy_token(api: &TestApi, account: &Value, secret: &str) -> String {
    let account = Reference { name: "robot".to_owned(), uid: object_meta::text(account, "uid").to_owned() };
    let token = api.server.config.service_account_key.sign(&LegacyClaims::new("default", account, secret)).unwrap();
    let metadata = json!({"name": secret, "annotations": {"kubernetes.io/service-account.name": "robot"}});
    api.create(SECRETS, &json!({"metadata": metadata, "type": LegacyClaims::SECRET_TYPE, "stringData": {"token": token}})).await;
    token
}

/// Requests a token for the account `robot`, and returns the lifetime in the response and the claims.
async fn request_token(api: &TestApi, spec: &Value) -> (i64, Claims) {
    let response = api.create(&format!("{ACCOUNTS}/robot/token"), &json!({"spec": spec})).await;
    let audiences = ["shop".to_owned(), api.server.config.issuer.clone()];
    let token = response["status"]["token"].as_str().unwrap();
    let claims = api.server.config.service_account_verifier.verify(token, object_meta::now().seconds(), &audiences).unwrap();
    let expiry = tricorn_meta::Timestamp::parse(response["status"]["expirationTimestamp"].as_str().unwrap()).unwrap();
    assert_eq!(response["spec"]["expirationSeconds"], expiry.seconds() - claims.iat);
    (expiry.seconds() - claims.iat, claims)
}

async fn create_robot_and_pod(api: &TestApi) -> Value {
    api.create(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await;
    let spec = json!({"serviceAccountName": "robot", "containers": [{"name": "a", "image": "a"}]});
    api.create("/api/v1/namespaces/default/pods", &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    json!({"kind": "Pod", "apiVersion": "v1", "name": "p"})
}

#[tokio::test]
async fn a_token_is_invalidated_when_its_node_is_deleted_or_replaced() {
    let (api, node) = (TestApi::start().await, json!({"metadata": {"name": "n"}}));
    api.create("/api/v1/nodes", &node).await;
    api.create(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await;
    let (_, claims) = request_token(&api, &json!({"boundObjectRef": {"kind": "Node", "apiVersion": "v1", "name": "n"}})).await;
    let token = api.server.config.service_account_key.sign(&claims).unwrap();
    assert_eq!(check(&api, &token).await, Ok(Vec::new()));
    api.delete("/api/v1/nodes/n").await;
    assert_eq!(check(&api, &token).await.unwrap_err(), "service account token has been invalidated");
    api.create("/api/v1/nodes", &node).await;
    assert!(check(&api, &token).await.unwrap_err().contains("does not match service account node ref claim"));
    api.stop().await;
}

#[tokio::test]
async fn only_a_pods_default_token_is_extended_and_its_late_use_is_reported() {
    let api = TestApi::start().await;
    let pod = create_robot_and_pod(&api).await;
    for spec in [
        json!({"expirationSeconds": 3607}),
        json!({"expirationSeconds": 3600, "boundObjectRef": pod}),
        json!({"expirationSeconds": 3607, "boundObjectRef": pod, "audiences": ["shop", api.server.config.issuer]}),
    ] {
        let (seconds, claims) = request_token(&api, &spec).await;
        assert_eq!((claims.exp - claims.iat, claims.kubernetes.warnafter), (seconds, None), "{spec}");
    }
    let (seconds, mut claims) = request_token(&api, &json!({"expirationSeconds": 3607, "boundObjectRef": pod})).await;
    assert_eq!((seconds, claims.exp - claims.iat, claims.kubernetes.warnafter), (3607, 365 * 24 * 3600, Some(claims.iat + 3607)));

    let key = &api.server.config.service_account_key;
    assert_eq!(check(&api, &key.sign(&claims).unwrap()).await, Ok(Vec::new()));
    claims.kubernetes.warnafter = Some(claims.iat - 1000);
    let annotation = check(&api, &key.sign(&claims).unwrap()).await.unwrap().concat();
    let expected = "authentication.k8s.io/stale-token=subject: system:serviceaccount:default:robot, seconds after warning threshold: 10";
    assert!(annotation.starts_with(expected), "{annotation}");
    assert_eq!([metric(&api, "valid_tokens"), metric(&api, "stale_tokens")], ["1", "1"]);
    api.stop().await;
}

#[tokio::test]
async fn tokens_can_be_capped_and_their_extension_switched_off() {
    let api = TestApi::with(|config| {
        (config.tokens.max_expiration, config.tokens.extend_expiration) = (Some(Duration::from_hours(2)), false);
    })
    .await;
    let pod = create_robot_and_pod(&api).await;
    for (requested, granted) in [(3607, 3607), (100_000, 7200)] {
        let (seconds, claims) = request_token(&api, &json!({"expirationSeconds": requested, "boundObjectRef": pod})).await;
        assert_eq!((seconds, claims.exp - claims.iat, claims.kubernetes.warnafter), (granted, granted, None));
    }
    api.stop().await;
}

#[tokio::test]
async fn a_legacy_token_is_valid_while_its_secret_holds_it_and_its_account_exists() {
    let (api, robot) = (TestApi::start().await, json!({"metadata": {"name": "robot"}}));
    let account = api.create(ACCOUNTS, &robot).await;
    let (token, other, secret) = (legacy_token(&api, &account, "a").await, legacy_token(&api, &account, "b").await, format!("{SECRETS}/a"));
    let annotations =
        ["authentication.k8s.io/legacy-token=system:serviceaccount:default:robot", "authentication.k8s.io/legacy-token-manual-secret=a"];
    let yesterday = object_meta::date(object_meta::now().plus_seconds(-24 * 3600));
    assert_eq!(check(&api, &token).await.unwrap(), annotations);
    let labelled = api.get(&secret, "").await.1;
    assert!(labelled["metadata"]["labels"][LegacyClaims::LAST_USED_LABEL].as_str().unwrap() > yesterday.as_str());
    check(&api, &token).await.unwrap();
    assert_eq!(api.get(&secret, "").await.1, labelled, "one write a day");
    assert!(api.server.authenticator.authenticate_token(&token, &["shop".to_owned()]).await.is_err());

    api.patch(&secret, &json!({"metadata": {"labels": {LegacyClaims::INVALID_SINCE_LABEL: yesterday}}})).await;
    assert!(check(&api, &token).await.unwrap_err().contains("has been marked invalid"));
    api.patch(&secret, &json!({"stringData": {"token": other}})).await;
    assert_eq!(check(&api, &token).await.unwrap_err(), "Token does not match server's copy");
    api.delete(&secret).await;
    assert_eq!(check(&api, &token).await.unwrap_err(), "Token has been invalidated");
    api.delete(&format!("{ACCOUNTS}/robot")).await;
    assert_eq!(check(&api, &other).await.unwrap_err(), "serviceaccounts \"robot\" not found");
    api.create(ACCOUNTS, &robot).await;
    assert!(check(&api, &other).await.unwrap_err().starts_with("ServiceAccount UID ("));
    assert_eq!(
        ["legacy_tokens", "legacy_manual_token_uses", "invalid_legacy_auto_token_uses"].map(|name| metric(&api, name)),
        ["7", "2", "1"]
    );
    api.stop().await;
}

#[tokio::test]
async fn the_use_of_a_generated_legacy_token_gets_a_warning() {
    let api = TestApi::start().await;
    let account = api.create(ACCOUNTS, &json!({"metadata": {"name": "robot"}, "secrets": [{"name": "generated"}]})).await;
    for (secret, warnings) in [("generated", 1), ("manual", 0)] {
        let token = legacy_token(&api, &account, secret).await;
        let request = http::Request::get(SECRETS).header("authorization", format!("Bearer {token}")).body(Body::empty()).unwrap();
        let response = chain::handle(api.server.clone(), request, Caller::Remote { peer: [127, 0, 0, 1].into(), certificate: None }).await;
        assert_eq!((response.status().as_u16(), response.headers().get_all("warning").iter().count()), (403, warnings), "{secret}");
    }
    api.stop().await;
}
