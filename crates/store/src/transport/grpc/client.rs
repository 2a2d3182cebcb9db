//! The gRPC client of the peer protocol.

use super::pipeline::Pipeline;
use super::reverse::ReverseConnections;
use super::{
    CLUSTER_HEADER, CONNECTION_WINDOW_BYTES, Io, MAX_MESSAGE_BYTES, MAX_RESPONSE_BYTES, SILENCE_TIMEOUT, STREAM_WINDOW_BYTES, TO_HEADER,
    buffered, id_header, pipeline,
};
use crate::transport::link::{Lane, Link, LinkError, LinkResult, Transport};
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

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates gRPC links.
pub(crate) struct GrpcTransport {
    dialer: Dialer,
    cluster: Arc<OnceLock<MetadataValue<Ascii>>>,
    /// The runtime that drives connections, whichever task first needs one.
    runtime: Handle,
    pub reverse: Arc<ReverseConnections>,
}

/// Adds this member's cluster id, once known, and the target's member id to every request.
#[derive(Clone)]
struct PeerHeaders {
    cluster: Arc<OnceLock<MetadataValue<Ascii>>>,
    to: Option<MetadataValue<Ascii>>,
}

impl Interceptor for PeerHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster) = self.cluster.get() {
            request.metadata_mut().insert(CLUSTER_HEADER, cluster.clone());
        }
        if let Some(to) = &self.to {
            request.metadata_mut().insert(TO_HEADER, to.clone());
        }
        Ok(request)
    }
}

type Client = PeerClient<InterceptedService<Channel, PeerHeaders>>;

impl GrpcTransport {
    /// Outgoing connections are bound to `source`, if given.
    pub fn new(tls: Option<&Arc<rustls::ClientConfig>>, source: Option<IpAddr>) -> Self {
        let tls = tls.map(|config| {
            let mut config = rustls::ClientConfig::clone(config);
            config.alpn_protocols = vec![b"h2".to_vec()];
            Arc::new(config)
        });
        Self { dialer: Dialer { tls, source }, cluster: Arc::default(), runtime: Handle::current(), reverse: Arc::default() }
    }
}

impl Transport for GrpcTransport {
    fn set_cluster_id(&self, cluster_id: u64) {
        if let Some(id_header) = id_header(cluster_id) {
            // A member's cluster never changes while it runs.
            let _before = self.cluster.set(id_header);
        }
    }

    fn link(&self, member: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link> {
        let headers = self.headers(member);
        let via_reverse = member.map(|member| {
            let reverse = self.reverse.clone();
            reverse.accept_from(member);
            self.channel_over(Endpoint::from_static("http://spare"), lane, move || std::future::ready(reverse.take(member)))
        });
        let clients =
            urls.iter().filter_map(|url| self.channel(url, lane)).chain(via_reverse).map(|channel| client(channel, &headers)).collect();
        let via_reverse = member.map(|member| (self.reverse.clone(), member));
        let (url_index, proven_index) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
        Arc::new(GrpcLink {
            clients,
            via_reverse,
            url_index,
            proven_index,
            forwards: Pipeline::default(),
            read_indices: Pipeline::default(),
        })
    }

    fn offer_reverse_connection(&self, member: u64, urls: &[String]) {
        let dialer = self.dialer.clone();
        self.reverse.offer(member, urls, move |url| dialer.clone().connect(url));
    }

    fn forget(&self, member: u64) {
        self.reverse.forget(member);
    }
}

impl GrpcTransport {
    /// A member's progress in an etcd takeover, if it responds in time at one of its `urls`.
    pub async fn standing(&self, member: u64, urls: &[String], within: Duration) -> Option<Standing> {
        for channel in urls.iter().filter_map(|url| self.channel(url, Lane::Control)) {
            let mut client = TakeoverClient::with_interceptor(channel, self.headers(Some(member)));
            if let Ok(Ok(standing)) = tokio::time::timeout(within, client.ask(StandingRequest {})).await {
                return Some(standing.into_inner());
            }
        }
        None
    }

    fn headers(&self, to: Option<u64>) -> PeerHeaders {
        PeerHeaders { cluster: self.cluster.clone(), to: to.and_then(id_header) }
    }

