//! Outgoing connections to kubelets, pods, Services and webhooks.
//!
//! For a single request, a caller resolves an [`Upstream`], and then sends a request of its own or forwards a client's. Webhooks and
//! aggregated API servers have a [`ConnectionPool`]. Pods are reached through a tunnel that their kubelet provides, so servers need no
//! route to the pod network.

mod body;
mod errors;
pub(crate) mod forward;
mod pool;
mod resolve;
pub(crate) mod service;
mod tunnel;
mod webhook;

pub(crate) use body::read_response;
pub(crate) use pool::{ConnectionPool, trusting};
pub(crate) use service::ServiceReference;
pub(crate) use webhook::{WebhookClient, WebhookError};

use crate::storage::Storage;
use axum::body::Body;
use http::header::{HOST, HeaderValue};
use http::{Request, Response};
use hyper::body::Incoming;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::keep_alive;
use tricorn_meta::Status;
use tunnel::Tunnel;

/// The timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a kubelet may take to send its response headers. Proxied requests have no such timeout.
pub(crate) const RESPONSE_HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of a kubelet's error response is read.
pub(crate) const MAX_ERROR_BODY_BYTES: usize = 4096;

/// Resolves upstreams and connects to them.
pub(crate) struct Egress {
    storage: Arc<Storage>,
    /// The client certificate and the CA for kubelets.
    kubelet_tls: Option<Arc<ClientConfig>>,
    /// Cancelled at shutdown, which closes all outgoing connections.
    pub stop: CancellationToken,
}

/// Where to connect, and how.
pub(crate) struct Upstream {
    pub host: String,
    pub port: u16,
    /// `None` for plain HTTP.
    pub tls: Option<Arc<ClientConfig>>,
    /// The common name that the upstream's certificate must have. A node can obtain a certificate for any address that it claims.
    pub user: Option<String>,
    /// For a pod, the tunnel through its kubelet.
    pub tunnel: Option<Tunnel>,
}

impl Upstream {
    /// A direct connection without TLS.
    fn plain(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port, tls: None, user: None, tunnel: None }
    }

    /// `host:port`, as in a URL.
    pub(crate) fn authority(&self) -> String {
        if self.host.contains(':') { format!("[{}]:{}", self.host, self.port) } else { format!("{}:{}", self.host, self.port) }
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Egress {
    pub(crate) fn new(storage: Arc<Storage>, kubelet_tls: Option<Arc<ClientConfig>>, stop: CancellationToken) -> Self {
        Self { storage, kubelet_tls, stop }
    }

    /// Sends `request` on a new connection and returns the response once its headers have arrived, which must be within `timeout`.
    pub(crate) async fn send(
        &self,
        upstream: &Upstream,
        mut request: Request<Body>,
        timeout: Option<Duration>,
    ) -> Result<Response<Incoming>, Status> {
        let dial_error = |error: String| Status::service_unavailable(format!("error dialing backend: {error}"));
        let host = HeaderValue::try_from(upstream.authority()).map_err(Status::internal)?;
        request.headers_mut().insert(HOST, host);
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.connect(upstream)).await;
        let stream = stream.map_err(|_| dial_error(format!("dial tcp {}: i/o timeout", upstream.authority())))?.map_err(dial_error)?;
        let sending = self.stop.run_until_cancelled(tricorn_net::send_request(stream, request));
        let sent = match timeout {
            Some(timeout) => {
                tokio::time::timeout(timeout, sending).await.map_err(|_| dial_error("timeout awaiting response headers".to_owned()))?
            }
            None => sending.await,
        };
        let sent = sent.ok_or_else(|| dial_error("the server is shutting down".to_owned()))?;
        let (response, connection) = sent.map_err(|error| dial_error(error.to_string()))?;
        // The connection stays open for the response body, but not beyond shutdown.
        drop(tokio::spawn(self.stop.child_token().run_until_cancelled_owned(connection)));
        Ok(response)
    }

    /// Connects, with TLS if the upstream uses it, and checks the certificate's common name.
    async fn connect(&self, upstream: &Upstream) -> Result<Box<dyn Stream>, String> {
        let stream = self.dial(upstream).await?;
        let Some(config) = upstream.tls.clone() else { return Ok(stream) };
        let stream = handshake(stream, &upstream.host, config).await?;
        if let Some(user) = &upstream.user {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let named = certificate.and_then(|der| tricorn_pki::subject(der).ok()).unwrap_or_default().common_name;
            if named != *user {
                return Err(format!("invalid node name; expected {user:?}, got {named:?}"));
            }
        }
        Ok(Box::new(stream))
    }

    /// Opens the upstream's tunnel, or else a TCP connection.
    async fn dial(&self, upstream: &Upstream) -> Result<Box<dyn Stream>, String> {
        if let Some(tunnel) = &upstream.tunnel
            && let Some(stream) = tunnel.open(self).await?
        {
            return Ok(stream);
        }
        let stream = TcpStream::connect((upstream.host.as_str(), upstream.port)).await;
        let stream = stream.map_err(|error| format!("dial tcp {}: {}", upstream.authority(), errors::root_cause(&error)))?;
        let _ = stream.set_nodelay(true);
        keep_alive(&stream);
        Ok(Box::new(stream))
    }
}

/// Runs `work` until it finishes or `stop` is cancelled.
pub(crate) async fn until_cancelled(stop: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
}

/// Starts TLS on `stream`. The certificate must be for `host`.
async fn handshake(stream: Box<dyn Stream>, host: &str, config: Arc<ClientConfig>) -> Result<TlsStream<Box<dyn Stream>>, String> {
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|error| errors::root_cause(&error))
}
