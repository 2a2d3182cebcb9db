//! Sends signed requests, with timeouts and retries. A signed URL grants access, so errors name only the endpoint.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::{Buf, Bytes};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use rusty_s3::S3Action;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use url::Url;

use super::io_error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For a request with its body, and for each piece of a response. The store ends a snapshot that is not read for two minutes.
const TIMEOUT: Duration = Duration::from_secs(100);
/// It also has to cover a difference between the clocks.
const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
/// The longest listing or error that is read.
const MAX_TEXT_BYTES: u64 = 8 << 20;

/// Lets a blocking thread wait for the runtime.
#[derive(Clone)]
struct Waiter {
    runtime: Handle,
    stop: CancellationToken,
}

impl Waiter {
    fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let timed = async { tokio::time::timeout(TIMEOUT, future).await };
        let finished = self.runtime.block_on(self.stop.run_until_cancelled(timed)).context("cancelled")?;
        finished.map_err(|_| anyhow!("no response within {} s", TIMEOUT.as_secs()))
    }
}

pub(super) struct Transport {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    waiter: Waiter,
}

impl Transport {
    pub(super) fn new(ca_file: Option<&Path>, stop: CancellationToken) -> Result<Self> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let https = HttpsConnectorBuilder::new().with_tls_config(tls_config(ca_file)?).https_or_http().enable_http1().wrap_connector(tcp);
        Ok(Self { client: Client::builder(TokioExecutor::new()).build(https), waiter: Waiter { runtime: Handle::try_current()?, stop } })
    }

    /// Returns a successful response. A failed connection and a server's error are retried.
    pub(super) fn send<'a, A: S3Action<'a>>(&self, action: &A, body: Bytes) -> Result<Response> {
        let (url, mut delays) = (action.sign(SIGNATURE_LIFETIME), RETRY_DELAYS.into_iter());
        let endpoint = url.origin().ascii_serialization();
        loop {
            let (error, may_pass) = match self.send_once(A::METHOD.to_str(), &url, body.clone()) {
                Ok(response) if response.status.is_success() => return Ok(response),
                Ok(response) => {
                    let status = response.status;
                    (
                        anyhow!("{endpoint} responded with {}", explain(status, &response.text().unwrap_or_default())),
                        status.is_server_error(),
                    )
                }
                Err(error) => (error.context(format!("cannot reach {endpoint}")), true),
            };
            let Some(delay) = delays.next().filter(|_| may_pass) else { return Err(error) };
            self.waiter.wait(async { tokio::time::sleep(delay).await })?;
        }
    }

    fn send_once(&self, method: &str, url: &Url, body: Bytes) -> Result<Response> {
        let mut request = Request::builder().method(method).uri(url.as_str());
        if method != Method::GET.as_str() {
            // S3 wants it also for an empty body.
            request = request.header(header::CONTENT_LENGTH, body.len());
        }
        let (head, body) = self.waiter.wait(self.client.request(request.body(Full::new(body))?))??.into_parts();
        Ok(Response { status: head.status, headers: head.headers, body, unread: Bytes::new(), waiter: self.waiter.clone() })
    }

    /// The same client for a request that cleans up, and so must be sent even after a cancellation.
    pub(super) fn uncancelled(&self) -> Self {
        Self { client: self.client.clone(), waiter: Waiter { stop: CancellationToken::new(), ..self.waiter.clone() } }
    }
}

fn tls_config(ca_file: Option<&Path>) -> Result<ClientConfig> {
    if let Some(path) = ca_file {
        let read = || anyhow::Ok(tricorn_pki::client_config(&crate::text_file::read(path)?, None, &[])?);
        return read().with_context(|| format!("use the certificates in {}", path.display()));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(Arc::new(tricorn_pki::provider())).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Describes an error response. The rest of its body may repeat the signature.
pub(super) fn explain(status: StatusCode, body: &str) -> String {
    let element = |name: &str| Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let Some(code) = element("Code") else { return status.to_string() };
    let advice = match code {
        "NoSuchBucket" => "; create the bucket",
        "AccessDenied" | "InvalidAccessKeyId" | "SignatureDoesNotMatch" => "; check the S3 credentials, their permissions and the clock",
        "PermanentRedirect" | "AuthorizationQueryParametersError" => "; check --backup-s3-region",
        _ => "",
    };
    format!("{code} ({}){advice}", element("Message").unwrap_or(status.as_str()).trim_end_matches('.'))
}

/// A response, whose body is read as it arrives.
pub(super) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Incoming,
    unread: Bytes,
    waiter: Waiter,
}

impl Response {
    pub(super) fn text(self) -> Result<String> {
        Ok(io::read_to_string(self.take(MAX_TEXT_BYTES))?)
    }
}

impl Read for Response {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let frame = self.waiter.wait(self.body.frame()).and_then(|frame| Ok(frame.transpose()?));
            let Some(frame) = frame.map_err(|error| io_error(&error.context("the download from S3 broke off")))? else { return Ok(0) };
            self.unread = frame.into_data().unwrap_or_default();
        }
        let length = output.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut output[..length]);
        Ok(length)
    }
}
