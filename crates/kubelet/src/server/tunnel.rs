//! `POST /tunnel/NAMESPACE/POD/PORT`: upgrades the connection to a TCP connection with a pod of this node. With it, API servers need no
//! route to the pod network. Like `exec`, it needs the right to `nodes/proxy`.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use super::Shared;
use super::reply::{Body, full, text};
use super::stream::{connect, sandbox, spawn_copy};
use crate::manager;
use crate::pod::spec;

/// Answers 101, or 502 with the cause. Never 404, by which the API server recognizes a kubelet that has no tunnels.
pub(super) async fn open(
    shared: &Shared,
    [namespace, name, port]: [&str; 3],
    request: Request<Incoming>,
    stop: CancellationToken,
) -> Response<Body> {
    let Ok(port) = port.parse() else { return text(StatusCode::BAD_REQUEST, format!("{port:?} is not a port")) };
    let connected = async {
        let address = SocketAddr::new(pod_address(shared, namespace, name).await?, port);
        connect(address).await.map_err(|error| error.to_string())
    };
    let pod = match connected.await {
        Ok(pod) => pod,
        Err(cause) => return text(StatusCode::BAD_GATEWAY, cause),
    };
    spawn_copy(request, async { Some(pod) }, stop);
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static("tcp"));
    response
}

/// The address comes from the runtime. One from the pod's status would let its writer reach whatever this node reaches.
async fn pod_address(shared: &Shared, namespace: &str, name: &str) -> Result<IpAddr, String> {
    let not_running = || format!("pod {namespace}/{name} is not running on node {}", shared.context.config.node_name);
    let pod = manager::find(&shared.pods, namespace, name).ok_or_else(not_running)?;
    let id = sandbox(shared, spec::uid(&pod)).await.map_err(|error| error.to_string())?.ok_or_else(not_running)?;
    if spec::host_network(&pod) {
        return Ok(shared.context.config.node_ip);
    }
    let request = cri::PodSandboxStatusRequest { pod_sandbox_id: id.clone(), verbose: false };
    let answer = shared.context.cri.pod_sandbox_status(&id, request).await.map_err(|error| error.to_string())?;
    answer.status.and_then(|status| status.network?.ip.parse().ok()).ok_or_else(not_running)
}
