//! A client over mutual TLS that knows every server and moves to the next one when one does not answer.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use http::uri::{Authority, PathAndQuery, Scheme};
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
use tracing::{debug, info};

/// How long one server may take to accept a connection and finish the handshake, in milliseconds.
const CONNECT_TIMEOUT_MS: u64 = 3_000;
/// How often a silent HTTP/2 connection is asked whether it lives, in milliseconds. Until a dead one is found, a worker hears of no new pods.
const PING_INTERVAL_MS: u64 = 1_000;
/// How long the answer to that may take before the connection counts as dead, in milliseconds.
const PING_TIMEOUT_MS: u64 = 2_000;

/// What can be wrong with the parts that a remote client is made from.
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
    #[error("use the kubeconfig: {0}")]
    Kubeconfig(#[from] kube::config::KubeconfigError),
    /// The client could not be made from the kubeconfig.
    #[error("make a client from the kubeconfig: {0}")]
    Client(#[from] kube::Error),
    /// The bearer token cannot be put in a header.
    #[error("the bearer token contains characters that no header may have")]
    BadToken,
}

fn bad_pem(what: &'static str, reason: impl std::fmt::Display) -> RemoteError {
    RemoteError::BadPem { what, reason: reason.to_string() }
}

/// The certificate that the client shows. It can be replaced while connections are open; new ones show the new one.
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

    /// Shows another certificate from now on.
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

/// What a remote client is made from.
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    /// Whom it talks to. Keep a clone of the `Arc` to tell it of others later.
    pub servers: Arc<Servers>,
    /// The CA that signed the servers' certificates, PEM.
    pub ca_pem: String,
    /// The certificate to show, if any. Keep a clone of the `Arc` to replace it later.
    pub identity: Option<Arc<ClientIdentity>>,
    /// A bearer token to send, if any.
    pub bearer_token: Option<String>,
    /// The namespace that requests without one go to.
    pub default_namespace: String,
}

/// The servers, and which of them is in use.
#[derive(Debug, Default)]
pub struct Servers {
    list: ArcSwap<Vec<(Scheme, Authority)>>,
    current: AtomicUsize,
}

impl Servers {
    /// The servers at these URLs, such as `https://172.30.0.11:6443`; the first is tried first.
    pub fn new(uris: &[Uri]) -> Result<Arc<Self>, RemoteError> {
        let servers = Self::default();
        servers.replace(uris)?;
        Ok(Arc::new(servers))
    }

    /// These from now on. The one in use stays so, if it is among them.
    pub fn replace(&self, uris: &[Uri]) -> Result<(), RemoteError> {
        let list = uris
            .iter()
            .map(|uri| match (uri.scheme(), uri.authority()) {
                (Some(scheme), Some(authority)) => Ok((scheme.clone(), authority.clone())),
                _ => Err(RemoteError::BadServer(uri.clone())),
            })
            .collect::<Result<Vec<_>, _>>()?;
        if list.is_empty() {
            return Err(RemoteError::NoServers);
        }
        let used = self.list.load().get(self.current.load(Ordering::Acquire)).and_then(|used| list.iter().position(|one| one == used));
        self.list.store(Arc::new(list));
        self.current.store(used.unwrap_or(0), Ordering::Release);
        Ok(())
    }

    /// Moves on from `failed`, unless somebody has already.
    fn advance(&self, failed: usize) {
        let next = (failed + 1) % self.list.load().len().max(1);
        let moved = self.current.compare_exchange(failed, next, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if moved
            && next != failed
            && let Some((_, authority)) = self.list.load().get(next)
        {
            info!(server = %authority, "talking to the next API server");
        }
    }
}

/// What the certificate of the server at `url` must name. Workers have theirs from the same authority, for whatever address they say; so an address
/// proves nothing, and a name that only servers are given stands in for it.
pub fn server_name(url: &Uri) -> Result<ServerName<'static>, InvalidDnsNameError> {
    match ServerName::try_from(url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())? {
        ServerName::IpAddress(_) => "kubernetes".try_into(),
        name => Ok(name),
    }
}

/// Makes a client from explicit parts: several servers with fail-over, mutual TLS, HTTP/2.
pub fn remote(config: &RemoteConfig) -> Result<kube::Client, RemoteError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(config.ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|error| bad_pem("CA certificate", error))?;
        roots.add(certificate).map_err(|error| bad_pem("CA certificate", error))?;
    }
    #[expect(deprecated, reason = "it has no post-quantum key exchange: decision 50")]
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
    tcp.set_connect_timeout(Some(Duration::from_millis(CONNECT_TIMEOUT_MS)));
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .with_server_name_resolver(server_name)
        .enable_all_versions()
        .wrap_connector(tcp);
    let connector = WithDeadline { inner: https, deadline: Duration::from_millis(CONNECT_TIMEOUT_MS) };
    let http = HttpClient::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http2_keep_alive_interval(Duration::from_millis(PING_INTERVAL_MS))
        .http2_keep_alive_timeout(Duration::from_millis(PING_TIMEOUT_MS))
        // hyper also takes a connection for idle that carries one watch and is in no pool, as when two were made at the same time.
        .http2_keep_alive_while_idle(true)
        .http2_adaptive_window(true)
        // What still comes for a request that was given up counts as an error, for as long as the connection lasts.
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

/// Makes a client from the text of a kubeconfig, its current context. It repeats nothing: a write that was answered with 503 may have happened.
pub async fn from_kubeconfig(yaml: &str) -> Result<kube::Client, RemoteError> {
    let kubeconfig = kube::config::Kubeconfig::from_yaml(yaml)?;
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default()).await?;
    config.default_retry = false;
    Ok(kube::Client::try_from(config)?)
}

