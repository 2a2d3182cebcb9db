//! Handing a request on to a kubelet, a pod or a Service's endpoint, byte for byte; upgraded connections become a plain pipe.

use super::kubelet::kubelet_of;
use super::tunnel::Tunnel;
use crate::Answer;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::pipeline::Target;
use crate::server::Server;
use axum::body::Body;
use http::header::{AUTHORIZATION, CONNECTION, HOST, HeaderName, HeaderValue, LOCATION, UPGRADE};
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::{carry, keep_alive};
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};
use tricorn_pki::unverified_client_config;

/// Reaching the other side, TLS included, takes at most this long.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// A kubelet's own answer begins within this time. What is behind a proxy may take as long as it likes.
pub(super) const HEAD_DEADLINE: Duration = Duration::from_secs(60);

/// So many of a Service's addresses are looked at for one that is its pod's: each takes a read.
const TRIED_ADDRESSES: usize = 16;

/// The other side.
pub(super) struct Upstream {
    pub host: String,
    pub port: u16,
    /// How TLS is spoken with it, if it is.
    pub tls: Option<Arc<ClientConfig>>,
    /// Whom its certificate must name, if anybody: a node may have one for any address that it claims.
    pub user: Option<String>,
    /// The way through its node, if it is a pod.
    pub tunnel: Option<Tunnel>,
}

/// nodes/proxy, pods/proxy, services/proxy.
pub(super) async fn serve(server: &Server, context: &Context, endpoint: &Endpoint, request: Request<Body>) -> Answer {
    let target = Target::new(endpoint, context);
    let upstream = match endpoint.plural.as_str() {
        "nodes" => node(server, target).await?,
        "pods" => pod(server, endpoint, target).await?,
        _ => service(server, endpoint, target).await?,
    };
    let (path, rest) = (context.info.path.as_str(), context.info.rest.as_str());
    let query = if context.query.raw.is_empty() { String::new() } else { format!("?{}", context.query.raw) };
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if rest.is_empty() && is_read && !request.headers().contains_key(UPGRADE) {
        // Without its slash, the links of the page would lead away from the proxy.
        let moved = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, format!("{path}/{query}").into_bytes());
        return moved.body(Body::empty()).map_err(Status::internal);
    }
    let (prefix, authority) = (path.strip_suffix(rest).unwrap_or(path), format!("//{}:{}", upstream.host, upstream.port));
    let rest = if rest.is_empty() { "/" } else { rest };
    let mut answer = forward(server, upstream, &format!("{rest}{query}"), request, None).await?;
    let location = answer.headers().get(LOCATION).and_then(|location| redirected(prefix, &authority, location.to_str().ok()?));
    if let Some(location) = location {
        answer.headers_mut().insert(LOCATION, HeaderValue::try_from(location).map_err(Status::internal)?);
    }
    Ok(answer)
}

/// Where a redirect to another path of the other side's leads through the proxy at `prefix`; `None`: where it says.
fn redirected(prefix: &str, authority: &str, location: &str) -> Option<String> {
    let own = ["http:", "https:", ""].into_iter().find_map(|scheme| location.strip_prefix(scheme)?.strip_prefix(authority));
    let path = own.unwrap_or(location);
    if !path.starts_with('/') || path.starts_with("//") {
        return None;
    }
    // Some know that they are behind a proxy, and where.
    Some(if path.starts_with(prefix) { path.to_owned() } else { format!("{prefix}{path}") })
}

/// `[scheme:]name[:port]`, as proxy paths have it of a `kind`.
fn split<'a>(kind: &str, asked: &'a str) -> Result<(bool, &'a str, &'a str), Status> {
    let parts = match *asked.split(':').collect::<Vec<_>>() {
        [scheme @ ("https" | "http" | ""), name, port] => Some((scheme == "https", name, port)),
        [name, port] => Some((false, name, port)),
        [name] => Some((false, name, "")),
        _ => None,
    };
    parts.filter(|(_, name, _)| !name.is_empty()).ok_or_else(|| Status::bad_request(format!("invalid {kind} request {asked:?}")))
}

