//! The way from a listener to the server: TLS, who may call from where, and how many at once.

use super::Wire;
use super::socket::hasten;
use super::spare::{Home, Peeked, Spares, peeked};
use crate::config::{CallerCheck, PeerTls};
use crate::seldom::Seldom;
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

/// How long a TLS handshake may take, then the look at its caller, and then the first word.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// So many may be at that at once, or strangers would leave the process no files to open. See [`gives_way`].
const HANDSHAKES: usize = 64;
/// The same for those that are served: without TLS anybody comes so far. A member needs a handful.
const CONNECTIONS: usize = 256;

/// A connection that is to be served, and where its caller is. A spare has none.
pub(super) type Arrival = (Option<IpAddr>, Peeked);

/// Takes the connections of a member of a cluster until `stop`: of those who call, and of those who take one of its `spares`. Gives the tasks that do so, too.
pub(super) fn open(
    listeners: Vec<TcpListener>,
    tls: Option<&PeerTls>,
    (cluster, me): (u64, u64),
    spares: &Arc<Spares>,
    stop: &CancellationToken,
) -> (impl Stream<Item = io::Result<Connection>> + use<>, Vec<JoinHandle<()>>) {
    let acceptor = tls.and_then(|tls| tls.server.as_deref()).map(|config| {
        let mut config = config.clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    });
    let (ready, arrivals) = mpsc::channel(HANDSHAKES);
    spares.open(Home { cluster, me, is_secure: acceptor.is_some(), served: ready.clone() });
    let door =
        Door { acceptor, callers: tls.and_then(|tls| tls.callers.clone()), spares: spares.clone(), ready, rejections: Arc::default() };
    let tasks = listeners.into_iter().map(|listener| tokio::spawn(accept(listener, door.clone(), stop.clone()))).collect();
    let (mut served, stop) = (Vec::<(_, CancellationToken)>::new(), stop.clone());
    let admit = move |(from, wire): Arrival| {
        served.retain(|(_, end)| !end.is_cancelled());
        if served.len() == CONNECTIONS {
            served.remove(gives_way(&served)).1.cancel();
        }
        let end = stop.child_token();
        served.push((from, end.clone()));
        Ok(Connection { wire, ended: Box::pin(end.clone().cancelled_owned()), _place: end.drop_guard() })
    };
    (ReceiverStream::new(arrivals).map(admit), tasks)
}

#[derive(Clone)]
struct Door {
    acceptor: Option<TlsAcceptor>,
    callers: Option<CallerCheck>,
    spares: Arc<Spares>,
    ready: mpsc::Sender<Arrival>,
    /// Warnings of handshakes that failed.
    rejections: Arc<Seldom>,
}

async fn accept(listener: TcpListener, door: Door, stop: CancellationToken) {
    let mut handshakes = Vec::<(IpAddr, AbortOnDropHandle<()>)>::new();
    loop {
        let (stream, from) = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => (stream, from.ip().to_canonical()),
                Err(error) => {
                    tracing::warn!(%error, "a peer connection could not be accepted");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            },
        };
        handshakes.retain(|(_, handshake)| !handshake.is_finished());
        if handshakes.len() == HANDSHAKES {
            let (_, handshake) = handshakes.remove(gives_way(&handshakes));
            handshake.abort();
            let _closed = handshake.await;
        }
        handshakes.push((from, AbortOnDropHandle::new(tokio::spawn(greet(stream, from, door.clone())))));
    }
}

/// Which one ends for a new one: the oldest of the caller that has most.
fn gives_way<C: Eq, T>(all: &[(C, T)]) -> usize {
    let of = |caller: &C| all.iter().filter(|(from, _)| from == caller).count();
    all.iter().enumerate().min_by_key(|(_, (from, _))| Reverse(of(from))).map_or(0, |(at, _)| at)
}

