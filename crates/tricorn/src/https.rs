//! The little HTTP that joining needs, before there is anything that a client could be made from.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use tricorn_pki::{JoinToken, sha256_hex};

/// One question and its answer take at most this long.
const DEADLINE: Duration = Duration::from_secs(30);
/// Connecting takes at most this long.
const CONNECT: Duration = Duration::from_secs(5);
/// Pauses between tries to join, growing.
const RETRY_FIRST: Duration = Duration::from_millis(300);
const RETRY_MOST: Duration = Duration::from_secs(10);
/// Of a server whose URL names none.
const PORT: u16 = 6443;
/// No answer of a server is larger.
const ANSWER_BYTES: usize = 4 << 20;

/// A server, and how far it is trusted.
pub struct Https {
    server: Uri,
    tls: Arc<ClientConfig>,
    bearer: Option<String>,
}

/// An answer that is not a success.
#[derive(Debug, thiserror::Error)]
#[error("{server} refused ({code}): {message}")]
pub struct Refused {
    server: Uri,
    code: u16,
    message: String,
}

impl Https {
    /// The server at `url`, once it has shown the authority that the token names. The token is said only after that.
    pub async fn by_token(url: &str, token: &JoinToken) -> Result<(Self, String)> {
        let server = server_uri(url)?;
        // Good for one question, whose answer is checked against the token's hash.
        let stranger = Self { server: server.clone(), tls: Arc::new(tricorn_pki::unverified_client_config()?), bearer: None };
        let authority_pem = String::from_utf8(stranger.send(Method::GET, "/tricorn/v1/authority", None).await?.to_vec())
            .with_context(|| format!("read the certificate authority of {url}"))?;
        token.check_authority(&authority_hash(&authority_pem)?).with_context(|| format!("join through {url}"))?;
        let tls = Arc::new(tricorn_pki::client_config(&authority_pem, None, &["http/1.1"])?);
        Ok((Self { server, tls, bearer: Some(token.to_string()) }, authority_pem))
    }

    /// Sends `body` as JSON, and reads the answer as JSON.
    pub async fn post<B: Serialize, A: DeserializeOwned>(&self, path: &str, body: &B) -> Result<A> {
        let answer = self.send(Method::POST, path, Some(serde_json::to_vec(body)?)).await?;
        serde_json::from_slice(&answer).with_context(|| format!("read the answer of {} to POST {path}", self.server))
    }

    async fn send(&self, method: Method, path: &str, body: Option<Vec<u8>>) -> Result<Bytes> {
        let what = format!("{method} {path} at {}", self.server);
        match tokio::time::timeout(DEADLINE, self.exchange(method, path, body)).await {
            Ok(answer) => answer.context(what),
            Err(_) => Err(anyhow!("{what}: no answer within {} s", DEADLINE.as_secs())),
        }
    }

    async fn exchange(&self, method: Method, path: &str, body: Option<Vec<u8>>) -> Result<Bytes> {
        let host = self.server.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let port = self.server.port_u16().unwrap_or(PORT);
        let stream = tokio::time::timeout(CONNECT, TcpStream::connect((host.as_str(), port)))
            .await
            .map_err(|_| anyhow!("connecting took longer than {} s", CONNECT.as_secs()))?
            .context("connect")?;
        stream.set_nodelay(true)?;
        let name = tricorn_client::server_name(&self.server).context("read the server's name")?;
        let stream = TlsConnector::from(self.tls.clone()).connect(name, stream).await.context("TLS")?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let driver = tokio::spawn(connection);
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, format!("{host}:{port}"));
        request = request.header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = &self.bearer {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let answer = sender.send_request(request.body(Full::new(Bytes::from(body.unwrap_or_default())))?).await?;
        let code = answer.status();
        let bytes = Limited::new(answer.into_body(), ANSWER_BYTES).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        drop(sender);
        driver.abort();
        if code.is_success() {
            return Ok(bytes);
        }
        Err(Refused { server: self.server.clone(), code: code.as_u16(), message: message_of(&bytes) }.into())
    }
}

impl Refused {
    /// Somebody has said no, and will again. A server that has no leader yet, or a group that is just changing, may answer otherwise soon.
    fn is_final(&self) -> bool {
        let passing = [StatusCode::PRECONDITION_FAILED, StatusCode::TOO_MANY_REQUESTS];
        self.code < 500 && passing.iter().all(|code| code.as_u16() != self.code)
    }
}

