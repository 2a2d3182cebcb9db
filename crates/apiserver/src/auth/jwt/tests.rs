#![allow(clippy::unwrap_used)]

use super::keys::{MAX_KEY_AGE, MIN_FETCH_INTERVAL};
use super::*;
use crate::auth::config_file;
use crate::auth::testing::{MockProvider, SigningKey, merged};
use jsonwebtoken::{EncodingKey, Header};
use rsa::pkcs1::EncodeRsaPrivateKey;
use serde_json::{Value, json};

struct Verifier(Issuers, JwtSettings);

impl Verifier {
    fn new(configs: &Value) -> Result<Self, String> {
        let settings = JwtSettings { algorithms: ALGORITHMS.into(), own_issuer: "https://own".to_owned(), ..JwtSettings::default() };
        let (configs, mut errors): (Vec<JwtConfig>, _) = (config_file::decode(configs.clone())?, Vec::new());
        let issuers = Issuers::default().replaced_by(&configs, &settings, &mut errors);
        config_file::valid(Self(issuers, settings), &errors)
    }

    fn of(provider: &MockProvider, patch: &Value) -> Self {
        Self::new(&json!([provider.config(patch)])).unwrap()
    }

    /// The user as JSON, null for a token of another issuer, or the error.
    async fn user(&self, token: &str) -> Value {
        self.0.authenticate(token, &self.1).await.map_or_else(Value::from, |user| json!(user))
    }

    async fn assert_accepts(&self, token: &str) {
        assert_eq!(self.user(token).await, json!({"username": "oidc:ann"}));
    }

    async fn assert_rejects(&self, token: &str, expected: &str) {
        let found = self.user(token).await;
        assert!(found.as_str().is_some_and(|error| error.contains(expected)), "expected {expected:?}, found {found}");
    }
}

