//! The HTTP GET of probes and lifecycle hooks. It follows redirects, but never to another host.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::{StatusCode, header};
use http_body_util::{BodyExt, Empty};
use tokio::io::{AsyncRead, AsyncWrite};
use url::{Position, Url};

use super::action::{MAX_OUTPUT_BYTES, connect};

/// Requests of one probe, the first included.
const MAX_REQUESTS: usize = 10;

/// How the error ends if a server answers a TLS handshake in plain text.
pub const PLAIN_RESPONSE: &str = "http: server gave HTTP response to HTTPS client";

static TLS_CONFIG: LazyLock<Result<Arc<rustls::ClientConfig>, String>> =
    LazyLock::new(|| tricorn_pki::unverified_client_config().map(Arc::new).map_err(|error| error.to_string()));

/// What counts of a response.
#[derive(Debug)]
pub struct Response {
    /// Its status.
    pub status: StatusCode,
    /// The start of its body.
    pub body: Vec<u8>,
    location: Option<String>,
}

/// A request with everything resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpGet {
    /// Its certificate is not checked, since pods sign their own.
    pub url: Url,
    /// The headers that the pod specifies.
    pub headers: Vec<(String, String)>,
    /// Used unless `headers` has one.
    pub user_agent: &'static str,
}

impl HttpGet {
    /// The same request in plain HTTP, without credentials.
    pub fn without_tls(&self) -> Self {
        let mut plain = self.clone();
        // Both fail only for URLs that are not HTTP.
        let _ = plain.url.set_scheme("http").and_then(|()| plain.url.set_port(self.url.port_or_known_default()));
        plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        plain
    }

    /// The last response. That is a redirect only if it was not followed.
    pub async fn send(&self) -> Result<Response, String> {
        let mut request = Cow::Borrowed(self);
        for _ in 0..MAX_REQUESTS {
            let mut response = request.send_once().await.map_err(|error| format!("Get \"{}\": {error}", request.url))?;
            let Some(location) = response.location.take() else { return Ok(response) };
            let request = request.to_mut();
            let invalid = |error| format!("Get \"{}\": failed to parse Location header {location:?}: {error}", request.url);
            request.url = request.url.join(&location).map_err(invalid)?;
            if request.url.host() != self.url.host() {
                return Ok(response);
            }
            // The pod's own Host header survives only a relative redirect.
            if Url::parse(&location).is_ok() {
                request.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
            }
        }
        Err(format!("Get \"{}\": stopped after {MAX_REQUESTS} redirects", self.url))
    }

