//! Accepts peer connections: TLS, the client certificate check, and connection limits.

use super::Io;
use super::reverse::{LocalMember, Peeked, ReverseConnections, peeked};
use crate::config::{CallerCheck, PeerTls};
use futures::{Stream, StreamExt};
use std::cmp::Reverse;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

/// The timeout of each stage: the TLS handshake, the certificate check, and the first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Concurrent handshakes. Without a limit, unauthenticated clients could use up the file descriptors. See [`eviction_victim`].
const MAX_HANDSHAKES: usize = 64;
/// Served connections, which without TLS anyone can open. A member needs a handful.
const MAX_CONNECTIONS: usize = 256;

/// A connection to serve, and its client's address; `None` for a reverse connection.
pub(super) type Arrival = (Option<IpAddr>, Peeked);

/// Accepts connections until `stop`: dialed ones, and reverse ones that a peer has taken. Also returns the accepting tasks.
pub(super) fn open(
    listeners: Vec<TcpListener>,
    tls: Option<&PeerTls>,
    (cluster, me): (u64, u64),
    reverse: &Arc<ReverseConnections>,
    stop: &CancellationToken,
) -> (impl Stream<Item = io::Result<Connection>> + use<>, Vec<JoinHandle<()>>) {
    let acceptor = tls.and_then(|tls| tls.server.as_deref()).map(|config| {
        let mut config = config.clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    });
    let (ready, arrivals) = mpsc::channel(MAX_HANDSHAKES);
    reverse.open(LocalMember { cluster, me, is_secure: acceptor.is_some(), served: ready.clone() });
    let handshaker = Handshaker { acceptor, callers: tls.and_then(|tls| tls.callers.clone()), reverse: reverse.clone(), ready };
    let tasks = listeners.into_iter().map(|listener| tokio::spawn(accept(listener, handshaker.clone(), stop.clone()))).collect();
    let (mut served, stop) = (Vec::<(_, CancellationToken)>::new(), stop.clone());
    let admit = move |(from, io): Arrival| {
        served.retain(|(_, end)| !end.is_cancelled());
        if served.len() == MAX_CONNECTIONS {
            served.remove(eviction_victim(&served)).1.cancel();
        }
        let end = stop.child_token();
        served.push((from, end.clone()));
        Ok(Connection { io, ended: Box::pin(end.clone().cancelled_owned()), _slot: end.drop_guard() })
    };
    (ReceiverStream::new(arrivals).map(admit), tasks)
}

#[derive(Clone)]
struct Handshaker {
    acceptor: Option<TlsAcceptor>,
    callers: Option<CallerCheck>,
    reverse: Arc<ReverseConnections>,
    ready: mpsc::Sender<Arrival>,
}

async fn accept(listener: TcpListener, handshaker: Handshaker, stop: CancellationToken) {
    let mut handshakes = Vec::<(IpAddr, AbortOnDropHandle<()>)>::new();
    loop {
        let (stream, from) = tokio::select! {
            () = stop.cancelled() => return,
            (stream, from) = tricorn_net::accept(&listener) => (stream, from.ip().to_canonical()),
        };
        handshakes.retain(|(_, handshake)| !handshake.is_finished());
        if handshakes.len() == MAX_HANDSHAKES {
            let (_, handshake) = handshakes.remove(eviction_victim(&handshakes));
            handshake.abort();
            let _closed = handshake.await;
        }
        handshakes.push((from, AbortOnDropHandle::new(tokio::spawn(handshake_with(stream, from, handshaker.clone())))));
    }
}

/// The connection to close for a new one: the oldest of the client that has the most.
fn eviction_victim<C: Eq, T>(all: &[(C, T)]) -> usize {
    let of = |caller: &C| all.iter().filter(|(from, _)| from == caller).count();
    all.iter().enumerate().min_by_key(|(_, (from, _))| Reverse(of(from))).map_or(0, |(at, _)| at)
}

