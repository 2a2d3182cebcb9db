//! Posts TokenReviews and SubjectAccessReviews to a webhook.

use super::config_file;
use crate::http::client::{CallError, Client};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The versions of both reviews.
pub(super) const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Bounds the connections to one webhook, and the memory for its responses. Anyone can cause a call by sending a token.
const MAX_CONCURRENT_CALLS: usize = 128;

pub(super) struct ReviewClient {
    client: Client,
    api_version: String,
    kind: &'static str,
    /// Covers the wait for a permit and all attempts.
    timeout: Duration,
    permits: Semaphore,
}

impl ReviewClient {
    pub(super) async fn open(kubeconfig: &Path, api_version: String, kind: &'static str, timeout: Duration) -> Result<Self, String> {
        let client = Client::from_kubeconfig(kubeconfig).await;
        let client = client.map_err(|why| format!("failed to load the webhook's kubeconfig {}: {why}", kubeconfig.display()))?;
        Ok(Self { client, api_version, kind, timeout, permits: Semaphore::new(MAX_CONCURRENT_CALLS) })
    }

    /// Returns the `status` of the webhook's answer, and the size of that answer.
    pub(super) async fn send<T: DeserializeOwned + Default>(&self, spec: &Value) -> Result<(T, usize), CallError> {
        let review = json!({"kind": self.kind, "apiVersion": self.api_version, "metadata": {}, "spec": spec}).to_string();
        let call = async {
            let _permit = self.permits.acquire().await;
            self.client.post(review.into(), self.timeout, INITIAL_BACKOFF, CallError::is_transient).await
        };
        let body = tokio::time::timeout(self.timeout, call).await.unwrap_or(Err(CallError::Timeout))?;
        Ok((self.status(&body).map_err(CallError::Invalid)?, body.len()))
    }

    fn status<T: DeserializeOwned + Default>(&self, body: &[u8]) -> Result<T, String> {
        let mut answer = tricorn_meta::json::parse(body).map_err(|error| format!("it is not JSON: {error}"))?;
        if !answer.is_object() || answer["kind"].as_str().is_some_and(|kind| !kind.is_empty() && kind != self.kind) {
            return Err(format!("it is not a {}", self.kind));
        }
        match answer["status"].take() {
            Value::Null => Ok(T::default()),
            // serde would read a list as the fields in order.
            status @ Value::Object(_) => config_file::decode(status).map_err(|why| format!("status.{why}")),
            _ => Err("its status is not an object".to_owned()),
        }
    }
}
