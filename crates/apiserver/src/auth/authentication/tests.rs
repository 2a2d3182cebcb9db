#![allow(clippy::unwrap_used)]

use super::*;
use crate::auth::testing::{MockProvider, configuration, documented_example, file, json_response, kubeconfig};
use crate::auth::{AuthorizationOptions, Authorizers};
use crate::server::ApiServerConfig;
use crate::testing::{MockWebhook, TestApi};
use axum::body::Body;
use http::Response;
use serde_json::{Value, json};
use std::time::Duration;

const KIND: &str = "AuthenticationConfiguration";
const API: &str = ApiServerConfig::ISSUER;

struct JoinTokens;

#[async_trait::async_trait]
impl TokenAuthenticator for JoinTokens {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status> {
        Ok((token == join_token("valid")).then(|| UserInfo::new("joiner", ["joiners"])))
    }
}

fn join_token(secret: &str) -> String {
    format!("TC1{}::agent:{secret}", "a".repeat(64))
}

async fn start(options: &AuthenticationOptions) -> TestApi {
    let authentication = Arc::new(Authentication::load(options, API).await.unwrap());
    let join_tokens: Arc<dyn TokenAuthenticator> = Arc::new(JoinTokens);
    TestApi::with(|config| (config.authentication, config.token_authenticator) = (authentication, Some(join_tokens))).await
}

async fn review(api: &TestApi, token: &str, audiences: &[&str]) -> Value {
    api.create("/apis/authentication.k8s.io/v1/tokenreviews", &json!({"spec": {"token": token, "audiences": audiences}})).await["status"]
        .take()
}

/// A webhook that takes each token for the status that it should answer with.
async fn token_webhook() -> MockWebhook {
    MockWebhook::start(|review| async move {
        match review["spec"]["token"].as_str().unwrap() {
            "forbidden" => Response::builder().status(403).body(Body::empty()).unwrap(),
            token => json_response(&json!({"status": serde_json::from_str::<Value>(token).unwrap_or_default()})),
        }
    })
    .await
}

#[tokio::test]
async fn join_tokens_are_valid_only_for_this_api_and_never_reach_the_webhook() {
    let mock = token_webhook().await;
    let config = kubeconfig(&mock);
    let api = start(&AuthenticationOptions { webhook_config_file: Some(config.path().into()), ..AuthenticationOptions::default() }).await;
    for (secret, requested, valid) in [
        ("valid", vec![API], json!([API])),
        ("valid", vec!["shop", API], json!([API])),
        ("valid", vec!["shop"], Value::Null),
        ("expired", vec![API], Value::Null),
    ] {
        assert_eq!(review(&api, &join_token(secret), &requested).await["audiences"], valid, "{secret} {requested:?}");
    }
    assert_eq!(mock.requests(), [Value::Null; 0]);
    api.stop().await;
}

#[tokio::test]
async fn the_webhook_authenticates_other_tokens_and_its_answers_are_cached() {
    let mock = token_webhook().await;
    let config = kubeconfig(&mock);
    let options = AuthenticationOptions { webhook_config_file: Some(config.path().into()), ..AuthenticationOptions::default() };
    let api = start(&options).await;
    let user = |user: Value| json!({"authenticated": true, "user": user}).to_string();
    let bob = user(json!({"username": "bob", "groups": null, "extra": {"a": ["b"]}}));
    let expected = json!({"username": "bob", "groups": [AUTHENTICATED], "extra": {"a": ["b"]}});
    for _ in 0..2 {
        assert_eq!(review(&api, &bob, &[]).await, json!({"authenticated": true, "user": expected, "audiences": [API]}));
    }
    let spec = json!({"token": bob, "audiences": [API]});
    assert_eq!(
        mock.requests(),
        [json!({"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1beta1", "metadata": {}, "spec": spec})]
    );

    let for_shop = json!({"authenticated": true, "user": {"username": "bob"}, "audiences": ["shop"]}).to_string();
    assert_eq!(review(&api, &for_shop, &["shop", "bank"]).await["audiences"], json!(["shop"]));
    assert_eq!(review(&api, &bob, &["shop"]).await["error"], BAD_TOKEN);
    for (token, expected) in [
        (for_shop, BAD_TOKEN),
        ("unknown".to_owned(), BAD_TOKEN),
        (json!({"error": "revoked", "user": {"username": "bob"}}).to_string(), "[invalid bearer token, revoked]"),
        ("forbidden".to_owned(), "failed to call the token webhook: the response has status 403 Forbidden"),
        (json!({"authenticated": "true"}).to_string(), "status.authenticated: invalid type"),
        (json!([true, {"username": "bob"}]).to_string(), "its status is not an object"),
        (user(json!({})), "without a name"),
        (user(json!({"username": "bob", "groups": ["tricorn:joiners:server"]})), "is reserved"),
        (user(json!({"username": "bob", "extra": {IN_PROCESS_EXTRA: []}})), "is reserved"),
    ] {
        let status = review(&api, &token, &[]).await;
        assert!(status["authenticated"] == false && status["error"].as_str().unwrap().contains(expected), "{token}: {status}");
    }
    api.stop().await;

    let uncached = Authentication::load(&AuthenticationOptions { webhook_cache_ttl: Some(Duration::ZERO), ..options }, API).await.unwrap();
    let before = mock.requests().len();
    for _ in 0..2 {
        uncached.authenticate(&bob, &[API.to_owned()], API).await.unwrap();
    }
    assert_eq!(mock.requests().len(), before + 2);
}

