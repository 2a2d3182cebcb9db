//! A cache of the ConfigMaps, Secrets and tokens that the node's pods use, so that containers can restart while the API is unavailable.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;

use crate::pod::spec;
use crate::volumes::payload::Objects;

/// How long a cached object is used before it is fetched again.
pub const CACHE_TTL: Duration = Duration::from_secs(20);
/// A token older than this is replaced whatever its lifetime.
const MAX_TOKEN_AGE: Duration = Duration::from_hours(24);

type Cache<T> = Mutex<HashMap<(String, String), CacheEntry<T>>>;

/// The last response for one object, which is `None` if the object did not exist.
struct CacheEntry<T> {
    fetched: Instant,
    object: Option<T>,
    /// The UIDs of the pods that use it.
    users: HashSet<String>,
}

impl<T: Clone> CacheEntry<T> {
    fn for_pod(&mut self, pod: &Pod) -> Option<T> {
        self.users.insert(spec::uid(pod).to_owned());
        self.object.clone()
    }
}

struct Token {
    text: String,
    issued: Timestamp,
    /// The lifetime that was granted, which may be less than was requested.
    seconds: i64,
}

/// Fetches objects from the API, and caches each as long as a pod uses it.
pub struct ObjectCache {
    client: kube::Client,
    config_maps: Cache<ConfigMap>,
    secrets: Cache<Secret>,
    tokens: Mutex<HashMap<(String, String, i64), Token>>,
}

impl ObjectCache {
    /// An empty cache.
    pub fn new(_config: &crate::KubeletConfig, client: kube::Client) -> Self {
        Self { client, config_maps: Mutex::default(), secrets: Mutex::default(), tokens: Mutex::default() }
    }

    /// Evicts the entries that no existing pod uses. `pod_exists` gets a pod's UID.
    pub fn evict_unused(&self, pod_exists: impl Fn(&str) -> bool) {
        fn sweep<T>(cache: &Cache<T>, pod_exists: &impl Fn(&str) -> bool) {
            cache.lock().retain(|_, entry| {
                entry.users.retain(|uid| pod_exists(uid));
                !entry.users.is_empty()
            });
        }
        sweep(&self.config_maps, &pod_exists);
        sweep(&self.secrets, &pod_exists);
        self.tokens.lock().retain(|(uid, ..), _| pod_exists(uid));
    }

    async fn cached<T>(&self, cache: &Cache<T>, pod: &Pod, name: &str) -> Result<Option<T>, String>
    where
        T: kube::Resource<Scope = kube::core::NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + serde::de::DeserializeOwned,
    {
        let namespace = spec::namespace(pod);
        let key = (namespace.to_owned(), name.to_owned());
        // A new pod always fetches: it may have been created because the object changed.
        let is_fresh = |entry: &&mut CacheEntry<T>| {
            entry.object.is_some() && entry.users.contains(spec::uid(pod)) && entry.fetched.elapsed() < CACHE_TTL
        };
        if let Some(entry) = cache.lock().get_mut(&key).filter(is_fresh) {
            return Ok(entry.for_pod(pod));
        }
        let response = Api::<T>::namespaced(self.client.clone(), namespace).get_opt(name).await;
        let mut cache = cache.lock();
        match response {
            Ok(object) => {
                let users = cache.remove(&key).map(|before| before.users).unwrap_or_default();
                Ok(cache.entry(key).or_insert(CacheEntry { fetched: Instant::now(), object, users }).for_pod(pod))
            }
            Err(error) => {
                let entry = cache.get_mut(&key).filter(|_| is_temporary(&error));
                entry.map(|entry| entry.for_pod(pod)).ok_or_else(|| format!("get {namespace}/{name}: {error}"))
            }
        }
    }
}

/// Whether the request failed for a temporary reason, as opposed to being denied.
fn is_temporary(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500 && status.code != 429)
}

/// Whether a token needs a refresh: after 80% of its lifetime, or after a day.
fn needs_refresh(token: &Token, now: Timestamp) -> bool {
    let age = Duration::try_from(now.duration_since(token.issued)).unwrap_or_default();
    // The token's expiration time is not used, since it comes from another host's clock.
    let life = Duration::from_secs(token.seconds.unsigned_abs());
    age > MAX_TOKEN_AGE || age >= life * 4 / 5
}