/// Tells the first of `servers` that answers what is wished for, again and again until one grants it: the cluster may still be on its way up.
/// None when `stop` came first. An error is a refusal, a server that is not of the token's cluster, or a URL that cannot be one.
pub async fn join<B: Serialize, A: DeserializeOwned>(
    servers: &[String],
    token: &JoinToken,
    path: &str,
    wish: &B,
    stop: &CancellationToken,
) -> Result<Option<A>> {
    for url in servers {
        server_uri(url)?;
    }
    let mut pause = RETRY_FIRST;
    loop {
        for url in servers {
            let asked = async {
                let (server, _) = Https::by_token(url, token).await?;
                server.post(path, wish).await
            };
            match asked.await {
                Ok(kit) => return Ok(Some(kit)),
                Err(error) if error.downcast_ref().is_some_and(|refused: &Refused| refused.code == StatusCode::UNAUTHORIZED) => {
                    return Err(
                        error.context("the join token is unknown, has expired or was deleted: `tricorn token create` makes another")
                    );
                }
                Err(error) if error.is::<tricorn_pki::Error>() || error.downcast_ref().is_some_and(Refused::is_final) => {
                    return Err(error.context("join the cluster"));
                }
                Err(error) => tracing::warn!(error = format!("{error:#}"), "could not join through {url}; another try follows"),
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(None),
            () = tokio::time::sleep(pause) => pause = (pause * 2).min(RETRY_MOST),
        }
    }
}

/// SHA-256 of an authority's certificate, as join tokens have it. There must be no other beside it: that would be trusted too, and no hash tells of it.
pub fn authority_hash(authority_pem: &str) -> Result<String> {
    use rustls::pki_types::pem::PemObject;
    let all: Vec<_> =
        CertificateDer::pem_slice_iter(authority_pem.as_bytes()).collect::<Result<_, _>>().context("read the certificate authority")?;
    let [only] = all.as_slice() else { bail!("read the certificate authority: want one certificate, not {}", all.len()) };
    Ok(sha256_hex(only))
}

/// What a Status says, or the text itself.
fn message_of(bytes: &[u8]) -> String {
    let status: Option<serde_json::Value> = serde_json::from_slice(bytes).ok();
    let message = status.as_ref().and_then(|status| status.get("message")?.as_str());
    message.map_or_else(|| String::from_utf8_lossy(bytes).chars().take(300).collect(), str::to_owned)
}

/// A server's URL with the scheme and the port that may be left out of it.
pub fn server_uri(url: &str) -> Result<Uri> {
    let text = if url.contains("://") { url.to_owned() } else { format!("https://{url}") };
    let uri: Uri = text.parse().with_context(|| format!("read the server URL {url}: want https://HOST:6443"))?;
    let (Some("https"), Some(host)) = (uri.scheme_str(), uri.host()) else { bail!("server URL {url}: want https://HOST:6443") };
    Ok(format!("https://{host}:{}", uri.port_u16().unwrap_or(PORT)).parse()?)
}

/// Refuses a data directory whose cluster has another authority than the join token names. Without a token there is nothing to compare.
pub fn check_directory(dir: &std::path::Path, authority_hash: &str, token: Option<&str>, file: Option<&std::path::Path>) -> Result<()> {
    match read_token(token, file) {
        Ok(token) if token.check_authority(authority_hash).is_err() => bail!(
            "the data directory {} belongs to another cluster than the join token: use another directory, or the token of that cluster",
            dir.display()
        ),
        _ => Ok(()),
    }
}

/// The token of `--token` or of the file `--token-file`.
pub fn read_token(token: Option<&str>, file: Option<&std::path::Path>) -> Result<JoinToken> {
    let text = match (token, file) {
        (Some(token), _) => token.to_owned(),
        (None, Some(file)) => std::fs::read_to_string(file).with_context(|| format!("read the join token {}", file.display()))?,
        (None, None) => bail!("no join token: give --token or --token-file; `tricorn token create` on the cluster makes one"),
    };
    Ok(text.parse::<JoinToken>()?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::SystemTime;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tricorn_pki::{Authority, ClientAuth, Profile, RotatingIdentity, server_config};

    /// Whether a joiner with a token for `real` gets as far as to say it, to a listener that offers `offered` as its authority, and shows a certificate of `signer`.
    async fn says_token(real: &Authority, offered: String, signer: &Authority, names: &[&str]) -> bool {
        let profile = Profile::server("someone", names.iter().map(ToString::to_string).collect(), DEADLINE);
        let identity = RotatingIdentity::new(&signer.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let tls = TlsAcceptor::from(Arc::new(server_config(identity, &ClientAuth::None, &[]).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let overhear = async {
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
            () = overhear => true,
            _ = async { Https::by_token(&url, &token).await?.0.post::<_, ()>("/", &()).await } => false,
        }
    }

    #[tokio::test]
    async fn a_token_is_said_to_the_servers_of_its_cluster_alone() {
        let [real, forged] = ["real", "forged"].map(|name| Authority::create(name, SystemTime::now(), DEADLINE).unwrap());
        let (pem, server) = (|authority: &Authority| authority.certificate_pem().to_owned(), ["127.0.0.1", "kubernetes"]);
        assert!(says_token(&real, pem(&real), &real, &server).await);
        assert!(!says_token(&real, pem(&forged), &forged, &server).await);
        assert!(!says_token(&real, pem(&real) + &pem(&forged), &forged, &server).await, "one more authority behind the real one");
        assert!(!says_token(&real, pem(&real), &real, &["127.0.0.1", "w1"]).await, "a worker that has asked for this address");
    }

    #[test]
    fn scheme_and_port_may_be_left_out() {
        for (given, meant) in [("a", "a:6443"), ("a:1", "a:1"), ("https://a/", "a:6443"), ("https://[::1]:443", "[::1]:443")] {
            assert_eq!(server_uri(given).unwrap().to_string(), format!("https://{meant}/"));
        }
        assert!(server_uri("http://a:6443").is_err());
    }

    #[test]
    fn only_what_will_not_change_by_itself_is_final() {
        let refused = |code| Refused { server: Uri::from_static("https://h:6443"), code, message: String::new() };
        let last = [401, 403, 409, 412, 429, 500, 503].map(|code| refused(code).is_final());
        assert_eq!(last, [true, true, true, false, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_joins_goes_on_asking_until_it_should_stop() {
        let port = tricorn_bench::Port::reserve().unwrap();
        let nobody = port.address();
        let token = JoinToken { authority_hash: "ab".repeat(32), role: tricorn_pki::Role::Agent, secret: "s".into() };
        let (stop, later) = (CancellationToken::new(), Duration::from_mins(10));
        let begun = tokio::time::Instant::now();
        let servers = [format!("https://{nobody}")];
        let joined = join::<_, String>(&servers, &token, "/", &(), &stop);
        let (joined, ()) = tokio::join!(joined, async {
            tokio::time::sleep(later).await;
            stop.cancel();
        });
        assert_eq!(joined.unwrap(), None);
        assert!(begun.elapsed() >= later);
    }
}
