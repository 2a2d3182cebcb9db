//! ConfigMaps, Secrets and tokens from the API, remembered as long as a pod of the node uses them: a container can be started again while
//! no server answers.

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

/// How long an object is used without asking again.
pub const FRESH: Duration = Duration::from_secs(20);
/// A token older than this is replaced whatever its lifetime.
const TOKEN_AGE_MOST: Duration = Duration::from_hours(24);

type Cache<T> = Mutex<HashMap<(String, String), Kept<T>>>;

/// What the API last said of a name.
struct Kept<T> {
    asked: Instant,
    object: Option<T>,
    /// UIDs of pods.
    users: HashSet<String>,
}

impl<T: Clone> Kept<T> {
    fn for_pod(&mut self, pod: &Pod) -> Option<T> {
        self.users.insert(spec::uid(pod).to_owned());
        self.object.clone()
    }
}

struct Token {
    text: String,
    made: Timestamp,
}

/// Objects of the API, with a memory.
pub struct ApiObjects {
    client: kube::Client,
    config_maps: Cache<ConfigMap>,
    secrets: Cache<Secret>,
    tokens: Mutex<HashMap<(String, String, i64), Token>>,
}

impl ApiObjects {
    /// Asks through this client.
    pub fn new(client: kube::Client) -> Self {
        Self { client, config_maps: Mutex::default(), secrets: Mutex::default(), tokens: Mutex::default() }
    }

    /// Forgets what only pods have used that are gone.
    pub fn forget(&self, is_there: impl Fn(&str) -> bool) {
        fn sweep<T>(cache: &Cache<T>, is_there: &impl Fn(&str) -> bool) {
            cache.lock().retain(|_, kept| {
                kept.users.retain(|uid| is_there(uid));
                !kept.users.is_empty()
            });
        }
        sweep(&self.config_maps, &is_there);
        sweep(&self.secrets, &is_there);
        self.tokens.lock().retain(|(uid, ..), _| is_there(uid));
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
        // A new pod always asks: it may have been made because the object has changed.
        let is_fresh = |kept: &&mut Kept<T>| kept.object.is_some() && kept.users.contains(spec::uid(pod)) && kept.asked.elapsed() < FRESH;
        if let Some(kept) = cache.lock().get_mut(&key).filter(is_fresh) {
            return Ok(kept.for_pod(pod));
        }
        let answer = Api::<T>::namespaced(self.client.clone(), namespace).get_opt(name).await;
        let mut cache = cache.lock();
        match answer {
            Ok(object) => {
                let users = cache.remove(&key).map(|before| before.users).unwrap_or_default();
                Ok(cache.entry(key).or_insert(Kept { asked: Instant::now(), object, users }).for_pod(pod))
            }
            Err(error) => {
                let kept = cache.get_mut(&key).filter(|_| is_away(&error));
                kept.map(|kept| kept.for_pod(pod)).ok_or_else(|| format!("get {namespace}/{name}: {error}"))
            }
        }
    }
}

/// Whether the API could not answer, as opposed to having said no.
fn is_away(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500 && status.code != 429)
}

/// Whether a token is to be replaced: four fifths of its life are over, or a day.
fn stale(token: &Token, seconds: i64, now: Timestamp) -> bool {
    let age = Duration::try_from(now.duration_since(token.made)).unwrap_or_default();
    // Not by when it expires: that is told by another host's clock.
    let life = Duration::from_secs(seconds.unsigned_abs());
    age > TOKEN_AGE_MOST || age >= life * 4 / 5
}

#[async_trait::async_trait]
impl Objects for ApiObjects {
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<ConfigMap>, String> {
        self.cached(&self.config_maps, pod, name).await
    }

    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Secret>, String> {
        self.cached(&self.secrets, pod, name).await
    }

    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String, String> {
        let key = (spec::uid(pod).to_owned(), audience.unwrap_or_default().to_owned(), seconds);
        let now = Timestamp::now();
        if let Some(token) = self.tokens.lock().get(&key).filter(|token| !stale(token, seconds, now)) {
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
        let answer: TokenRequest = match api.create_subresource("token", &account, &PostParams::default(), &request).await {
            Ok(answer) => answer,
            // The old one is in the pod's volume anyway, and is replaced there when the API is back.
            Err(error) => {
                let old = self.tokens.lock().get(&key).filter(|_| is_away(&error)).map(|token| token.text.clone());
                return old.ok_or_else(|| format!("failed to fetch token of service account {}/{account}: {error}", spec::namespace(pod)));
            }
        };
        let status = answer.status.ok_or_else(|| "the token request was answered without a token".to_owned())?;
        let text = status.token.unwrap_or_default();
        let token = Token { text: text.clone(), made: now };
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
    async fn what_a_pod_has_used_stands_in_while_the_api_is_away() {
        let code = Arc::new(AtomicU16::new(200));
        let answered = code.clone();
        let api = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let code = answered.load(Ordering::Relaxed);
            let body = match (code, request.uri().path().ends_with("/token")) {
                (200, true) => json!({"status": {"token": "t", "expirationTimestamp": "2000-01-01T00:00:00Z"}}),
                (200, false) => json!({"data": {"a": "b"}}),
                _ => json!({"kind": "Status", "status": "Failure", "code": code}),
            };
            std::future::ready(http::Response::builder().status(code).body(kube::client::Body::from(body.to_string().into_bytes())))
        });
        let objects = ApiObjects::new(tricorn_client::in_process(api, "default"));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}})).unwrap();
        let served = async |answer: u16| {
            code.store(answer, Ordering::Relaxed);
            objects.config_maps.lock().values_mut().for_each(|kept| kept.asked -= FRESH);
            objects.tokens.lock().values_mut().for_each(|token| token.made -= Duration::from_secs(480));
            (objects.config_map(&pod, "c").await.is_ok_and(|found| found.is_some()), objects.token(&pod, None, 600).await.is_ok())
        };
        assert_eq!(served(500).await, (false, false), "nothing is known yet");
        assert_eq!(served(200).await, (true, true));
        let mut next = pod.clone();
        next.metadata.uid = Some("v".into());
        code.store(403, Ordering::Relaxed);
        assert!(objects.config_map(&pod, "c").await.is_ok() && objects.config_map(&next, "c").await.is_err(), "a new pod asks");
        objects.forget(|uid| uid == "u");
        assert_eq!(served(500).await, (true, true));
        assert_eq!(served(403).await, (false, false), "a refusal is an answer");
        objects.forget(|_| false);
        assert_eq!(served(500).await, (false, false), "its pod is gone");
    }
}
