//! The HTTPS client for joining. A new node has no CA certificate yet, so it fetches one and verifies it with the hash in its token.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use backon::Retryable;
use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tricorn_net::{Backoff, send_request};
use tricorn_pki::{JoinToken, sha256_hex};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(300), Duration::from_secs(10));
/// How long a server that has accepted a connection gets to show that it is a Tricorn API.
const PROBE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_API_PORT: u16 = 6443;
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const AUTHORITY_PATH: &str = "/tricorn/v1/authority";

/// An HTTPS client for one server.
struct JoinClient {
    server: Uri,
    tls: Arc<ClientConfig>,
    bearer: Option<String>,
}

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("{server} refused ({code}): {message}")]
struct ErrorResponse {
    server: Uri,
    code: u16,
    message: String,
}

impl JoinClient {
    /// Fetches the CA certificate from `url` and checks it against the token. Only the returned client, which trusts that CA alone, sends
    /// the token.
    async fn connect(url: &str, token: &JoinToken) -> Result<Self> {
        let server = server_uri(url)?;
        // Used for this one request, whose response is checked against the hash in the token.
        let unverified = Self { server: server.clone(), tls: Arc::new(tricorn_pki::unverified_client_config()?), bearer: None };
        let authority_pem = String::from_utf8(unverified.send(Method::GET, AUTHORITY_PATH, None).await?.to_vec())
            .with_context(|| format!("read the certificate authority of {url}"))?;
        token.check_authority(&authority_hash(&authority_pem)?).with_context(|| format!("join through {url}"))?;
        let tls = Arc::new(tricorn_pki::client_config(&authority_pem, None, &["http/1.1"])?);
        Ok(Self { server, tls, bearer: Some(token.to_string()) })
    }

    /// Sends `body` as JSON, and parses the JSON response.
    async fn post<B: Serialize, A: DeserializeOwned>(&self, path: &str, body: &B) -> Result<A> {
        let response = self.send(Method::POST, path, Some(serde_json::to_vec(body)?)).await?;
        serde_json::from_slice(&response).with_context(|| format!("parse the response of {} to POST {path}", self.server))
    }

    async fn send(&self, method: Method, path: &str, body: Option<Vec<u8>>) -> Result<Bytes> {
        let operation = format!("{method} {path} at {}", self.server);
        let exchange = async { self.exchange_on(self.dial(CONNECT_TIMEOUT).await?, method, path, body).await };
        match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(response) => response.context(operation),
            Err(_) => Err(anyhow!("{operation}: no response within {} s", REQUEST_TIMEOUT.as_secs())),
        }
    }

    fn host_and_port(&self) -> (&str, u16) {
        (self.server.host().unwrap_or_default(), self.server.port_u16().unwrap_or(DEFAULT_API_PORT))
    }

    async fn dial(&self, timeout: Duration) -> Result<TcpStream> {
        let (host, port) = self.host_and_port();
        let stream = tokio::time::timeout(timeout, TcpStream::connect((host.trim_matches(['[', ']']), port)))
            .await
            .map_err(|_| anyhow!("connecting took longer than {} s", timeout.as_secs()))?
            .context("connect")?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn exchange_on(&self, stream: TcpStream, method: Method, path: &str, body: Option<Vec<u8>>) -> Result<Bytes> {
        let (host, port) = self.host_and_port();
        let name = tricorn_client::server_name(&self.server).context("read the server's name")?;
        let stream = TlsConnector::from(self.tls.clone()).connect(name, stream).await.context("TLS handshake")?;
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, format!("{host}:{port}"));
        request = request.header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = &self.bearer {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::new(Bytes::from(body.unwrap_or_default())))?;
        let (response, _connection) = send_request(stream, request).await?;
        let code = response.status();
        let bytes = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        if code.is_success() {
            return Ok(bytes);
        }
        Err(ErrorResponse { server: self.server.clone(), code: code.as_u16(), message: error_message(&bytes) }.into())
    }
}

