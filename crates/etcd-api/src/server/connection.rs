//! Accepts the connections of one address, runs TLS and HTTP on them, and passes each request to the fast path or the router.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::{FutureExt, TryFutureExt, future};
use http::{Method, Request, Response, Version};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tricorn_net::coalesce_writes;

use super::call_metrics::CallRecorder;
use super::client_stream::ClientStream;
use super::fast_path::{FastPath, ResponseBody};
use crate::budget::{BudgetedBody, MemoryBudget, is_client_stream};
use crate::config::EtcdApiConfig;
use crate::http::browser::{BrowserPolicy, add_cors_headers};
use crate::http::endpoints::is_probe;
use crate::http::gateway;
use crate::http::gateway::websocket::{self, UpgradeHandoff};
use crate::metrics::Metrics;
use crate::services::{ClientName, ServiceContext};
use crate::transport::authority::AuthorityRepair;
use crate::transport::listener::{Address, Listener, Socket};

/// Time limit for the TLS handshake, and again for the client's first bytes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether an HTTP/1 client has disconnected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The HTTP/2 flow-control window of a stream. A larger request costs a round trip for each window, because it does not grow as Go's does.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The flow-control window of a connection. h2 closes a connection whose unread frames, counted at 256 bytes each, reach half of it. So a
/// stream of minimal 7-byte messages must hit its own window first: a client that renews thousands of leases sends a frame for each.
const CONNECTION_WINDOW_BYTES: u32 = 2 * 256 * STREAM_WINDOW_BYTES.div_ceil(7);
/// How many streams a client may reset before they are accepted, as happens while this member is paused. Beyond it h2 closes the
/// connection, with all its watches.
const MAX_PENDING_RESET_STREAMS: usize = 10_000;

/// Serves the connections of one address.
pub(super) struct ConnectionServer {
    pub app: Router,
    /// Set if this address serves gRPC, so that calls may take the fast path.
    pub fast_path: Option<ServiceContext>,
    pub browser_policy: BrowserPolicy,
    pub tls: Option<TlsAcceptor>,
    pub config: Arc<EtcdApiConfig>,
    pub metrics: Arc<Metrics>,
    pub connections: Arc<Semaphore>,
    /// The budget for request bodies.
    pub request_budget: MemoryBudget,
    pub shutdown: CancellationToken,
}

