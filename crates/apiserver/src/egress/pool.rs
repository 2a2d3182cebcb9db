//! A pool of HTTPS connections to one URL or Service, for webhooks and aggregated API servers.

use super::{CONNECT_TIMEOUT, Egress, ServiceReference, Stream, Upstream, errors};
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, RootCertStore};
use std::io;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

/// Shorter than the 90 seconds after which Go's servers close a connection, so that no request is sent on one that is just closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_IDLE_CONNECTIONS: usize = 64;
/// The timeout for connecting to a backend when another is left to try. The endpoints of a dead node stay ready for a while.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The CAs of the host, loaded on first use.
static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

/// TLS settings that trust a `caBundle`, which is PEM in base64, or the host's CAs if it is empty.
pub(crate) fn trusting(ca_bundle: &str) -> Result<ClientConfig, String> {
    if ca_bundle.is_empty() {
        let builder = ClientConfig::builder_with_provider(Arc::new(tricorn_pki::provider())).with_safe_default_protocol_versions();
        return Ok(builder.map_err(|error| error.to_string())?.with_root_certificates(SYSTEM_ROOTS.clone()).with_no_client_auth());
    }
    let pem = STANDARD.decode(ca_bundle).unwrap_or_default();
    tricorn_pki::client_config(&String::from_utf8_lossy(&pem), None, &[])
        .map_err(|_| "unable to load root certificates: unable to parse bytes as PEM block".to_owned())
}

/// Sends HTTP/1.1 requests over connections that it reuses. Clones share them.
#[derive(Clone)]
pub(crate) struct ConnectionPool(Client<Connector, Body>);

impl ConnectionPool {
    /// Connections go to the backends of `service`, or else to the host of a request's URL. Certificates are checked against that host.
    pub(crate) fn new(egress: &Arc<Egress>, service: Option<ServiceReference>, tls: ClientConfig) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(MAX_IDLE_CONNECTIONS);
        Self(builder.build(Connector(Arc::new(Destination { egress: egress.clone(), service, tls: Arc::new(tls) }))))
    }

    /// Returns the response once its headers have arrived. The caller sets the deadline.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, String> {
        self.0.request(request).await.map_err(|error| errors::root_cause(&error))
    }
}

struct Destination {
    egress: Arc<Egress>,
    service: Option<ServiceReference>,
    tls: Arc<ClientConfig>,
}

impl Destination {
    /// Connects to the first backend that answers.
    async fn connect(&self, url: &Uri) -> Result<Box<dyn Stream>, String> {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let mut backends = match &self.service {
            Some(service) => self.egress.backends(service).await.map_err(|err| err.message().to_owned())?,
            None => vec![Upstream::plain(host, url.port_u16().unwrap_or(443))],
        };
        // The order is random, but the failure must not be: it goes into an APIService's status, and each write starts a new check.
        let mut failure = String::new();
        while let Some(backend) = backends.pop() {
            let connecting = async { super::handshake(self.egress.dial(&backend).await?, host, self.tls.clone()).await };
            match tokio::time::timeout(if backends.is_empty() { CONNECT_TIMEOUT } else { FAILOVER_TIMEOUT }, connecting).await {
                Ok(Ok(stream)) => return Ok(Box::new(stream)),
                Ok(Err(error)) => failure = failure.max(error),
                Err(_) => failure = failure.max(format!("dial tcp {}: i/o timeout", backend.authority())),
            }
        }
        Err(failure)
    }
}

#[derive(Clone)]
struct Connector(Arc<Destination>);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let destination = self.0.clone();
        Box::pin(async move { destination.connect(&url).await.map(TokioIo::new).map_err(io::Error::other) })
    }
}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
