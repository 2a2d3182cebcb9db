//! exec, attach and port-forward. The kubelet gets a streaming URL from the runtime, and relays the client's upgraded connection to it
//! unchanged. SPDY works as it is. WebSocket works up to `v4.channel.k8s.io`, the newest version that the runtime supports.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use http::{StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::relay;
use tricorn_proto::cri;

use super::error::HttpError;
use super::{QueryPairs, ServerState};
use crate::pod::spec;
use crate::pod_manager;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// WebSocket subprotocols that the runtime does not support.
const UNSUPPORTED_PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "SPDY/3.1+portforward.k8s.io"];

/// The path parameters of a streaming request. The optional pod UID is ignored.
#[derive(Deserialize)]
pub(super) struct Target {
    namespace: String,
    pod: String,
    /// Empty for port-forward.
    #[serde(default)]
    container: String,
}

impl Target {
    fn find_pod(&self, state: &ServerState) -> Result<Arc<Pod>, HttpError> {
        let Self { namespace, pod, .. } = self;
        pod_manager::find(&state.pods, namespace, pod).ok_or_else(|| HttpError::not_found(format!("pod does not exist: {namespace}/{pod}")))
    }

    /// The ID of the container's running instance.
    async fn running_container(&self, state: &ServerState, pod: &Pod) -> Result<String, HttpError> {
        let instances = state.container_instances(spec::uid(pod), &self.container).await?;
        let running = instances.into_iter().find(|instance| instance.state() == cri::ContainerState::ContainerRunning);
        running.map(|instance| instance.id).ok_or_else(|| HttpError::not_found(format!("container not found (\"{}\")", self.container)))
    }
}

pub(super) async fn exec(
    State(state): State<ServerState>,
    Path(target): Path<Target>,
    Query(query): Query<QueryPairs>,
    request: Request,
) -> Result<Response, HttpError> {
    check_protocols(&request)?;
    let pod = target.find_pod(&state)?;
    let id = target.running_container(&state, &pod).await?;
    let Options { command, tty, stdin, stdout, stderr } = Options::parse(query);
    let exec = cri::ExecRequest { container_id: id.clone(), cmd: command, tty, stdin, stdout, stderr: stderr && !tty };
    proxy_upgrade(request, &state.context.cri.exec(&id, exec).await?.url, state.stop).await
}

pub(super) async fn attach(
    State(state): State<ServerState>,
    Path(target): Path<Target>,
    Query(query): Query<QueryPairs>,
    request: Request,
) -> Result<Response, HttpError> {
    check_protocols(&request)?;
    let pod = target.find_pod(&state)?;
    let id = target.running_container(&state, &pod).await?;
    let Options { stdin, stdout, stderr, .. } = Options::parse(query);
    let tty = spec::all_containers(&pod)
        .iter()
        .any(|pod_container| pod_container.container.name == target.container && pod_container.container.tty == Some(true));
    let attach = cri::AttachRequest { container_id: id.clone(), stdin, tty, stdout, stderr: stderr && !tty };
    proxy_upgrade(request, &state.context.cri.attach(&id, attach).await?.url, state.stop).await
}

pub(super) async fn port_forward(
    State(state): State<ServerState>,
    Path(target): Path<Target>,
    Query(query): Query<QueryPairs>,
    request: Request,
) -> Result<Response, HttpError> {
    check_protocols(&request)?;
    let pod = target.find_pod(&state)?;
    let sandbox = state.ready_sandbox(spec::uid(&pod)).await?;
    let sandbox = sandbox.ok_or_else(|| HttpError::not_found(format!("pod {}/{} has no sandbox", target.namespace, target.pod)))?;
    let port = query.into_iter().filter(|(key, _)| key == "port" || key == "ports").filter_map(|(_, value)| value.parse().ok()).collect();
    let forward = cri::PortForwardRequest { pod_sandbox_id: sandbox.clone(), port };
    proxy_upgrade(request, &state.context.cri.port_forward(&sandbox, forward).await?.url, state.stop).await
}

/// Rejects a client that offers only protocols that the runtime does not support. kubectl then falls back to SPDY.
fn check_protocols(request: &Request) -> Result<(), HttpError> {
    let offered: Vec<&str> = request
        .headers()
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(',').map(str::trim))
        .collect();
    if !offered.is_empty() && offered.iter().all(|protocol| UNSUPPORTED_PROTOCOLS.contains(protocol)) {
        let message = format!("unable to upgrade: none of the protocols {} is served; use SPDY/3.1\n", offered.join(", "));
        return Err(HttpError(StatusCode::BAD_REQUEST, message));
    }
    Ok(())
}