impl ErrorResponse {
    /// Whether a retry would get the same response. A server without a leader, or during a membership change, may succeed later.
    fn is_permanent(&self) -> bool {
        let transient = [StatusCode::PRECONDITION_FAILED, StatusCode::TOO_MANY_REQUESTS];
        self.code < 500 && transient.iter().all(|code| code.as_u16() != self.code)
    }
}

/// Posts `request` to each of `servers` in turn until one succeeds, retrying with back-off because the cluster may still be starting.
///
/// Returns `None` if `stop` is cancelled first. Fails on a permanent refusal, a server of another cluster or an invalid URL.
pub async fn join<B: Serialize, A: DeserializeOwned>(
    servers: &[String],
    token: &JoinToken,
    path: &str,
    request: &B,
    stop: &CancellationToken,
) -> Result<Option<A>> {
    for url in servers {
        server_uri(url)?;
    }
    let try_all = || async {
        let mut last_error = anyhow!("no server to join through");
        for url in servers {
            match async { JoinClient::connect(url, token).await?.post(path, request).await }.await {
                Err(error) if !is_fatal(&error) => {
                    tracing::warn!(server = url, error = format!("{error:#}"), "failed to join the cluster; retrying");
                    last_error = error;
                }
                outcome => return outcome,
            }
        }
        Err(last_error)
    };
    let joined = stop.run_until_cancelled(try_all.retry(RETRY_BACKOFF.delays()).when(|error| !is_fatal(error))).await;
    joined.transpose().map_err(|error| match error.downcast_ref::<ErrorResponse>() {
        Some(refused) if refused.code == StatusCode::UNAUTHORIZED => error.context(format!(
            "the join token is unknown, has expired or was deleted (those in the first server's token/ last 24 hours): run `tricorn token \
             create --role {}` on a server, and start again with the new token",
            token.role.as_str()
        )),
        _ => error.context("join the cluster"),
    })
}

/// Whether a Tricorn API answers at `server`. A host that accepts no connection within `connect_timeout` counts as absent.
pub(super) async fn is_tricorn_api(server: Uri, connect_timeout: Duration) -> bool {
    let Ok(tls) = tricorn_pki::unverified_client_config() else { return false };
    let client = JoinClient { server, tls: Arc::new(tls), bearer: None };
    let Ok(stream) = client.dial(connect_timeout).await else { return false };
    let response = tokio::time::timeout(PROBE_RESPONSE_TIMEOUT, client.exchange_on(stream, Method::GET, AUTHORITY_PATH, None)).await;
    matches!(response, Ok(Ok(body)) if tricorn_pki::certificate_info(&String::from_utf8_lossy(&body)).is_ok())
}

fn is_fatal(error: &anyhow::Error) -> bool {
    error.is::<tricorn_pki::Error>() || error.downcast_ref().is_some_and(ErrorResponse::is_permanent)
}

/// The SHA-256 of a CA certificate, as in join tokens. A second certificate is refused, because it would be trusted without being hashed.
fn authority_hash(authority_pem: &str) -> Result<String> {
    use rustls::pki_types::pem::PemObject;
    let all: Vec<_> =
        CertificateDer::pem_slice_iter(authority_pem.as_bytes()).collect::<Result<_, _>>().context("read the certificate authority")?;
    let [only] = all.as_slice() else { bail!("read the certificate authority: expected one certificate, found {}", all.len()) };
    Ok(sha256_hex(only))
}

/// The message of a Kubernetes Status, or else the start of the body.
fn error_message(bytes: &[u8]) -> String {
    let status: Option<serde_json::Value> = serde_json::from_slice(bytes).ok();
    let message = status.as_ref().and_then(|status| status.get("message")?.as_str());
    message.map_or_else(|| String::from_utf8_lossy(bytes).chars().take(300).collect(), str::to_owned)
}

