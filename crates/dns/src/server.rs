//! The UDP and TCP listeners.

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use hickory_proto::op::ResponseCode;
use ipnet::IpNet;
use parking_lot::RwLock;
use socket2::{Domain, Socket, Type};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::codec::LengthDelimitedCodec;

use crate::limits::{LogLimiter, Permit, Quota};
use crate::resolver::{Pending, Resolution, Resolver};
use crate::wire::{Reply, Request, Transport};

/// The largest query. One with the longest name, a cookie and padding has about a tenth of this.
const MAX_QUERY_BYTES: usize = 4096;
/// How long a TCP client may take to send its next query, or to read a reply.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Queries of one TCP connection that are answered at the same time.
const TCP_PIPELINE_QUERIES: usize = 16;
const TCP_BACKLOG: i32 = 1024;
/// Buffer space for a burst of queries. The kernel lowers it to `net.core.rmem_max`.
const UDP_RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The pause after a UDP socket error, which would otherwise repeat at once.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A bound UDP socket and TCP listener.
pub(crate) struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    /// Binds to `address`, which need not be on any link yet.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let bind = |kind| {
            let socket = Socket::new(Domain::for_address(address), kind, None)?;
            socket.set_nonblocking(true)?;
            if address.is_ipv4() { socket.set_freebind_v4(true) } else { socket.set_freebind_v6(true) }?;
            socket.set_reuse_address(kind == Type::STREAM)?;
            socket.bind(&address.into())?;
            io::Result::Ok(socket)
        };
        let (udp, tcp) = (bind(Type::DGRAM)?, bind(Type::STREAM)?);
        udp.set_recv_buffer_size(UDP_RECEIVE_BUFFER_BYTES)?;
        tcp.set_tcp_nodelay(true)?;
        tcp.listen(TCP_BACKLOG)?;
        Ok(Self { udp: UdpSocket::from_std(udp.into())?, tcp: TcpListener::from_std(tcp.into())? })
    }
}

/// Answers the queries of allowed clients, within its limits.
pub(crate) struct Server {
    resolver: Arc<RwLock<Resolver>>,
    clients: Vec<IpNet>,
    connections: Quota,
    forwards: Quota,
    malformed_log: LogLimiter,
    client_log: LogLimiter,
    overload_log: LogLimiter,
    error_log: LogLimiter,
}

/// What follows from one packet.
enum Outcome {
    Dropped,
    /// The reply is in the buffer.
    Replied,
    Forward(Box<Forward>),
}

struct Forward {
    request: Request,
    pending: Pending,
    _permit: Permit,
}

