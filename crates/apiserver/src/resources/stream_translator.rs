//! Translates a client's WebSocket streams to SPDY, which every kubelet and container runtime speaks.

use super::spdy;
use super::spdy::Frame;
use crate::egress::{Egress, MAX_ERROR_BODY_BYTES, RESPONSE_HEADER_TIMEOUT, Upstream, until_cancelled};
use crate::http::HandlerResult;
use crate::http::websocket::{accept, closing, linger, offered};
use axum::body::Body;
use axum::extract::ws::{Message, WebSocket};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::header::{CONNECTION, HeaderMap, HeaderName, UPGRADE};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tricorn_client::streams::write_and_flush;
use tricorn_meta::Status;

/// Version 5 of the channel protocol adds a message that closes a channel.
const CHANNELS: &str = "v5.channel.k8s.io";
/// The equivalent SPDY protocol.
const STREAMS: &str = "v4.channel.k8s.io";
/// The prefix of a subprotocol that tunnels SPDY through a WebSocket.
const TUNNELLED: &str = "SPDY/3.1+";
const PROTOCOL_VERSION: HeaderName = HeaderName::from_static("x-stream-protocol-version");

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Closes the channel named in the next byte.
const CLOSE: u8 = 255;

/// The size limit of a client's message.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// How much is forwarded at a time.
const CHUNK_BYTES: usize = 32 << 10;
/// The size limit of the runtime's exit status.
const MAX_EXIT_STATUS_BYTES: usize = 64 << 10;
/// How long the runtime may take to accept all streams.
const STREAM_SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The streams that a client requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl Streams {
    /// The channels and their SPDY stream types, in the order that runtimes expect.
    fn channels(self) -> Vec<(u8, &'static str)> {
        let all = [
            (ERROR, "error", true),
            (STDIN, "stdin", self.stdin),
            (STDOUT, "stdout", self.stdout),
            // A terminal has one output.
            (STDERR, "stderr", self.stderr && !self.tty),
            (RESIZE, "resize", self.tty),
        ];
        all.into_iter().filter(|(.., wanted)| *wanted).map(|(channel, kind, _)| (channel, kind)).collect()
    }
}

/// Whether the client offers version 5 of the channel protocol.
pub(super) fn wants_channels(headers: &HeaderMap) -> bool {
    offered(headers).any(|protocol| protocol == CHANNELS)
}

/// The protocols that the client offers for SPDY tunnelled through its WebSocket.
pub(super) fn tunnelled(headers: &HeaderMap) -> Vec<String> {
    let inner = offered(headers).filter_map(|protocol| protocol.strip_prefix(TUNNELLED));
    inner.filter(|protocol| protocol.ends_with(".k8s.io")).map(str::to_owned).collect()
}

/// Asks a kubelet to upgrade a connection to SPDY.
async fn dial(egress: &Egress, upstream: &Upstream, path: &str, protocols: &[impl AsRef<str>]) -> Result<Response<Incoming>, Status> {
    let mut request = Request::post(path).header(CONNECTION, "Upgrade").header(UPGRADE, "SPDY/3.1");
    for protocol in protocols {
        request = request.header(PROTOCOL_VERSION, protocol.as_ref());
    }
    let request = request.body(Body::empty()).map_err(|error| Status::bad_request(format!("invalid proxy path {path}: {error}")))?;
    egress.send(upstream, request, Some(RESPONSE_HEADER_TIMEOUT)).await
}

/// Serves port-forward for a client that tunnels SPDY through a WebSocket. The tunnelled bytes pass unchanged.
pub(super) async fn tunnel(
    egress: &Egress,
    upstream: Upstream,
    path: &str,
    protocols: Vec<String>,
    request: Request<Body>,
) -> HandlerResult {
    let upgrade = accept(request, MAX_MESSAGE_BYTES).await?;
    let mut response = dial(egress, &upstream, path, &protocols).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(upgrade_error(response).await);
    }
    let chosen = response.headers().get(PROTOCOL_VERSION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let upgrade = upgrade.protocols([format!("{TUNNELLED}{chosen}")]);
    let (stop, backend) = (egress.stop.child_token(), hyper::upgrade::on(&mut response));
    Ok(upgrade.on_upgrade(move |socket| {
        until_cancelled(stop, async move {
            let carried = async { copy_both_ways(socket, backend.await.map_err(io::Error::other)?).await };
            if let Err(error) = carried.await {
                tracing::debug!(%error, "port-forward tunnel failed");
            }
        })
    }))
}