/// Parses a server URL, filling in the default scheme and port.
pub fn server_uri(url: &str) -> Result<Uri> {
    let text = if url.contains("://") { url.to_owned() } else { format!("https://{url}") };
    let uri: Uri = text.parse().with_context(|| format!("invalid server URL {url}: want https://HOST:6443"))?;
    let (Some("https"), Some(host)) = (uri.scheme_str(), uri.host()) else { bail!("invalid server URL {url}: want https://HOST:6443") };
    Ok(format!("https://{host}:{}", uri.port_u16().unwrap_or(DEFAULT_API_PORT)).parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tricorn_pki::{Authority, ClientAuth, Profile, RotatingIdentity, server_config};

    /// Whether a client with a token for the CA `real` sends it to a server that offers `offered` as its CA and has a certificate from
    /// `signer`.
    async fn sends_token(real: &Authority, offered: String, signer: &Authority, names: &[&str]) -> bool {
        let profile = Profile::server("someone", names.iter().map(ToString::to_string).collect(), REQUEST_TIMEOUT);
        let identity = RotatingIdentity::new(&signer.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let tls = TlsAcceptor::from(Arc::new(server_config(identity, &ClientAuth::None, &[]).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let receive_token = async {
            loop {
                let Ok(mut stream) = tls.accept(listener.accept().await.unwrap().0).await else { continue };
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap();
                if String::from_utf8_lossy(&request[..length]).contains("Bearer") {
                    return;
                }
                stream
                    .write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{offered}", offered.len()).as_bytes())
                    .await
                    .unwrap();
                let _gone = stream.shutdown().await;
            }
        };
        let token = JoinToken { authority_hash: real.hash(), role: tricorn_pki::Role::Server, secret: "s".into() };
        tokio::select! {
            () = receive_token => true,
            _ = async { JoinClient::connect(&url, &token).await?.post::<_, ()>("/", &()).await } => false,
        }
    }

    #[tokio::test]
    async fn the_token_is_sent_only_to_servers_of_its_cluster() {
        let [real, forged] = ["real", "forged"].map(|name| Authority::create(name, SystemTime::now(), REQUEST_TIMEOUT).unwrap());
        let (pem, server) = (|authority: &Authority| authority.certificate_pem().to_owned(), ["127.0.0.1", "kubernetes"]);
        assert!(sends_token(&real, pem(&real), &real, &server).await);
        assert!(!sends_token(&real, pem(&forged), &forged, &server).await);
        assert!(!sends_token(&real, pem(&real) + &pem(&forged), &forged, &server).await, "a second CA after the real one");
        assert!(!sends_token(&real, pem(&real), &real, &["127.0.0.1", "w1"]).await, "a worker with a certificate for this address");
    }

    #[test]
    fn scheme_and_port_may_be_left_out() {
        for (given, expected) in [("a", "a:6443"), ("a:1", "a:1"), ("https://a/", "a:6443"), ("https://[::1]:443", "[::1]:443")] {
            assert_eq!(server_uri(given).unwrap().to_string(), format!("https://{expected}/"));
        }
        assert!(server_uri("http://a:6443").is_err());
    }

    #[test]
    fn only_permanent_errors_are_not_retried() {
        let refused = |code| ErrorResponse { server: Uri::from_static("https://h:6443"), code, message: String::new() };
        let last = [401, 403, 409, 412, 429, 500, 503].map(|code| refused(code).is_permanent());
        assert_eq!(last, [true, true, true, false, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn joining_is_retried_until_cancelled() {
        // Bound but not listening: connections are refused, and no other test can take the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed_port = socket.local_addr().unwrap();
        let token = JoinToken { authority_hash: "ab".repeat(32), role: tricorn_pki::Role::Agent, secret: "s".into() };
        let (stop, later) = (CancellationToken::new(), Duration::from_mins(10));
        let started = tokio::time::Instant::now();
        let servers = [format!("https://{closed_port}")];
        let joined = join::<_, String>(&servers, &token, "/", &(), &stop);
        let (joined, ()) = tokio::join!(joined, async {
            tokio::time::sleep(later).await;
            stop.cancel();
        });
        assert_eq!(joined.unwrap(), None);
        assert!(started.elapsed() >= later);
    }
}
