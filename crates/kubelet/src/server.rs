//! The kubelet's HTTPS server on port 10250: health, pods, logs, metrics, and streams to containers.
//!
//! This file accepts connections. `routes` lists the endpoints. `pods_api` is a separate server, on a Unix socket.

mod auth;
mod configz;
mod container_logs;
mod debug_pages;
mod error;
mod local_volumes;
mod metrics;
mod node_logs;
pub(crate) mod pods_api;
mod routes;
pub(crate) mod socket;
mod state;
mod stream;
mod tunnel;
mod unauthenticated;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tricorn_client::streams::keep_alive;

use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod_manager::Pods;
use routes::Routes;
use state::ServerState;
use unauthenticated::{Eviction, UnauthenticatedConnections};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Query parameters in order. A name may occur more than once.
type QueryPairs = Vec<(String, String)>;

/// A server that is bound to its port.
pub struct Server {
    listener: TcpListener,
    tls: TlsAcceptor,
    context: Arc<Context>,
    pods: Pods,
}

impl Server {
    /// Reads the certificates and binds the port on the node's address.
    pub async fn bind(context: Arc<Context>) -> Result<Self> {
        let pods = context.pods.clone();
        let tls = auth::acceptor(&context.config)?;
        let address = std::net::SocketAddr::new(context.config.node_ip, context.config.port);
        let listener = TcpListener::bind(address).await.map_err(|error| Error::Invalid(format!("listen on {address}: {error}")))?;
        Ok(Self { listener, tls, context, pods })
    }

    /// Serves until `stop`, which also closes all open connections.
    pub async fn run(self, stop: CancellationToken) {
        let routes = Routes::new(ServerState { context: self.context, pods: self.pods, stop: stop.clone() });
        let (connections, mut unauthenticated) = (TaskTracker::new(), UnauthenticatedConnections::default());
        while let Some((stream, client)) = stop.run_until_cancelled(tricorn_net::accept(&self.listener)).await {
            let serve = serve_connection(stream, unauthenticated.admit(client.ip()), self.tls.clone(), routes.clone());
            connections.spawn(stop.clone().run_until_cancelled_owned(serve));
        }
        connections.close();
        connections.wait().await;
    }
}

async fn serve_connection(stream: TcpStream, mut eviction: Eviction, tls: TlsAcceptor, routes: Routes) {
    keep_alive(&stream);
    let handshake = tokio::select! {
        _ = &mut eviction => return,
        handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => handshake,
    };
    let Ok(Ok(stream)) = handshake else { return };
    let peer = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()).and_then(|certificate| auth::subject(certificate));
    // A token authenticates only one request, so a connection without a certificate stays evictable.
    let eviction = peer.is_none().then_some(eviction);
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let response = routes.clone().handle(peer.clone(), request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await) }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    tokio::select! {
        Some(_) = futures::future::OptionFuture::from(eviction) => {}
        result = server.serve_connection(TokioIo::new(stream), service).with_upgrades() => if let Err(error) = result {
            tracing::debug!(%error, "a connection to the kubelet's port failed");
        },
    }
}
