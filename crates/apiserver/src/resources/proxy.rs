//! `nodes/proxy`, `pods/proxy` and `services/proxy`.

mod links;

use crate::blocking;
use crate::context::RequestContext;
use crate::egress::{Egress, Upstream};
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::rest::Admission;
use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, LOCATION, UPGRADE};
use http::{Method, Request, Response, StatusCode};
use links::{Links, MAX_PAGE_BYTES};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tricorn_meta::Status;

/// The characters that are escaped in a segment of a path.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Forwards the request to the node, pod or Service that its path names.
pub(super) async fn serve(
    admission: &Admission,
    egress: &Egress,
    context: &RequestContext,
    handler: &ResourceHandler,
    mut request: Request<Body>,
) -> HandlerResult {
    let target = Target::new(handler, context);
    let admitted = admitted_path(admission, context, target).await?;
    let upstream = resolve(egress, target).await?;
    let (path, rest) = (context.info.path.as_str(), context.info.rest.as_str());
    let query = if context.query.raw.is_empty() { String::new() } else { format!("?{}", context.query.raw) };
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if rest.is_empty() && is_read && !request.headers().contains_key(UPGRADE) {
        // Without the trailing slash, the page's relative links would leave the proxy.
        let moved = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, format!("{path}/{query}").into_bytes());
        return moved.body(Body::empty()).map_err(Status::internal);
    }
    let authority = upstream.authority();
    let links = Links { prefix: path.strip_suffix(rest).unwrap_or(path), authority: &authority };
    let rest = admitted.as_deref().unwrap_or(if rest.is_empty() { "/" } else { rest });
    request.headers_mut().insert("x-forwarded-uri", HeaderValue::from_bytes(path.as_bytes()).map_err(Status::internal)?);
    let mut response = egress.forward(upstream, &format!("{rest}{query}"), request, None).await?;
    if let Some(location) = response.headers().get(LOCATION).and_then(|location| links.url(location.to_str().ok()?)) {
        response.headers_mut().insert(LOCATION, HeaderValue::try_from(location).map_err(Status::internal)?);
    }
    let headers = response.headers();
    let header = |name| headers.get(name).map_or(&b""[..], HeaderValue::as_bytes);
    let is_page = header(CONTENT_TYPE).starts_with(b"text/html") && response.status() != StatusCode::PARTIAL_CONTENT;
    match header(CONTENT_ENCODING) {
        b"" if is_page => rewrite_page(&links, response, false).await,
        b"gzip" if is_page => rewrite_page(&links, response, true).await,
        _ => Ok(response),
    }
}

/// Reads an HTML page and rewrites its links, unless it is empty or too large.
async fn rewrite_page(links: &Links<'_>, response: Response<Body>, is_gzip: bool) -> HandlerResult {
    let (mut head, body) = response.into_parts();
    let (mut rest, mut read) = (body.into_data_stream(), Vec::new());
    while read.len() <= MAX_PAGE_BYTES
        && let Some(chunk) = rest.next().await
    {
        read.extend_from_slice(&chunk.map_err(|error| Status::service_unavailable(format!("error trying to reach service: {error}")))?);
    }
    let page = (1..=MAX_PAGE_BYTES).contains(&read.len()).then(|| blocking::run(|| links.page(&read, is_gzip))).flatten();
    let Some(page) = page else {
        return Ok(Response::from_parts(head, Body::from_stream(stream::iter([Ok(Bytes::from(read))]).chain(rest))));
    };
    head.headers.remove(CONTENT_LENGTH);
    head.headers.remove(CONTENT_ENCODING);
    Ok(Response::from_parts(head, page.into()))
}

/// Admits the request as a CONNECT. Returns the path to ask the upstream for, if admission has changed it.
async fn admitted_path(admission: &Admission, context: &RequestContext, target: Target<'_>) -> Result<Option<String>, Status> {
    let path = percent_decode_str(&context.info.rest).decode_utf8_lossy();
    let options = if path.is_empty() { serde_json::json!({}) } else { serde_json::json!({"path": path}) };
    let options = admission.admit_connect(context, target, options).await?;
    let admitted = tricorn_meta::json::text(&options, "path");
    let segments = admitted.trim_start_matches('/').split('/').map(|segment| format!("/{}", utf8_percent_encode(segment, SEGMENT)));
    Ok((admitted != path).then(|| segments.collect()))
}

/// Parses the `[scheme:]name[:port]` of a proxy path. `kind` is for the error message.
fn split<'a>(kind: &str, asked: &'a str) -> Result<(bool, &'a str, &'a str), Status> {
    let parts = match *asked.split(':').collect::<Vec<_>>() {
        [scheme @ ("https" | "http" | ""), name, port] => Some((scheme == "https", name, port)),
        [name, port] => Some((false, name, port)),
        [name] => Some((false, name, "")),
        _ => None,
    };
    parts.filter(|(_, name, _)| !name.is_empty()).ok_or_else(|| Status::bad_request(format!("invalid {kind} request {asked:?}")))
}

