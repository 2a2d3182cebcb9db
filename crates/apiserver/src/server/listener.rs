//! The listener: TLS with optional client certificates, and HTTP/1.1 and HTTP/2 on one port.

use super::chain::Caller;
use super::{ApiServer, Server, chain};
use crate::auth::authentication::{self, ClientCertificate};
use crate::auth::revocation::RevocableStream;
use crate::http::connection::{PING_INTERVAL, PING_TIMEOUT, PermitStream, accept, serve_http};
use axum::body::Body;
use http::{Request, Version};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::keep_alive;
use tricorn_net::coalesce_writes;

/// A TLS handshake takes at most this long.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an HTTP/2 write may stay blocked before the connection is closed: as long as an unanswered ping would take.
const WRITE_STALL_TIMEOUT: Duration = PING_INTERVAL.saturating_add(PING_TIMEOUT);
/// rustls' send buffer. With its default of 64 KiB, the ciphertext is a few bytes more than the kernel puts into one packet.
const TLS_BUFFER_BYTES: usize = 256 << 10;

/// A running listener. Dropping it closes the port and all connections; [`Listening::shutdown`] lets them finish first.
pub struct Listening {
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Listening {
    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting, waits up to the drain timeout for open requests, and closes all connections.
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
    /// Serves on `listener` until the returned handle is shut down or dropped. `tls` should request optional client certificates and offer
    /// `h2` and `http/1.1`.
    pub fn serve(&self, listener: TcpListener, tls: Arc<rustls::ServerConfig>) -> io::Result<Listening> {
        let address = listener.local_addr()?;
        let stop = self.server.stop.child_token();
        let task = tokio::spawn(listen(self.clone(), listener, TlsAcceptor::from(tls), stop.clone()));
        Ok(Listening { address, stop, task })
    }

    /// Closes the connections to the local `address`, and new ones until the next call. Call it before the address moves to another host:
    /// a client that waits for a watch event would not notice that.
    pub fn withdraw_address(&self, address: Option<IpAddr>) {
        self.server.withdrawn_address.send_replace(address);
    }
}

async fn listen(api: ApiServer, listener: TcpListener, tls: TlsAcceptor, stop: CancellationToken) {
    let serve = |stream: TcpStream, peer, permit| {
        let (local, mut withdrawn) =
            (stream.local_addr().ok().map(|local| local.ip().to_canonical()), api.server.withdrawn_address.subscribe());
        let served = Box::pin(connection(api.clone(), stream, peer, permit, tls.clone(), stop.clone()));
        async move {
            tokio::select! {
                () = served => {}
                () = async { drop(withdrawn.wait_for(|address| address.is_some() && *address == local).await) } => {}
            }
        }
    };
    let mut connections = accept(listener, &api.server.connections, &stop, serve).await;
    let finish = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(api.server.config.drain_timeout, finish).await.is_err() {
        tracing::info!("closing connections that did not finish within the drain timeout");
    }
}

async fn connection(
    api: ApiServer,
    stream: TcpStream,
    peer: SocketAddr,
    permit: OwnedSemaphorePermit,
    tls: TlsAcceptor,
    stop: CancellationToken,
) {
    let _ = stream.set_nodelay(true);
    keep_alive(&stream);
    let handshake = tls.accept_with(stream, |session| session.set_buffer_limit(Some(TLS_BUFFER_BYTES)));
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    // The server sends no session tickets, so no data acknowledges the end of the handshake. A client with Nagle's algorithm on, such as
    // kube-rs, would hold its first request until the delayed ACK, 40 ms later.
    let _ = stream.get_ref().0.set_quickack(true);
    let mut user = match client(&stream) {
        Ok(user) => user,
        Err(error) => {
            tracing::debug!(%peer, %error, "the client certificate has no usable subject");
            return;
        }
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let admitted = user.as_mut().and_then(|certificate| {
        let admitted = api.server.config.revoked_certificates.admit(certificate.id.clone());
        // The connection stays open for one request, so that the client learns the reason.
        certificate.is_revoked = admitted.is_none();
        admitted
    });
    let stream = PermitStream::new(RevocableStream::new(stream, admitted), permit);
    // Coalesce writes, so that the events of many watches share a system call. Not for HTTP/1: an upgrade takes over the connection, and
    // nothing would flush the buffer then.
    if is_http2 {
        let (stream, flusher) = coalesce_writes(stream);
        tokio::select! {
            () = flusher.write_stalled(WRITE_STALL_TIMEOUT) => tracing::debug!(%peer, "closing a connection whose client stopped reading"),
            () = flusher.serve(serve_api(api.server, stream, peer, user, stop)) => {}
        }
    } else {
        serve_api(api.server, stream, peer, user, stop).await;
    }
}

async fn serve_api<S>(server: Arc<Server>, stream: S, peer: SocketAddr, user: Option<ClientCertificate>, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stop = stop.child_token();
    let go_away = stop.clone();
    let handle = move |mut request: Request<Body>| {
        let chance = server.config.goaway_chance;
        let is_sampled = chance > 0.0 && request.version() == Version::HTTP_2 && rand::random::<f64>() < chance;
        // A client can present a renewed certificate only on a new connection.
        if is_sampled || user.as_ref().and_then(ClientCertificate::refusal).is_some() {
            go_away.cancel();
        }
        if request.uri().path().starts_with(chain::EXTRA_ROUTES_PREFIX) {
            request.extensions_mut().insert(peer);
            if let Some(certificate) = &user {
                request.extensions_mut().insert(certificate.id.clone());
            }
        }
        chain::handle(server.clone(), request, Caller::Remote { peer: peer.ip(), certificate: user.clone() })
    };
    if let Err(error) = serve_http(stream, stop, handle).await {
        tracing::debug!(%peer, %error, "connection failed");
    }
}

/// The identity in the client's certificate, which rustls has verified.
fn client(stream: &tokio_rustls::server::TlsStream<TcpStream>) -> Result<Option<ClientCertificate>, tricorn_meta::Status> {
    let (_, session) = stream.get_ref();
    match session.peer_certificates().and_then(|chain| chain.first()) {
        Some(certificate) => authentication::certificate_user(certificate).map(Some),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests;
