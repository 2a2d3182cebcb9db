//! The listeners: an address takes gRPC, HTTP/1.1 or both, with or without TLS.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use futures::future::{self, BoxFuture};
use futures::{FutureExt, TryFutureExt};
use http::{HeaderMap, Method, Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Code;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tower::ServiceExt;
use tower::util::{MapRequestLayer, MapResponseLayer};
use tricorn_proto::etcdserverpb::auth_server::AuthServer;
use tricorn_proto::etcdserverpb::cluster_server::ClusterServer;
use tricorn_proto::etcdserverpb::kv_server::{Kv, KvServer};
use tricorn_proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use tricorn_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use tricorn_proto::tricornpb::quota_server::QuotaServer;
use tricorn_proto::v3electionpb::election_server::{Election, ElectionServer};
use tricorn_proto::v3lockpb::lock_server::LockServer;
use tricorn_store::{Seldom, Store, outbox};

use crate::arriving::{Arriving, is_endless};
use crate::authority::Mended;
use crate::bounded::{self, Bounded, Messages};
use crate::compressed;
use crate::config::EtcdApiConfig;
use crate::counted::Counted;
use crate::deadline;
use crate::error::ServeError;
use crate::gateway;
use crate::gateway::pages::{self, Pages};
use crate::gateway::socket::{self, Sequel};
use crate::http::{Endpoints, is_probe, only_grpc, routes, unknown};
use crate::leaving;
use crate::listener::{Address, Listener, Socket};
use crate::metrics::Metrics;
use crate::room::Room;
use crate::shared::{ClientName, Shared};
use crate::unary::{Call, Either};
use crate::{streams, watch};

/// A client that has not finished its TLS handshake, or then not begun to speak, after this long is let go.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// Between two looks whether a client of HTTP/1 is still there.
const HANG_UP: Duration = Duration::from_secs(5);
/// What a client may send on a stream before it must wait. A larger request takes a round trip for each, and the window does not grow as Go's does.
const WINDOW: u32 = 1 << 20;
/// The same on all streams of a connection. h2 ends one whose unread frames, at 256 bytes each, come to half of this: a stream of the shortest
/// messages, of 7 bytes, must be made to wait before that. Who renews thousands of leases sends a frame for each.
const CONNECTION_WINDOW: u32 = 2 * 256 * WINDOW.div_ceil(7);
/// Calls that a client may give up before they are looked at, as it does while this member is paused. With more its connection ends, and all its watches.
const ABANDONED: usize = 10_000;

/// The open door.
pub struct EtcdApi {
    /// The client addresses of TCP, with the ports that were taken; those for HTTP alone last.
    pub addresses: Vec<SocketAddr>,
    /// The addresses for health and metrics.
    pub metrics_addresses: Vec<SocketAddr>,
    tasks: JoinSet<()>,
    /// What calls have left behind.
    background: TaskTracker,
    drain: Duration,
}

impl EtcdApi {
    /// Waits until the shutdown token has been cancelled and open requests have ended or been cut off.
    pub async fn closed(mut self) {
        while self.tasks.join_next().await.is_some() {}
        self.background.close();
        if tokio::time::timeout(self.drain, self.background.wait()).await.is_err() {
            tracing::info!(tasks = self.background.len(), "leaving locks and elections to their leases");
        }
    }
}

/// Opens the door: listens at once, serves until `shutdown` is cancelled. Dropping what is returned cuts everybody off.
pub fn serve(store: Store, config: EtcdApiConfig, shutdown: CancellationToken) -> BoxFuture<'static, Result<EtcdApi, ServeError>> {
    Box::pin(open(store, config, shutdown))
}

