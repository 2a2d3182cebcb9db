//! An API client over mutual TLS that fails over to the next server when one does not respond.

mod availability;
mod servers;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt;
use http_body_util::combinators::MapErr;
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::Body;
use rustls::RootCertStore;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use tower::{BoxError, Service};
use tracing::debug;

pub use servers::Servers;

/// How long one server may take to accept a connection and finish the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an idle HTTP/2 connection is pinged. A worker sees no new pods until it has detected a dead connection.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A connection whose ping is not acknowledged within this time is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a remote client could not be created.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// There is no server in the list.
    #[error("connect to the API: no server URL is given")]
    NoServers,
    /// A server URL lacks a scheme or a host.
    #[error("connect to the API: {0} is not a URL of the form https://HOST:PORT")]
    BadServer(Uri),
    /// A certificate or key could not be read.
    #[error("read the {what} of the API client: {reason}")]
    BadPem {
        /// Which part.
        what: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// The kubeconfig could not be used.
    #[error("invalid kubeconfig: {0}")]
    Kubeconfig(#[from] kube::config::KubeconfigError),
    /// The client could not be created from the kubeconfig.
    #[error("create a client from the kubeconfig: {0}")]
    Client(#[from] kube::Error),
    /// The bearer token cannot be put in a header.
    #[error("the bearer token contains characters that are invalid in an HTTP header")]
    BadToken,
}

fn bad_pem(what: &'static str, reason: impl std::fmt::Display) -> RemoteError {
    RemoteError::BadPem { what, reason: reason.to_string() }
}

/// The client certificate. It can be replaced at any time, and new connections then present the new one.
#[derive(Debug, Default)]
pub struct ClientIdentity {
    current: ArcSwapOption<CertifiedKey>,
}

impl ClientIdentity {
    /// An identity from a certificate chain and its private key, both PEM.
    pub fn new(certificate_pem: &str, key_pem: &str) -> Result<Self, RemoteError> {
        let identity = Self::default();
        identity.replace(certificate_pem, key_pem)?;
        Ok(identity)
    }

    /// Replaces the certificate and its key.
    pub fn replace(&self, certificate_pem: &str, key_pem: &str) -> Result<(), RemoteError> {
        let chain = CertificateDer::pem_slice_iter(certificate_pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| bad_pem("certificate", error))?;
        if chain.is_empty() {
            return Err(bad_pem("certificate", "no CERTIFICATE block"));
        }
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|error| match error {
            pem::Error::NoItemsFound => bad_pem("private key", "no PRIVATE KEY block"),
            error => bad_pem("private key", error),
        })?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|error| bad_pem("private key", error))?;
        self.current.store(Some(Arc::new(CertifiedKey::new(chain, key))));
        Ok(())
    }
}

impl ResolvesClientCert for ClientIdentity {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }

    fn has_certs(&self) -> bool {
        self.current.load().is_some()
    }
}

/// The settings of a remote client.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    /// The API servers. Keep a clone of the `Arc` to update the list later.
    pub servers: Arc<Servers>,
    /// The CA that signed the servers' certificates, PEM.
    pub ca_pem: String,
    /// The client certificate, if any. Keep a clone of the `Arc` to replace it later.
    pub identity: Option<Arc<ClientIdentity>>,
    /// A bearer token to send, if any.
    pub bearer_token: Option<String>,
    /// The namespace that requests without one go to.
    pub default_namespace: String,
}

/// The name that the certificate of the server at `url` must have. The same CA signs workers' certificates for any IP address that they
/// claim, so an address proves nothing. It is replaced by `kubernetes`, a name that only servers get.
pub fn server_name(url: &Uri) -> Result<ServerName<'static>, InvalidDnsNameError> {
    match ServerName::try_from(url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())? {
        ServerName::IpAddress(_) => "kubernetes".try_into(),
        name => Ok(name),
    }
}

