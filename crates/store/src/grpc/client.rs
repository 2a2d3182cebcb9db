//! The calling side.

use super::line::{self, Line};
use super::socket::hasten;
use super::spare::Spares;
use super::{ANSWER_BYTES, CLUSTER, CONNECTION_WINDOW, MESSAGE_BYTES, SILENCE, STREAM_WINDOW, TO, Wire, buffered, written};
use crate::link::{Lane, Link, LinkError, LinkResult, Transport};
use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryFutureExt};
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use std::error::Error as StdError;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tricorn_proto::peer;
use tricorn_proto::peer::peer_client::PeerClient;
use tricorn_proto::takeover::takeover_client::TakeoverClient;
use tricorn_proto::takeover::{Standing, StandingRequest};

const CONNECT: Duration = Duration::from_secs(2);

/// Links over TCP.
pub(crate) struct GrpcTransport {
    dialer: Dialer,
    cluster: Arc<OnceLock<MetadataValue<Ascii>>>,
    /// Where connections are served, whoever is the first to need one.
    runtime: Handle,
    pub spares: Arc<Spares>,
}

/// Puts on every request this member's cluster, once it is known, and whom it is for.
#[derive(Clone)]
struct Stamp {
    cluster: Arc<OnceLock<MetadataValue<Ascii>>>,
    to: Option<MetadataValue<Ascii>>,
}

impl Interceptor for Stamp {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster) = self.cluster.get() {
            request.metadata_mut().insert(CLUSTER, cluster.clone());
        }
        if let Some(to) = &self.to {
            request.metadata_mut().insert(TO, to.clone());
        }
        Ok(request)
    }
}

type Client = PeerClient<InterceptedService<Channel, Stamp>>;

impl GrpcTransport {
    /// Calls come from `source`, if there is one.
    pub fn new(tls: Option<&Arc<rustls::ClientConfig>>, source: Option<IpAddr>) -> Self {
        let tls = tls.map(|config| {
            let mut config = rustls::ClientConfig::clone(config);
            config.alpn_protocols = vec![b"h2".to_vec()];
            Arc::new(config)
        });
        Self { dialer: Dialer { tls, source }, cluster: Arc::default(), runtime: Handle::current(), spares: Arc::default() }
    }
}

impl Transport for GrpcTransport {
    fn belongs_to(&self, cluster_id: u64) {
        if let Some(written) = written(cluster_id) {
            // Said once: a member is of one cluster.
            let _before = self.cluster.set(written);
        }
    }

    fn link(&self, member: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link> {
        let stamp = self.stamp(member);
        let spare = member.map(|member| {
            let spares = self.spares.clone();
            spares.keep_those_of(member);
            self.channel_over(Endpoint::from_static("http://spare"), lane, move || std::future::ready(spares.take(member)))
        });
        let clients = urls.iter().filter_map(|url| self.channel(url, lane)).chain(spare).map(|channel| client(channel, &stamp)).collect();
        let spare = member.map(|member| (self.spares.clone(), member));
        let (turn, proven) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
        Arc::new(GrpcLink { clients, spare, turn, proven, forwards: Line::default(), read_indices: Line::default() })
    }

    fn stay_within_reach(&self, member: u64, urls: &[String]) {
        let dialer = self.dialer.clone();
        self.spares.offer(member, urls, move |url| dialer.clone().connect(url));
    }

    fn forget(&self, member: u64) {
        self.spares.forget(member);
    }
}

impl GrpcTransport {
    /// Where a member stands in taking over an etcd, if it says so in time at one of its `urls`.
    pub async fn standing(&self, member: u64, urls: &[String], within: Duration) -> Option<Standing> {
        for channel in urls.iter().filter_map(|url| self.channel(url, Lane::Control)) {
            let mut client = TakeoverClient::with_interceptor(channel, self.stamp(Some(member)));
            if let Ok(Ok(standing)) = tokio::time::timeout(within, client.ask(StandingRequest {})).await {
                return Some(standing.into_inner());
            }
        }
        None
    }

    fn stamp(&self, to: Option<u64>) -> Stamp {
        Stamp { cluster: self.cluster.clone(), to: to.and_then(written) }
    }

    fn channel(&self, url: &str, lane: Lane) -> Option<Channel> {
        let target: Uri = match url.parse() {
            Ok(target) => target,
            Err(error) => {
                tracing::error!(url, %error, "not a peer URL");
                return None;
            }
        };
        // TLS is done by the connector; to tonic every connection is a plain one.
        let plain = format!("http://{}", target.authority().map(ToString::to_string).unwrap_or_default());
        let dialer = self.dialer.clone();
        Some(self.channel_over(Endpoint::from_shared(plain).ok()?, lane, move || dialer.clone().connect(target.clone())))
    }