async fn handshake_with(stream: TcpStream, from: IpAddr, Handshaker { acceptor, callers, reverse, ready }: Handshaker) {
    tricorn_net::set_low_latency(&stream);
    let io = match acceptor {
        None => Box::new(stream),
        Some(acceptor) => match secure(stream, from, &acceptor, callers).await {
            Ok(io) => io,
            // A health probe that only connects is not worth a warning.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other) => {
                return tracing::warn!("remote-addr" = %from, %error, "rejected connection on peer endpoint");
            }
            Err(error) => return tracing::debug!(%from, %error, "peer TLS handshake failed"),
        },
    };
    if let Ok(Ok(Some(io))) = timeout(HANDSHAKE_TIMEOUT, reverse.park_if_reverse(peeked(io))).await {
        // The channel closes only when the server stops.
        let _stopping = ready.send((Some(from), io)).await;
    }
}

async fn secure(stream: TcpStream, from: IpAddr, acceptor: &TlsAcceptor, callers: Option<CallerCheck>) -> io::Result<Box<dyn Io>> {
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(super::buffered(stream))).await??;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some(verdict) = callers.zip(certificate).map(|(check, certificate)| check(certificate, from)) {
        let late = |_| Err("timed out resolving the names in its certificate".to_owned());
        timeout(HANDSHAKE_TIMEOUT, verdict).await.unwrap_or_else(late).map_err(io::Error::other)?;
    }
    Ok(Box::new(stream))
}

/// A connection that breaks when the member stops or when it is [evicted](eviction_victim), since its streams never end by themselves.
pub(super) struct Connection {
    io: Peeked,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    _slot: DropGuard,
}

impl Connection {
    /// Fails a pending operation once the connection has ended. HTTP/2 does not read while it cannot write, so writes must fail too.
    fn unless_ended<T>(&mut self, context: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match polled {
            Poll::Pending => self.ended.as_mut().poll(context).map(|()| Err(io::ErrorKind::ConnectionAborted.into())),
            done => done,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // Check first: a client that keeps sending would never leave a read pending.
        if let ended @ Poll::Ready(_) = this.unless_ended(context, Poll::Pending) {
            return ended;
        }
        Pin::new(&mut this.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(context, bytes);
        self.unless_ended(context, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(context);
        self.unless_ended(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_shutdown(context);
        self.unless_ended(context, polled)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;

    #[test]
    fn the_oldest_connection_of_the_busiest_client_is_evicted() {
        for (callers, expected) in [("a", 0), ("abc", 0), ("abb", 1), ("abcbca", 0), ("abccbc", 2)] {
            assert_eq!(eviction_victim(&callers.chars().map(|caller| (caller, ())).collect::<Vec<_>>()), expected, "{callers}");
        }
    }

    #[tokio::test]
    async fn a_connection_ends_though_its_client_reads_nothing() {
        let ((io, _caller), end) = (tokio::io::duplex(1), CancellationToken::new());
        let mut connection =
            Connection { io: peeked(Box::new(io)), ended: Box::pin(end.clone().cancelled_owned()), _slot: end.clone().drop_guard() };
        let (id_header, ()) = tokio::join!(biased; timeout(HANDSHAKE_TIMEOUT, connection.write_all(b"too much")), async { end.cancel() });
        assert_eq!(id_header.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_with_many_connections_evicts_only_its_own() {
        let (store, url) = super::super::tests::member().await;
        let call = async |from: &str| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(from.parse().unwrap()).unwrap();
            let mut stream = socket.connect(url.trim_start_matches("http://").parse().unwrap()).await.unwrap();
            // The server's SETTINGS frame shows that it is served. It waits forever for the rest of the preface.
            stream.write_all(b"P").await.unwrap();
            stream.read_u8().await.unwrap();
            stream
        };
        let (mut other, mut many) = (call("127.0.0.2:0").await, Vec::new());
        for _ in 0..MAX_CONNECTIONS {
            many.push(call("127.0.0.1:0").await);
        }
        let _closed_or_reset = timeout(HANDSHAKE_TIMEOUT * 6, many[0].read_to_end(&mut Vec::new())).await.unwrap();
        for open in [&mut other, &mut many[1]] {
            assert!(futures::FutureExt::now_or_never(open.read_to_end(&mut Vec::new())).is_none());
        }
        store.shutdown().await.unwrap();
    }
}
