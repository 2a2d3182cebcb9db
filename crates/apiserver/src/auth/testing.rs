//! An OpenID provider on loopback, and configuration files, for tests.
#![allow(clippy::unwrap_used)]

use crate::object_meta;
use crate::testing::MockWebhook;
use axum::body::Body;
use http::{Response, StatusCode};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;
use tempfile::NamedTempFile;
use tricorn_pki::ClientAuth;

/// A file that is deleted when dropped.
pub(super) fn file(text: &impl ToString) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text.to_string()).unwrap();
    file
}

/// A kubeconfig for `mock`.
pub(super) fn kubeconfig(mock: &MockWebhook) -> NamedTempFile {
    let cluster = json!({"server": mock.url(), "certificate-authority-data": mock.ca_bundle()});
    file(
        &json!({"clusters": [{"name": "a", "cluster": cluster}], "contexts": [{"name": "a", "context": {"cluster": "a"}}], "current-context": "a"}),
    )
}

/// A configuration file's text, with the fields of `body`.
pub(super) fn configuration(kind: &str, mut body: Value) -> String {
    (body["apiVersion"], body["kind"]) = (json!("apiserver.config.k8s.io/v1"), json!(kind));
    body.to_string()
}

/// The last YAML example of a page of the manual, as Notepad would save it.
pub(super) fn documented_example(page: &str) -> String {
    let (example, _) = page.rsplit_once("```yaml\n").unwrap().1.split_once("```").unwrap();
    format!("\u{feff}{example}").replace('\n', "\r\n")
}

/// `base` with a JSON merge patch.
pub(super) fn merged(mut base: Value, patch: &Value) -> Value {
    match patch.as_object().filter(|_| base.is_object()) {
        Some(fields) => fields.iter().for_each(|(name, field)| base[name] = merged(base[name].take(), field)),
        None => return patch.clone(),
    }
    base.as_object_mut().unwrap().retain(|_, field| !field.is_null());
    base
}

pub(super) fn json_response(body: &Value) -> Response<Body> {
    Response::new(Body::from(body.to_string()))
}

pub(super) struct SigningKey {
    pub header: Header,
    pub key: EncodingKey,
}

impl SigningKey {
    /// A new ES256 key.
    pub(super) fn new(id: &str) -> Self {
        let key = EncodingKey::from_ec_pem(tricorn_pki::new_key().unwrap().0.as_bytes()).unwrap();
        Self { header: Header { kid: Some(id.to_owned()), ..Header::new(Algorithm::ES256) }, key }
    }

    pub(super) fn sign(&self, claims: &Value) -> String {
        jsonwebtoken::encode(&self.header, claims, &self.key).unwrap()
    }

    pub(super) fn jwk(&self) -> Value {
        merged(json!(Jwk::from_encoding_key(&self.key, self.header.alg).unwrap()), &json!({"kid": self.header.kid}))
    }
}

#[derive(Default)]
pub(super) struct ProviderState {
    pub discovery: Value,
    pub keys: Vec<Value>,
    pub is_down: bool,
    pub key_fetches: usize,
}

pub(super) struct MockProvider {
    pub server: MockWebhook,
    pub key: SigningKey,
    pub state: Arc<Mutex<ProviderState>>,
}

impl MockProvider {
    pub(super) async fn start() -> Self {
        let (key, state) = (SigningKey::new("first"), Arc::new(Mutex::new(ProviderState::default())));
        let shared = state.clone();
        let server = MockWebhook::serve(&ClientAuth::None, move |request| {
            let mut state = shared.lock();
            std::future::ready(match request.uri().path() {
                "/.well-known/openid-configuration" | "/elsewhere" if !state.is_down => json_response(&state.discovery),
                "/keys" => {
                    state.key_fetches += 1;
                    json_response(&json!({"keys": state.keys}))
                }
                _ => Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(Body::empty()).unwrap(),
            })
        })
        .await;
        let discovery = json!({"issuer": server.url(), "jwks_uri": format!("{}/keys", server.url())});
        *state.lock() = ProviderState { discovery, keys: vec![key.jwk()], ..ProviderState::default() };
        Self { server, key, state }
    }

    /// An entry of `jwt` for this provider, with the changes in `patch`.
    pub(super) fn config(&self, patch: &Value) -> Value {
        let issuer = json!({"url": self.server.url(), "certificateAuthority": self.server.ca_pem(), "audiences": ["app"]});
        merged(json!({"issuer": issuer, "claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}}}), patch)
    }

    /// The claims of a valid token for `ann`, with the changes in `patch`.
    pub(super) fn claims(&self, patch: &Value) -> Value {
        merged(json!({"iss": self.server.url(), "aud": "app", "sub": "ann", "exp": object_meta::now().seconds() + 3600}), patch)
    }

    pub(super) fn token(&self, patch: &Value) -> String {
        self.key.sign(&self.claims(patch))
    }
}