    fn channel_over<F>(&self, endpoint: Endpoint, lane: Lane, dial: impl Fn() -> F + Send + 'static) -> Channel
    where
        F: Future<Output = io::Result<Box<dyn Wire>>> + Send + 'static,
    {
        let endpoint = endpoint
            .http2_keep_alive_interval(SILENCE / 3)
            .keep_alive_timeout(SILENCE)
            .keep_alive_while_idle(lane != Lane::Bulk)
            // An answer to a call that was given up counts as an error, for as long as the connection lasts.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let _here = self.runtime.enter();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_| dial().map_ok(TokioIo::new)))
    }
}

fn client(channel: Channel, stamp: &Stamp) -> Client {
    let client = PeerClient::with_interceptor(channel, stamp.clone());
    client.max_decoding_message_size(ANSWER_BYTES).max_encoding_message_size(MESSAGE_BYTES)
}

/// How connections are made.
#[derive(Clone)]
struct Dialer {
    tls: Option<Arc<rustls::ClientConfig>>,
    source: Option<IpAddr>,
}

impl Dialer {
    /// tonic's own deadline would not count as a failure to connect, and the next URL would never be tried.
    async fn connect(self, uri: Uri) -> io::Result<Box<dyn Wire>> {
        tokio::time::timeout(CONNECT, self.dial(&uri)).await?
    }