async fn open(store: Store, config: EtcdApiConfig, shutdown: CancellationToken) -> Result<EtcdApi, ServeError> {
    let config = Arc::new(config);
    let shared = Shared::new(store, config.clone(), shutdown.clone());
    let metrics = Arc::new(Metrics::new());
    let endpoints = || routes(Endpoints::new(shared.clone(), metrics.clone()));
    let mut tasks = JoinSet::new();
    let (reporter, health) = tonic_health::server::health_reporter();
    tasks.spawn(report_health(shared.clone(), reporter));
    // tonic answers what it does not know by itself; ours tells gRPC and HTTP apart.
    let services = grpc_routes(&shared).add_service(health).into_axum_router().reset_fallback().merge(stream_routes(&shared));
    let largest = config.largest_message();
    let [room, of_streams] = [config.max_arriving_bytes, config.max_streaming_bytes].map(Room::new);
    let rooms = (room.clone(), of_streams.clone());
    let bound =
        MapRequestLayer::new(move |request: Request<Body>| match (is_endless(request.uri().path()), compressed::is_gzip(&request)) {
            (true, true) => compressed::plain(request, largest, &rooms.1),
            (true, false) => request.map(|body| Body::new(Bounded::new(body, largest, rooms.1.claim()))),
            (false, true) => compressed::plain(request, largest, &rooms.0).map(|body| bounded::whole(body, largest)),
            (false, false) => request.map(|body| bounded::whole(body, largest)),
        });
    let services = counting(services.layer((bound, MapResponseLayer::new(leaving::kept))), metrics.clone());
    let services = services.route_layer(axum::middleware::from_fn(only_grpc));
    let most_ops = shared.store.limits().all_ops();
    let gateway = if config.gateway { gateway::routes(&services, largest, most_ops, &of_streams) } else { Ok(Router::new()) };
    let http = gateway.map_err(ServeError::Gateway)?.merge(endpoints());
    let clients = if config.http_listen.is_empty() { services.merge(http.clone()) } else { services.fallback(unknown) };

    let tls = config.tls.as_ref().map(|tls| acceptor(tls));
    // Who reaches the port for metrics, which anybody may, takes no client's place.
    let [of_clients, of_metrics] = [config.max_connections, config.max_metrics_connections].map(|most| Arc::new(Semaphore::new(most)));
    let (mut addresses, mut metrics_addresses) = (Vec::new(), Vec::new());
    for (service, app, all) in [
        (Service::Clients, clients, &config.listen),
        (Service::Http, http, &config.http_listen),
        (Service::Metrics, endpoints(), &config.metrics_listen),
    ] {
        for wanted in all {
            let listener = Listener::bind(wanted).await.map_err(|source| ServeError::Listen { address: wanted.clone(), source })?;
            let taken = if service == Service::Metrics { &mut metrics_addresses } else { &mut addresses };
            taken.extend(listener.tcp_address());
            let tls = tls.clone().filter(|_| !config.without_tls.contains(wanted));
            let door = Door {
                app: app.clone(),
                short: (service == Service::Clients).then(|| shared.clone()),
                pages: service.pages(&config, tls.is_some()),
                tls,
                config: config.clone(),
                metrics: metrics.clone(),
                connections: if service == Service::Metrics { of_metrics.clone() } else { of_clients.clone() },
                room: room.clone(),
                rejections: Seldom::default(),
                shutdown: shutdown.clone(),
            };
            tasks.spawn(door.accept(listener));
        }
    }
    let sockets: Vec<_> = config.listen.iter().chain(&config.http_listen).filter_map(Address::path).collect();
    tracing::info!(?addresses, ?sockets, tls = config.tls.is_some(), "ready to serve client requests");
    Ok(EtcdApi { addresses, metrics_addresses, tasks, background: shared.background, drain: config.drain })
}

fn grpc_routes(shared: &Shared) -> Routes {
    let largest = shared.config.largest_message();
    Routes::new(KvServer::new(shared.clone()).max_decoding_message_size(largest))
        .add_service(LeaseServer::new(shared.clone()))
        .add_service(ClusterServer::new(shared.clone()))
        .add_service(MaintenanceServer::new(shared.clone()))
        .add_service(QuotaServer::new(shared.clone()))
        .add_service(AuthServer::new(shared.clone()))
        .add_service(LockServer::new(shared.clone()))
        .add_service(ElectionServer::new(shared.clone()).max_decoding_message_size(largest))
}