#[derive(Default)]
struct Options {
    command: Vec<String>,
    tty: bool,
    stdin: bool,
    stdout: bool,
    stderr: bool,
}

impl Options {
    /// The API server sends `input`, `output` and `error`. Other clients send `stdin`, `stdout` and `stderr`.
    fn parse(pairs: QueryPairs) -> Self {
        let mut options = Self::default();
        for (key, value) in pairs {
            let set = value == "1" || value == "true";
            match key.as_str() {
                "command" => options.command.push(value),
                "tty" => options.tty = set,
                "input" | "stdin" => options.stdin |= set,
                "output" | "stdout" => options.stdout |= set,
                "error" | "stderr" => options.stderr |= set,
                _ => {}
            }
        }
        options
    }
}

/// Sends the client's upgrade request to the runtime's `url`. If the runtime accepts it, relays bytes between the two connections.
async fn proxy_upgrade(request: Request, url: &str, stop: CancellationToken) -> Result<Response, HttpError> {
    let bad_gateway =
        |error: &dyn std::fmt::Display| HttpError(StatusCode::BAD_GATEWAY, format!("failed to open the runtime's stream: {error}\n"));
    let url: Uri = url.parse().map_err(|error: http::uri::InvalidUri| bad_gateway(&error))?;
    let authority = url.authority().map(ToString::to_string).unwrap_or_default();
    let stream = connect(&authority).await.map_err(|error| bad_gateway(&error))?;
    let mut forwarded = Request::builder().method(request.method().clone()).uri(url.path_and_query().map_or("/", |path| path.as_str()));
    for (name, value) in request.headers() {
        if name != header::HOST && name != header::AUTHORIZATION && name != header::CONTENT_LENGTH {
            forwarded = forwarded.header(name, value);
        }
    }
    let forwarded = forwarded.header(header::HOST, authority).body(Body::empty()).map_err(|error| bad_gateway(&error))?;
    let (mut response, connection) = tricorn_net::send_request(stream, forwarded).await.map_err(|error| bad_gateway(&error))?;
    // The task ends when the connection is upgraded or closed.
    connection.detach();
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response.map(Body::new));
    }
    let runtime = hyper::upgrade::on(&mut response);
    spawn_relay(request, async { runtime.await.ok().map(TokioIo::new) }, stop);
    Ok(response.map(|_| Body::empty()))
}

pub(super) async fn connect(address: impl ToSocketAddrs) -> std::io::Result<TcpStream> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Once the request's connection is upgraded, relays bytes between it and `backend`, until either closes or the kubelet stops.
pub(super) fn spawn_relay<S: AsyncRead + AsyncWrite + Send + 'static>(
    request: Request,
    backend: impl Future<Output = Option<S>> + Send + 'static,
    stop: CancellationToken,
) {
    let client = hyper::upgrade::on(request);
    tokio::spawn(stop.run_until_cancelled_owned(async move {
        let (Ok(client), Some(backend)) = tokio::join!(client, backend) else { return };
        if let Err(error) = relay(TokioIo::new(client), backend).await {
            tracing::debug!(%error, "an upgraded connection failed");
        }
    }));
}

#[cfg(test)]
mod tests {
    use hyper_util::service::TowerToHyperService;
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    async fn read_head(stream: &mut BufReader<impl AsyncRead + Unpin>) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
        head
    }

    #[tokio::test]
    async fn an_upgrade_is_relayed_to_the_runtime_without_the_clients_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/exec/ticket", listener.local_addr().unwrap());
        let router =
            axum::Router::new().fallback(async move |request: Request| proxy_upgrade(request, &url, CancellationToken::new()).await);
        let (client, server) = tokio::io::duplex(1024);
        let kubelet = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(server), TowerToHyperService::new(router));
        let runtime = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let head = read_head(&mut stream).await;
            assert!(head.starts_with("POST /exec/ticket ") && !head.contains("secret"), "{head}");
            stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: SPDY/3.1\r\n\r\n").await.unwrap();
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte + 1).await.unwrap();
        };
        let client = async {
            let mut stream = BufReader::new(client);
            let request = "POST /exec HTTP/1.1\r\nauthorization: Bearer secret\r\nconnection: Upgrade\r\nupgrade: SPDY/3.1\r\n\r\n";
            stream.write_all(request.as_bytes()).await.unwrap();
            let head = read_head(&mut stream).await;
            assert!(head.starts_with("HTTP/1.1 101 ") && head.contains("upgrade: SPDY/3.1") && !head.contains("content-length"), "{head}");
            stream.write_u8(1).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), 2);
        };
        let all = async { tokio::join!(kubelet.with_upgrades(), runtime, client).0 };
        tokio::time::timeout(Duration::from_secs(10), all).await.unwrap().unwrap();
    }
}