    async fn dial(self, uri: &Uri) -> io::Result<Box<dyn Wire>> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
        let stream = self.reach(&host, uri.port_u16().unwrap_or(2380)).await?;
        hasten(&stream);
        if uri.scheme_str() != Some("https") {
            return Ok(Box::new(stream));
        }
        let tls =
            self.tls.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "an https peer URL, but no peer TLS is configured"))?;
        let name = ServerName::try_from(host).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Box::new(TlsConnector::from(tls).connect(name, buffered(stream)).await?))
    }

    /// The first of a host's addresses that answers.
    async fn reach(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let mut failure = io::ErrorKind::AddrNotAvailable.into();
        for address in lookup_host((host, port)).await? {
            match self.call(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn call(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if let Some(source) = self.source.filter(|source| source.is_ipv4() == address.is_ipv4()) {
            socket.bind((source, 0).into())?;
        }
        socket.connect(address).await
    }
}

/// A boxed stream with a name of its own: without one the compiler cannot follow its lifetime through a call.
struct Outgoing<T>(BoxStream<'static, T>);

impl<T> Stream for Outgoing<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(context)
    }
}

/// A link to one member, at any of its URLs.
struct GrpcLink {
    clients: Vec<Client>,
    /// If the last of those goes through a spare: where those are kept, and whose it is.
    spare: Option<(Arc<Spares>, u64)>,
    turn: AtomicUsize,
    /// The turn of the last call, if the member has answered that.
    proven: AtomicUsize,
    forwards: Line<peer::ForwardRequest, peer::Answer>,
    read_indices: Line<peer::ReadIndexRequest, peer::ReadIndexReply>,
}

fn failed(status: &Status) -> LinkError {
    // So whoever is not meant refuses, before it looks at anything: another address may lead to the right one.
    let mut unsent = status.code() == Code::FailedPrecondition;
    let mut cause: Option<&(dyn StdError + 'static)> = status.source();
    while let Some(error) = cause {
        unsent |= error.is::<tonic::ConnectError>();
        cause = error.source();
    }
    LinkError { unsent, late: status.code() == Code::DeadlineExceeded, reason: status.message().to_owned() }
}

impl GrpcLink {
    fn client(&self) -> LinkResult<Client> {
        let turn = self.turn.load(Ordering::Relaxed);
        let client = self.clients.get(turn % self.clients.len().max(1));
        client.cloned().ok_or_else(|| LinkError { unsent: true, late: false, reason: "the member has no usable peer URL".into() })
    }

    /// Takes the answer, or remembers to try the next URL.
    async fn settle<T>(&self, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> LinkResult<T> {
        let turn = self.turn.load(Ordering::Relaxed);
        let is_proven = self.proven.load(Ordering::Relaxed) == turn;
        call.await.inspect(|_| self.proven.store(turn, Ordering::Relaxed)).map(tonic::Response::into_inner).map_err(|status| {
            let error = failed(&status);
            self.proven.store(usize::MAX, Ordering::Relaxed);
            // A connection may break. What fails again, or at once, may be something else: the clients' port, or a proxy that leads nowhere.
            if error.unsent || !is_proven {
                let is_last = (turn + 2).is_multiple_of(self.clients.len());
                let leads_nowhere = is_last && self.spare.as_ref().is_some_and(|(spares, member)| !spares.has(*member));
                // Calls that fail together turn it once.
                self.turn.fetch_max(turn + 1 + usize::from(leads_nowhere), Ordering::Relaxed);
            }
            error
        })
    }

    async fn within<T>(&self, within: Duration, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> LinkResult<T> {
        tokio::time::timeout(within, self.settle(call)).await.unwrap_or_else(|_| Err(LinkError::late(within)))
    }
}

#[async_trait]
impl Link for GrpcLink {
    async fn append(
        &self,
        requests: BoxStream<'static, peer::AppendRequest>,
    ) -> LinkResult<BoxStream<'static, LinkResult<peer::AppendReply>>> {
        let replies = self.settle(self.client()?.append(Request::new(Outgoing(requests)))).await?;
        Ok(replies.map(|reply| reply.map_err(|status| failed(&status))).boxed())
    }

    async fn vote(&self, request: peer::VoteRequest, within: Duration) -> LinkResult<peer::VoteReply> {
        self.within(within, self.client()?.ask_vote(request)).await
    }

    async fn transfer(&self, request: peer::TransferRequest, within: Duration) -> LinkResult<peer::TransferReply> {
        self.within(within, self.client()?.transfer(request)).await
    }

    async fn install(&self, chunks: BoxStream<'static, peer::SnapshotChunk>) -> LinkResult<peer::SnapshotReply> {
        self.settle(self.client()?.install_snapshot(Request::new(Outgoing(chunks)))).await
    }

    async fn state(&self, request: peer::StateRequest) -> LinkResult<BoxStream<'static, LinkResult<peer::SnapshotChunk>>> {
        let chunks = self.settle(self.client()?.state(request)).await?;
        Ok(chunks.map(|chunk| chunk.map_err(|status| failed(&status))).boxed())
    }

    async fn forward(&self, request: peer::ForwardRequest, within: Duration) -> LinkResult<peer::Answer> {
        let mut client = self.client()?;
        let asked = async {
            if request.command.len() > line::MOST_BYTES {
                return client.forward(request).await;
            }
            match self.forwards.turn(|requests| client.forward_line(requests)).await? {
                Some(turn) => turn.ask(request).await,
                None => client.forward(request).await,
            }
        };
        self.within(within, asked).await
    }

    async fn read_index(&self, request: peer::ReadIndexRequest, within: Duration) -> LinkResult<peer::ReadIndexReply> {
        let mut client = self.client()?;
        let asked = async {
            match self.read_indices.turn(|requests| client.read_index_line(requests)).await? {
                Some(turn) => turn.ask(request).await,
                None => client.read_index(request).await,
            }
        };
        self.within(within, asked).await
    }

    async fn keep_alive(&self, lease: i64, within: Duration) -> LinkResult<peer::LeaseReply> {
        self.within(within, self.client()?.keep_alive(peer::KeepAliveRequest { lease })).await
    }

    async fn time_left(&self, lease: i64, within: Duration) -> LinkResult<peer::LeaseReply> {
        self.within(within, self.client()?.time_left(peer::TimeLeftRequest { lease })).await
    }

    async fn change(&self, request: peer::ChangeRequest, within: Duration) -> LinkResult<peer::ChangeReply> {
        self.within(within, self.client()?.change(request)).await
    }

    async fn hash_kv(&self, request: peer::HashKvRequest, within: Duration) -> LinkResult<peer::HashKvReply> {
        self.within(within, self.client()?.hash_kv(request)).await
    }

    async fn group(&self, within: Duration) -> LinkResult<peer::GroupReply> {
        self.within(within, self.client()?.group(peer::GroupRequest {})).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[tokio::test]
    async fn an_address_that_has_answered_is_left_at_a_refusal_or_a_second_failure() {
        let (turn, proven) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
        let link = GrpcLink { clients: Vec::new(), spare: None, turn, proven, forwards: Line::default(), read_indices: Line::default() };
        let (answers, breaks, refuses) = (Code::Ok, Code::Unavailable, Code::FailedPrecondition);
        for (code, turn) in [(answers, 0), (breaks, 0), (answers, 0), (breaks, 0), (breaks, 1), (breaks, 2), (answers, 2), (refuses, 3)] {
            let call = async { if code == answers { Ok(tonic::Response::new(())) } else { Err(Status::new(code, "")) } };
            assert_eq!((link.settle(call).await.is_ok(), link.turn.load(Ordering::Relaxed)), (code == answers, turn), "{code:?}");
        }
    }

    #[test]
    fn a_forwarded_write_has_timed_out_only_if_its_time_is_up() {
        assert!(matches!(LinkError::late(Duration::ZERO).for_write(), Error::Timeout));
        assert!(matches!(failed(&Status::deadline_exceeded("")).for_write(), Error::Timeout));
        assert!(matches!(failed(&Status::unavailable("")).for_write(), Error::LeaderChanged));
    }
}