impl ConnectionServer {
    pub async fn accept(self, listener: Listener) {
        let server = Arc::new(self);
        let graceful = GracefulShutdown::new();
        let mut open = JoinSet::new();
        loop {
            while open.try_join_next().is_some() {}
            // Shutdown must also be noticed while the connection limit is reached.
            let permit = tokio::select! {
                () = server.shutdown.cancelled() => break,
                permit = server.connections.clone().acquire_owned() => permit,
            };
            let Ok(permit) = permit else { break };
            let accepted = tokio::select! {
                () = server.shutdown.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, from)) => {
                    // The second watcher makes shutdown wait for a WebSocket, which outlives the HTTP connection and its watcher.
                    let (served, held) = (server.clone().serve(stream, from, graceful.watcher()), (permit, graceful.watcher()));
                    open.spawn(served.map(|()| drop(held)));
                }
                Err(error) => {
                    // Most likely out of file descriptors: give some connections time to close.
                    tracing::warn!(%error, "failed to accept an etcd client connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        drop(listener);
        if tokio::time::timeout(server.config.drain_timeout, graceful.shutdown()).await.is_err() {
            tracing::info!(connections = open.len(), "closing etcd client connections that did not drain in time");
        }
        open.shutdown().await;
    }

    async fn serve(self: Arc<Self>, stream: Box<dyn Socket>, from: Address, watcher: Watcher) {
        match &self.tls {
            None => Box::pin(self.serve_http(stream, None, watcher)).await,
            Some(acceptor) => match Box::pin(tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream).map_ok(Box::new))).await {
                Ok(Ok(stream)) => {
                    let name = self.config.client_cert_auth.then(|| client_name(stream.get_ref().1)).flatten();
                    Box::pin(self.serve_http(stream, name, watcher)).await;
                }
                // The client gets only a TLS alert, so log the cause here. Probes that just connect and close fail with another error kind.
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!("remote-addr" = %from, %error, "rejected connection on client endpoint");
                }
                Ok(Err(error)) => tracing::debug!(%error, "TLS handshake with an etcd client failed"),
                Err(_) => tracing::debug!("TLS handshake with an etcd client timed out"),
            },
        }
    }

    async fn serve_http(self: &Arc<Self>, stream: impl Socket + 'static, name: Option<ClientName>, watcher: Watcher) {
        let stream = ClientStream::new(AuthorityRepair::new(stream), self.metrics.clone(), HANDSHAKE_TIMEOUT);
        let has_called = stream.has_called.clone();
        let (stream, flusher) = coalesce_writes(stream);
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(self.config.idle_timeout);
        builder
            .http2()
            .timer(TokioTimer::new())
            // gRPC has no `Date` header.
            .auto_date_header(false)
            .max_concurrent_streams(self.config.max_concurrent_streams)
            .max_pending_accept_reset_streams(MAX_PENDING_RESET_STREAMS)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(self.config.ping_interval)
            .keep_alive_timeout(self.config.ping_timeout);
        let (server, (handoff, mut handoffs)) = (self.clone(), mpsc::channel(1));
        let (is_http2, is_closed) = (Arc::new(AtomicBool::new(false)), flusher.stream_probe(|stream| stream.inner.is_closed()));
        let EtcdApiConfig { ping_interval, ping_timeout, idle_timeout, .. } = *self.config;
        let [stuck, long_stuck] =
            [ping_interval.map_or(idle_timeout, |interval| interval + ping_timeout), idle_timeout].map(|time| flusher.write_stalled(time));
        // A frozen client's unread responses hold memory that others wait for. HTTP/1 gets the longer timeout: it has no flow control, so a
        // full socket is normal for a slow reader.
        let frozen = Box::pin(async {
            stuck.await;
            if !is_http2.load(Ordering::Relaxed) {
                long_stuck.await;
            }
        });
        // On HTTP/1, hyper stops reading after a truncated body or an extra byte, and then misses a disconnect. Without this check an idle
        // watch would stay forever.
        let disconnected = Box::pin(async {
            while !is_http2.load(Ordering::Relaxed) {
                tokio::time::sleep(DISCONNECT_POLL_INTERVAL).await;
                if is_closed() {
                    return;
                }
            }
            future::pending().await
        });
        let is_http2 = is_http2.clone();
        let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
            is_http2.store(request.version() == Version::HTTP_2, Ordering::Relaxed);
            if request.method() == Method::POST || gateway::owns(request.uri().path()) {
                has_called.store(true, Ordering::Relaxed);
            }
            if let Some(name) = &name {
                request.extensions_mut().insert(name.clone());
            }
            if request.version() == Version::HTTP_11 && websocket::is_upgrade(request.headers()) {
                request.extensions_mut().insert(UpgradeHandoff { next: handoff.clone(), stop: server.shutdown.clone() });
            }
            // Boxed, so that the future's kilobytes do not stay in the task for the life of a stream.
            Box::pin(server.clone().handle(request))
        });
        // Boxed, because every future that it is moved into would otherwise hold another copy of its size.
        let connection = Box::pin(watcher.watch(builder.serve_connection_with_upgrades(TokioIo::new(stream), service).into_owned()));
        let run = async {
            if let future::Either::Left((Err(error), _)) = future::select(connection, disconnected).await {
                tracing::debug!(%error, "etcd client connection failed");
            }
            if let Ok(socket) = handoffs.try_recv() {
                socket.await;
            }
        };
        tokio::select! {
            biased;
            () = flusher.serve(run) => {}
            () = frozen => tracing::debug!("closing the connection of an etcd client that stopped reading"),
        }
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<ResponseBody>, Infallible> {
        if let Some(rejection) = self.browser_policy.reject_host(&request) {
            return Ok(rejection.map(ResponseBody::Routed));
        }
        let budgeted = |body| BudgetedBody::new(body, &self.request_budget);
        if let (Some(context), Some(call)) = (&self.fast_path, FastPath::of(&request)) {
            let recorder = CallRecorder::begin(&*self.metrics, request.uri().path(), request.headers());
            let (response, code) = call.serve(context, request.map(budgeted), self.config.max_message_bytes()).await;
            if let Some(mut recorder) = recorder {
                recorder.code = Some(code as usize);
            }
            return Ok(response.map(ResponseBody::FastPath));
        }
        let has_effects = request.method() == Method::POST || request.extensions().get::<UpgradeHandoff>().is_some();
        if let Some(rejection) = has_effects.then(|| self.browser_policy.reject_origin(&request)).flatten() {
            return Ok(rejection.map(ResponseBody::Routed));
        }
        let allowed_origin = self.browser_policy.allowed_origin(request.headers());
        let mut response = if request.method() == Method::OPTIONS && !is_probe(&request) {
            // An empty response with the headers below serves a CORS preflight, and HAProxy's default check, `OPTIONS /`.
            Response::new(Body::empty())
        } else {
            let request =
                if is_client_stream(request.uri().path()) { request.map(Body::new) } else { request.map(budgeted).map(Body::new) };
            let Ok(response) = self.app.clone().oneshot(request).await;
            response
        };
        if let Some(allowed_origin) = allowed_origin {
            add_cors_headers(response.headers_mut(), allowed_origin);
        }
        Ok(response.map(ResponseBody::Routed))
    }
}

/// The common name of the client's certificate, which TLS has already verified. `None` if it cannot be parsed.
fn client_name(session: &rustls::ServerConnection) -> Option<ClientName> {
    let certificate = session.peer_certificates()?.first()?;
    let subject = tricorn_pki::subject(certificate).ok()?;
    Some(ClientName(subject.common_name.into()))
}
