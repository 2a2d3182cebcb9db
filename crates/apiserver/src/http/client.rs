//! The client for endpoints that an administrator configures: the audit, token and authorization webhooks, and OpenID providers.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use kube::config::{KubeConfigOptions, Kubeconfig};
use std::error::Error;
use std::path::Path;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The delay between attempts grows by half each time, as upstream's does.
const MAX_ATTEMPTS: u32 = 5;

/// Why a call gave no usable response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("failed to connect: {0}")]
    Connect(String),
    #[error("the connection failed: {0}")]
    Connection(String),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("the response has status {0}")]
    Status(StatusCode),
    #[error("invalid response: {0}")]
    Invalid(String),
}

impl CallError {
    /// Whether the endpoint is up, and may well succeed in a moment.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Status(code) => code.is_server_error() || *code == StatusCode::TOO_MANY_REQUESTS,
            other => matches!(other, Self::Connection(_)),
        }
    }

    fn transport(error: &(dyn Error + 'static)) -> Self {
        let causes = || std::iter::successors(Some(error), |cause| (*cause).source());
        let root = causes().last().map(ToString::to_string).unwrap_or_default();
        let is_connect = causes().filter_map(|cause| cause.downcast_ref()).any(hyper_util::client::legacy::Error::is_connect);
        if is_connect { Self::Connect(root) } else { Self::Connection(root) }
    }
}

/// Calls one URL over connections that it reuses. It follows no redirect.
pub(crate) struct Client(kube::Client);

impl Client {
    /// A client with the URL and credentials of a kubeconfig's current context.
    pub(crate) async fn from_kubeconfig(path: &Path) -> Result<Self, String> {
        // After its first line, a syntax error quotes the file, which has credentials.
        let kubeconfig = Kubeconfig::read_from(path).map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())?;
        let names_proxy = kubeconfig.clusters.iter().flat_map(|named| &named.cluster).any(|cluster| cluster.proxy_url.is_some());
        let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
        let mut config = config.map_err(|error| error.to_string())?;
        // Proxies are not supported. One in the file is refused below, but `HTTPS_PROXY` is often set for image pulls alone.
        config.proxy_url = config.proxy_url.filter(|_| names_proxy);
        Self::new(config)
    }

    /// A client without credentials that trusts these CA certificates, or the host's if there are none.
    pub(crate) fn for_url(url: Uri, authorities: &[Vec<u8>]) -> Result<Self, String> {
        let mut config = kube::Config::new(url);
        config.root_cert = (!authorities.is_empty()).then(|| authorities.to_vec());
        Self::new(config)
    }

    fn new(mut config: kube::Config) -> Result<Self, String> {
        if !matches!(config.cluster_url.scheme_str(), Some("https" | "http")) {
            return Err("the URL must start with https:// or http://".to_owned());
        }
        config.default_retry = false;
        config.try_into().map(Self).map_err(|error: kube::Error| error.to_string())
    }

    pub(crate) async fn get(&self, timeout: Duration) -> Result<Bytes, CallError> {
        self.call(Method::GET, Bytes::new(), timeout).await
    }

    /// Posts `json`, and repeats that after the errors that `retries` selects. `timeout` applies to each attempt.
    pub(crate) async fn post(
        &self,
        json: Bytes,
        timeout: Duration,
        mut backoff: Duration,
        retries: fn(&CallError) -> bool,
    ) -> Result<Bytes, CallError> {
        for _ in 1..MAX_ATTEMPTS {
            match self.call(Method::POST, json.clone(), timeout).await {
                Err(error) if retries(&error) => tokio::time::sleep(backoff).await,
                done => return done,
            }
            backoff += backoff / 2;
        }
        self.call(Method::POST, json, timeout).await
    }

    async fn call(&self, method: Method, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        // A target without a leading slash makes the client use its URL unchanged.
        let mut request = Request::builder().method(method).uri("webhook").header(ACCEPT, "application/json, */*");
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let request = request.body(body.into()).map_err(|error| CallError::Connect(error.to_string()))?;
        let exchange = async {
            let response = self.0.send(request).await.map_err(|error| CallError::transport(&error))?;
            if !response.status().is_success() {
                return Err(CallError::Status(response.status()));
            }
            match Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await {
                Ok(body) => Ok(body.to_bytes()),
                Err(error) if error.is::<LengthLimitError>() => {
                    Err(CallError::Invalid(format!("it is larger than {} MiB", MAX_RESPONSE_BYTES >> 20)))
                }
                Err(error) => Err(CallError::transport(&*error)),
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(CallError::Timeout))
    }
}

#[cfg(test)]
impl From<kube::Client> for Client {
    fn from(client: kube::Client) -> Self {
        Self(client)
    }
}