type Http = HttpClient<WithDeadline<HttpsConnector<HttpConnector>>, Body>;

/// A connector that gives up after a while: a paused host still accepts TCP, but never finishes a handshake.
#[derive(Clone)]
struct WithDeadline<S> {
    inner: S,
    deadline: Duration,
}

impl<S> Service<Uri> for WithDeadline<S>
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
        let connecting = tokio::time::timeout(self.deadline, self.inner.call(uri));
        Box::pin(async move { connecting.await.unwrap_or_else(|_| Err("connecting took too long".into())) })
    }
}

/// Sends each request to the server in use, and to the next ones when that cannot be reached.
#[derive(Clone)]
struct Failover {
    http: Http,
    servers: Arc<Servers>,
    bearer: Option<HeaderValue>,
}

/// An answer's body that tells when its connection breaks: what is asked next goes to the next server, and does not wait for this one.
type Answer = MapErr<Incoming, Box<dyn FnMut(hyper::Error) -> hyper::Error + Send>>;

impl Service<Request<Body>> for Failover {
    type Response = Response<Answer>;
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
    async fn send(self, request: Request<Body>) -> Result<Response<Answer>, BoxError> {
        let (mut head, mut body) = request.into_parts();
        if let Some(bearer) = &self.bearer {
            head.headers.insert(header::AUTHORIZATION, bearer.clone());
        }
        let path = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let tries = self.servers.list.load().len();
        let mut last: Option<BoxError> = None;
        for _ in 0..tries {
            let index = self.servers.current.load(Ordering::Acquire);
            let Some((scheme, authority)) = self.servers.list.load().get(index).cloned() else {
                self.servers.current.store(0, Ordering::Release);
                continue;
            };
            let spare = body.try_clone();
            let uri = Uri::builder().scheme(scheme).authority(authority.clone()).path_and_query(path.clone()).build()?;
            let mut attempt = Request::new(body);
            *attempt.method_mut() = head.method.clone();
            *attempt.uri_mut() = uri;
            *attempt.headers_mut() = head.headers.clone();
            *attempt.extensions_mut() = head.extensions.clone();
            let error = match self.http.request(attempt).await {
                Ok(response) => {
                    // One that is cut off from the others is still reached, and says this for as long as it is asked.
                    if matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
                        self.servers.advance(index);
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
            // A write that may have arrived is the caller's to repeat; a read, or a request that never left, is not.
            let harmless = error.is_connect() || head.method == Method::GET;
            debug!(server = %authority, %error, harmless, "request failed");
            self.servers.advance(index);
            // Its own text says neither where nor why, and callers log no more than that.
            let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
            let error = causes.fold(format!("{authority}: {error}"), |text, cause| format!("{text}: {cause}"));
            match spare {
                Some(spare) if harmless => body = spare,
                _ => return Err(error.into()),
            }
            last = Some(error.into());
        }
        Err(last.unwrap_or_else(|| "no API server to talk to".into()))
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
    async fn answering(listener: TcpListener, code: u16) {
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
    async fn a_server_that_cannot_serve_is_left_and_one_that_refuses_is_not() {
        for (code, is_left) in [(503, true), (504, true), (500, false), (429, false)] {
            let (first, next) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
            let client = client_of([&first, &next].map(|listener| listener.local_addr().unwrap()));
            let _servers: tokio::task::JoinSet<()> = [answering(first, code), answering(next, 200)].into_iter().collect();
            let ask = async || tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().is_ok();
            assert_eq!((ask().await, ask().await), (false, is_left), "{code}");
        }
    }

    #[tokio::test]
    async fn the_next_server_is_asked_when_the_first_refuses() {
        // Bound, so that it does not become anybody else's, and not listened on.
        let dead = tokio::net::TcpSocket::new_v4().unwrap();
        dead.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let dead_address = dead.local_addr().unwrap();
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live_address = live.local_addr().unwrap();
        let server = tokio::spawn(answering(live, 200));
        let client = client_of([dead_address, live_address]);
        let groups = tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().unwrap();
        assert!(groups.groups.is_empty());
        server.abort();
    }

    #[tokio::test]
    async fn a_server_that_is_told_of_later_is_used_once_the_one_in_use_fails() {
        let (old, new) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let all = urls(&[&new, &old].map(|listener| listener.local_addr().unwrap()));
        let servers = Servers::new(&all[1..]).unwrap();
        let client = client(servers.clone(), "");
        let _servers: tokio::task::JoinSet<()> = [answering(old, 503), answering(new, 200)].into_iter().collect();
        let ask = async || tokio::time::timeout(Duration::from_secs(10), client.list_api_groups()).await.unwrap().is_ok();
        assert!(!ask().await);
        servers.replace(&all).unwrap();
        assert_eq!((ask().await, ask().await), (false, true));
    }

    /// Where two connections to a server are made at once, the pool keeps one and the other carries a single request. To let go of the pool comes to the same.
    #[tokio::test]
    async fn a_watch_alone_on_a_connection_that_is_in_no_pool_notices_a_silent_server() {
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
        // Nobody runs the server any more, and its socket stays open.
        tokio::time::pause();
        let heard = tokio::time::timeout(Duration::from_millis(2 * (PING_INTERVAL_MS + PING_TIMEOUT_MS)), watch.frame()).await;
        assert!(matches!(heard, Ok(Some(Err(_)))), "{heard:?}");
    }

    #[test]
    fn a_list_without_servers_is_refused() {
        assert!(matches!(Servers::new(&[]), Err(RemoteError::NoServers)));
        assert!(matches!(Servers::new(&["/path".parse().unwrap()]), Err(RemoteError::BadServer(_))));
    }
}