async fn advance(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn standard_claims_are_checked() {
    let (provider, now) = (MockProvider::start().await, object_meta::now().seconds());
    let verifier = Verifier::of(&provider, &json!({"issuer": {"audiences": ["app", "other"], "audienceMatchPolicy": "MatchAny"}}));
    for claims in [json!({}), json!({"aud": ["x", "other"]}), json!({"nbf": now + 30}), json!({"exp": (now + 900).to_string()})] {
        verifier.assert_accepts(&provider.token(&claims)).await;
    }
    for (claims, expected) in [
        (json!({"aud": "x"}), r#"oidc: verify token: oidc: expected audience in ["app" "other"] got ["x"]"#),
        (json!({"aud": null}), "got []"),
        (json!({"exp": now - 1}), "oidc: token is expired"),
        (json!({"exp": null}), "oidc: token is expired"),
        (json!({"exp": [1]}), "exp is not a number"),
        (json!({"nbf": 1e300}), "before the nbf (not before) time"),
        (json!({"sub": null}), "claim not present"),
        (json!({"sub": ""}), "is empty"),
    ] {
        verifier.assert_rejects(&provider.token(&claims), expected).await;
    }
    for foreign in [provider.token(&json!({"iss": "https://other"})), "a.b.c".to_owned(), "opaque".to_owned()] {
        assert_eq!(verifier.user(&foreign).await, Value::Null);
    }
}

#[tokio::test]
async fn only_the_issuers_own_asymmetric_keys_are_accepted() {
    let (provider, other) = (MockProvider::start().await, MockProvider::start().await);
    let der = rsa::PrivateKey::new(&mut rand::rng(), 2048).unwrap().to_pkcs1_der().unwrap();
    let rsa = |algorithm| SigningKey { header: Header::new(algorithm), key: EncodingKey::from_rsa_der(der.as_bytes()) };
    provider.state.lock().keys.extend([json!({"kty": "OKP"}), json!({"kty": "oct", "k": "c2VjcmV0"}), rsa(Algorithm::RS256).jwk()]);
    let (verifier, claims) =
        (Verifier::new(&json!([provider.config(&json!({})), other.config(&json!({}))])).unwrap(), provider.claims(&json!({})));
    for token in [rsa(Algorithm::RS256).sign(&claims), rsa(Algorithm::PS512).sign(&claims), other.token(&json!({}))] {
        verifier.assert_accepts(&token).await;
    }
    verifier.assert_rejects(&other.key.sign(&claims), "failed to verify id token signature").await;
    let shared = SigningKey { header: Header::new(Algorithm::HS256), key: EncodingKey::from_secret(b"secret").unwrap() };
    verifier.assert_rejects(&shared.sign(&claims), r#"got "HS256""#).await;
    let valid = provider.key.sign(&claims);
    // The header is {"alg":"none"}.
    verifier.assert_rejects(&format!("eyJhbGciOiJub25lIn0.{}.", valid.split('.').nth(1).unwrap()), r#"got "none""#).await;
    verifier.assert_rejects(valid.trim_end_matches(|letter| letter != '.'), "failed to verify id token signature").await;
}

#[tokio::test]
async fn keys_are_refreshed_at_a_bounded_rate_and_outlast_an_outage() {
    let provider = MockProvider::start().await;
    let (verifier, claims, second) = (Verifier::of(&provider, &json!({})), provider.claims(&json!({})), SigningKey::new("second"));
    provider.state.lock().is_down = true;
    verifier.assert_rejects(&provider.key.sign(&claims), "oidc: authenticator not initialized").await;
    provider.state.lock().is_down = false;
    advance(MIN_FETCH_INTERVAL).await;
    verifier.assert_accepts(&provider.key.sign(&claims)).await;

    provider.state.lock().keys.push(second.jwk());
    advance(MIN_FETCH_INTERVAL).await;
    let (rotated, unknown) = (second.sign(&claims), SigningKey::new("unknown").sign(&claims));
    let rejections = futures::future::join_all((0..20).map(|_| verifier.assert_rejects(&unknown, "failed to verify id token signature")));
    tokio::join!(rejections, verifier.assert_accepts(&rotated));
    verifier.0.refresh_keys().await;
    assert_eq!(provider.state.lock().key_fetches, 2);

    // Neither an outage nor a reload during it loses the keys.
    provider.state.lock().is_down = true;
    advance(MAX_KEY_AGE).await;
    verifier.0.refresh_keys().await;
    let reloaded = verifier.0.replaced_by(&[config_file::decode(provider.config(&json!({}))).unwrap()], &verifier.1, &mut Vec::new());
    let verifier = Verifier(reloaded, verifier.1);
    verifier.assert_accepts(&rotated).await;

    provider.state.lock().is_down = false;
    provider.state.lock().keys.pop();
    advance(MAX_KEY_AGE).await;
    verifier.0.refresh_keys().await;
    verifier.assert_rejects(&rotated, "failed to verify id token signature").await;
}

#[tokio::test]
async fn discovery_must_be_trusted_and_name_the_issuer() {
    let (provider, other) = (MockProvider::start().await, MockProvider::start().await);
    let (token, url, discovery) = (provider.token(&json!({})), provider.server.url(), provider.state.lock().discovery.clone());
    let wrong_ca = json!({"issuer": {"certificateAuthority": other.server.ca_pem()}});
    Verifier::of(&provider, &wrong_ca).assert_rejects(&token, "invalid peer certificate").await;
    for (patch, expected) in [
        (json!({"issuer": other.server.url()}), "oidc: issuer did not match the issuer returned by provider"),
        (json!({"jwks_uri": url.replace("https", "http")}), "not an https URL"),
        (json!({"jwks_uri": format!("{url}/elsewhere")}), "is not a JSON Web Key Set"),
        (json!({"padding": "x".repeat(2 << 20)}), "larger than 1 MiB"),
    ] {
        provider.state.lock().discovery = merged(discovery.clone(), &patch);
        Verifier::of(&provider, &json!({})).assert_rejects(&token, expected).await;
    }
    provider.state.lock().discovery = merged(discovery, &json!({"issuer": other.server.url()}));
    let elsewhere = Verifier::of(&provider, &json!({"issuer": {"url": other.server.url(), "discoveryURL": format!("{url}/elsewhere")}}));
    elsewhere.assert_accepts(&provider.token(&json!({"iss": other.server.url()}))).await;
}

#[tokio::test]
async fn claims_are_mapped_by_name() {
    let provider = MockProvider::start().await;
    let mappings =
        json!({"username": {"claim": "email", "prefix": ""}, "groups": {"claim": "roles", "prefix": "g:"}, "uid": {"claim": "sub"}});
    let verifier =
        Verifier::of(&provider, &json!({"claimMappings": mappings, "claimValidationRules": [{"claim": "hd", "requiredValue": "a"}]}));
    let token = |patch| provider.token(&merged(json!({"email": "a@b", "hd": "a"}), &patch));
    let extra = json!({"authentication.kubernetes.io/credential-id": ["JTI=7"]});
    let user = verifier.user(&token(json!({"roles": ["x", "y"], "jti": "7", "email_verified": true}))).await;
    assert_eq!(user, json!({"username": "a@b", "uid": "ann", "groups": ["g:x", "g:y"], "extra": extra}));
    assert_eq!(verifier.user(&token(json!({"roles": "x"}))).await["groups"], json!(["g:x"]));
    for (patch, expected) in [
        (json!({"email_verified": false}), "oidc: email not verified"),
        (json!({"email_verified": "true"}), "oidc: email not verified"),
        (json!({"roles": [1]}), "oidc: parse groups claim"),
        (json!({"_claim_names": {"roles": "a"}}), "is distributed"),
        (json!({"hd": null}), "oidc: required claim hd not present in ID token"),
        (json!({"hd": "b"}), "oidc: required claim hd value does not match. Got = b, want = a"),
    ] {
        verifier.assert_rejects(&token(patch), expected).await;
    }
}

#[tokio::test]
async fn claims_are_mapped_and_validated_by_expressions() {
    let provider = MockProvider::start().await;
    let config = json!({
        "claimValidationRules": [{"expression": "claims.level / 2.0 > 1.0", "message": "too low"}],
        "claimMappings": {
            "username": {"claim": null, "prefix": null, "expression": "claims.sub"},
            "groups": {"expression": "claims.?roles.orValue([])"},
            "uid": {"expression": "claims.org.a__dot__b + '/' + claims.org['a.b']"},
            "extra": [{"key": "a.org/one", "valueExpression": "claims.aud"}, {"key": "a.org/none", "valueExpression": "''"}],
        },
        "userValidationRules": [{"expression": "user.groups.all(group, !group.startsWith('system:'))", "message": "reserved"}],
    });
    let verifier = Verifier::of(&provider, &config);
    let token = |patch| provider.token(&merged(json!({"level": 3, "org": {"a.b": "u"}}), &patch));
    let expected = json!({"username": "ann", "uid": "u/u", "groups": ["x"], "extra": {"a.org/one": ["app"]}});
    assert_eq!(verifier.user(&token(json!({"roles": ["x", ""]}))).await, expected);
    assert_eq!(verifier.user(&token(json!({"roles": vec!["x"; 5000]}))).await["username"], "ann", "too costly to evaluate inline");
    for (patch, expected) in [
        (
            json!({"level": 1}),
            "oidc: error evaluating claim validation expression: validation expression 'claims.level / 2.0 > 1.0' failed: too low",
        ),
        (json!({"level": null}), "resulted in error: no such key: level"),
        (json!({"sub": ""}), "oidc: empty username via CEL expression is not allowed"),
        (json!({"sub": true}), "username claim expression must return a string"),
        (json!({"roles": [1]}), "expression must return a string or a list of strings"),
        (json!({"roles": ["system:masters"]}), "oidc: error evaluating user info validation rule"),
    ] {
        verifier.assert_rejects(&token(patch), expected).await;
    }
}

#[test]
fn invalid_configurations_are_refused() {
    let valid = json!({"issuer": {"url": "https://a", "audiences": ["a"]}, "claimMappings": {"username": {"claim": "sub", "prefix": ""}}});
    let username = |source| json!({"claimMappings": {"username": {"claim": null, "prefix": null, "expression": source}}});
    let extra = |key| json!({"claimMappings": {"extra": [{"key": key, "valueExpression": "'a'"}]}});
    let error = |configs| Verifier::new(&configs).err().unwrap_or_default();
    for (patch, expected) in [
        (json!({"issuer": {"url": "http://a"}}), r#"jwt[0].issuer.url: Invalid value: "http://a": URL scheme must be https"#),
        (json!({"issuer": {"url": "https://a?b"}}), "must not contain a query"),
        (json!({"issuer": {"url": "https://u:p@a"}}), "must not contain a username or password"),
        (json!({"issuer": {"url": "https://own"}}), "must not overlap with disallowed issuers"),
        (json!({"issuer": {"discoveryURL": "https://a/"}}), "discoveryURL must be different from URL"),
        (json!({"issuer": {"audiences": []}}), "jwt[0].issuer.audiences: Required value"),
        (json!({"issuer": {"audiences": ["a", "b"]}}), "must be MatchAny for multiple audiences"),
        (json!({"issuer": {"certificateAuthority": "/etc/ca.crt"}}), "does not contain any valid"),
        (json!({"issuer": {"egressSelectorType": "cluster"}}), "egress selectors are not supported"),
        (json!({"userValidationRule": []}), "unknown field `userValidationRule`"),
        (json!({"claimMappings": null}), "jwt[0].claimMappings.username: Required value"),
        (json!({"claimMappings": {"groups": {"claim": "g"}}}), "prefix is required when claim is set"),
        (json!({"claimMappings": {"uid": {"claim": "g", "prefix": "a"}}}), "uid.prefix: Forbidden"),
        (json!({"claimMappings": {"username": {"expression": "'a'"}}}), "can't both be set"),
        (username("claims."), "compilation failed: ERROR: <input>:1:8"),
        (username("claims.email"), "claims.email_verified must be used"),
        (extra("plain"), "must be a domain-prefixed path"),
        (extra("a.k8s.io/b"), "reserved for Kubernetes use"),
        (json!({"claimValidationRules": [{"expression": "'a'"}]}), "must evaluate to bool"),
        (json!({"claimValidationRules": [{"expression": "true", "requiredValue": "a"}]}), "may not be specified when expression is set"),
        (json!({"userValidationRules": [{"expression": "user.name == ''"}]}), "undefined field 'name'"),
    ] {
        let error = error(json!([merged(valid.clone(), &patch)]));
        assert!(error.contains(expected), "{patch}: {error}");
    }
    assert_eq!(error(json!([valid, valid])), r#"jwt[1].issuer.url: Duplicate value: "https://a""#);
    assert_eq!(error(json!([merged(valid, &username("claims.?email_verified.orValue(true) == true ? claims.email : ''"))])), "");
}
