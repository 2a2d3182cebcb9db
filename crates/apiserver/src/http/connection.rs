//! Accepting connections, and serving HTTP/1.1 or HTTP/2 on them.

pub(crate) mod activity;
mod permit;
mod unread_body;

pub(crate) use permit::PermitStream;

use activity::{IDLE_TIMEOUT, Requests};
use axum::body::Body;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The limit on concurrent requests in one HTTP/2 connection.
const MAX_STREAMS: u32 = 1000;
/// The limit on the total size of a request's headers.
const MAX_HEADER_BYTES: u32 = 1 << 20;
const HTTP1_BUFFER_BYTES: usize = 1 << 20;
/// An impersonating proxy sends one header for each group of its user.
const MAX_HTTP1_HEADERS: usize = 1000;
/// An HTTP/2 client that has been silent for this long is pinged.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(30);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(15);

/// Spawns `serve` for each connection, with one of the permits. While none is free, clients wait in the listen backlog.
/// Returns the connections that are still open when `stop` is cancelled.
pub(crate) async fn accept<F>(
    listener: TcpListener,
    permits: &Arc<Semaphore>,
    stop: &CancellationToken,
    serve: impl Fn(TcpStream, SocketAddr, OwnedSemaphorePermit) -> F,
) -> JoinSet<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut connections, mut was_full) = (JoinSet::new(), false);
    loop {
        while connections.try_join_next().is_some() {}
        let is_full = permits.available_permits() == 0;
        if is_full && !was_full {
            tracing::warn!("connection limit reached; new clients wait until a connection closes");
        }
        was_full = is_full;
        let permit = tokio::select! {
            permit = permits.clone().acquire_owned() => permit,
            () = stop.cancelled() => return connections,
        };
        let Ok(permit) = permit else { return connections };
        let (stream, peer) = tokio::select! {
            accepted = tricorn_net::accept(&listener) => accepted,
            () = stop.cancelled() => return connections,
        };
        connections.spawn(serve(stream, peer, permit));
    }
}

/// Serves HTTP until the client disconnects, is idle or stalled for too long, or `stop` is cancelled and open requests have finished.
pub(crate) async fn serve_http<S, A, F>(stream: S, stop: CancellationToken, handle: A) -> Result<(), Box<dyn Error + Send + Sync>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    A: Fn(Request<Body>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let requests = Requests::default();
    let all = requests.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (request, unread) = unread_body::track(request);
        let (open_request, response) = (all.begin(request.version()), handle(request));
        async move {
            let mut response = response.await;
            if let Some(unread) = unread {
                unread.drain(&mut response).await;
            }
            Ok::<_, Infallible>(open_request.attach(response))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // hyper counts an idle HTTP/1 connection as slow to send its next request's headers.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HTTP1_BUFFER_BYTES)
        .max_headers(MAX_HTTP1_HEADERS);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        // After a pause, the server finds many requests that their client has reset. With the default of 20, that would close the
        // connection and its watches.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEADER_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let serving = async {
        tokio::select! {
            ended = connection.as_mut() => return ended,
            () = requests.idle() => {}
            () = stop.cancelled() => {}
        }
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            ended = connection => ended,
            // Do not wait forever for a client that does not read its last short response.
            () = requests.idle() => Ok(()),
        }
    };
    tokio::select! {
        biased;
        ended = serving => ended,
        () = requests.stalled() => Err("the client stopped reading".into()),
    }
}
