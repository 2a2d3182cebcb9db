//! A call over a WebSocket (RFC 6455), for clients that cannot go on with a request while they read its answer, as browsers cannot. What the
//! client says is the request's body, and each line of the answer is a message.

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

use super::Call;

/// Bytes of a client's message, and of a frame to it. Both are held whole, beside the room that callers share.
const FRAME_BYTES: usize = 64 << 10;
/// A client has so long to take the end.
const FAREWELL: Duration = Duration::from_secs(60);
/// Pages cannot set headers, so they name this subprotocol, and their token as another.
const BEARER: &str = "Bearer";

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Among the extensions of a request that may become a WebSocket.
#[derive(Clone)]
pub(crate) struct Sequel {
    /// Takes what its connection is to do when it no longer speaks HTTP.
    pub next: mpsc::Sender<BoxFuture<'static, ()>>,
    /// The door closes.
    pub stop: CancellationToken,
}

/// Whether a request asks for one.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Answers the request for one.
pub(super) fn open(call: Arc<Call>, request: Request<Body>) -> Response {
    let mut response = match create_response_with_body(&request, Body::empty) {
        Ok(response) => response,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
    };
    let (mut parts, _) = request.into_parts();
    let Some((upgrade, Sequel { next, stop })) = parts.extensions.remove::<OnUpgrade>().zip(parts.extensions.remove()) else {
        return (StatusCode::BAD_REQUEST, "a WebSocket needs HTTP/1.1\n").into_response();
    };
    if let Some(token) = token(&parts.headers) {
        parts.headers.insert(header::AUTHORIZATION, token);
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    match next.try_send(Box::pin(converse(call, parts, upgrade, stop))) {
        Ok(()) => response,
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let (first, token) = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once(',')?;
    HeaderValue::from_str(token.trim()).ok().filter(|_| first == BEARER)
}

/// Makes the call, until it has been answered or the client has gone.
async fn converse(call: Arc<Call>, parts: Parts, upgrade: OnUpgrade, stop: CancellationToken) {
    let Ok(connection) = upgrade.await else { return };
    let limits = WebSocketConfig::default().max_message_size(Some(FRAME_BYTES)).max_frame_size(Some(FRAME_BYTES));
    // Answers to pings count as well, which a client may ask for without end and never read.
    let limits = limits.read_buffer_size(4 << 10).write_buffer_size(0).max_write_buffer_size(2 * FRAME_BYTES);
    let (mut out, mut from_client) = Socket::from_raw_socket(TokioIo::new(connection), Role::Server, Some(limits)).await.split();
    let (said, mut heard) = mpsc::channel(1);
    let answer = async {
        let Some(first) = stop.run_until_cancelled(heard.recv()).await.flatten() else { return CloseCode::Away };
        let more = ReceiverStream::new(heard).take(if call.method.is_client_streaming() { usize::MAX } else { 0 });
        let body = Body::from_stream(futures::stream::iter([first]).chain(more).map(Ok::<_, Infallible>));
        let answer = call.answer(Request::from_parts(parts, body)).await;
        tell(answer.into_body(), &mut out).await.map_or(CloseCode::Error, |()| CloseCode::Normal)
    };
    let code = tokio::select! {
        code = listen(&mut from_client, said) => code,
        code = answer => code,
    };
    let Ok(mut socket) = out.reunite(from_client) else { return };
    let farewell = async {
        // It is refused where the client has said it first, and is then answered by the flush.
        let _said = socket.close(Some(CloseFrame { code, reason: "".into() })).await;
        let _gone = socket.flush().await;
        socket.get_mut().shutdown().await
    };
    let _gone = tokio::time::timeout(FAREWELL, farewell).await;
}

/// Passes on what the client says, and returns why it says no more.
async fn listen(from_client: &mut SplitStream<Socket>, said: mpsc::Sender<Bytes>) -> CloseCode {
    loop {
        match from_client.next().await {
            // A call that wants no more has not ended for that.
            Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => drop(said.send(message.into_data()).await),
            Some(Ok(Message::Close(_))) | None => return CloseCode::Normal,
            Some(Ok(_)) => {}
            Some(Err(Error::Capacity(_))) => return CloseCode::Size,
            Some(Err(_)) => return CloseCode::Protocol,
        }
    }
}

/// Sends each line as a message, in frames as it comes: it may be as long as a range is.
async fn tell(answer: Body, out: &mut SplitSink<Socket, Message>) -> Result<(), axum::Error> {
    let (mut pieces, mut has_begun) = (answer.into_data_stream(), false);
    let frame = |text, has_begun, is_last| {
        Message::Frame(Frame::message(text, OpCode::Data(if has_begun { Data::Continue } else { Data::Text }), is_last))
    };
    while let Some(piece) = pieces.next().await {
        let mut piece = piece?;
        // No piece goes on behind the end of its line.
        let ends_line = piece.ends_with(b"\n");
        piece.truncate(piece.len() - usize::from(ends_line));
        loop {
            let text = piece.split_to(FRAME_BYTES.min(piece.len()));
            let is_last = ends_line && piece.is_empty();
            out.send(frame(text, std::mem::replace(&mut has_begun, !is_last), is_last)).await.map_err(axum::Error::new)?;
            if piece.is_empty() {
                break;
            }
        }
    }
    if has_begun {
        out.send(frame(Bytes::new(), true, true)).await.map_err(axum::Error::new)?;
    }
    Ok(())
}