/// These go before the same calls of [`grpc_routes`].
fn stream_routes(shared: &Shared) -> Router {
    let [watching, ranging, observing, renewing] = [(); 4].map(|()| shared.clone());
    let watch = move |request| async move { watch::open(watching, request) };
    let range = move |request| async move { ranging.range_stream(streams::only(request).await?).await };
    let observe = move |request| async move { observing.observe(streams::only(request).await?).await };
    let renew = move |request| async move { renewing.lease_keep_alive(request).await };
    Router::new()
        .route("/etcdserverpb.Lease/LeaseKeepAlive", streams::serve(renew))
        .route("/etcdserverpb.Watch/Watch", streams::serve(watch))
        .route("/etcdserverpb.KV/RangeStream", streams::serve(range))
        .route("/v3electionpb.Election/Observe", streams::serve(observe))
}

fn acceptor(tls: &rustls::ServerConfig) -> TlsAcceptor {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(tls))
}

/// gRPC's health service says "serving" while there is a leader, and the member is not stalled.
async fn report_health(shared: Shared, reporter: tonic_health::server::HealthReporter) {
    let mut leadership = shared.store.leadership();
    loop {
        let led = leadership.borrow_and_update().is_in_touch();
        reporter.set_service_status("", if led { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
        tokio::select! {
            () = shared.stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

/// A call that is being answered. It has been when its answer ends, or nobody wants the rest of it.
struct Answering<M: Deref<Target = Metrics>> {
    metrics: M,
    method: usize,
    begun: Instant,
    /// How long its client has said that it would wait.
    timeout: Option<Duration>,
    /// None until it is answered.
    code: Option<usize>,
}

impl<M: Deref<Target = Metrics>> Answering<M> {
    /// Counts a call, if it is a known one.
    fn begin(metrics: M, path: &str, headers: &HeaderMap) -> Option<Self> {
        let method = metrics.started(path, headers)?;
        Some(Self { metrics, method, begun: Instant::now(), timeout: deadline::timeout(headers).ok().flatten(), code: None })
    }
}

impl<M: Deref<Target = Metrics>> Drop for Answering<M> {
    fn drop(&mut self) {
        let took = self.begun.elapsed();
        // Alerts count the one and not the other, and a client does not say which it was. A busy member has seen the call begin late.
        let left = if self.timeout.is_some_and(|timeout| took >= timeout / 2) { Code::DeadlineExceeded } else { Code::Cancelled };
        self.metrics.handled(self.method, self.code.unwrap_or(left as usize), took);
    }
}

/// Counts calls and their outcome. What is begun and not handled are the streams that are open: dashboards subtract one from the other.
fn counting(app: Router, metrics: Arc<Metrics>) -> Router {
    app.layer(axum::middleware::from_fn(move |request: Request<Body>, next: axum::middleware::Next| {
        let metrics = metrics.clone();
        async move {
            let Some(mut answering) = Answering::begin(metrics.clone(), gateway::as_called(&request), request.headers()) else {
                return next.run(request).await;
            };
            let method = answering.method;
            // What the gateway reads in parts may fail behind its headers, too.
            let is_stream = metrics.is_stream(method) || gateway::as_called(&request) != request.uri().path();
            let request = if is_endless(request.uri().path()) {
                let (metrics, mut messages) = (metrics.clone(), Messages::default());
                request.map(|body| {
                    Body::new(body.map_frame(move |frame| {
                        metrics.streamed_in(method, frame.data_ref().map_or(0, |data| messages.count(data)));
                        frame
                    }))
                })
            } else {
                request
            };
            let response = next.run(request).await;
            // An error before the first message is in the headers; a stream that is left by its client has none.
            let code = grpc_code(response.headers());
            let otherwise = if is_stream { Code::Cancelled } else { Code::Ok };
            answering.code = code.or(Some(otherwise as usize));
            if code.is_some() || !is_stream {
                return response;
            }
            let mut messages = Messages::default();
            response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    // All of it moves in here, not only its code.
                    let answering = &mut answering;
                    answering.metrics.streamed_out(method, frame.data_ref().map_or(0, |data| messages.count(data)));
                    answering.code = frame.trailers_ref().and_then(grpc_code).or(answering.code);
                    frame
                }))
            })
        }
    }))
}

