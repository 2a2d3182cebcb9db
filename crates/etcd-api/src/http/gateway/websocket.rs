//! Gateway calls over a WebSocket (RFC 6455), for clients such as browsers that cannot stream a request while they read its response.
//!
//! The client's messages form the request body, and each line of the response is sent as one message.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::sync::CancellationToken;

use super::Route;

/// The largest incoming message and outgoing frame. Both are buffered whole, outside the memory budgets.
const MAX_FRAME_BYTES: usize = 64 << 10;
/// How long to wait for the client to read the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Browsers cannot set headers on a WebSocket, so they send this subprotocol and their token as a second one.
const BEARER: &str = "Bearer";

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Request extension through which a WebSocket takes over its connection.
#[derive(Clone)]
pub(crate) struct UpgradeHandoff {
    /// Receives the future that the connection's task runs after HTTP has ended.
    pub next: mpsc::Sender<BoxFuture<'static, ()>>,
    /// Cancelled at shutdown.
    pub stop: CancellationToken,
}

/// Whether a request asks to upgrade to a WebSocket.
pub(crate) fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Responds to an upgrade request and schedules the call.
pub(super) fn open(route: Arc<Route>, request: Request<Body>) -> Response {
    let mut response = match create_response_with_body(&request, Body::empty) {
        Ok(response) => response,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
    };
    let (mut parts, _) = request.into_parts();
    let Some((upgrade, UpgradeHandoff { next, stop })) = parts.extensions.remove::<OnUpgrade>().zip(parts.extensions.remove()) else {
        return (StatusCode::BAD_REQUEST, "a WebSocket needs HTTP/1.1\n").into_response();
    };
    if let Some(token) = token(&parts.headers) {
        parts.headers.insert(header::AUTHORIZATION, token);
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    match next.try_send(Box::pin(run_call(route, parts, upgrade, stop))) {
        Ok(()) => response,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let (first, token) = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once(',')?;
    HeaderValue::from_str(token.trim()).ok().filter(|_| first == BEARER)
}

/// Runs the call until its response ends or the client disconnects.
async fn run_call(route: Arc<Route>, parts: Parts, upgrade: OnUpgrade, stop: CancellationToken) {
    let Ok(connection) = upgrade.await else { return };
    let limits = WebSocketConfig::default().max_message_size(Some(MAX_FRAME_BYTES)).max_frame_size(Some(MAX_FRAME_BYTES));
    // The write limit also bounds pongs, which a client could request endlessly without reading them.
    let limits = limits.read_buffer_size(4 << 10).write_buffer_size(0).max_write_buffer_size(2 * MAX_FRAME_BYTES);
    let (mut out, mut from_client) = Socket::from_raw_socket(TokioIo::new(connection), Role::Server, Some(limits)).await.split();
    let (sender, mut receiver) = mpsc::channel(1);
    let response = async {
        let Some(first) = stop.run_until_cancelled(receiver.recv()).await.flatten() else { return CloseCode::Away };
        let more = ReceiverStream::new(receiver).take(if route.method.is_client_streaming() { usize::MAX } else { 0 });
        let body = Body::from_stream(futures::stream::iter([first]).chain(more).map(Ok::<_, Infallible>));
        let response = route.handle(Request::from_parts(parts, body)).await;
        send_lines(response.into_body(), &mut out).await.map_or(CloseCode::Error, |()| CloseCode::Normal)
    };
    let code = tokio::select! {
        code = receive(&mut from_client, sender) => code,
        code = response => code,
    };
    let Ok(mut socket) = out.reunite(from_client) else { return };
    let close = async {
        // This fails if the client closed first. The flush then sends the reply to its close frame.
        let _ = socket.close(Some(CloseFrame { code, reason: "".into() })).await;
        let _ = socket.flush().await;
        socket.get_mut().shutdown().await
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
}

/// Forwards the client's messages to the call. Returns the close code when they end.
async fn receive(from_client: &mut SplitStream<Socket>, sender: mpsc::Sender<Bytes>) -> CloseCode {
    loop {
        match from_client.next().await {
            // A call that takes no more messages may still be responding.
            Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => drop(sender.send(message.into_data()).await),
            Some(Ok(Message::Close(_))) | None => return CloseCode::Normal,
            Some(Ok(_)) => {}
            Some(Err(Error::Capacity(_))) => return CloseCode::Size,
            Some(Err(_)) => return CloseCode::Protocol,
        }
    }
}

/// Sends each line of the response as one message. It is fragmented into frames, because a line may hold a whole range.
async fn send_lines(response: Body, out: &mut SplitSink<Socket, Message>) -> Result<(), axum::Error> {
    let (mut chunks, mut in_message) = (response.into_data_stream(), false);
    let frame = |text, in_message, is_last| {
        Message::Frame(Frame::message(text, OpCode::Data(if in_message { Data::Continue } else { Data::Text }), is_last))
    };
    while let Some(chunk) = chunks.next().await {
        let mut chunk = chunk?;
        // A chunk never continues past the end of its line.
        let ends_line = chunk.ends_with(b"\n");
        chunk.truncate(chunk.len() - usize::from(ends_line));
        loop {
            let text = chunk.split_to(MAX_FRAME_BYTES.min(chunk.len()));
            let is_last = ends_line && chunk.is_empty();
            out.send(frame(text, std::mem::replace(&mut in_message, !is_last), is_last)).await.map_err(axum::Error::new)?;
            if chunk.is_empty() {
                break;
            }
        }
    }
    if in_message {
        out.send(frame(Bytes::new(), true, true)).await.map_err(axum::Error::new)?;
    }
    Ok(())
}
