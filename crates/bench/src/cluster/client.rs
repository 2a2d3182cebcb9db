//! An API client that speaks protobuf like client-go, uses all servers in turn, and retries what they could not serve.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt};
use http::{Method, StatusCode, header};
use http_body_util::BodyExt;
use kube::client::Body;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::timeout;
use tricorn_schema::protobuf;

use super::resource::Resource;
use super::wire;

/// The default timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// A request is not retried after this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The pause after every server has failed a request once.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Objects in one page of a list.
const PAGE_SIZE: usize = 500;

pub(super) const JSON: &str = "application/json";
pub(super) const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";

/// A request that can be sent more than once.
pub(super) struct Request {
    method: Method,
    url: String,
    content_type: &'static str,
    accept: &'static str,
    body: Bytes,
}

impl Request {
    pub fn get(url: String) -> Self {
        Self::new(Method::GET, url)
    }

    /// A request without a body.
    pub fn new(method: Method, url: String) -> Self {
        Self { method, url, content_type: JSON, accept: protobuf::MEDIA_TYPE, body: Bytes::new() }
    }

    /// A request with a JSON body of the given type.
    pub fn json(method: Method, url: String, content_type: &'static str, body: &Value) -> Self {
        Self { content_type, body: body.to_string().into(), ..Self::new(method, url) }
    }

    /// Asks for the response in JSON, since custom resources have no protobuf form.
    pub fn accepting_json(self) -> Self {
        Self { accept: JSON, ..self }
    }

    pub fn dry_run(self) -> Self {
        let separator = if self.url.contains('?') { '&' } else { '?' };
        Self { url: format!("{}{separator}dryRun=All", self.url), ..self }
    }

    pub fn create(resource: Resource, object: Value) -> Result<Self> {
        let url = resource.collection(object["metadata"]["namespace"].as_str().unwrap_or_default());
        Self::new(Method::POST, url).with_object(resource, object)
    }

    pub fn update(resource: Resource, object: Value) -> Result<Self> {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let url = resource.object(text("namespace"), text("name"));
        Self::new(Method::PUT, url).with_object(resource, object)
    }

    fn with_object(self, resource: Resource, mut object: Value) -> Result<Self> {
        (object["apiVersion"], object["kind"]) = (json!(resource.api_version), json!(resource.kind));
        let body = protobuf::encode(&object).with_context(|| format!("encode a {}", resource.kind))?;
        Ok(Self { content_type: protobuf::MEDIA_TYPE, body: body.into(), ..self })
    }
}

/// A server's response, which may be an error.
pub(super) struct Response {
    pub status: StatusCode,
    pub body: Bytes,
    /// An earlier attempt failed, and may have taken effect.
    was_retried: bool,
}

impl Response {
    /// Returns the body, or the server's error.
    pub fn success(self, request: &Request) -> Result<Bytes> {
        if self.status.is_success() { Ok(self.body) } else { Err(self.error(request)) }
    }

    fn error(&self, request: &Request) -> anyhow::Error {
        let status = wire::decode::<wire::Status>(&self.body);
        let message = status.map_or_else(|_| String::from_utf8_lossy(&self.body).into_owned(), |status| status.message);
        anyhow!("{} {}: {}: {message}", request.method, request.url, self.status)
    }
}

/// A client of one cluster.
#[derive(Clone)]
pub struct ApiClient {
    servers: Arc<[kube::Client]>,
    next_server: Arc<AtomicUsize>,
    retries: Arc<AtomicU64>,
    attempt_timeout: Duration,
}

impl ApiClient {
    /// Uses `servers` in turn. One client is enough, also one that fails over by itself.
    pub fn new(servers: impl IntoIterator<Item = kube::Client>) -> Result<Self> {
        let servers: Arc<[_]> = servers.into_iter().collect();
        ensure!(!servers.is_empty(), "create an API client: no server is given");
        Ok(Self { servers, next_server: Arc::default(), retries: Arc::default(), attempt_timeout: ATTEMPT_TIMEOUT })
    }

    /// Uses the servers of these kubeconfigs in turn.
    pub async fn from_kubeconfigs(paths: &[PathBuf]) -> Result<Self> {
        let mut servers = Vec::new();
        for path in paths {
            servers.push(kube::Client::try_from(crate::api::config(path).await?).context("create a client")?);
        }
        Self::new(servers)
    }