/// A node's kubelet, or another port of it, where the server shows no certificate.
async fn node(server: &Server, target: Target<'_>) -> Result<Upstream, Status> {
    let (tls, name, port) = split("node", target.name)?;
    let kubelet = kubelet_of(server, name).await?;
    match port.parse() {
        _ if port.is_empty() => Ok(kubelet),
        Ok(port) if port == kubelet.port => Ok(kubelet),
        Ok(port) => elsewhere(&kubelet.host, port, tls),
        Err(_) => Err(Status::bad_request(format!("invalid node request {:?}", target.name))),
    }
}

/// The port of an address that somebody has written into a status.
fn elsewhere(address: &str, port: u16, tls: bool) -> Result<Upstream, Status> {
    if !address.parse().is_ok_and(is_elsewhere) {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(Upstream { host: address.to_owned(), port, tls: tls.then(unverified).transpose()?, user: None, tunnel: None })
}

/// TLS to pods and what is behind Services: they sign for themselves.
fn unverified() -> Result<Arc<ClientConfig>, Status> {
    unverified_client_config().map(Arc::new).map_err(Status::internal)
}

async fn pod(server: &Server, endpoint: &Endpoint, target: Target<'_>) -> Result<Upstream, Status> {
    let (tls, name, port) = split("pod", target.name)?;
    let pod = server.registry.read(&endpoint.stored, target.namespace, name).await?;
    let port = port.parse().ok().or_else(|| first_port(pod.value())).unwrap_or(if tls { 443 } else { 80 });
    Ok(Upstream { tunnel: Tunnel::to(pod.value(), port), ..elsewhere(text(pod.value(), "status.podIP"), port, tls)? })
}

/// Whether an address may be a pod's. Who writes a pod's status must not be led to what only this machine reaches.
fn is_elsewhere(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_near = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_near || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// The first port that a container of the pod declares.
fn first_port(pod: &Value) -> Option<u16> {
    let containers = pod["spec"]["containers"].as_array()?;
    containers.iter().find_map(|container| u16::try_from(container["ports"][0]["containerPort"].as_u64()?).ok())
}

async fn service(server: &Server, endpoint: &Endpoint, target: Target<'_>) -> Result<Upstream, Status> {
    let (tls, name, asked) = split("service", target.name)?;
    let mut port = asked.to_owned();
    // A number is that of the Service; where its pods listen is found by the port's name.
    if let Ok(number) = asked.parse::<u64>() {
        let service = server.registry.read(&endpoint.stored, target.namespace, name).await?;
        let absent = || Status::service_unavailable(format!("no service port {number} found for service {name:?}"));
        port = port_name(service.value(), number).ok_or_else(absent)?;
    }
    let endpoints = server.any_version("", "endpoints").ok_or_else(|| Status::internal("endpoints are not served"))?;
    let found = server.registry.read(&endpoints.stored, target.namespace, name).await?;
    let pods = server.any_version("", "pods").ok_or_else(|| Status::internal("pods are not served"))?;
    // Who writes Endpoints can name any address, and must not be led to all that the server reaches.
    let of_pod = |address: &Value| text(address, "targetRef.kind") == "Pod" && text(address, "targetRef.namespace") == target.namespace;
    let candidates: Vec<_> = listeners(found.value(), &port).filter(|(address, _)| of_pod(address)).take(TRIED_ADDRESSES).collect();
    for (address, port) in candidates {
        let host = text(address, "ip");
        match server.registry.read(&pods.stored, target.namespace, text(address, "targetRef.name")).await {
            Ok(pod) if list(pod.value(), "status.podIPs").iter().any(|own| own["ip"] == host) => {
                let tunnel = Tunnel::to(pod.value(), port);
                return Ok(Upstream { host: host.to_owned(), port, tls: tls.then(unverified).transpose()?, user: None, tunnel });
            }
            Err(refusal) if !refusal.is_not_found() => return Err(refusal),
            _ => {}
        }
    }
    Err(Status::service_unavailable(format!("no endpoints available for service {name:?}")))
}

/// The name of the Service's port `number`; an only port may have none.
fn port_name(service: &Value, number: u64) -> Option<String> {
    let port = service["spec"]["ports"].as_array()?.iter().find(|port| port["port"] == number)?;
    Some(port["name"].as_str().unwrap_or_default().to_owned())
}

/// The addresses behind the Service, and where each listens for the port of that name.
fn listeners<'a>(endpoints: &'a Value, name: &'a str) -> impl Iterator<Item = (&'a Value, u16)> {
    let subsets = list(endpoints, "subsets").iter().filter_map(move |subset| {
        let port = list(subset, "ports").iter().find(|port| text(port, "name") == name)?;
        Some((list(subset, "addresses"), u16::try_from(port["port"].as_u64()?).ok()?))
    });
    subsets.flat_map(|(addresses, port)| addresses.iter().map(move |address| (address, port)))
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Sends a request to the other side, and waits for the head of the answer, which comes before the deadline if there is one.
pub(super) async fn ask(
    server: &Server,
    upstream: &Upstream,
    mut request: Request<Body>,
    deadline: Option<Duration>,
) -> Result<Response<Incoming>, Status> {
    let unreachable =
        |error: String| Status::service_unavailable(format!("error dialing backend: {}:{}: {error}", upstream.host, upstream.port));
    let host =
        HeaderValue::from_str(&format!("{}:{}", upstream.host, upstream.port)).map_err(|error| Status::internal(error.to_string()))?;
    request.headers_mut().insert(HOST, host);
    let stream = tokio::time::timeout(CONNECT_DEADLINE, connect(server, upstream)).await;
    let stream = stream.map_err(|_| unreachable("i/o timeout".to_owned()))?.map_err(unreachable)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(error.to_string()))?;
    // Ends with the connection, or with the server.
    drop(tokio::spawn(until(server.stop.child_token(), async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a proxied connection broke");
        }
    })));
    let answer = sender.send_request(request);
    let answer = match deadline {
        Some(deadline) => tokio::time::timeout(deadline, answer).await.map_err(|_| unreachable("no answer in time".to_owned()))?,
        None => answer.await,
    };
    answer.map_err(|error| unreachable(error.to_string()))
}