impl Server {
    /// A server with at most `capacity` TCP connections, and as many forwarded queries in flight.
    pub fn new(resolver: Arc<RwLock<Resolver>>, clients: Vec<IpNet>, capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            resolver,
            clients,
            connections: Quota::new(capacity),
            forwards: Quota::new(capacity),
            malformed_log: LogLimiter::default(),
            client_log: LogLimiter::default(),
            overload_log: LogLimiter::default(),
            error_log: LogLimiter::default(),
        })
    }

    /// Serves until it is dropped, which closes the sockets and all connections.
    pub async fn serve(self: &Arc<Self>, sockets: Sockets) -> Infallible {
        // As two tasks, so that a flood of datagrams does not use up the listener's turn.
        let mut listeners = JoinSet::new();
        listeners.spawn(self.clone().serve_udp(Arc::new(sockets.udp)));
        listeners.spawn(self.clone().serve_tcp(sockets.tcp));
        // Passes on a panic.
        listeners.join_all().await;
        std::future::pending().await
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let (mut packet, mut reply, mut forwards) = (vec![0; MAX_QUERY_BYTES], Vec::new(), JoinSet::new());
        loop {
            let (length, client) = match socket.recv_from(&mut packet).await {
                Ok(received) => received,
                Err(error) => {
                    self.pause_after_receive_error(&error).await;
                    continue;
                }
            };
            if !self.allows(client.ip()) {
                continue;
            }
            match self.handle(&packet[..length], client.ip(), Transport::Udp, &mut reply) {
                Outcome::Dropped => {}
                Outcome::Replied => send(&socket, &reply, client),
                Outcome::Forward(forward) => {
                    while forwards.try_join_next().is_some() {}
                    let (server, socket) = (self.clone(), socket.clone());
                    forwards.spawn(async move {
                        if let Some(reply) = server.finish(*forward, Transport::Udp).await {
                            send(&socket, &reply, client);
                        }
                    });
                }
            }
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let (stream, client) = tricorn_net::accept(&listener).await;
            let client = client.ip();
            while connections.try_join_next().is_some() {}
            if self.allows(client)
                && let Some(permit) = self.acquire(&self.connections, client, "TCP connections")
            {
                let server = self.clone();
                connections.spawn(async move {
                    if let Err(error) = server.serve_connection(stream, client).await {
                        tracing::debug!(%client, %error, "DNS connection closed");
                    }
                    drop(permit);
                });
            }
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
        let (reader, mut writer) = stream.split();
        let packets = LengthDelimitedCodec::builder().length_field_type::<u16>().max_frame_length(MAX_QUERY_BYTES).new_read(reader);
        let answer = async |packet: io::Result<tokio_util::bytes::BytesMut>| {
            let packet = packet.inspect_err(|error| self.log_malformed(client, &format!("invalid TCP frame: {error}")))?;
            let mut reply = Vec::new();
            let reply = match self.handle(&packet, client, Transport::Tcp, &mut reply) {
                Outcome::Dropped => None,
                Outcome::Replied => Some(reply),
                Outcome::Forward(forward) => self.finish(*forward, Transport::Tcp).await,
            };
            reply.ok_or_else(|| io::Error::other("the packet is not a query"))
        };
        let mut replies = packets.map(answer).buffer_unordered(TCP_PIPELINE_QUERIES);
        while let Some(reply) = tokio::time::timeout(TCP_IDLE_TIMEOUT, replies.next()).await? {
            let reply = reply?;
            let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
            tokio::time::timeout(TCP_IDLE_TIMEOUT, writer.write_all(&[&length.to_be_bytes(), reply.as_slice()].concat())).await??;
        }
        Ok(())
    }

    fn handle(&self, packet: &[u8], client: IpAddr, transport: Transport, buffer: &mut Vec<u8>) -> Outcome {
        let request = match Request::parse(packet) {
            Ok(request) => request,
            Err(malformed) => {
                self.log_malformed(client, &malformed.cause);
                let Some(reply) = malformed.reply() else { return Outcome::Dropped };
                *buffer = reply;
                return Outcome::Replied;
            }
        };
        let resolution = match request.refusal() {
            Some(code) => Resolution::Done(Reply::empty(code)),
            None => self.resolver.read().resolve(&request.query),
        };
        let reply = match resolution {
            Resolution::Done(reply) => reply,
            Resolution::Forward(pending) => match self.acquire(&self.forwards, client, "forwarded queries") {
                Some(permit) => return Outcome::Forward(Box::new(Forward { request, pending, _permit: permit })),
                None => Reply::empty(ResponseCode::ServFail),
            },
        };
        if self.encode(&request, &reply, transport, buffer) { Outcome::Replied } else { Outcome::Dropped }
    }

    async fn finish(&self, forward: Forward, transport: Transport) -> Option<Vec<u8>> {
        let (reply, mut buffer) = (forward.pending.finish().await, Vec::new());
        self.encode(&forward.request, &reply, transport, &mut buffer).then_some(buffer)
    }

    /// Encodes the reply, or else SERVFAIL. Returns whether there is something to send.
    fn encode(&self, request: &Request, reply: &Reply, transport: Transport, buffer: &mut Vec<u8>) -> bool {
        let Err(error) = request.encode(reply, transport, buffer) else { return true };
        if let Some(unlogged) = self.error_log.admit(Instant::now()) {
            tracing::warn!(query = %request.query, %error, unlogged, "failed to encode a DNS reply");
        }
        request.encode(&Reply::empty(ResponseCode::ServFail), transport, buffer).is_ok()
    }

    /// Other clients get no reply at all, so that the server cannot be used to reflect traffic.
    fn allows(&self, client: IpAddr) -> bool {
        let allowed = self.clients.iter().any(|range| range.contains(&client));
        if !allowed && let Some(unlogged) = self.client_log.admit(Instant::now()) {
            tracing::warn!(%client, unlogged, "ignored a DNS client that is neither a pod nor this node");
        }
        allowed
    }

    fn acquire(&self, quota: &Quota, client: IpAddr, what: &str) -> Option<Permit> {
        let permit = quota.try_acquire(client);
        if permit.is_none()
            && let Some(unlogged) = self.overload_log.admit(Instant::now())
        {
            tracing::warn!(%client, limit = what, unlogged, "refused a DNS client: a limit was reached");
        }
        permit
    }

    fn log_malformed(&self, client: IpAddr, cause: &str) {
        if let Some(unlogged) = self.malformed_log.admit(Instant::now()) {
            tracing::warn!(%client, cause, unlogged, "malformed DNS packet");
        }
    }

    async fn pause_after_receive_error(&self, error: &io::Error) {
        if let Some(unlogged) = self.error_log.admit(Instant::now()) {
            tracing::warn!(%error, unlogged, "failed to receive a DNS query");
        }
        tokio::time::sleep(ERROR_PAUSE).await;
    }
}

/// Sends without waiting: a client that cannot be reached must not delay the others, and it will ask again.
fn send(socket: &UdpSocket, reply: &[u8], client: SocketAddr) {
    if let Err(error) = socket2::SockRef::from(socket).send_to(reply, &client.into()) {
        tracing::debug!(%client, %error, "failed to send a DNS reply");
    }
}
