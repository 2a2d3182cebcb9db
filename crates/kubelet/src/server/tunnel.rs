//! `POST /tunnel/NAMESPACE/POD/PORT`: upgrades the connection to a TCP connection with a pod of this node. With it, API servers need no
//! route to the pod network. Like `exec`, it needs the right to `nodes/proxy`.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};

use super::ServerState;
use super::error::HttpError;
use super::stream::{connect, spawn_relay};
use crate::pod::observe::sandbox_addresses;
use crate::pod::spec;
use crate::pod_manager;

/// Responds with 101, or with 502 and the cause. Never with 404, by which the API server recognizes a kubelet that has no tunnels.
pub(super) async fn open(
    State(state): State<ServerState>,
    Path((namespace, name, port)): Path<(String, String, String)>,
    request: Request,
) -> Result<Response, HttpError> {
    let port = port.parse().map_err(|_| HttpError(StatusCode::BAD_REQUEST, format!("\"{port}\" is not a port")))?;
    let bad_gateway = |cause| HttpError(StatusCode::BAD_GATEWAY, cause);
    let address = SocketAddr::new(pod_address(&state, &namespace, &name).await.map_err(bad_gateway)?, port);
    let pod = connect(address).await.map_err(|error| bad_gateway(error.to_string()))?;
    spawn_relay(request, async { Some(pod) }, state.stop);
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

/// The address comes from the runtime. One from the pod's status would let its writer reach whatever this node reaches.
async fn pod_address(state: &ServerState, namespace: &str, name: &str) -> Result<IpAddr, String> {
    let not_running = || format!("pod {namespace}/{name} is not running on node {}", state.context.config.node_name);
    let pod = pod_manager::find(&state.pods, namespace, name).ok_or_else(not_running)?;
    let id = state.ready_sandbox(spec::uid(&pod)).await.map_err(|error| error.to_string())?.ok_or_else(not_running)?;
    if spec::host_network(&pod) {
        return Ok(state.context.config.node_ip);
    }
    let addresses = sandbox_addresses(&state.context, &id).await.map_err(|error| error.to_string())?;
    addresses.first().and_then(|address| address.parse().ok()).ok_or_else(not_running)
}