    fn channel(&self, url: &str, lane: Lane) -> Option<Channel> {
        let target: Uri = match url.parse() {
            Ok(target) => target,
            Err(error) => {
                tracing::error!(url, %error, "invalid peer URL");
                return None;
            }
        };
        // The connector does TLS, so tonic sees only plain connections.
        let plain = format!("http://{}", target.authority().map(ToString::to_string).unwrap_or_default());
        let dialer = self.dialer.clone();
        Some(self.channel_over(Endpoint::from_shared(plain).ok()?, lane, move || dialer.clone().connect(target.clone())))
    }

    fn channel_over<F>(&self, endpoint: Endpoint, lane: Lane, dial: impl Fn() -> F + Send + 'static) -> Channel
    where
        F: Future<Output = io::Result<Box<dyn Io>>> + Send + 'static,
    {
        let endpoint = endpoint
            .http2_keep_alive_interval(SILENCE_TIMEOUT / 3)
            .keep_alive_timeout(SILENCE_TIMEOUT)
            .keep_alive_while_idle(lane != Lane::Bulk)
            // A response to a cancelled call counts as an error, and the count is never reset during a connection.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let _here = self.runtime.enter();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_| dial().map_ok(TokioIo::new)))
    }
}

fn client(channel: Channel, headers: &PeerHeaders) -> Client {
    let client = PeerClient::with_interceptor(channel, headers.clone());
    client.max_decoding_message_size(MAX_RESPONSE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Opens peer connections.
#[derive(Clone)]
struct Dialer {
    tls: Option<Arc<rustls::ClientConfig>>,
    source: Option<IpAddr>,
}

impl Dialer {
    /// tonic's own timeout would not count as a connect error, so the next URL would never be tried.
    async fn connect(self, uri: Uri) -> io::Result<Box<dyn Io>> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.dial(&uri)).await?
    }

    async fn dial(self, uri: &Uri) -> io::Result<Box<dyn Io>> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
        let stream = self.reach(&host, uri.port_u16().unwrap_or(2380)).await?;
        tricorn_net::set_low_latency(&stream);
        if uri.scheme_str() != Some("https") {
            return Ok(Box::new(stream));
        }
        let tls =
            self.tls.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "an https peer URL, but no peer TLS is configured"))?;
        let name = ServerName::try_from(host).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Box::new(TlsConnector::from(tls).connect(name, buffered(stream)).await?))
    }

    /// Connects to the first of a host's addresses that accepts.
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

/// A newtype for a boxed stream. Without it, the compiler cannot prove its lifetime across a call.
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
    /// Set if the last client uses a reverse connection: the pool, and the member's id.
    via_reverse: Option<(Arc<ReverseConnections>, u64)>,
    url_index: AtomicUsize,
    /// The value of `url_index` at the last call, if that succeeded.
    proven_index: AtomicUsize,
    forwards: Pipeline<peer::ForwardRequest, peer::Answer>,
    read_indices: Pipeline<peer::ReadIndexRequest, peer::ReadIndexReply>,
}

