//! Connections that are used the other way round: as with etcd, it is enough that one of two members can call the other (decision 38).
//!
//! Each member keeps a spare connection open to each other one, on which it has said who it is and nothing else. Who cannot reach it at its peer
//! URLs takes that, and speaks as if it had called. TLS is that of any call.

use super::Wire;
use super::door::Arrival;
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

/// Begins a spare, as no HTTP does. The ids of the cluster, of the caller and of who is called follow, each of eight bytes in network order.
const GREETING: &[u8; 8] = b"\0tricorn";
/// Nothing travels on a spare, so nobody would notice that it has broken: it is made anew after so long.
const LIFE: Duration = Duration::from_secs(10);

/// A connection whose next byte can be looked at. Longer reads go past the buffer.
pub(super) type Peeked = BufReader<Box<dyn Wire>>;

pub(super) fn peeked(wire: Box<dyn Wire>) -> Peeked {
    BufReader::with_capacity(1, wire)
}

/// Greets, and waits until the other member begins to speak.
async fn taken(mut wire: Peeked, greeting: &[u8]) -> io::Result<Peeked> {
    wire.write_all(greeting).await?;
    wire.flush().await?;
    // A client of HTTP/2 begins with `PRI`. Who knows no spares answers as a server does, or hangs up.
    if wire.fill_buf().await? == b"P" { Ok(wire) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// A member that serves.
pub(super) struct Home {
    pub cluster: u64,
    pub me: u64,
    /// Those who call it need TLS.
    pub is_secure: bool,
    /// Takes the connections on which it is to answer.
    pub served: mpsc::Sender<Arrival>,
}

/// The spares of one member: those that it has opened, and those that others have.
#[derive(Default)]
pub(crate) struct Spares {
    home: OnceLock<Home>,
    /// A place for each member that this one has wanted to reach.
    parked: Mutex<HashMap<u64, Option<(Peeked, Instant)>>>,
    offers: Mutex<HashMap<u64, AbortOnDropHandle<Option<()>>>>,
}

impl Spares {
    /// From now on spares are offered and taken.
    pub(super) fn open(&self, home: Home) {
        let _once = self.home.set(home);
    }

    /// Lets go of all.
    pub(super) fn close(&self) {
        self.parked.lock().clear();
        self.offers.lock().clear();
    }

    /// Sees to it that `member` has a spare for a while, and another whenever it has taken one. It is at the first of `urls` that can be dialled.
    pub(super) fn offer<F>(&self, member: u64, urls: &[String], dial: impl Fn(Uri) -> F + Send + 'static)
    where
        F: Future<Output = io::Result<Box<dyn Wire>>> + Send,
    {
        let Some(Home { cluster, me, is_secure, served }) = self.home.get() else { return };
        let greeting = [*GREETING, cluster.to_be_bytes(), me.to_be_bytes(), member.to_be_bytes()].concat();
        // Whoever takes a spare may ask what a member may: not in the clear what it could not ask so by calling.
        let is_allowed = |url: &Uri| !is_secure || url.scheme_str() == Some("https");
        let (urls, served): (Vec<Uri>, _) = (urls.iter().filter_map(|url| url.parse().ok()).filter(is_allowed).collect(), served.clone());
        let offer = async move {
            let until = Instant::now() + LIFE;
            for url in urls {
                loop {
                    let dialled = dial(url.clone());
                    let Ok(wire) = dialled.await else { break };
                    let Ok(Ok(taken)) = timeout_at(until, taken(peeked(wire), &greeting)).await else { break };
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

    /// Keeps a connection that has come in if it is a spare, and gives back any other.
    pub(super) async fn sort(&self, mut wire: Peeked) -> io::Result<Option<Peeked>> {
        if wire.fill_buf().await? != &GREETING[..1] {
            return Ok(Some(wire));
        }
        let (greeting, cluster, from, to) =
            (wire.read_u64().await?, wire.read_u64().await?, wire.read_u64().await?, wire.read_u64().await?);
        let is_for_here =
            greeting.to_be_bytes() == *GREETING && self.home.get().is_some_and(|home| (home.cluster, home.me) == (cluster, to));
        if let Some(place) = self.parked.lock().get_mut(&from).filter(|_| is_for_here) {
            *place = Some((wire, Instant::now()));
        }
        Ok(None)
    }

    /// Has spares of `member` kept from now on.
    pub(super) fn keep_those_of(&self, member: u64) {
        self.parked.lock().entry(member).or_default();
    }

    /// Closes the one of `member`, and keeps no other.
    pub(super) fn forget(&self, member: u64) {
        self.parked.lock().remove(&member);
    }

    /// Whether there is one of `member` that seems to be good.
    pub(super) fn has(&self, member: u64) -> bool {
        let mut parked = self.parked.lock();
        let Some(place) = parked.get_mut(&member) else { return false };
        // Nothing comes on it but its end.
        place.take_if(|(wire, since)| since.elapsed() > LIFE || wire.fill_buf().now_or_never().is_some());
        place.is_some()
    }

    /// The spare of `member`, to speak on.
    pub(super) fn take(&self, member: u64) -> io::Result<Box<dyn Wire>> {
        let spare = if self.has(member) { self.parked.lock().get_mut(&member).and_then(Option::take) } else { None };
        let (wire, _) = spare.ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "it has not called here either"))?;
        tracing::info!(peer = format!("{member:x}"), "a peer did not answer at its URLs, and is reached through a connection of its own");
        Ok(wire.into_inner())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn member(cluster: u64, me: u64) -> (Spares, mpsc::Receiver<Arrival>) {
        let (spares, (served, taken)) = (Spares::default(), mpsc::channel(1));
        spares.open(Home { cluster, me, is_secure: true, served });
        (spares, taken)
    }

    /// Has `from` offer spares to member `to`; their other ends.
    fn offered(from: &Spares, to: u64) -> mpsc::Receiver<Peeked> {
        let (calls, called) = mpsc::channel(1);
        from.offer(to, &["http://there:2380".into(), "https://there:2380".into()], move |url| {
            let (near, far) = tokio::io::duplex(64);
            // One that was offered in the clear would not pass for a spare.
            let far = if url.scheme_str() == Some("https") { Box::new(far) as Box<dyn Wire> } else { Box::new(tokio::io::empty()) };
            std::future::ready(
                calls.try_send(peeked(far)).map(|()| Box::new(near) as Box<dyn Wire>).map_err(|_| io::ErrorKind::Other.into()),
            )
        });
        called
    }

    #[tokio::test(start_paused = true)]
    async fn only_that_of_a_known_member_for_this_one_is_kept_and_only_while_it_is_open() {
        let (here, _) = member(7, 1);
        here.keep_those_of(2);
        for (cluster, from, to, is_kept) in [(8, 2, 1, false), (7, 3, 1, false), (7, 2, 4, false), (7, 2, 1, true)] {
            let (other, _) = member(cluster, from);
            assert!(here.sort(offered(&other, to).recv().await.unwrap()).await.unwrap().is_none());
            assert_eq!(here.has(from), is_kept, "{cluster} {from} {to}");
            other.close();
            tokio::time::sleep(LIFE / 10).await;
            assert!(here.take(from).is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn that_of_a_member_that_is_forgotten_is_closed() {
        let ((here, _), (near, mut far)) = (member(7, 1), tokio::io::duplex(64));
        here.parked.lock().insert(2, Some((peeked(Box::new(near)), Instant::now())));
        here.forget(2);
        assert!(far.write_all(b"?").await.is_err() && here.parked.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_is_taken_is_served_and_followed_by_another() {
        let ((here, _), (other, mut served)) = (member(7, 1), member(7, 2));
        here.keep_those_of(2);
        let mut called = offered(&other, 1);
        for _ in 0..2 {
            here.sort(called.recv().await.unwrap()).await.unwrap();
            here.take(2).unwrap().write_all(b"PRI").await.unwrap();
            let mut said = String::new();
            served.recv().await.unwrap().1.read_to_string(&mut said).await.unwrap();
            assert_eq!(said, "PRI");
        }
    }
}