/// Copies in both directions until the kubelet closes or the client disconnects.
async fn copy_both_ways(socket: WebSocket, kubelet: Upgraded) -> io::Result<()> {
    let (mut client, mut messages) = socket.split();
    let (mut from, mut to) = tokio::io::split(TokioIo::new(kubelet));
    let to_backend = async {
        let mut is_writable = true;
        while let Some(Ok(message)) = messages.next().await {
            match message {
                // After a failed write, go on: the other direction may still have output.
                Message::Binary(bytes) => is_writable = is_writable && write_and_flush(&mut to, &bytes).await.is_ok(),
                Message::Close(_) => break,
                _ => {}
            }
        }
        to.shutdown().await
    };
    let to_client = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            // A read error counts as the end, so that the client gets a close frame even if the kubelet died.
            let length = from.read(&mut chunk).await.unwrap_or(0);
            if length == 0 {
                return client.send(closing()).await.map_err(io::Error::other);
            }
            client.send(Message::Binary(chunk[..length].to_vec().into())).await.map_err(io::Error::other)?;
        }
    };
    let ended = tokio::select! {
        ended = to_backend => return ended,
        ended = to_client => ended,
    };
    linger(&mut messages).await;
    ended
}

/// The error for a kubelet that did not upgrade.
async fn upgrade_error(response: Response<Incoming>) -> Status {
    let message = axum::body::to_bytes(Body::new(response.into_body()), MAX_ERROR_BODY_BYTES).await.unwrap_or_default();
    Status::internal(format!("unable to upgrade connection: {}", String::from_utf8_lossy(&message).trim()))
}

/// Serves exec or attach for a client of channel protocol version 5. After the handshake, failures are reported on the error channel.
pub(super) async fn command(
    egress: &Arc<Egress>,
    upstream: Upstream,
    path: String,
    wanted: Streams,
    request: Request<Body>,
) -> HandlerResult {
    let upgrade = accept(request, MAX_MESSAGE_BYTES).await?.protocols([CHANNELS]);
    let egress = egress.clone();
    Ok(upgrade.on_upgrade(move |socket| async move {
        let stop = egress.stop.child_token();
        until_cancelled(stop, async {
            if let Err(error) = translate(&egress, &upstream, &path, wanted, socket).await {
                tracing::debug!(%error, "client disconnected from an exec or attach session");
            }
        })
        .await;
    }))
}

fn on_channel(channel: u8, bytes: &[u8]) -> Message {
    let mut message = Vec::with_capacity(bytes.len() + 1);
    message.push(channel);
    message.extend(bytes);
    Message::Binary(message.into())
}

type Client = SplitSink<WebSocket, Message>;

async fn translate(egress: &Egress, upstream: &Upstream, path: &str, wanted: Streams, socket: WebSocket) -> Result<(), axum::Error> {
    let (mut client, mut messages) = socket.split();
    // Clients wait for a first message, even an empty one.
    let first =
        [(wanted.stdout, STDOUT), (wanted.stderr, STDERR)].into_iter().find(|(is_on, _)| *is_on).map_or(ERROR, |(_, channel)| channel);
    client.send(on_channel(first, b"")).await?;
    let exit_status = match Runtime::begin(egress, upstream, path, wanted).await {
        Ok(runtime) => match runtime.relay(&mut client, &mut messages).await? {
            Some(exit_status) => exit_status,
            None => return Ok(()),
        },
        Err(err) => err.to_json().to_string().into_bytes(),
    };
    client.send(on_channel(ERROR, &exit_status)).await?;
    client.send(closing()).await?;
    linger(&mut messages).await;
    Ok(())
}

/// The SPDY connection to a container runtime. Its streams have the IDs 1, 3, 5 and so on, in the order of `channels`.
struct Runtime {
    from: ReadHalf<TokioIo<Upgraded>>,
    to: WriteHalf<TokioIo<Upgraded>>,
    channels: Vec<u8>,
}

impl Runtime {
    async fn begin(egress: &Egress, upstream: &Upstream, path: &str, wanted: Streams) -> Result<Self, Status> {
        let mut response = dial(egress, upstream, path, &[STREAMS]).await.map_err(|error| Status::internal(error.message()))?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(upgrade_error(response).await);
        }
        let upgraded = hyper::upgrade::on(&mut response).await.map_err(Status::internal)?;
        let (from, to) = tokio::io::split(TokioIo::new(upgraded));
        let mut runtime = Self { from, to, channels: Vec::new() };
        let opened = tokio::time::timeout(STREAM_SETUP_TIMEOUT, runtime.open(wanted)).await;
        opened
            .map_err(|_| Status::internal("timed out waiting for the container runtime to accept the streams"))?
            .map_err(Status::internal)?;
        Ok(runtime)
    }

    /// Opens the streams and waits until all are accepted. Some runtimes drop data that arrives earlier.
    async fn open(&mut self, wanted: Streams) -> io::Result<()> {
        let mut frames = Vec::new();
        for (index, (channel, kind)) in wanted.channels().into_iter().enumerate() {
            self.channels.push(channel);
            frames.extend(spdy::open(self.stream(channel).unwrap_or_default(), kind, index == 0));
        }
        write_and_flush(&mut self.to, &frames).await?;
        let mut missing = self.channels.len();
        while missing > 0 {
            match spdy::read(&mut self.from).await? {
                Some(Frame::Accepted(_)) => missing -= 1,
                Some(Frame::Ping(id)) => write_and_flush(&mut self.to, &spdy::pong(id)).await?,
                Some(Frame::Other) => {}
                _ => return Err(io::Error::other("the container runtime did not accept the streams")),
            }
        }
        Ok(())
    }

    fn stream(&self, channel: u8) -> Option<u32> {
        let index = self.channels.iter().position(|one| *one == channel)?;
        u32::try_from(index * 2 + 1).ok()
    }

    /// Relays both directions. Returns the command's exit status, or `None` if the client left first.
    async fn relay(mut self, client: &mut Client, messages: &mut SplitStream<WebSocket>) -> Result<Option<Vec<u8>>, axum::Error> {
        let (stdin, resize) = (self.stream(STDIN), self.stream(RESIZE));
        let Self { from, to, channels } = &mut self;
        let (pinged, pings) = mpsc::channel(1);
        tokio::select! {
            exit_status = to_client(from, &pinged, channels, client) => exit_status.map(Some),
            () = to_backend(messages, pings, to, stdin, resize) => Ok(None),
        }
    }
}

