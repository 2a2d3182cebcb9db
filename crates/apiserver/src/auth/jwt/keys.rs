//! Discovers, caches and refreshes the public keys of an issuer.

use super::claims::Token;
use crate::auth::metrics::{self, AuthenticationMetrics};
use crate::http::client::Client;
use crate::object_meta;
use arc_swap::ArcSwapOption;
use http::Uri;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tricorn_meta::json::{self, list, text};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two fetches. Anyone can cause one by sending a token with an unknown key ID.
pub(super) const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(5);
/// Keys are fetched again at this age, so that one which the issuer has withdrawn stops working.
pub(super) const MAX_KEY_AGE: Duration = Duration::from_mins(5);
/// A token without a key ID is tried with every key.
const MAX_KEYS: usize = 256;

/// Where an issuer's keys come from.
#[derive(PartialEq, Eq)]
pub(super) struct Provider {
    pub issuer: String,
    pub discovery_url: String,
    /// CA certificates in DER. If there are none, the host's are trusted.
    pub authorities: Vec<Vec<u8>>,
}

struct PublicKey {
    id: String,
    key: DecodingKey,
}

struct Fetch {
    ended: Instant,
    result: Result<(), String>,
}

/// The keys of one issuer. While it is down, those that were fetched last stay in use.
pub(super) struct KeySource {
    pub provider: Provider,
    keys: ArcSwapOption<Vec<PublicKey>>,
    /// Locked during a fetch.
    last_fetch: Arc<Mutex<Option<Fetch>>>,
    metrics: Arc<AuthenticationMetrics>,
}

impl KeySource {
    pub(super) fn new(provider: Provider, metrics: Arc<AuthenticationMetrics>) -> Self {
        Self { provider, keys: ArcSwapOption::empty(), last_fetch: Arc::default(), metrics }
    }

    /// Verifies the token's signature. If no known key has made it, the issuer may have a new one.
    pub(super) async fn verify(self: &Arc<Self>, token: &Token<'_>, algorithm: Algorithm) -> Result<(), String> {
        let is_signed = || {
            let keys = self.keys.load();
            let mut named = keys.iter().flat_map(|keys| keys.iter()).filter(|key| token.key_id().is_empty() || token.key_id() == key.id);
            named.any(|named| token.is_signed_by(&named.key, algorithm))
        };
        if is_signed() {
            return Ok(());
        }
        let why = match self.refresh(MIN_FETCH_INTERVAL).await {
            Ok(()) if is_signed() => return Ok(()),
            Ok(()) => "failed to verify id token signature".to_owned(),
            Err(why) if self.keys.load().is_none() => return Err(format!("oidc: authenticator not initialized: {why}")),
            Err(why) => format!("fetching keys {why}"),
        };
        Err(format!("oidc: verify token: failed to verify signature: {why}"))
    }

    /// Fetches the keys if they are old, or if the last fetch failed. Failures are logged.
    pub(super) async fn refresh_if_due(self: &Arc<Self>) {
        let _logged = self.refresh(MAX_KEY_AGE).await;
    }

    /// Fetches the keys unless that succeeded within `max_age` or failed just now, and returns the result of the last fetch.
    async fn refresh(self: &Arc<Self>, max_age: Duration) -> Result<(), String> {
        let mut last = self.last_fetch.clone().lock_owned().await;
        if let Some(Fetch { ended, result }) = &*last
            && ended.elapsed() < if result.is_ok() { max_age } else { MIN_FETCH_INTERVAL }
        {
            return result.clone();
        }
        // In a task of its own, so that a client that disconnects cannot abandon one fetch after another.
        let source = self.clone();
        let fetching = tokio::spawn(async move {
            let result = source.provider.fetch().await.map(|keys| source.keys.store(Some(Arc::new(keys))));
            source.report(&result, last.as_ref().is_some_and(|last| last.result.is_err()));
            *last = Some(Fetch { ended: Instant::now(), result: result.clone() });
            result
        });
        fetching.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    fn report(&self, result: &Result<(), String>, was_failing: bool) {
        let issuer = &self.provider.issuer;
        match result {
            Err(error) if !was_failing => tracing::warn!(%issuer, %error, "failed to fetch the keys of a JWT issuer; retrying"),
            Ok(()) if was_failing => tracing::info!(%issuer, "fetched the keys of a JWT issuer"),
            _ => {}
        }
        let labels = [("result", metrics::success_label(result.is_ok())), ("jwt_issuer_hash", &metrics::hash(issuer))];
        self.metrics.key_fetches.get_or_create(&metrics::labels(labels)).set(object_meta::now().seconds());
    }
}

impl Provider {
    async fn fetch(&self) -> Result<Vec<PublicKey>, String> {
        let discovery = self.get(&self.discovery_url).await?;
        let issuer = text(&discovery, "issuer");
        if issuer != self.issuer {
            return Err(format!("oidc: issuer did not match the issuer returned by provider, expected {:?} got {issuer:?}", self.issuer));
        }
        let url = text(&discovery, "jwks_uri");
        let set = self.get(url).await?;
        if !set["keys"].is_array() {
            return Err(format!("{url} is not a JSON Web Key Set"));
        }
        Ok(list(&set, "keys").iter().filter_map(public_key).take(MAX_KEYS).collect())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let get = async {
            let url = url.parse().ok().filter(|url: &Uri| url.scheme_str() == Some("https")).ok_or("not an https URL")?;
            let client = Client::for_url(url, &self.authorities)?;
            let body = client.get(REQUEST_TIMEOUT).await.map_err(|error| error.to_string())?;
            json::parse(&body).map_err(|error| format!("the response is not JSON: {error}"))
        };
        get.await.map_err(|why: String| format!("Get {url:?}: {why}"))
    }
}

/// Reads a JSON Web Key. Keys for encryption, and those of other types, are skipped.
fn public_key(jwk: &Value) -> Option<PublicKey> {
    let part = |name| text(jwk, name).trim_end_matches('=');
    let key = match (text(jwk, "kty"), text(jwk, "use")) {
        ("RSA", "sig" | "") => DecodingKey::from_rsa_components(part("n"), part("e")),
        ("EC", "sig" | "") => DecodingKey::from_ec_components(part("x"), part("y")),
        _ => return None,
    };
    Some(PublicKey { id: text(jwk, "kid").to_owned(), key: key.ok()? })
}