fn failed(status: &Status) -> LinkError {
    // The wrong member refuses with this code before it processes anything; another URL may lead to the right one.
    let mut unsent = status.code() == Code::FailedPrecondition;
    let mut cause: Option<&(dyn StdError + 'static)> = status.source();
    while let Some(error) = cause {
        unsent |= error.is::<tonic::ConnectError>();
        cause = error.source();
    }
    LinkError { unsent, timed_out: status.code() == Code::DeadlineExceeded, reason: status.message().to_owned() }
}

impl GrpcLink {
    fn client(&self) -> LinkResult<Client> {
        let url_index = self.url_index.load(Ordering::Relaxed);
        let client = self.clients.get(url_index % self.clients.len().max(1));
        client.cloned().ok_or_else(|| LinkError { unsent: true, timed_out: false, reason: "the member has no usable peer URL".into() })
    }

    /// Awaits a call. After a failure, later calls may use the next URL.
    async fn track<T>(&self, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> LinkResult<T> {
        let url_index = self.url_index.load(Ordering::Relaxed);
        let is_proven = self.proven_index.load(Ordering::Relaxed) == url_index;
        call.await.inspect(|_| self.proven_index.store(url_index, Ordering::Relaxed)).map(tonic::Response::into_inner).map_err(|status| {
            let error = failed(&status);
            self.proven_index.store(usize::MAX, Ordering::Relaxed);
            // One failure may be a broken connection. A second, or one at a new URL, may mean a client port or a dead proxy.
            if error.unsent || !is_proven {
                let is_last = (url_index + 2).is_multiple_of(self.clients.len());
                let leads_nowhere = is_last && self.via_reverse.as_ref().is_some_and(|(reverse, member)| !reverse.has(*member));
                // Calls that fail together advance it only once.
                self.url_index.fetch_max(url_index + 1 + usize::from(leads_nowhere), Ordering::Relaxed);
            }
            error
        })
    }

    async fn within<T>(&self, within: Duration, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> LinkResult<T> {
        tokio::time::timeout(within, self.track(call)).await.unwrap_or_else(|_| Err(LinkError::late(within)))
    }
}

#[async_trait]
impl Link for GrpcLink {
    async fn append(
        &self,
        requests: BoxStream<'static, peer::AppendRequest>,
    ) -> LinkResult<BoxStream<'static, LinkResult<peer::AppendReply>>> {
        let replies = self.track(self.client()?.append(Request::new(Outgoing(requests)))).await?;
        Ok(replies.map(|reply| reply.map_err(|status| failed(&status))).boxed())
    }

    async fn vote(&self, request: peer::VoteRequest, within: Duration) -> LinkResult<peer::VoteReply> {
        self.within(within, self.client()?.ask_vote(request)).await
    }

    async fn transfer(&self, request: peer::TransferRequest, within: Duration) -> LinkResult<peer::TransferReply> {
        self.within(within, self.client()?.transfer(request)).await
    }

    async fn install(&self, chunks: BoxStream<'static, peer::SnapshotChunk>) -> LinkResult<peer::SnapshotReply> {
        self.track(self.client()?.install_snapshot(Request::new(Outgoing(chunks)))).await
    }

    async fn state(&self, request: peer::StateRequest) -> LinkResult<BoxStream<'static, LinkResult<peer::SnapshotChunk>>> {
        let chunks = self.track(self.client()?.state(request)).await?;
        Ok(chunks.map(|chunk| chunk.map_err(|status| failed(&status))).boxed())
    }

    async fn forward(&self, request: peer::ForwardRequest, within: Duration) -> LinkResult<peer::Answer> {
        let mut client = self.client()?;
        let call = async {
            if request.command.len() > pipeline::MAX_PIPELINED_BYTES {
                return client.forward(request).await;
            }
            self.forwards.slot(|requests| client.forward_line(requests)).await?.ask(request).await
        };
        self.within(within, call).await
    }

    async fn read_index(&self, request: peer::ReadIndexRequest, within: Duration) -> LinkResult<peer::ReadIndexReply> {
        let mut client = self.client()?;
        let call = async { self.read_indices.slot(|requests| client.read_index_line(requests)).await?.ask(request).await };
        self.within(within, call).await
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
    async fn a_proven_url_is_left_after_a_refusal_or_a_second_failure() {
        let (url_index, proven_index) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
        let link = GrpcLink {
            clients: Vec::new(),
            via_reverse: None,
            url_index,
            proven_index,
            forwards: Pipeline::default(),
            read_indices: Pipeline::default(),
        };
        let (answers, breaks, refuses) = (Code::Ok, Code::Unavailable, Code::FailedPrecondition);
        for (code, url_index) in
            [(answers, 0), (breaks, 0), (answers, 0), (breaks, 0), (breaks, 1), (breaks, 2), (answers, 2), (refuses, 3)]
        {
            let call = async { if code == answers { Ok(tonic::Response::new(())) } else { Err(Status::new(code, "")) } };
            assert_eq!((link.track(call).await.is_ok(), link.url_index.load(Ordering::Relaxed)), (code == answers, url_index), "{code:?}");
        }
    }

    #[test]
    fn a_forwarded_write_times_out_only_on_a_deadline() {
        assert!(matches!(LinkError::late(Duration::ZERO).for_write(), Error::Timeout));
        assert!(matches!(failed(&Status::deadline_exceeded("")).for_write(), Error::Timeout));
        assert!(matches!(failed(&Status::unavailable("")).for_write(), Error::LeaderChanged));
    }
}