    async fn send_once(&self) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
        let (Some(host), Some(port), "http" | "https") = (self.url.host_str(), self.url.port_or_known_default(), self.url.scheme()) else {
            return Err(format!("unsupported protocol scheme {:?}", self.url.scheme()).into());
        };
        let stream = connect(&format!("{host}:{port}")).await?;
        if self.url.scheme() == "http" {
            return self.exchange(stream).await;
        }
        let name = rustls::pki_types::ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let stream = tokio_rustls::TlsConnector::from(TLS_CONFIG.clone()?).connect(name, stream).await.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => PLAIN_RESPONSE.to_owned(),
                _ => error.to_string(),
            }
        })?;
        self.exchange(stream).await
    }

    async fn exchange<S>(&self, stream: S) -> Result<Response, Box<dyn std::error::Error + Send + Sync>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut request = http::Request::get(&self.url[Position::BeforePath..Position::AfterQuery]);
        let host = &self.url[Position::BeforeHost..Position::AfterPort];
        let defaults = [("host", host), ("user-agent", self.user_agent), ("accept", "*/*"), ("connection", "close")];
        let missing = defaults.into_iter().filter(|(name, _)| !self.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)));
        // An empty value switches these default headers off.
        let is_off =
            |name: &str, value: &str| value.is_empty() && ["accept", "user-agent"].iter().any(|known| name.eq_ignore_ascii_case(known));
        for (name, value) in missing.chain(self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
            if !is_off(name, value) {
                // Passed as bytes, because a `&str` value must be ASCII.
                request = request.header(name, value.as_bytes());
            }
        }
        let (response, _connection) = tricorn_net::send_request(stream, request.body(Empty::<Bytes>::new())?).await?;
        let (head, mut frames) = response.into_parts();
        // The body is always read, so that the server sees no broken pipe.
        let mut body = Vec::new();
        while body.len() < MAX_OUTPUT_BYTES
            && let Some(Ok(frame)) = frames.frame().await
        {
            let data = frame.into_data().unwrap_or_default();
            body.extend_from_slice(&data[..data.len().min(MAX_OUTPUT_BYTES - body.len())]);
        }
        let location = head.headers.get(header::LOCATION).filter(|_| matches!(head.status.as_u16(), 301..=303 | 307 | 308));
        Ok(Response { status: head.status, body, location: location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()) })
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    /// Answers `/STATUS?LOCATION` with that status and location, and records each request's head.
    struct Server {
        port: u16,
        requests: Arc<Mutex<Vec<String>>>,
        _task: AbortOnDropHandle<()>,
    }

    impl Server {
        async fn start() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (port, requests) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
            let recorded = requests.clone();
            let task = tokio::spawn(async move {
                loop {
                    let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
                    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
                    let target = &head.split(' ').nth(1).unwrap()[1..];
                    let (status, location) =
                        target.split_once('?').map_or((target, String::new()), |(status, to)| (status, format!("location: {to}\r\n")));
                    let response = format!("HTTP/1.1 {status} X\r\n{location}content-length: 4\r\n\r\nbody");
                    recorded.lock().push(head);
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
            Self { port, requests, _task: AbortOnDropHandle::new(task) }
        }

        async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<u16, String> {
            let url = format!("http://127.0.0.1:{}{path}", self.port).parse().unwrap();
            let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
            HttpGet { url, headers, user_agent: "test" }.send().await.map(|response| response.status.as_u16())
        }
    }

    #[tokio::test]
    async fn the_last_response_on_the_same_host_decides() {
        let (server, other_port) = (Server::start().await, Server::start().await);
        let absolute = format!("/308?http://127.0.0.1:{}/503", other_port.port);
        for (path, status) in [("/302?/404", 404), ("/301?307?/200", 200), (&absolute, 503), ("/302", 302), ("/304?/404", 304)] {
            assert_eq!(server.get(path, &[]).await, Ok(status), "{path}");
        }
        assert_eq!(server.get(&format!("{}/200", "/302?".repeat(9)), &[]).await, Ok(200));
        let error = server.get(&format!("{}/200", "/302?".repeat(10)), &[]).await.unwrap_err();
        assert!(error.ends_with("stopped after 10 redirects"), "{error}");
    }

    #[tokio::test]
    async fn a_redirect_to_another_host_is_not_followed() {
        let server = Server::start().await;
        for scheme in ["http:", ""] {
            assert_eq!(server.get(&format!("/302?{scheme}//localhost:{}/404", server.port), &[]).await, Ok(302));
        }
        assert_eq!(server.requests.lock().len(), 2);
    }

    #[tokio::test]
    async fn a_plain_answer_to_a_tls_handshake_is_recognized() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let get = HttpGet { url, headers: vec![("Authorization".into(), "secret".into())], user_agent: "test" };
        let (sent, _stream) = tokio::join!(get.send(), async {
            let mut stream = listener.accept().await.unwrap().0;
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
            stream
        });
        assert!(sent.unwrap_err().ends_with(PLAIN_RESPONSE));
        let plain = get.without_tls();
        assert_eq!((plain.url.scheme(), plain.url.port(), plain.headers.len()), ("http", get.url.port(), 0));
    }

    #[tokio::test]
    async fn the_headers_of_the_pod_follow_a_redirect() {
        let server = Server::start().await;
        let path = format!("/302?/302?http://127.0.0.1:{}/200", server.port);
        assert_eq!(server.get(&path, &[("Host", "app.test"), ("X-Town", "Zürich"), ("Accept", "")]).await, Ok(200));
        let requests = server.requests.lock();
        assert!(requests.iter().all(|head| head.contains("x-town: Zürich\r\n") && !head.contains("accept")), "{requests:?}");
        assert_eq!(requests.iter().map(|head| head.contains("host: app.test")).collect::<Vec<_>>(), [true, true, false]);
    }
}
