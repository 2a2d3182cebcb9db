//! A client for the routes under `/tricorn/v1/`, which authenticates with the administrator's kubeconfig.

use anyhow::{Context, Result, bail};
use http::{Method, Request};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tricorn_cluster::protocol::BASE_PATH;

/// An API client with the administrator's credentials.
pub struct AdminClient {
    /// For requests to the Kubernetes API.
    pub client: kube::Client,
}

impl AdminClient {
    /// Gets a JSON response.
    pub async fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A> {
        self.json(Method::GET, path, Vec::new()).await
    }

    /// Posts `body` as JSON, and parses the response.
    pub async fn post<B: Serialize, A: DeserializeOwned>(&self, path: &str, body: &B) -> Result<A> {
        self.json(Method::POST, path, serde_json::to_vec(body)?).await
    }

    /// Sends a request without a body, and discards the response.
    pub async fn send_empty(&self, method: Method, path: &str) -> Result<()> {
        self.send(method, path, Vec::new()).await.map(drop)
    }

    /// Streams a response of any size.
    pub async fn stream(&self, path: &str) -> Result<impl futures::AsyncBufRead> {
        let request = Request::get(format!("{BASE_PATH}{path}")).body(Vec::new())?;
        self.client.request_stream(request).await.with_context(|| format!("GET {BASE_PATH}{path}"))
    }

    async fn json<A: DeserializeOwned>(&self, method: Method, path: &str, body: Vec<u8>) -> Result<A> {
        let text = self.send(method.clone(), path, body).await?;
        serde_json::from_str(&text).with_context(|| format!("parse the response to {method} {BASE_PATH}{path}"))
    }

    pub(super) async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Result<String> {
        let request =
            Request::builder().method(method.clone()).uri(format!("{BASE_PATH}{path}")).header("content-type", "application/json");
        match self.client.request_text(request.body(body)?).await {
            Ok(text) => Ok(text),
            Err(kube::Error::Api(status)) => bail!("{}", status.message),
            Err(error) => Err(error).with_context(|| format!("{method} {BASE_PATH}{path}")),
        }
    }
}