/// Creates a client with failover, mutual TLS and HTTP/2.
pub fn remote(config: &RemoteConfig) -> Result<kube::Client, RemoteError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(config.ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|error| bad_pem("CA certificate", error))?;
        roots.add(certificate).map_err(|error| bad_pem("CA certificate", error))?;
    }
    #[expect(
        deprecated,
        reason = "rustls deprecates ring for lacking post-quantum key exchange; Tricorn links ring anyway, for hashes and certificates"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| bad_pem("TLS settings", error))?
        .with_root_certificates(roots);
    let tls = match &config.identity {
        Some(identity) => tls.with_client_cert_resolver(identity.clone()),
        None => tls.with_no_client_auth(),
    };
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .with_server_name_resolver(server_name)
        .enable_all_versions()
        .wrap_connector(tcp);
    let connector = TimeoutConnector { inner: https, timeout: CONNECT_TIMEOUT };
    let http = HttpClient::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_TIMEOUT)
        // hyper also considers a connection idle if it carries one watch and is not pooled, which happens when two are opened at once.
        .http2_keep_alive_while_idle(true)
        .http2_adaptive_window(true)
        // Late frames for a cancelled request count as errors for the life of the connection, and would eventually close it.
        .http2_max_local_error_reset_streams(None)
        .build(connector);
    let bearer = match &config.bearer_token {
        Some(token) => {
            let mut value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| RemoteError::BadToken)?;
            value.set_sensitive(true);
            Some(value)
        }
        None => None,
    };
    let failover = Failover { http, servers: config.servers.clone(), bearer };
    Ok(kube::Client::new(failover, config.default_namespace.as_str()))
}

/// Creates a client from the current context of a kubeconfig. It never retries: a write that got a 503 may have been applied.
pub async fn from_kubeconfig(yaml: &str) -> Result<kube::Client, RemoteError> {
    let kubeconfig = kube::config::Kubeconfig::from_yaml(yaml)?;
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default()).await?;
    config.default_retry = false;
    Ok(kube::Client::try_from(config)?)
}

type Http = HttpClient<TimeoutConnector<HttpsConnector<HttpConnector>>, Body>;

/// A connector with a timeout that covers the TLS handshake: a paused host still accepts TCP connections, but never completes a handshake.
#[derive(Clone)]
struct TimeoutConnector<S> {
    inner: S,
    timeout: Duration,
}

impl<S> Service<Uri> for TimeoutConnector<S>
where
    S: Service<Uri, Error = BoxError>,
    S::Future: Send + 'static,
    S::Response: 'static,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.timeout, self.inner.call(uri));
        Box::pin(async move { connecting.await.unwrap_or_else(|_| Err("connection timed out".into())) })
    }
}

/// Sends each request to the current server, and to the next ones if that cannot be reached.
#[derive(Clone)]
struct Failover {
    http: Http,
    servers: Arc<Servers>,
    bearer: Option<HeaderValue>,
}

/// A response body that fails over when its connection breaks, so that the next request does not wait for the same server.
type ResponseBody = MapErr<Incoming, Box<dyn FnMut(hyper::Error) -> hyper::Error + Send>>;

impl Service<Request<Body>> for Failover {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move { this.send(request).await })
    }
}