/// Hands the request on under another path, and the answer back.
pub(super) async fn forward(
    server: &Server,
    upstream: Upstream,
    path: &str,
    mut request: Request<Body>,
    deadline: Option<Duration>,
) -> Answer {
    let (ours, is_upgrade) = (hyper::upgrade::on(&mut request), request.headers().contains_key(UPGRADE));
    let mut answer = ask(server, &upstream, outgoing(path, request)?, deadline).await?;
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        let theirs = hyper::upgrade::on(&mut answer);
        drop(tokio::spawn(until(server.stop.child_token(), pipe(ours, theirs))));
        let (parts, _) = answer.into_parts();
        return Ok(Response::from_parts(parts, Body::empty()));
    }
    // A client would follow a redirect with its own rights, to a command in another pod, say (CVE-2020-8559).
    if is_upgrade && answer.status() < StatusCode::BAD_REQUEST {
        return Err(Status::internal(format!("invalid upgrade response: status code {}", answer.status().as_u16())));
    }
    let (mut parts, body) = answer.into_parts();
    for name in [CONNECTION, HeaderName::from_static("keep-alive"), http::header::TRANSFER_ENCODING] {
        parts.headers.remove(name);
    }
    Ok(Response::from_parts(parts, Body::new(body)))
}

/// Works until the server shuts down.
pub(super) async fn until(stop: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
}

async fn connect(server: &Server, upstream: &Upstream) -> Result<Box<dyn Stream>, String> {
    if let Some(tunnel) = &upstream.tunnel
        && let Some(stream) = tunnel.open(server).await?
    {
        return secure(stream, upstream).await;
    }
    let stream = TcpStream::connect((upstream.host.as_str(), upstream.port)).await.map_err(|error| error.to_string())?;
    let _ = stream.set_nodelay(true);
    keep_alive(&stream);
    secure(Box::new(stream), upstream).await
}

