//! One member's connection to another, over the simulated network.

use crate::network::{Net, PeerEndpoint};
use async_trait::async_trait;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tricorn_proto::peer;
use tricorn_store::{Handler, Host, Lane, Link, LinkError, LinkResult, Transport};

/// A connection times out after this long in a partition.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay of a retransmitted message.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(250);
/// How often a connection checks for resets and partitions.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One member's peer transport.
pub struct SimTransport {
    /// The network.
    pub net: Arc<Net>,
    /// The member's own URL.
    pub me: String,
}

impl Transport for SimTransport {
    fn link(&self, member: Option<u64>, urls: &[String], _lane: Lane) -> Arc<dyn Link> {
        Arc::new(SimLink { net: self.net.clone(), from: self.me.clone(), to: urls.first().cloned().unwrap_or_default(), member })
    }
}

/// A link from one member to another.
#[derive(Clone)]
pub struct SimLink {
    /// The network.
    pub net: Arc<Net>,
    /// The sender's URL.
    pub from: String,
    /// The receiver's URL.
    pub to: String,
    /// The expected member id of the receiver, if known.
    pub member: Option<u64>,
}

fn error(unsent: bool, late: bool, reason: &str) -> LinkError {
    LinkError { unsent, timed_out: late, reason: format!("simulated: {reason}") }
}

type Rpc<T> = Arc<dyn Fn(Arc<Handler>) -> BoxFuture<'static, T> + Send + Sync>;

/// One direction of a connection.
struct Direction {
    net: Arc<Net>,
    from: String,
    to: String,
    reset_count: u64,
}

impl Direction {
    fn is_reset(&self) -> bool {
        self.net.reset_count(&self.from, &self.to) != self.reset_count
    }

    /// Waits until a sent message arrives. Returns false if the connection is reset or times out first.
    async fn wait_for_arrival(&self, at: Instant) -> bool {
        sleep_until(at).await;
        let deadline = Instant::now() + CONNECTION_TIMEOUT;
        while !self.is_reset() {
            if !self.net.is_cut(&self.from, &self.to) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// The arrival time of a message sent now, which is never before that of the previous one.
    fn arrival(&self, before: Instant) -> Instant {
        let resent = if self.net.loses() { RETRANSMIT_DELAY } else { Duration::ZERO };
        before.max(Instant::now() + self.net.latency() + resent)
    }
}

impl SimLink {
    fn outbound(&self) -> Direction {
        let (net, from, to) = (self.net.clone(), self.from.clone(), self.to.clone());
        Direction { reset_count: net.reset_count(&from, &to), net, from, to }
    }

    fn inbound(&self) -> Direction {
        let (net, from, to) = (self.net.clone(), self.to.clone(), self.from.clone());
        Direction { reset_count: net.reset_count(&from, &to), net, from, to }
    }

    fn endpoint(&self) -> LinkResult<PeerEndpoint> {
        let endpoint = self.net.endpoint(&self.to).ok_or_else(|| error(true, false, "connection refused"))?;
        match self.member {
            Some(member) if member != endpoint.handler.member_id() => Err(error(true, false, "member ID mismatch")),
            _ => Ok(endpoint),
        }
    }

    fn is_cut(&self) -> bool {
        self.net.is_cut(&self.from, &self.to) || self.net.is_cut(&self.to, &self.from)
    }

    /// Opens a connection for a stream.
    async fn connect(&self) -> LinkResult<PeerEndpoint> {
        self.endpoint()?;
        sleep(self.net.latency()).await;
        if self.is_cut() {
            sleep(RETRANSMIT_DELAY).await;
            return Err(error(true, false, "no connection"));
        }
        self.endpoint()
    }

    /// A unary request.
    async fn call<T: Send + 'static>(&self, within: Duration, may_duplicate: bool, rpc: Rpc<T>) -> LinkResult<T> {
        let deadline = Instant::now() + within;
        let (respond, response) = oneshot::channel();
        if let Err(refused) = self.endpoint() {
            sleep(self.net.latency()).await;
            return Err(refused);
        }
        if may_duplicate && self.net.duplicates() {
            let (discarded, _) = oneshot::channel();
            tokio::spawn(self.clone().deliver(self.net.latency() * 3, rpc.clone(), discarded));
        }
        tokio::spawn(self.clone().deliver(self.net.latency(), rpc, respond));
        match tokio::time::timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => {
                sleep_until(deadline).await;
                Err(error(false, true, "no response"))
            }
            Err(_) => Err(error(false, true, "request timed out")),
        }
    }