#[tokio::test]
async fn a_syntax_error_does_not_quote_the_webhooks_kubeconfig() {
    let config = file(&"users: [{name: server, user: {token: swordfish}]\n");
    let options = AuthenticationOptions { webhook_config_file: Some(config.path().into()), ..AuthenticationOptions::default() };
    let error = Authentication::load(&options, API).await.err().unwrap();
    assert!(error.contains("line 1") && !error.contains("swordfish"), "{error}");
}

#[test]
fn an_external_node_is_marked_so_that_it_gets_no_certificates_without_a_join_token() {
    let is_marked = |group: &str| external_user(UserInfo::new("system:node:w1", [group])).unwrap().extra.contains_key(UNJOINED_EXTRA);
    assert_eq!((is_marked(NODES), is_marked("others")), (true, false));
}

#[tokio::test]
async fn oidc_flags_have_upstreams_defaults() {
    let provider = MockProvider::start().await;
    let (ca, url, text) = (file(&provider.server.ca_pem()), provider.server.url(), |text: &str| Some(text.to_owned()));
    let (issuer_url, client_id, ca_file) = (text(&url), text("app"), Some(ca.path().into()));
    let base = OidcOptions { issuer_url, client_id, ca_file, signing_algorithms: vec!["ES256".to_owned()], ..OidcOptions::default() };
    let token = provider.token(&json!({"email": "a@b", "roles": ["x"]}));
    for (oidc, expected) in [
        (base.clone(), format!(r#"{{"username":"{url}#ann"}}"#)),
        (OidcOptions { username_claim: text("email"), ..base.clone() }, r#"{"username":"a@b"}"#.to_owned()),
        (
            OidcOptions { username_prefix: text("-"), groups_claim: text("roles"), groups_prefix: text("g:"), ..base.clone() },
            r#"{"username":"ann","groups":["g:x"]}"#.to_owned(),
        ),
        (OidcOptions { required_claims: vec![("hd".to_owned(), "a".to_owned())], ..base.clone() }, "hd not present".to_owned()),
        (OidcOptions { signing_algorithms: Vec::new(), ..base.clone() }, r#"expected ["RS256"] got "ES256""#.to_owned()),
    ] {
        let loaded = Authentication::load(&AuthenticationOptions { oidc, ..AuthenticationOptions::default() }, API).await.unwrap();
        let found = loaded.authenticate(&token, &[API.to_owned()], API).await;
        let found = found.map_or_else(|reasons| reasons.concat(), |(user, _)| json!(user).to_string());
        assert!(found.contains(&expected), "{found}");
    }
}

#[tokio::test]
async fn a_reload_replaces_the_issuers_unless_it_is_invalid() {
    let provider = MockProvider::start().await;
    let text = |patch| configuration(KIND, json!({"jwt": [provider.config(&patch)]}));
    let (config, token) = (file(&text(json!({}))), provider.token(&json!({})));
    let api = start(&AuthenticationOptions { config_file: Some(config.path().into()), ..AuthenticationOptions::default() }).await;
    assert_eq!(review(&api, &token, &[]).await["user"], json!({"username": "oidc:ann", "groups": [AUTHENTICATED]}));
    assert_eq!(review(&api, &token, &["app"]).await["error"], BAD_TOKEN, "valid only for this API");
    for (text, is_applied, name) in [
        (text(json!({"claimMappings": {"username": {"prefix": "new:"}}})), true, json!("new:ann")),
        (text(json!({"userValidationRules": [{"expression": "1 +"}]})), false, json!("new:ann")),
        (configuration(KIND, json!({"anonymous": {"enabled": false}})), false, json!("new:ann")),
        (String::new(), false, json!("new:ann")),
        (configuration(KIND, json!({})), true, Value::Null),
    ] {
        assert_eq!(api.server.config.authentication.reload(&text).is_ok(), is_applied, "{text}");
        assert_eq!(review(&api, &token, &[]).await["user"]["username"], name, "{text}");
    }
    api.stop().await;
}

#[tokio::test]
async fn anonymous_access_can_be_limited_but_joining_stays_possible() {
    let livez = json!({"enabled": true, "conditions": [{"path": "/livez"}]});
    for (flag, section, mode, open) in [
        (None, Value::Null, "RBAC", [true, true, true]),
        (Some(false), Value::Null, "RBAC", [false, false, true]),
        (None, json!({"enabled": false}), "RBAC", [false, false, true]),
        (None, livez.clone(), "RBAC", [false, true, true]),
        (Some(true), Value::Null, "AlwaysAllow", [false, false, true]),
        (None, livez, "AlwaysAllow", [false, true, true]),
    ] {
        let config = file(&configuration(KIND, json!({"anonymous": section})));
        let options =
            AuthenticationOptions { config_file: Some(config.path().into()), anonymous: flag, ..AuthenticationOptions::default() };
        let authentication = Arc::new(Authentication::load(&options, API).await.unwrap());
        let modes = AuthorizationOptions { modes: vec![mode.to_owned()], ..AuthorizationOptions::default() };
        let authorizers = Arc::new(Authorizers::load(&modes).await.unwrap());
        let api = TestApi::with(|config| (config.authentication, config.authorizers) = (authentication, authorizers)).await;
        for (path, is_open) in ["/livez/ping", "/livez", JOIN_AUTHORITY_PATH].into_iter().zip(open) {
            let found = api.server.authenticator.authenticate(None, &mut HeaderMap::new(), path, &mut Remarks::default()).await;
            assert_eq!(found.is_ok(), is_open, "{flag:?} {section} {mode} {path}");
        }
        api.stop().await;
    }
}

#[tokio::test]
async fn contradictory_options_are_refused() {
    let (none, text) = (AuthenticationOptions::default, |text: &str| Some(text.to_owned()));
    let config = file(&configuration(KIND, json!({"anonymous": {"enabled": true}})));
    let (config_file, missing) = (Some(config.path().to_owned()), Some(config.path().join("missing")));
    let oidc = OidcOptions { issuer_url: text("https://a"), client_id: text("a"), ..OidcOptions::default() };
    let with_oidc = |oidc| AuthenticationOptions { oidc, ..none() };
    for (options, expected) in [
        (AuthenticationOptions { config_file: config_file.clone(), ..with_oidc(oidc.clone()) }, "mutually exclusive"),
        (AuthenticationOptions { config_file, anonymous: Some(true), ..none() }, "--anonymous-auth flag cannot be set"),
        (AuthenticationOptions { config_file: missing.clone(), ..none() }, "failed to load the authentication configuration"),
        (with_oidc(OidcOptions { client_id: None, ..oidc.clone() }), "must be specified together"),
        (with_oidc(OidcOptions { signing_algorithms: vec!["HS256".to_owned()], ..oidc }), r#""HS256" is not supported"#),
        (AuthenticationOptions { webhook_version: text("v1"), ..none() }, "need --authentication-token-webhook-config-file"),
        (AuthenticationOptions { webhook_config_file: missing.clone(), webhook_version: text("v2"), ..none() }, "unsupported"),
        (AuthenticationOptions { webhook_config_file: missing, ..none() }, "failed to load the webhook's kubeconfig"),
    ] {
        let error = Authentication::load(&options, API).await.err().unwrap_or_default();
        assert!(error.contains(expected), "{options:?}: {error}");
    }
}

#[tokio::test]
async fn the_documented_example_works() {
    let provider = MockProvider::start().await;
    let issuer = format!("{}\r\n      certificateAuthority: {}", provider.server.url(), json!(provider.server.ca_pem()));
    let config =
        file(&documented_example(include_str!("../../../../../docs/authentication.md")).replace("https://login.example.com", &issuer));
    let api = start(&AuthenticationOptions { config_file: Some(config.path().into()), ..AuthenticationOptions::default() }).await;
    let token = provider.token(&json!({"aud": "kubernetes", "iat": crate::object_meta::now().seconds(), "groups": ["a"], "tenant": "b"}));
    let expected = json!({"username": "oidc:ann", "groups": ["oidc:a", AUTHENTICATED], "extra": {"example.com/tenant": ["b"]}});
    assert_eq!(review(&api, &token, &[]).await, json!({"authenticated": true, "user": expected, "audiences": [API]}));
    api.stop().await;
}