/// Adds TLS, if the other side speaks it.
async fn secure(stream: Box<dyn Stream>, upstream: &Upstream) -> Result<Box<dyn Stream>, String> {
    let Some(config) = upstream.tls.clone() else { return Ok(stream) };
    let name = ServerName::try_from(upstream.host.clone()).map_err(|error| error.to_string())?;
    let stream = TlsConnector::from(config).connect(name, stream).await.map_err(|error| error.to_string())?;
    if let Some(user) = &upstream.user {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let named = certificate.and_then(|der| tricorn_pki::subject(der).ok()).unwrap_or_default().common_name;
        if named != *user {
            return Err(format!("invalid node name; expected {user:?}, got {named:?}"));
        }
    }
    Ok(Box::new(stream))
}

fn outgoing(path: &str, request: Request<Body>) -> Result<Request<Body>, Status> {
    let (mut parts, body) = request.into_parts();
    parts.uri = path.parse::<Uri>().map_err(|error| Status::bad_request(format!("proxy to {path}: {error}")))?;
    parts.version = http::Version::HTTP_11;
    parts.extensions = http::Extensions::new();
    // The user's credentials are ours to know only.
    parts.headers.remove(AUTHORIZATION);
    let impersonation: Vec<_> = parts.headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in impersonation {
        parts.headers.remove(name);
    }
    if parts.headers.contains_key(UPGRADE) {
        parts.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    } else {
        parts.headers.remove(CONNECTION);
    }
    Ok(Request::from_parts(parts, body))
}