    /// Delivers a request and its response, even if the sender has stopped waiting.
    async fn deliver<T: Send + 'static>(self, latency: Duration, rpc: Rpc<T>, respond: oneshot::Sender<LinkResult<T>>) {
        sleep(latency).await;
        if self.net.is_cut(&self.from, &self.to) || self.net.loses() {
            return;
        }
        let endpoint = match self.endpoint() {
            Ok(endpoint) => endpoint,
            Err(refused) => {
                // The sender may have timed out.
                let _gone = respond.send(Err(refused));
                return;
            }
        };
        let handled = endpoint.host.spawn(rpc(endpoint.handler)).await;
        sleep(self.net.latency()).await;
        if self.net.is_cut(&self.to, &self.from) || self.net.loses() {
            return;
        }
        let _gone = respond.send(handled.map_err(|_| error(false, false, "connection reset")));
    }

    /// Delivers `requests` in order. The returned receiver closes when the connection breaks.
    fn send<T: Send + 'static>(&self, mut requests: BoxStream<'static, T>, mut gone: oneshot::Receiver<()>) -> mpsc::UnboundedReceiver<T> {
        let (sent, mut on_the_way) = mpsc::unbounded_channel::<(Instant, T)>();
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let (direction, link) = (self.outbound(), self.outbound());
        let pump = async move {
            let mut last = Instant::now();
            loop {
                let request = tokio::select! {
                    biased;
                    _ = &mut gone => return,
                    () = sent.closed() => return,
                    request = requests.next() => request,
                };
                let Some(request) = request else { return };
                last = link.arrival(last);
                if sent.send((last, request)).is_err() {
                    return;
                }
            }
        };
        // The sending task dies with its member, but messages in flight do not.
        drop(match Host::current() {
            Some(host) => host.spawn(pump),
            None => tokio::spawn(pump),
        });
        tokio::spawn(async move {
            while let Some((at, request)) = on_the_way.recv().await {
                if !direction.wait_for_arrival(at).await || arrived.send(request).is_err() {
                    return;
                }
            }
        });
        arrivals
    }

    /// Delivers the receiver's responses in order, followed by an error when the connection ends or breaks.
    fn receive<T: Send + 'static>(
        &self,
        endpoint: PeerEndpoint,
        rpc: impl FnOnce(Arc<Handler>) -> BoxStream<'static, std::io::Result<T>> + Send + 'static,
    ) -> UnboundedReceiverStream<LinkResult<T>> {
        let (sent, mut on_the_way) = mpsc::unbounded_channel::<(Instant, LinkResult<T>)>();
        let (direction, link) = (self.inbound(), self.inbound());
        drop(endpoint.host.spawn(async move {
            let mut replies = rpc(endpoint.handler);
            let mut last = Instant::now();
            while let Some(reply) = replies.next().await {
                last = link.arrival(last);
                let reply = reply.map_err(|failed| error(false, false, &failed.to_string()));
                if sent.send((last, reply)).is_err() {
                    return;
                }
            }
        }));
        let (arrived, replies) = mpsc::unbounded_channel();
        let watch = self.inbound();
        tokio::spawn(async move {
            tokio::pin! { let reset = wait_for_reset(watch); }
            loop {
                let next = tokio::select! {
                    biased;
                    () = &mut reset => None,
                    () = arrived.closed() => return,
                    next = on_the_way.recv() => next,
                };
                let Some((at, reply)) = next else { break };
                if !direction.wait_for_arrival(at).await {
                    break;
                }
                if arrived.send(reply).is_err() {
                    return;
                }
            }
            let _gone = arrived.send(Err(error(false, false, "connection reset")));
        });
        UnboundedReceiverStream::new(replies)
    }
}

/// Waits until the connection is reset.
async fn wait_for_reset(direction: Direction) {
    while !direction.is_reset() {
        sleep(POLL_INTERVAL).await;
    }
}