    /// Sets how long to wait for one server before trying the next. Shorten it if servers may be paused or cut off.
    #[must_use]
    pub fn with_attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self { attempt_timeout, ..self }
    }

    /// The number of attempts so far that failed and were repeated.
    pub(super) fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// One client for each server.
    pub(super) fn each_server(&self) -> Vec<Self> {
        self.servers.iter().map(|server| Self { servers: [server.clone()].into(), ..self.clone() }).collect()
    }

    /// Sends a request until a server responds with something other than 429 or a server error.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        let (start, first) = (Instant::now(), self.next_server.fetch_add(1, Ordering::Relaxed));
        let mut failures = 0;
        loop {
            let attempt = async {
                let (head, body) = self.open(first + failures, request).await?.into_parts();
                anyhow::Ok(Response { status: head.status, body: body.collect_bytes().await?, was_retried: failures > 0 })
            };
            let error = match timeout(self.attempt_timeout, Box::pin(attempt)).await.context("no response").flatten() {
                Ok(response) if response.status.is_server_error() || response.status == StatusCode::TOO_MANY_REQUESTS => {
                    response.error(request)
                }
                Ok(response) => return Ok(response),
                Err(error) => error.context(format!("{} {}", request.method, request.url)),
            };
            if start.elapsed() > RETRY_TIMEOUT {
                return Err(error);
            }
            self.retries.fetch_add(1, Ordering::Relaxed);
            failures += 1;
            if failures % self.servers.len() == 0 {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Sends a request that must succeed, and returns the response's body.
    pub(super) async fn call(&self, request: &Request) -> Result<Bytes> {
        self.send(request).await?.success(request)
    }

    /// Sends a create or an update. A conflict with an earlier attempt of the same request counts as success.
    pub(super) async fn write(&self, request: &Request) -> Result<()> {
        match self.send(request).await? {
            Response { status: StatusCode::CONFLICT, was_retried: true, .. } => Ok(()),
            response => response.success(request).map(drop),
        }
    }

    pub(super) async fn create(&self, resource: Resource, object: Value) -> Result<()> {
        self.write(&Request::create(resource, object)?).await
    }

    /// Deletes an object or a selection, which may be gone already.
    pub(super) async fn delete(&self, url: String) -> Result<()> {
        let request = Request::new(Method::DELETE, url).accepting_json();
        match self.send(&request).await? {
            Response { status: StatusCode::NOT_FOUND, .. } => Ok(()),
            response => response.success(&request).map(drop),
        }
    }

    /// Lists a [selection](Resource::selection) in pages, passes each object's message to `visit`, and returns the list's resourceVersion.
    pub(super) async fn list(&self, selection: &str, mut visit: impl FnMut(Bytes) -> Result<()>) -> Result<String> {
        let mut token = String::new();
        loop {
            let request = Request::get(format!("{selection}&limit={PAGE_SIZE}&continue={token}"));
            let response = self.send(&request).await?;
            ensure!(response.status != StatusCode::GONE, Refused(StatusCode::GONE));
            let page: wire::List = wire::decode(&response.success(&request)?)?;
            page.items.into_iter().try_for_each(&mut visit)?;
            token = page.metadata.continue_token;
            if token.is_empty() {
                return Ok(page.metadata.resource_version);
            }
        }
    }

    /// Lists the metadata of a selection.
    pub(super) async fn list_metadata(&self, selection: &str) -> Result<Vec<wire::ObjectMeta>> {
        let mut all = Vec::new();
        let collect = |raw| {
            all.push(wire::Object::decode(raw)?.metadata);
            Ok(())
        };
        self.list(selection, collect).await?;
        Ok(all)
    }

    /// Opens a watch of a selection on the next server, without retries.
    pub(super) async fn watch(&self, selection: &str, version: &str) -> Result<BoxStream<'static, Result<wire::WatchEvent>>> {
        let request = Request::get(format!("{selection}&watch=true&allowWatchBookmarks=true&resourceVersion={version}"));
        let opening = self.open(self.next_server.fetch_add(1, Ordering::Relaxed), &request);
        let response = timeout(self.attempt_timeout, opening).await.context("open a watch: no response")??;
        ensure!(response.status().is_success(), Refused(response.status()));
        let events = stream::try_unfold((response.into_body(), BytesMut::new()), |(mut body, mut buffer)| async move {
            loop {
                if let Some(frame) = wire::take_frame(&mut buffer) {
                    return Ok(Some((wire::WatchEvent::decode(frame)?, (body, buffer))));
                }
                let Some(chunk) = body.frame().await else { return Ok(None) };
                buffer.extend_from_slice(&chunk?.into_data().unwrap_or_default());
            }
        });
        Ok(events.boxed())
    }

    async fn open(&self, turn: usize, request: &Request) -> Result<http::Response<Body>> {
        let built = http::Request::builder()
            .method(request.method.clone())
            .uri(&request.url)
            .header(header::USER_AGENT, "tricorn-bench")
            .header(header::ACCEPT, request.accept)
            .header(header::CONTENT_TYPE, request.content_type)
            .body(Body::from(request.body.clone()))?;
        Ok(self.servers[turn % self.servers.len()].send(built).await?)
    }
}

/// A server refused to open a watch or to continue a list.
#[derive(Debug)]
pub(super) struct Refused(pub StatusCode);

impl std::fmt::Display for Refused {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "a list or watch was refused: {}", self.0)
    }
}

impl std::error::Error for Refused {}
