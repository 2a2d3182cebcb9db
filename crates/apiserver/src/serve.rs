//! Connections: TLS with optional client certificates, HTTP/1.1 and HTTP/2 on one port.

mod place;
mod requests;
mod unread;

use crate::authn::{self, Certified};
use crate::chain::{self, Caller};
use crate::server::{ApiServer, Server};
use axum::body::Body;
use http::{Request, Response, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use place::Placed;
use requests::{IDLE_DEADLINE, Requests};
use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::keep_alive;
use tricorn_store::outbox;

/// A TLS handshake takes at most this long.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);
/// Requests at once on one HTTP/2 connection.
const MAX_STREAMS: u32 = 1000;
/// All headers of a request together.
const MAX_HEADER_BYTES: u32 = 1 << 20;
const HTTP1_BUFFER_BYTES: usize = 1 << 20;
/// A proxy that impersonates sends one for each group of its user.
const HTTP1_HEADERS: usize = 1000;
/// What is encrypted before it is handed to the socket. rustls' own 64 KiB become a few bytes more than the kernel puts into one packet.
const TLS_BUFFER_BYTES: usize = 256 << 10;
/// An HTTP/2 peer that says nothing for so long is asked whether it is there.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_DEADLINE: Duration = Duration::from_secs(15);
/// Pause after accepting failed, as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A listening server. Dropping it closes the port and all connections; [`Listening::shutdown`] lets them finish first.
pub struct Listening {
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Listening {
    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts no more, lets requests finish for at most the configured time, closes.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        let _ = (&mut self.task).await;
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ApiServer {
    /// Serves on `listener` until the answer is shut down or dropped. The TLS settings ask for client certificates (optional) and offer `h2` and `http/1.1`.
    pub fn serve(&self, listener: TcpListener, tls: Arc<rustls::ServerConfig>) -> io::Result<Listening> {
        let address = listener.local_addr()?;
        let stop = self.server.stop.child_token();
        let task = tokio::spawn(listen(self.clone(), listener, TlsAcceptor::from(tls), stop.clone()));
        Ok(Listening { address, stop, task })
    }
}

async fn listen(api: ApiServer, listener: TcpListener, tls: TlsAcceptor, stop: CancellationToken) {
    let serve = |stream, peer, place| connection(api.clone(), stream, peer, place, tls.clone(), stop.clone());
    let mut connections = accept(listener, &api.server.limits.connections, &stop, serve).await;
    let finish = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(api.server.config.drain_timeout, finish).await.is_err() {
        tracing::info!("connections that would not finish are closed");
    }
}

/// Hands each connection to `serve`, with its place; while all places are taken, clients wait. Answers what is still open when it is to stop.
async fn accept<F>(
    listener: TcpListener,
    places: &Arc<Semaphore>,
    stop: &CancellationToken,
    serve: impl Fn(TcpStream, SocketAddr, OwnedSemaphorePermit) -> F,
) -> JoinSet<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut connections, mut was_full) = (JoinSet::new(), false);
    loop {
        while connections.try_join_next().is_some() {}
        let is_full = places.available_permits() == 0;
        if is_full && !was_full {
            tracing::warn!("as many connections are open as `max_connections` allows: further clients wait until one ends");
        }
        was_full = is_full;
        let place = tokio::select! {
            place = places.clone().acquire_owned() => place,
            () = stop.cancelled() => return connections,
        };
        let Ok(place) = place else { return connections };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => return connections,
        };
        match accepted {
            Ok((stream, peer)) => {
                connections.spawn(serve(stream, peer, place));
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn connection(
    api: ApiServer,
    stream: TcpStream,
    peer: SocketAddr,
    place: OwnedSemaphorePermit,
    tls: TlsAcceptor,
    stop: CancellationToken,
) {
    let _ = stream.set_nodelay(true);
    keep_alive(&stream);
    let handshake = tls.accept_with(stream, |session| session.set_buffer_limit(Some(TLS_BUFFER_BYTES)));
    let stream = match tokio::time::timeout(HANDSHAKE_DEADLINE, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    // We send no tickets, and so nothing that would tell of the handshake's end: a client with Nagle's algorithm, as kube-rs is, would keep its first
    // request back until the kernel does, 40 ms later.
    let _ = stream.get_ref().0.set_quickack(true);
    let user = match client(&stream) {
        Ok(user) => user,
        Err(error) => {
            tracing::debug!(%peer, %error, "the client certificate names nobody");
            return;
        }
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let stream = Placed::new(stream, place);
    // Events of many watches leave together. HTTP/1 gives the connection away where a request upgrades it, and nobody would send what gathers then.
    if is_http2 {
        let (stream, postman) = outbox(stream);
        tokio::select! {
            () = postman.stuck(PING_INTERVAL + PING_DEADLINE) => tracing::debug!(%peer, "a client takes nothing more"),
            () = postman.serve(converse(api.server, stream, peer, user, stop)) => {}
        }
    } else {
        converse(api.server, stream, peer, user, stop).await;
    }
}

async fn converse<S>(server: Arc<Server>, stream: S, peer: SocketAddr, user: Option<Certified>, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stop = stop.child_token();
    let go_away = stop.clone();
    let answer = move |mut request: Request<Body>| {
        let chance = server.config.goaway_chance;
        let is_drawn = chance > 0.0 && request.version() == Version::HTTP_2 && rand::random::<f64>() < chance;
        // Who has a newer certificate shows it only on a new connection.
        if is_drawn || user.as_ref().is_some_and(Certified::has_expired) {
            go_away.cancel();
        }
        if request.uri().path().starts_with(chain::OWN_ROUTES) {
            request.extensions_mut().insert(peer);
        }
        chain::handle(server.clone(), request, Caller::Remote { peer: peer.ip(), certificate: user.clone() })
    };
    if let Err(error) = talk(stream, stop, answer).await {
        tracing::debug!(%peer, %error, "a connection broke");
    }
}

/// Speaks HTTP until the client has gone, has been idle or frozen for too long, or is to go.
async fn talk<S, A, F>(stream: S, stop: CancellationToken, answer: A) -> Result<(), Box<dyn Error + Send + Sync>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    A: Fn(Request<Body>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let requests = Requests::default();
    let all = requests.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (request, unread) = unread::lend(request);
        let (under_way, answer) = (all.begin(request.version()), answer(request));
        async move {
            let mut answer = answer.await;
            if let Some(unread) = unread {
                unread.settle(&mut answer).await;
            }
            Ok::<_, Infallible>(under_way.answered(answer))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // To hyper, who asks for nothing is only slow with the head of the next request.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_DEADLINE).max_buf_size(HTTP1_BUFFER_BYTES).max_headers(HTTP1_HEADERS);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        // A server that was paused finds requests that have been given up. More than 20 would end their connection, and its watches.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(MAX_HEADER_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_DEADLINE);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let to_its_end = async {
        tokio::select! {
            ended = connection.as_mut() => return ended,
            () = requests.idle() => {}
            () = stop.cancelled() => {}
        }
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            ended = connection => ended,
            // Who does not even take the last short answer is not waited for.
            () = requests.idle() => Ok(()),
        }
    };
    tokio::select! {
        biased;
        ended = to_its_end => ended,
        () = requests.frozen() => Err("the client takes nothing more".into()),
    }
}

/// The user that the client's certificate names; rustls has checked that the certificate is good.
fn client(stream: &tokio_rustls::server::TlsStream<TcpStream>) -> Result<Option<Certified>, tricorn_meta::Status> {
    let (_, session) = stream.get_ref();
    match session.peer_certificates().and_then(|chain| chain.first()) {
        Some(certificate) => authn::certificate_user(certificate).map(Some),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests;