#[async_trait]
impl Link for SimLink {
    async fn append(
        &self,
        requests: BoxStream<'static, peer::AppendRequest>,
    ) -> LinkResult<BoxStream<'static, LinkResult<peer::AppendReply>>> {
        let endpoint = self.connect().await?;
        let (open, gone) = oneshot::channel::<()>();
        let arrivals = UnboundedReceiverStream::new(self.send(requests, gone));
        let replies = self.receive(endpoint, |handler| handler.append(arrivals.boxed()));
        let replies = replies.map(move |reply| {
            let _open = &open;
            reply
        });
        Ok(replies.boxed())
    }

    async fn vote(&self, request: peer::VoteRequest, within: Duration) -> LinkResult<peer::VoteReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.vote(request).await }));
        self.call(within, true, rpc).await?.map_err(|failed| error(false, false, &failed.to_string()))
    }

    async fn transfer(&self, request: peer::TransferRequest, within: Duration) -> LinkResult<peer::TransferReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.transfer(request).await }));
        self.call(within, false, rpc).await?.map_err(|failed| error(false, false, &failed.to_string()))
    }

    async fn install(&self, chunks: BoxStream<'static, peer::SnapshotChunk>) -> LinkResult<peer::SnapshotReply> {
        let endpoint = self.connect().await?;
        let (_open, gone) = oneshot::channel::<()>();
        let arrivals = UnboundedReceiverStream::new(self.send(chunks, gone));
        let installed = endpoint.host.spawn(async move { endpoint.handler.install(arrivals.boxed()).await });
        let inbound = self.inbound();
        let reply = tokio::select! {
            biased;
            () = wait_for_reset(self.inbound()) => return Err(error(false, false, "connection reset")),
            reply = installed => reply.map_err(|_| error(false, false, "connection reset"))?,
        };
        let at = inbound.arrival(Instant::now());
        if !inbound.wait_for_arrival(at).await {
            return Err(error(false, false, "connection reset"));
        }
        reply.map_err(|failed| error(false, false, &failed.to_string()))
    }

    async fn state(&self, request: peer::StateRequest) -> LinkResult<BoxStream<'static, LinkResult<peer::SnapshotChunk>>> {
        let chunks = self.receive(self.connect().await?, move |handler| handler.state(request));
        // The receiver must detect an incomplete snapshot from the chunks themselves.
        Ok(chunks.take_while(|chunk| std::future::ready(chunk.is_ok())).boxed())
    }

    async fn forward(&self, request: peer::ForwardRequest, within: Duration) -> LinkResult<peer::Answer> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| {
            let request = request.clone();
            Box::pin(async move { handler.forward(request).await })
        });
        self.call(within, false, rpc).await
    }

    async fn read_index(&self, request: peer::ReadIndexRequest, within: Duration) -> LinkResult<peer::ReadIndexReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.read_index(request).await }));
        self.call(within, true, rpc).await
    }

    async fn keep_alive(&self, lease: i64, within: Duration) -> LinkResult<peer::LeaseReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.keep_alive(lease).await }));
        self.call(within, true, rpc).await
    }

    async fn time_left(&self, lease: i64, within: Duration) -> LinkResult<peer::LeaseReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.time_left(lease) }));
        self.call(within, true, rpc).await
    }

    async fn change(&self, request: peer::ChangeRequest, within: Duration) -> LinkResult<peer::ChangeReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| {
            let request = request.clone();
            Box::pin(async move { handler.change(request).await })
        });
        self.call(within, false, rpc).await
    }

    async fn hash_kv(&self, request: peer::HashKvRequest, within: Duration) -> LinkResult<peer::HashKvReply> {
        let rpc: Rpc<_> = Arc::new(move |handler: Arc<Handler>| Box::pin(async move { handler.hash_kv(request).await }));
        self.call(within, true, rpc).await
    }

    async fn group(&self, within: Duration) -> LinkResult<peer::GroupReply> {
        let rpc: Rpc<_> = Arc::new(|handler: Arc<Handler>| Box::pin(async move { handler.group() }));
        self.call(within, true, rpc).await
    }
}