/// Finds the upstream that a proxy path names.
async fn resolve(egress: &Egress, target: Target<'_>) -> Result<Upstream, Status> {
    match target.handler.plural.as_str() {
        "nodes" => {
            let (tls, name, port) = split("node", target.name)?;
            let kubelet = egress.kubelet(name).await?;
            match port.parse() {
                _ if port.is_empty() => Ok(kubelet),
                Ok(port) if port == kubelet.port => Ok(kubelet),
                // Any other port of the node is not shown the server's client certificate.
                Ok(port) => Upstream::untrusted(&kubelet.host, port, tls),
                Err(_) => Err(Status::bad_request(format!("invalid node request {:?}", target.name))),
            }
        }
        "pods" => {
            let (tls, name, port) = split("pod", target.name)?;
            egress.pod(target.namespace, name, port.parse().ok(), tls).await
        }
        _ => {
            let (tls, name, port) = split("service", target.name)?;
            egress.service(target.namespace, name, port, tls).await
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{TestApi, within};
    use serde_json::json;
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tricorn_pki::{Authorities, Authority, ClientAuth, Profile, RotatingIdentity, server_config};

    /// Answers one request with a redirect to `/login`, over TLS with an unknown CA. Returns the request's head.
    pub(in crate::resources) async fn redirect_one(listener: TcpListener) -> String {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let authority = Authority::create("unknown", now, day).unwrap();
        let identity = authority.issue(&Profile::server("pod", vec!["pod".to_owned()], day), now).unwrap();
        let clients = ClientAuth::Optional(Authorities::new(authority.certificate_pem()).unwrap());
        let config = server_config(RotatingIdentity::new(&identity).unwrap(), &clients, &["http/1.1"]).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = BufReader::new(TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap());
        let mut asked = String::new();
        while !asked.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut asked).await.unwrap(), 0, "{asked}");
        }
        stream.write_all(b"HTTP/1.1 302 Found\r\nlocation: /login\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        stream.shutdown().await.unwrap();
        asked
    }

    #[tokio::test]
    async fn a_self_signed_backend_gets_the_undecoded_path() {
        let api = TestApi::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        api.create_pod("a", &json!({"podIP": "127.0.0.1"})).await;
        api.create_service("a", &[1]).await;
        let proxy = "/api/v1/namespaces/default/services/https:a:/proxy";
        assert_eq!(api.get(proxy, "").await.0, 503, "an endpoint that is not a pod is refused");
        api.add_slice("a", port, &json!({"kind": "Pod", "namespace": "default", "name": "a"})).await;
        let bare = api.request(Request::get(format!("{proxy}?c=d")), Body::empty()).await;
        assert_eq!((bare.status(), bare.headers()[LOCATION].to_str().unwrap()), (StatusCode::MOVED_PERMANENTLY, &*format!("{proxy}/?c=d")));
        let site = tokio::spawn(redirect_one(listener));
        let response = api.request(Request::get(format!("{proxy}/a%2Fb/?c=%64")), Body::empty()).await;
        assert_eq!((response.status(), response.headers()[LOCATION].to_str().unwrap()), (StatusCode::FOUND, &*format!("{proxy}/login")));
        let asked = within(site).await.unwrap();
        assert!(asked.starts_with("GET /a%2Fb/?c=%64 HTTP/1.1\r\n"), "{asked}");
        api.stop().await;
    }

    #[tokio::test]
    async fn an_upgrade_request_is_not_redirected() {
        let api = TestApi::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, tls) = (listener.local_addr().unwrap().port(), Some(Arc::new(tricorn_pki::unverified_client_config().unwrap())));
        let request = Request::post("/").header(UPGRADE, "SPDY/3.1").body(Body::empty()).unwrap();
        let asked = api.server.resources.egress.forward(
            Upstream { host: "127.0.0.1".into(), port, tls, user: None, tunnel: None },
            "/",
            request,
            None,
        );
        let err = within(futures::future::join(asked, redirect_one(listener))).await.0.unwrap_err();
        assert!(err.message().ends_with("invalid upgrade response: status code 302"), "{err}");
        api.stop().await;
    }

    #[tokio::test]
    async fn host_local_pod_addresses_are_rejected() {
        let api = TestApi::start().await;
        let addresses =
            [("10.42.0.2", 301), ("fd00::2", 301), ("127.0.0.1", 400), ("169.254.169.254", 400), ("0.0.0.0", 400), ("::1", 400)];
        for (name, (address, expected)) in addresses.into_iter().enumerate() {
            api.create_pod(&format!("p{name}"), &json!({"podIP": address})).await;
            let response =
                api.request(Request::get(format!("/api/v1/namespaces/default/pods/p{name}/proxy?town=Zürich")), Body::empty()).await;
            assert_eq!(response.status(), expected, "{address}");
        }
        let pods = api.server.storage.any_version("", "pods").unwrap();
        let target = Target { handler: &pods, subresource: "proxy", namespace: "default", name: "https:p0:8443" };
        let Upstream { host, port, tls, .. } = resolve(&api.server.resources.egress, target).await.unwrap();
        assert_eq!((host.as_str(), port, tls.is_some()), ("10.42.0.2", 8443, true));
        api.stop().await;
    }

    #[test]
    fn proxy_names_may_carry_scheme_and_port() {
        assert!(["ftp:a:1", "a:b:c:d", ":1"].iter().all(|wrong| split("pod", wrong).is_err()));
        let split = |name| split("pod", name).unwrap();
        assert_eq!(split("a"), (false, "a", ""));
        assert_eq!(split("a:80"), (false, "a", "80"));
        assert_eq!(split("https:a:web"), (true, "a", "web"));
        assert_eq!(split("https:a:"), (true, "a", ""));
    }
}