#[async_trait::async_trait]
impl Objects for ObjectCache {
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<ConfigMap>, String> {
        self.cached(&self.config_maps, pod, name).await
    }

    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Secret>, String> {
        self.cached(&self.secrets, pod, name).await
    }

    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String, String> {
        let key = (spec::uid(pod).to_owned(), audience.unwrap_or_default().to_owned(), seconds);
        let now = Timestamp::now();
        if let Some(token) = self.tokens.lock().get(&key).filter(|token| !needs_refresh(token, now)) {
            return Ok(token.text.clone());
        }
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone()).unwrap_or_else(|| "default".into());
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: audience.map(|audience| vec![audience.to_owned()]),
                expiration_seconds: Some(seconds),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Pod".into()),
                    name: Some(spec::name(pod).to_owned()),
                    uid: Some(spec::uid(pod).to_owned()),
                }),
            }),
            ..Default::default()
        };
        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), spec::namespace(pod));
        let response: TokenRequest = match api.create_subresource("token", &account, &PostParams::default(), &request).await {
            Ok(response) => response,
            // The old token is in the pod's volume anyway, and is replaced there when the API is back.
            Err(error) => {
                let old = self.tokens.lock().get(&key).filter(|_| is_temporary(&error)).map(|token| token.text.clone());
                return old.ok_or_else(|| format!("failed to fetch token of service account {}/{account}: {error}", spec::namespace(pod)));
            }
        };
        let status = response.status.ok_or_else(|| "the TokenRequest response has no status".to_owned())?;
        let text = status.token.unwrap_or_default();
        let granted = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(seconds);
        let token = Token { text: text.clone(), issued: now, seconds: granted };
        self.tokens.lock().insert(key, token);
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU16, Ordering};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_token_is_refreshed_after_four_fifths_of_the_lifetime_that_was_granted() {
        let api = tower::service_fn(|_: http::Request<kube::client::Body>| {
            let body = json!({"spec": {"expirationSeconds": 3600}, "status": {"token": "t"}});
            std::future::ready(http::Response::builder().body(kube::client::Body::from(body.to_string().into_bytes())))
        });
        let objects = ObjectCache::new(&crate::testing::config("/nonexistent".as_ref()), tricorn_client::in_process(api, "default"));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}})).unwrap();
        objects.token(&pod, None, 86_400).await.unwrap();
        let tokens = objects.tokens.lock();
        let token = tokens.values().next().unwrap();
        assert_eq!([2879, 2880].map(|age| needs_refresh(token, token.issued + Duration::from_secs(age))), [false, true]);
    }

    #[tokio::test]
    async fn cached_objects_are_used_while_the_api_is_unavailable() {
        let code = Arc::new(AtomicU16::new(200));
        let server_code = code.clone();
        let api = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let code = server_code.load(Ordering::Relaxed);
            let body = match (code, request.uri().path().ends_with("/token")) {
                (200, true) => json!({"status": {"token": "t", "expirationTimestamp": "2000-01-01T00:00:00Z"}}),
                (200, false) => json!({"data": {"a": "b"}}),
                _ => json!({"kind": "Status", "status": "Failure", "code": code}),
            };
            std::future::ready(http::Response::builder().status(code).body(kube::client::Body::from(body.to_string().into_bytes())))
        });
        let objects = ObjectCache::new(&crate::testing::config("/nonexistent".as_ref()), tricorn_client::in_process(api, "default"));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}})).unwrap();
        let served = async |response: u16| {
            code.store(response, Ordering::Relaxed);
            objects.config_maps.lock().values_mut().for_each(|entry| entry.fetched -= CACHE_TTL);
            objects.tokens.lock().values_mut().for_each(|token| token.issued -= Duration::from_secs(480));
            (objects.config_map(&pod, "c").await.is_ok_and(|found| found.is_some()), objects.token(&pod, None, 600).await.is_ok())
        };
        assert_eq!(served(500).await, (false, false), "nothing is known yet");
        assert_eq!(served(200).await, (true, true));
        let mut next = pod.clone();
        next.metadata.uid = Some("v".into());
        code.store(403, Ordering::Relaxed);
        assert!(objects.config_map(&pod, "c").await.is_ok() && objects.config_map(&next, "c").await.is_err(), "a new pod fetches");
        objects.evict_unused(|uid| uid == "u");
        assert_eq!(served(500).await, (true, true));
        assert_eq!(served(403).await, (false, false), "a denial is not an outage");
        objects.evict_unused(|_| false);
        assert_eq!(served(500).await, (false, false), "its pod is gone");
    }
}