async fn greet(stream: TcpStream, from: IpAddr, Door { acceptor, callers, spares, ready, rejections }: Door) {
    hasten(&stream);
    let wire = match acceptor {
        None => Box::new(stream),
        Some(acceptor) => match secure(stream, from, &acceptor, callers).await {
            Ok(wire) => wire,
            // Probes that only connect must not take the turn of one who is refused.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other) && rejections.is_due() => {
                return tracing::warn!("remote-addr" = %from, %error, "rejected connection on peer endpoint");
            }
            Err(error) => return tracing::debug!(%from, %error, "a peer's TLS handshake failed"),
        },
    };
    if let Ok(Ok(Some(wire))) = timeout(HANDSHAKE, spares.sort(peeked(wire))).await {
        // Closed only when the server stops.
        let _stopping = ready.send((Some(from), wire)).await;
    }
}

async fn secure(stream: TcpStream, from: IpAddr, acceptor: &TlsAcceptor, callers: Option<CallerCheck>) -> io::Result<Box<dyn Wire>> {
    let stream = timeout(HANDSHAKE, acceptor.accept(super::buffered(stream))).await??;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some(verdict) = callers.zip(shown).map(|(check, shown)| check(shown, from)) {
        let late = |_| Err("the names in its certificate were not looked up in time".to_owned());
        timeout(HANDSHAKE, verdict).await.unwrap_or_else(late).map_err(io::Error::other)?;
    }
    Ok(Box::new(stream))
}

/// A connection that breaks when the member stops, or when it [gives way](gives_way): its streams have no end of their own.
pub(super) struct Connection {
    wire: Peeked,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    _place: DropGuard,
}

impl Connection {
    /// Has what would wait fail once it has ended. HTTP/2 does not read while it cannot write, so to tell readers is not enough.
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
        // First: who never stops sending is not waited for.
        if let ended @ Poll::Ready(_) = this.unless_ended(context, Poll::Pending) {
            return ended;
        }
        Pin::new(&mut this.wire).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.wire).poll_write(context, bytes);
        self.unless_ended(context, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.wire).poll_flush(context);
        self.unless_ended(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.wire).poll_shutdown(context);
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
    fn the_oldest_of_whoever_has_most_gives_way() {
        for (callers, expected) in [("a", 0), ("abc", 0), ("abb", 1), ("abcbca", 0), ("abccbc", 2)] {
            assert_eq!(gives_way(&callers.chars().map(|caller| (caller, ())).collect::<Vec<_>>()), expected, "{callers}");
        }
    }

    #[tokio::test]
    async fn a_connection_whose_caller_takes_nothing_ends_too() {
        let ((wire, _caller), end) = (tokio::io::duplex(1), CancellationToken::new());
        let mut connection =
            Connection { wire: peeked(Box::new(wire)), ended: Box::pin(end.clone().cancelled_owned()), _place: end.clone().drop_guard() };
        let (written, ()) = tokio::join!(biased; timeout(HANDSHAKE, connection.write_all(b"too much")), async { end.cancel() });
        assert_eq!(written.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stranger_with_many_connections_loses_its_own() {
        let (store, url) = super::super::tests::member().await;
        let call = async |from: &str| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(from.parse().unwrap()).unwrap();
            let mut stream = socket.connect(url.trim_start_matches("http://").parse().unwrap()).await.unwrap();
            // The server's settings say that it is served. It waits for the rest of the preface for ever.
            stream.write_all(b"P").await.unwrap();
            stream.read_u8().await.unwrap();
            stream
        };
        let (mut other, mut many) = (call("127.0.0.2:0").await, Vec::new());
        for _ in 0..CONNECTIONS {
            many.push(call("127.0.0.1:0").await);
        }
        let _closed_or_reset = timeout(HANDSHAKE * 6, many[0].read_to_end(&mut Vec::new())).await.unwrap();
        for open in [&mut other, &mut many[1]] {
            assert!(futures::FutureExt::now_or_never(open.read_to_end(&mut Vec::new())).is_none());
        }
        store.shutdown().await.unwrap();
    }
}