/// Forwards the client's messages, and the replies to pings, to the runtime until the client disconnects.
async fn to_backend(
    messages: &mut SplitStream<WebSocket>,
    mut pings: mpsc::Receiver<u32>,
    to: &mut WriteHalf<TokioIo<Upgraded>>,
    stdin: Option<u32>,
    resize: Option<u32>,
) {
    loop {
        let message = tokio::select! {
            message = messages.next() => message,
            Some(id) = pings.recv() => {
                // If this write fails, the read side ends too.
                drop(write_and_flush(to, &spdy::pong(id)).await);
                continue;
            }
        };
        let bytes = match message {
            Some(Ok(Message::Binary(bytes))) => bytes,
            Some(Ok(Message::Close(_)) | Err(_)) | None => break,
            Some(Ok(_)) => continue,
        };
        let (stream, rest, last) = match &*bytes {
            [CLOSE, STDIN] => (stdin, [].as_slice(), true),
            [STDIN, rest @ ..] => (stdin, rest, false),
            [RESIZE, rest @ ..] => (resize, rest, false),
            _ => continue,
        };
        let Some(stream) = stream else { continue };
        let frames = if last {
            vec![spdy::data(stream, rest, true)]
        } else {
            rest.chunks(CHUNK_BYTES).map(|chunk| spdy::data(stream, chunk, false)).collect()
        };
        for frame in frames {
            // If the runtime stops reading, its error arrives through the other direction.
            if write_and_flush(to, &frame).await.is_err() {
                break;
            }
        }
    }
}

/// Forwards the runtime's output to the client, and returns the exit status from the error stream. Fails if the client is gone.
async fn to_client(
    from: &mut ReadHalf<TokioIo<Upgraded>>,
    pinged: &mpsc::Sender<u32>,
    channels: &[u8],
    client: &mut Client,
) -> Result<Vec<u8>, axum::Error> {
    let channel_of = |stream: u32| channels.get(stream as usize / 2).copied();
    let mut open: Vec<u8> = channels.iter().copied().filter(|channel| matches!(*channel, STDOUT | STDERR | ERROR)).collect();
    let (mut exit_status, mut chunk) = (Vec::new(), vec![0; CHUNK_BYTES]);
    let mut broken = None;
    while !open.is_empty() {
        let frame = match spdy::read(from).await {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(error) => {
                broken = Some(error);
                break;
            }
        };
        match frame {
            Frame::Data { stream, length, last } => {
                let (channel, mut left) = (channel_of(stream), length as usize);
                while left > 0 {
                    let part = &mut chunk[..left.min(CHUNK_BYTES)];
                    if let Err(error) = from.read_exact(part).await {
                        broken = Some(error);
                        break;
                    }
                    left -= part.len();
                    match channel {
                        Some(ERROR) if exit_status.len() < MAX_EXIT_STATUS_BYTES => exit_status.extend_from_slice(part),
                        Some(channel @ (STDOUT | STDERR)) => client.send(on_channel(channel, part)).await?,
                        _ => {}
                    }
                }
                if last {
                    open.retain(|one| Some(*one) != channel);
                }
            }
            Frame::Reset(stream) => open.retain(|one| Some(*one) != channel_of(stream)),
            // Never block on the other direction: a command may not read more input until its output has been read.
            Frame::Ping(id) => drop(pinged.try_send(id)),
            Frame::Accepted(_) | Frame::Other => {}
        }
    }
    if exit_status.is_empty() {
        let why = broken.map_or_else(String::new, |error| format!(": {error}"));
        let missing = Status::internal(format!("the container runtime did not report the command's exit status{why}"));
        exit_status = missing.to_json().to_string().into_bytes();
    }
    Ok(exit_status)
}
