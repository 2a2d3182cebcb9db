//! The service account tokens of the node's pods.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;

use super::request;
use crate::pod::spec;
use crate::sources::checkpoints::Checkpoints;

const CHECKPOINTS: &str = "tokens";
/// A token older than this is replaced whatever its lifetime.
const MAX_TOKEN_AGE: Duration = Duration::from_hours(24);

/// The pod's UID, the audience, and the requested lifetime in seconds.
type Key = (String, String, i64);

struct Token {
    text: String,
    issued: Timestamp,
    /// The lifetime that was granted, which may be less than was requested.
    seconds: i64,
}

impl Token {
    /// Whether it needs a refresh: after 80% of its lifetime, or after a day.
    fn needs_refresh(&self, now: Timestamp) -> bool {
        let age = Duration::try_from(now.duration_since(self.issued)).unwrap_or_default();
        // The token's expiration time is not used, since it comes from another host's clock.
        let life = Duration::from_secs(self.seconds.unsigned_abs());
        age > MAX_TOKEN_AGE || age >= life * 4 / 5
    }
}

pub(super) struct Tokens {
    client: kube::Client,
    checkpoints: Option<Checkpoints>,
    tokens: Mutex<HashMap<Key, Token>>,
}

impl Tokens {
    /// The tokens in `checkpoints` are used only while the API is unavailable.
    pub fn new(client: kube::Client, checkpoints: Option<Checkpoints>) -> Self {
        let saved = checkpoints.iter().flat_map(|checkpoints| checkpoints.load::<(Key, String)>(CHECKPOINTS));
        let tokens = saved.map(|(key, text)| (key, Token { text, issued: Timestamp::UNIX_EPOCH, seconds: 0 })).collect();
        Self { client, checkpoints, tokens: Mutex::new(tokens) }
    }

    pub async fn get(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String, String> {
        let (key, now) = ((spec::uid(pod).to_owned(), audience.unwrap_or_default().to_owned(), seconds), Timestamp::now());
        let old = match self.tokens.lock().get(&key) {
            Some(token) if !token.needs_refresh(now) => return Ok(token.text.clone()),
            token => token.map(|token| token.text.clone()),
        };
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), spec::namespace(pod));
        let (params, body) = (PostParams::default(), token_request(pod, audience, seconds));
        let response: TokenRequest = match request(old.is_some(), || api.create_subresource("token", account, &params, &body)).await {
            Ok(response) => response,
            // The old token is in the pod's volume anyway, and is replaced there when the API is back.
            Err(failure) => {
                let failed = || format!("failed to fetch token of service account {}/{account}: {}", spec::namespace(pod), failure.message);
                return old.filter(|_| failure.is_temporary).ok_or_else(failed);
            }
        };
        let text = response.status.and_then(|status| status.token).ok_or("the TokenRequest response has no token")?;
        let seconds = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(seconds);
        if let Some(checkpoints) = &self.checkpoints {
            checkpoints.save(CHECKPOINTS, &checkpoint_key(&key), (key.clone(), text.clone()));
        }
        self.tokens.lock().insert(key, Token { text: text.clone(), issued: now, seconds });
        Ok(text)
    }

    pub fn evict_unused(&self, is_user: impl Fn(&str) -> bool) {
        for (key, _) in self.tokens.lock().extract_if(|(uid, ..), _| !is_user(uid)) {
            self.checkpoints.iter().for_each(|checkpoints| checkpoints.remove(CHECKPOINTS, &checkpoint_key(&key)));
        }
    }
}

fn checkpoint_key((uid, audience, seconds): &Key) -> String {
    format!("{uid}/{seconds}/{audience}")
}

fn token_request(pod: &Pod, audience: Option<&str>, seconds: i64) -> TokenRequest {
    TokenRequest {
        spec: Some(TokenRequestSpec {
            attestations: None,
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
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources::fake_api::FakeApi;

    #[tokio::test]
    async fn a_token_is_refreshed_after_four_fifths_of_the_lifetime_that_was_granted() {
        let tokens = Tokens::new(FakeApi::default().client(), None);
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}})).unwrap();
        tokens.get(&pod, None, 86_400).await.unwrap();
        let tokens = tokens.tokens.lock();
        let token = tokens.values().next().unwrap();
        assert_eq!([2879, 2880].map(|age| token.needs_refresh(token.issued + Duration::from_secs(age))), [false, true]);
    }
}