async fn pipe(ours: OnUpgrade, theirs: OnUpgrade) {
    let (ours, theirs) = match tokio::try_join!(ours, theirs) {
        Ok(both) => both,
        Err(error) => {
            tracing::debug!(%error, "a connection could not be upgraded");
            return;
        }
    };
    if let Err(error) = carry(TokioIo::new(ours), TokioIo::new(theirs)).await {
        tracing::debug!(%error, "an upgraded connection broke");
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{World, within};
    use serde_json::json;
    use std::time::SystemTime;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tricorn_pki::{Authorities, Authority, ClientAuth, Profile, RotatingIdentity, server_config};

    /// Answers one request, over TLS by an authority that nobody knows, with a redirect to `/login`; what was asked.
    pub(in crate::subresources) async fn redirect_one(listener: TcpListener) -> String {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let authority = Authority::create("nobody", now, day).unwrap();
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
    async fn a_pod_that_signs_for_itself_gets_the_path_as_it_was_sent() {
        let world = World::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        // No client could write this address.
        let address = json!({"ip": "127.0.0.1", "targetRef": {"kind": "Pod", "namespace": "default", "name": "a"}});
        world.create_pod("a", &json!({"podIP": "127.0.0.1"})).await;
        let behind = json!({"metadata": {"name": "a"}, "subsets": [{"addresses": [address], "ports": [{"port": port}]}]});
        let endpoints = world.server.any_version("", "endpoints").unwrap();
        world.server.registry.create(&endpoints.stored, "default", "a", behind, Default::default()).await.unwrap();
        let proxy = "/api/v1/namespaces/default/services/https:a:/proxy";
        let bare = world.request(Request::get(format!("{proxy}?c=d")), Body::empty()).await;
        assert_eq!((bare.status(), bare.headers()[LOCATION].to_str().unwrap()), (StatusCode::MOVED_PERMANENTLY, &*format!("{proxy}/?c=d")));
        let site = tokio::spawn(redirect_one(listener));
        let answer = world.request(Request::get(format!("{proxy}/a%2Fb/?c=%64")), Body::empty()).await;
        assert_eq!((answer.status(), answer.headers()[LOCATION].to_str().unwrap()), (StatusCode::FOUND, &*format!("{proxy}/login")));
        let asked = within(site).await.unwrap();
        assert!(asked.starts_with("GET /a%2Fb/?c=%64 HTTP/1.1\r\n"), "{asked}");
        world.stop().await;
    }

    #[tokio::test]
    async fn who_wants_a_stream_is_not_sent_elsewhere() {
        let world = World::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, tls) = (listener.local_addr().unwrap().port(), Some(Arc::new(unverified_client_config().unwrap())));
        let request = Request::post("/").header(UPGRADE, "SPDY/3.1").body(Body::empty()).unwrap();
        let asked = forward(&world.server, Upstream { host: "127.0.0.1".into(), port, tls, user: None, tunnel: None }, "/", request, None);
        let refusal = within(futures::future::join(asked, redirect_one(listener))).await.0.unwrap_err();
        assert!(refusal.message().ends_with("invalid upgrade response: status code 302"), "{refusal}");
        world.stop().await;
    }

    #[tokio::test]
    async fn a_pod_leads_to_nothing_that_only_the_server_reaches() {
        let world = World::start().await;
        let addresses =
            [("10.42.0.2", 301), ("fd00::2", 301), ("127.0.0.1", 400), ("169.254.169.254", 400), ("0.0.0.0", 400), ("::1", 400)];
        for (name, (address, expected)) in addresses.into_iter().enumerate() {
            world.create_pod(&format!("p{name}"), &json!({"podIP": address})).await;
            let answer =
                world.request(Request::get(format!("/api/v1/namespaces/default/pods/p{name}/proxy?town=Zürich")), Body::empty()).await;
            assert_eq!(answer.status(), expected, "{address}");
        }
        let pods = world.server.any_version("", "pods").unwrap();
        let target = Target { endpoint: &pods, subresource: "proxy", namespace: "default", name: "https:p0:8443" };
        let Upstream { host, port, tls, .. } = pod(&world.server, &pods, target).await.unwrap();
        assert_eq!((host.as_str(), port, tls.is_some()), ("10.42.0.2", 8443, true));
        world.stop().await;
    }

    #[test]
    fn redirects_of_the_other_side_stay_behind_the_proxy() {
        for (location, expected) in [
            ("/login?a=//b", Some("/p/login?a=//b")),
            ("http://10.0.0.2:80/login", Some("/p/login")),
            ("//10.0.0.2:80/p/login", Some("/p/login")),
            ("http://10.0.0.2:8080/login", None),
            ("//example.com/login", None),
            ("login", None),
        ] {
            assert_eq!(redirected("/p", "//10.0.0.2:80", location).as_deref(), expected, "{location}");
        }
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

    /// A Service's port 80 is asked for; its pods listen on 8080.
    #[test]
    fn a_services_port_leads_to_where_its_pods_listen() {
        let service = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}});
        let named = json!({"spec": {"ports": [{"name": "web", "port": 80}, {"name": "more", "port": 81}]}});
        assert_eq!(port_name(&service, 80).as_deref(), Some(""));
        assert_eq!(port_name(&service, 8080), None);
        assert_eq!(port_name(&named, 81).as_deref(), Some("more"));
        let endpoints = json!({"subsets": [
            {"notReadyAddresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 8080}]},
            {"addresses": [{"ip": "10.0.0.2"}], "ports": [{"name": "more", "port": 8081}, {"port": 8080}]},
        ]});
        let listener = |endpoints, name| listeners(endpoints, name).next().map(|(address, port)| (text(address, "ip").to_owned(), port));
        assert_eq!(listener(&endpoints, ""), Some(("10.0.0.2".to_owned(), 8080)));
        assert_eq!(listener(&endpoints, "more"), Some(("10.0.0.2".to_owned(), 8081)));
        assert_eq!(listener(&endpoints, "web"), None);
    }

    #[test]
    fn a_pods_own_port_is_the_first_that_is_declared() {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "ports": [{"containerPort": 9}, {"containerPort": 10}]}]}});
        assert_eq!((first_port(&pod), first_port(&json!({}))), (Some(9), None));
    }
}
