//! Reverse connections: as in etcd, it is enough that one of two members can dial the other.
//!
//! Each member keeps an idle connection open to each other one, on which it has sent only a greeting with its id. A member that cannot
//! reach it at its peer URLs takes that connection and acts as the HTTP/2 client on it. TLS is the same as for any peer connection.

use super::Io;
use super::listener::Arrival;
use futures::FutureExt;
use http::Uri;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// Starts a reverse connection, and is not valid HTTP. The ids of the cluster, the dialer and the target follow, as big-endian `u64`s.
const GREETING: &[u8; 8] = b"\0tricorn";
/// An idle connection can break unnoticed, so it is replaced after this long.
const MAX_AGE: Duration = Duration::from_secs(10);

/// A connection whose next byte can be peeked at. Longer reads bypass the buffer.
pub(super) type Peeked = BufReader<Box<dyn Io>>;

pub(super) fn peeked(io: Box<dyn Io>) -> Peeked {
    BufReader::with_capacity(1, io)
}

/// Sends the greeting, and waits until the other member starts using the connection.
async fn taken(mut io: Peeked, greeting: &[u8]) -> io::Result<Peeked> {
    io.write_all(greeting).await?;
    io.flush().await?;
    // An HTTP/2 client starts with `PRI`. Anything else is some other server's response.
    if io.fill_buf().await? == b"P" { Ok(io) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// The member that serves on the offered connections.
pub(super) struct LocalMember {
    pub cluster: u64,
    pub me: u64,
    /// Its listener requires TLS.
    pub is_secure: bool,
    /// Takes the connections to serve.
    pub served: mpsc::Sender<Arrival>,
}

/// One member's reverse connections: those that it has offered, and those that its peers have.
#[derive(Default)]
pub(crate) struct ReverseConnections {
    home: OnceLock<LocalMember>,
    /// One slot for each member that this one has a link to.
    parked: Mutex<HashMap<u64, Option<(Peeked, Instant)>>>,
    offers: Mutex<HashMap<u64, AbortOnDropHandle<Option<()>>>>,
}

impl ReverseConnections {
    /// Starts offering and accepting reverse connections.
    pub(super) fn open(&self, home: LocalMember) {
        let _once = self.home.set(home);
    }

    /// Closes all of them.
    pub(super) fn close(&self) {
        self.parked.lock().clear();
        self.offers.lock().clear();
    }

    /// Keeps a reverse connection open to `member` for a while, and opens another whenever it takes one. It goes to the first of `urls`
    /// that can be dialed.
    pub(super) fn offer<F>(&self, member: u64, urls: &[String], dial: impl Fn(Uri) -> F + Send + 'static)
    where
        F: Future<Output = io::Result<Box<dyn Io>>> + Send,
    {
        let Some(LocalMember { cluster, me, is_secure, served }) = self.home.get() else { return };
        let greeting = [*GREETING, cluster.to_be_bytes(), me.to_be_bytes(), member.to_be_bytes()].concat();
        // Taking the connection gives a peer's rights, so do not offer in plaintext what the listener allows only over TLS.
        let is_allowed = |url: &Uri| !is_secure || url.scheme_str() == Some("https");
        let (urls, served): (Vec<Uri>, _) = (urls.iter().filter_map(|url| url.parse().ok()).filter(is_allowed).collect(), served.clone());
        let offer = async move {
            let until = Instant::now() + MAX_AGE;
            for url in urls {
                loop {
                    let dialled = dial(url.clone());
                    let Ok(io) = dialled.await else { break };
                    let Ok(Ok(taken)) = timeout_at(until, taken(peeked(io), &greeting)).await else { break };
                    served.send((None, taken)).await.ok()?;
                }
                (Instant::now() < until).then_some(())?;
            }
            None
        };
        let mut offers = self.offers.lock();
        offers.retain(|_, offer| !offer.is_finished());
        offers.entry(member).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(offer)));
    }

    /// Keeps an incoming connection if it is a reverse one, and returns any other.
    pub(super) async fn park_if_reverse(&self, mut io: Peeked) -> io::Result<Option<Peeked>> {
        if io.fill_buf().await? != &GREETING[..1] {
            return Ok(Some(io));
        }
        let (greeting, cluster, from, to) = (io.read_u64().await?, io.read_u64().await?, io.read_u64().await?, io.read_u64().await?);
        let is_for_here =
            greeting.to_be_bytes() == *GREETING && self.home.get().is_some_and(|home| (home.cluster, home.me) == (cluster, to));
        if let Some(slot) = self.parked.lock().get_mut(&from).filter(|_| is_for_here) {
            *slot = Some((io, Instant::now()));
        }
        Ok(None)
    }

    /// Accepts reverse connections from `member` from now on.
    pub(super) fn accept_from(&self, member: u64) {
        self.parked.lock().entry(member).or_default();
    }

    /// Closes the reverse connection from `member`, and accepts no other.
    pub(super) fn forget(&self, member: u64) {
        self.parked.lock().remove(&member);
    }

    /// Whether there is a usable reverse connection from `member`.
    pub(super) fn has(&self, member: u64) -> bool {
        let mut parked = self.parked.lock();
        let Some(slot) = parked.get_mut(&member) else { return false };
        // Nothing arrives on an idle one but its end.
        slot.take_if(|(io, since)| since.elapsed() > MAX_AGE || io.fill_buf().now_or_never().is_some());
        slot.is_some()
    }

    /// Takes the reverse connection from `member`, to act as the client on it.
    pub(super) fn take(&self, member: u64) -> io::Result<Box<dyn Io>> {
        let parked = if self.has(member) { self.parked.lock().get_mut(&member).and_then(Option::take) } else { None };
        let (io, _) = parked.ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "it has opened no reverse connection either"))?;
        tracing::info!(peer = %format_args!("{member:x}"), "peer is unreachable at its URLs; using its reverse connection");
        Ok(io.into_inner())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn member(cluster: u64, me: u64) -> (ReverseConnections, mpsc::Receiver<Arrival>) {
        let (reverse, (served, taken)) = (ReverseConnections::default(), mpsc::channel(1));
        reverse.open(LocalMember { cluster, me, is_secure: true, served });
        (reverse, taken)
    }

    /// Has `from` offer reverse connections to member `to`, and returns their far ends.
    fn offered(from: &ReverseConnections, to: u64) -> mpsc::Receiver<Peeked> {
        let (calls, called) = mpsc::channel(1);
        from.offer(to, &["http://there:2380".into(), "https://there:2380".into()], move |url| {
            let (near, far) = tokio::io::duplex(64);
            // A plaintext offer would not be recognized.
            let far = if url.scheme_str() == Some("https") { Box::new(far) as Box<dyn Io> } else { Box::new(tokio::io::empty()) };
            std::future::ready(calls.try_send(peeked(far)).map(|()| Box::new(near) as Box<dyn Io>).map_err(|_| io::ErrorKind::Other.into()))
        });
        called
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_open_connection_from_a_known_member_to_this_one_is_kept() {
        let (here, _) = member(7, 1);
        here.accept_from(2);
        for (cluster, from, to, is_kept) in [(8, 2, 1, false), (7, 3, 1, false), (7, 2, 4, false), (7, 2, 1, true)] {
            let (other, _) = member(cluster, from);
            assert!(here.park_if_reverse(offered(&other, to).recv().await.unwrap()).await.unwrap().is_none());
            assert_eq!(here.has(from), is_kept, "{cluster} {from} {to}");
            other.close();
            tokio::time::sleep(MAX_AGE / 10).await;
            assert!(here.take(from).is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_of_a_forgotten_member_is_closed() {
        let ((here, _), (near, mut far)) = (member(7, 1), tokio::io::duplex(64));
        here.parked.lock().insert(2, Some((peeked(Box::new(near)), Instant::now())));
        here.forget(2);
        assert!(far.write_all(b"?").await.is_err() && here.parked.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_taken_connection_is_served_and_replaced() {
        let ((here, _), (other, mut served)) = (member(7, 1), member(7, 2));
        here.accept_from(2);
        let mut called = offered(&other, 1);
        for _ in 0..2 {
            here.park_if_reverse(called.recv().await.unwrap()).await.unwrap();
            here.take(2).unwrap().write_all(b"PRI").await.unwrap();
            let mut received = String::new();
            served.recv().await.unwrap().1.read_to_string(&mut received).await.unwrap();
            assert_eq!(received, "PRI");
        }
    }
}