impl Failover {
    async fn send(self, request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
        let (mut head, mut body) = request.into_parts();
        if let Some(bearer) = &self.bearer {
            head.headers.insert(header::AUTHORIZATION, bearer.clone());
        }
        let path = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let mut last: Option<BoxError> = None;
        for _ in 0..self.servers.count() {
            let Some((index, scheme, authority)) = self.servers.current() else { continue };
            let retry_body = body.try_clone();
            let uri = Uri::builder().scheme(scheme).authority(authority.clone()).path_and_query(path.clone()).build()?;
            let mut attempt = Request::new(body);
            *attempt.method_mut() = head.method.clone();
            *attempt.uri_mut() = uri;
            *attempt.headers_mut() = head.headers.clone();
            *attempt.extensions_mut() = head.extensions.clone();
            let error = match self.http.request(attempt).await {
                Ok(response) => {
                    // A server that is partitioned from the others is still reachable, and keeps responding with these codes.
                    if matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
                        self.servers.record_failure(index, &authority, &response.status().to_string());
                    } else {
                        self.servers.record_success(&authority);
                    }
                    let servers = self.servers.clone();
                    let broken = move |error| {
                        servers.advance(index);
                        error
                    };
                    return Ok(response.map(|body| body.map_err(Box::new(broken) as Box<_>)));
                }
                Err(error) => error,
            };
            // A read, or a request that was never sent, is safe to retry. A write that may have arrived is left to the caller.
            let retryable = error.is_connect() || head.method == Method::GET;
            // hyper's message names neither the server nor the cause, and callers log only the top-level message.
            let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
            let cause = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
            debug!(server = %authority, error = cause, retryable, "API request failed");
            self.servers.record_failure(index, &authority, &cause);
            let error = format!("{authority}: {cause}");
            match retry_body {
                Some(retry_body) if retryable => body = retry_body,
                _ => return Err(error.into()),
            }
            last = Some(error.into());
        }
        Err(last.unwrap_or_else(|| "no API server is configured".into()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tricorn_pki::{ClientAuth, Profile, RotatingIdentity, server_config};

    /// A server that answers every connection's first request with an empty list of groups.
    async fn respond_with(listener: TcpListener, code: u16) {
        let body = r#"{"kind":"APIGroupList","apiVersion":"v1","groups":[]}"#;
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut buffer = [0_u8; 4096];
            let _ = socket.read(&mut buffer).await.unwrap();
            let answer = format!(
                "HTTP/1.1 {code} So\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                body.len()
            );
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
    }

    fn urls(servers: &[std::net::SocketAddr]) -> Vec<Uri> {
        servers.iter().map(|address| format!("http://{address}").parse().unwrap()).collect()
    }

    fn client_of(servers: [std::net::SocketAddr; 2]) -> kube::Client {
        client(Servers::new(&urls(&servers)).unwrap(), "")
    }

    fn client(servers: Arc<Servers>, ca_pem: &str) -> kube::Client {
        let config =
            RemoteConfig { servers, ca_pem: ca_pem.into(), identity: None, bearer_token: None, default_namespace: "default".into() };
        remote(&config).unwrap()
    }

    #[tokio::test]
    async fn only_503_and_504_cause_a_failover() {
        for (code, is_left) in [(503, true), (504, true), (500, false), (429, false)] {
            let (first, next) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
            let client = client_of([&first, &next].map(|listener| listener.local_addr().unwrap()));
            let _servers: tokio::task::JoinSet<()> = [respond_with(first, code), respond_with(next, 200)].into_iter().collect();
            let ask = async || tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().is_ok();
            assert_eq!((ask().await, ask().await), (false, is_left), "{code}");
        }
    }

    #[tokio::test]
    async fn the_next_server_is_asked_when_the_first_refuses() {
        // Bound so that no other test gets the port, but not listening.
        let dead = tokio::net::TcpSocket::new_v4().unwrap();
        dead.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let dead_address = dead.local_addr().unwrap();
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live_address = live.local_addr().unwrap();
        let server = tokio::spawn(respond_with(live, 200));
        let client = client_of([dead_address, live_address]);
        let groups = tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().unwrap();
        assert!(groups.groups.is_empty());
        server.abort();
    }

    #[tokio::test]
    async fn a_server_added_later_is_used_once_the_current_one_fails() {
        let (old, new) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let all = urls(&[&new, &old].map(|listener| listener.local_addr().unwrap()));
        let servers = Servers::new(&all[1..]).unwrap();
        let client = client(servers.clone(), "");
        let _servers: tokio::task::JoinSet<()> = [respond_with(old, 503), respond_with(new, 200)].into_iter().collect();
        let ask = async || tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().is_ok();
        assert!(!ask().await);
        servers.replace(&all).unwrap();
        assert_eq!((ask().await, ask().await), (false, true));
    }

    /// When two connections to a server are opened at once, the pool keeps one and the other carries a single request. Dropping the pool
    /// has the same effect.
    #[tokio::test]
    async fn a_watch_on_an_unpooled_connection_detects_a_dead_server() {
        let (now, hour) = (std::time::SystemTime::now(), Duration::from_hours(1));
        let authority = tricorn_pki::Authority::create("ca", now, hour).unwrap();
        let identity = authority.issue(&Profile::server("s1", vec!["kubernetes".into()], hour), now).unwrap();
        let tls = server_config(RotatingIdentity::new(&identity).unwrap(), &ClientAuth::None, &["h2"]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = Servers::new(&[format!("https://{}", listener.local_addr().unwrap()).parse().unwrap()]).unwrap();
        let client = client(servers, authority.certificate_pem());
        let mut serving = std::pin::pin!(async {
            let stream = tokio_rustls::TlsAcceptor::from(Arc::new(tls)).accept(listener.accept().await.unwrap().0).await.unwrap();
            let quiet = || StreamBody::new(futures::stream::pending::<Result<Frame<&[u8]>, BoxError>>());
            let watch = hyper::service::service_fn(move |_| async move { Ok::<_, BoxError>(Response::new(quiet())) });
            hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), watch).await
        });
        let mut watch = tokio::select! {
            answer = client.send(Request::new(Body::empty())) => answer.unwrap().into_body(),
            ended = &mut serving => panic!("{ended:?}"),
        };
        drop(client);
        // The server is no longer polled, and its socket stays open.
        tokio::time::pause();
        let frame = tokio::time::timeout(2 * (PING_INTERVAL + PING_TIMEOUT), watch.frame()).await;
        assert!(matches!(frame, Ok(Some(Err(_)))), "{frame:?}");
    }

    #[test]
    fn a_list_without_servers_is_refused() {
        assert!(matches!(Servers::new(&[]), Err(RemoteError::NoServers)));
        assert!(matches!(Servers::new(&["/path".parse().unwrap()]), Err(RemoteError::BadServer(_))));
    }
}