fn grpc_code(headers: &HeaderMap) -> Option<usize> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

/// What an address is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    Clients,
    Http,
    Metrics,
}

impl Service {
    /// What pages in browsers may do there. Nobody is lured to a server that proves its name, and metrics are no secret.
    fn pages(self, config: &EtcdApiConfig, has_tls: bool) -> Pages {
        match self {
            Self::Metrics => Pages::default(),
            _ => Pages { hosts: if has_tls { Vec::new() } else { config.hosts.clone() }, origins: config.origins.clone() },
        }
    }
}

/// One address.
struct Door {
    app: Router,
    /// Calls may go the short way.
    short: Option<Shared>,
    pages: Pages,
    tls: Option<TlsAcceptor>,
    config: Arc<EtcdApiConfig>,
    metrics: Arc<Metrics>,
    connections: Arc<Semaphore>,
    /// For requests while they come in.
    room: Room,
    /// Warnings of handshakes that failed.
    rejections: Seldom,
    shutdown: CancellationToken,
}

impl Door {
    async fn accept(self, listener: Listener) {
        let door = Arc::new(self);
        let graceful = GracefulShutdown::new();
        let mut open = JoinSet::new();
        loop {
            while open.try_join_next().is_some() {}
            // With all places taken the end must be heard too.
            let permit = tokio::select! {
                () = door.shutdown.cancelled() => break,
                permit = door.connections.clone().acquire_owned() => permit,
            };
            let Ok(permit) = permit else { break };
            let accepted = tokio::select! {
                () = door.shutdown.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, from)) => {
                    // The end waits for a WebSocket too, which outlives HTTP and its watcher.
                    let (served, held) = (door.clone().serve(stream, from, graceful.watcher()), (permit, graceful.watcher()));
                    open.spawn(served.map(|()| drop(held)));
                }
                Err(error) => {
                    // Out of file descriptors, most likely: let some connections end first.
                    tracing::warn!(%error, "cannot accept a connection of an etcd client");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        drop(listener);
        if tokio::time::timeout(door.config.drain, graceful.shutdown()).await.is_err() {
            tracing::info!(connections = open.len(), "cutting off etcd clients that do not end");
        }
        open.shutdown().await;
    }

    async fn serve(self: Arc<Self>, stream: Box<dyn Socket>, from: Address, watcher: Watcher) {
        match &self.tls {
            None => Box::pin(self.converse(stream, None, watcher)).await,
            Some(acceptor) => match Box::pin(tokio::time::timeout(HANDSHAKE, acceptor.accept(stream).map_ok(Box::new))).await {
                Ok(Ok(stream)) => {
                    let name = self.config.client_cert_auth.then(|| client_name(stream.get_ref().1)).flatten();
                    Box::pin(self.converse(stream, name, watcher)).await;
                }
                // The client is told little more than "no". Probes that only connect are not worth a word, nor is a flood.
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData && self.rejections.is_due() => {
                    tracing::warn!("remote-addr" = %from, %error, "rejected connection on client endpoint");
                }
                Ok(Err(error)) => tracing::debug!(%error, "TLS handshake with an etcd client failed"),
                Err(_) => tracing::debug!("TLS handshake with an etcd client took too long"),
            },
        }
    }

    async fn converse(self: &Arc<Self>, stream: impl Socket + 'static, name: Option<ClientName>, watcher: Watcher) {
        let stream = Counted::new(Mended::new(stream), self.metrics.clone(), HANDSHAKE);
        let has_called = stream.has_called.clone();
        let (stream, postman) = outbox(stream);
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(self.config.idle);
        builder
            .http2()
            .timer(TokioTimer::new())
            // gRPC knows no date.
            .auto_date_header(false)
            .max_concurrent_streams(self.config.max_concurrent_streams)
            .max_pending_accept_reset_streams(ABANDONED)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(self.config.ping_interval)
            .keep_alive_timeout(self.config.ping_timeout);
        let (door, (sequel, mut sequels)) = (self.clone(), mpsc::channel(1));
        let (is_http2, is_left) = (Arc::new(AtomicBool::new(false)), postman.asking(|stream| stream.inner.is_left()));
        let EtcdApiConfig { ping_interval, ping_timeout, idle, .. } = *self.config;
        let [stuck, long_stuck] = [ping_interval.map_or(idle, |interval| interval + ping_timeout), idle].map(|time| postman.stuck(time));
        // What a frozen client does not take is room that others wait for. HTTP/1 has no windows: there a full socket is how one reads slowly.
        let frozen = Box::pin(async {
            stuck.await;
            if !is_http2.load(Ordering::Relaxed) {
                long_stuck.await;
            }
        });
        // In HTTP/1 hyper reads no further behind a body that broke off, or a byte too many. A watch with nothing to say would be there for ever.
        let left = Box::pin(async {
            while !is_http2.load(Ordering::Relaxed) {
                tokio::time::sleep(HANG_UP).await;
                if is_left() {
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
            if request.version() == Version::HTTP_11 && socket::is_wanted(request.headers()) {
                request.extensions_mut().insert(Sequel { next: sequel.clone(), stop: door.shutdown.clone() });
            }
            // Unboxed, its kilobytes would stay in the task for as long as a stream lasts.
            Box::pin(door.clone().answer(request))
        });
        // Unboxed, each future that it is handed to would have room for it once more.
        let connection = Box::pin(watcher.watch(builder.serve_connection_with_upgrades(TokioIo::new(stream), service).into_owned()));
        let whole = async {
            if let future::Either::Left((Err(error), _)) = future::select(connection, left).await {
                tracing::debug!(%error, "an etcd client's connection ended");
            }
            if let Ok(socket) = sequels.try_recv() {
                socket.await;
            }
        };
        tokio::select! {
            biased;
            () = postman.serve(whole) => {}
            () = frozen => tracing::debug!("an etcd client takes nothing more"),
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Either>, Infallible> {
        if let Some(refusal) = self.pages.refuse(&request) {
            return Ok(refusal.map(Either::Long));
        }
        let arriving = |body| Arriving::new(body, &self.room);
        if let (Some(shared), Some(call)) = (&self.short, Call::of(&request)) {
            let answering = Answering::begin(&*self.metrics, request.uri().path(), request.headers());
            let (response, code) = call.answer(shared, request.map(arriving), self.config.largest_message()).await;
            if let Some(mut answering) = answering {
                answering.code = Some(code as usize);
            }
            return Ok(response.map(Either::Short));
        }
        let acts = request.method() == Method::POST || request.extensions().get::<Sequel>().is_some();
        if let Some(refusal) = acts.then(|| self.pages.refuse_stranger(&request)).flatten() {
            return Ok(refusal.map(Either::Long));
        }
        let reader = self.pages.reader(request.headers());
        let mut response = if request.method() == Method::OPTIONS && !is_probe(&request) {
            // The browser asks before a page may: the headers are the answer. And HAProxy asks so for `/`, unless it is told otherwise.
            Response::new(Body::empty())
        } else {
            let request = if is_endless(request.uri().path()) { request.map(Body::new) } else { request.map(arriving).map(Body::new) };
            let Ok(response) = self.app.clone().oneshot(request).await;
            response
        };
        if let Some(reader) = reader {
            pages::share(response.headers_mut(), reader);
        }
        Ok(response.map(Either::Long))
    }
}

/// Whom the client's certificate names. The certificate has been checked by now; one that cannot be read names nobody.
fn client_name(session: &rustls::ServerConnection) -> Option<ClientName> {
    let certificate = session.peer_certificates()?.first()?;
    let subject = tricorn_pki::subject(certificate).ok()?;
    Some(ClientName(subject.common_name.into()))
}
