//! WebSocket handshakes, and responses that are sent as messages. Browsers and fabric8's Java client watch this way.
//!
//! Such a response travels up the filter chain with its body like any other, so it holds its permit and is counted and audited while it
//! lasts. At the top, [`attach_body`] moves the body to the socket.

use super::HandlerResult;
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use futures::{FutureExt, Sink, SinkExt, Stream, StreamExt};
use http::header::{HeaderMap, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{Request, Response};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tricorn_client::streams::CLOSE_TIMEOUT;
use tricorn_meta::Status;

/// The prefix of a bearer token among the subprotocols. Browsers cannot set any other header on a WebSocket.
const BEARER: &str = "base64url.bearer.authorization.k8s.io.";
/// The size limit for messages on a socket whose input is ignored.
const MAX_IGNORED_MESSAGE_BYTES: usize = 4 << 10;
/// The limit on the write buffer, which is larger than any event. Without it, pongs would pile up for a client that pings and never reads.
pub(crate) const MAX_UNSENT_BYTES: usize = 8 << 20;
/// How long a client may take to accept a message.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a request asks for a WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|wanted| wanted.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The protocols that a client offers in its handshake.
pub(crate) fn offered(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// Removes bearer tokens from the subprotocols, which are forwarded to kubelets and pods. Fails unless there is at most one token, valid
/// base64, and another subprotocol with it.
pub(crate) fn take_token(headers: &mut HeaderMap) -> Result<Option<String>, Status> {
    let (tokens, others): (Vec<_>, Vec<_>) = offered(headers).partition(|protocol| protocol.starts_with(BEARER));
    let token = match tokens[..] {
        [] => return Ok(None),
        [token] if !others.is_empty() && is_requested(headers) => BASE64_URL_SAFE_NO_PAD.decode(&token[BEARER.len()..]).ok(),
        _ => None,
    };
    match others.join(",").try_into() {
        Ok(rest) if !others.is_empty() => headers.insert(SEC_WEBSOCKET_PROTOCOL, rest),
        _ => headers.remove(SEC_WEBSOCKET_PROTOCOL),
    };
    token.and_then(|token| String::from_utf8(token).ok()).map(Some).ok_or_else(|| Status::unauthorized(""))
}

/// Validates the handshake, and limits the client's messages to `message_bytes`.
pub(crate) async fn accept(request: Request<Body>, message_bytes: usize) -> Result<WebSocketUpgrade, Status> {
    let (mut parts, _) = request.into_parts();
    let upgrade = WebSocketUpgrade::from_request_parts(&mut parts, &()).await;
    let upgrade = upgrade.map_err(|error| Status::bad_request(format!("unable to upgrade: {}", error.body_text())))?;
    Ok(upgrade.max_message_size(message_bytes).max_frame_size(message_bytes).max_write_buffer_size(MAX_UNSENT_BYTES))
}

/// The close frame for a normal end.
pub(crate) fn closing() -> Message {
    Message::Close(Some(CloseFrame { code: close_code::NORMAL, reason: "".into() }))
}

/// Discards messages until the client disconnects.
async fn wait_for_close(messages: &mut (impl Stream<Item = Result<Message, axum::Error>> + Unpin)) {
    while let Some(Ok(_)) = messages.next().await {}
}

/// Waits briefly for the client to close. Closing a socket with unread input sends a reset, which can discard the last data sent.
pub(crate) async fn linger(messages: &mut (impl Stream<Item = Result<Message, axum::Error>> + Unpin)) {
    let _timed_out = timeout(CLOSE_TIMEOUT, wait_for_close(messages)).await;
}

/// A response extension: the channel on which the socket's task waits for the body.
#[derive(Clone)]
struct BodySender(mpsc::Sender<Body>);

/// Accepts a handshake with `protocol`, and then sends each chunk of `body` as a `message`.
pub(crate) async fn respond(
    stop: &CancellationToken,
    request: Request<Body>,
    protocol: Option<&str>,
    body: Body,
    message: fn(Bytes) -> Message,
) -> HandlerResult {
    let upgrade = accept(request, MAX_IGNORED_MESSAGE_BYTES).await?.protocols(protocol.map(str::to_owned));
    let ((sender, mut receiver), stop) = (mpsc::channel::<Body>(1), stop.child_token());
    let mut response = upgrade.read_buffer_size(MAX_IGNORED_MESSAGE_BYTES).on_upgrade(async move |socket: WebSocket| {
        let Some(body) = receiver.recv().await else { return };
        let (client, mut incoming) = socket.split();
        let messages = body.into_data_stream().map(|chunk| chunk.map(message)).take_until(stop.cancelled());
        tokio::select! {
            () = wait_for_close(&mut incoming) => {}
            sent = send(messages, client) => match sent {
                Ok(()) => linger(&mut incoming).await,
                Err(error) => tracing::debug!(%error, "failed to send a response over a WebSocket"),
            }
        }
    });
    response.extensions_mut().insert(BodySender(sender));
    Ok(response.map(|_| body))
}

/// Moves the body of a WebSocket response to its socket. Other responses are unchanged.
pub(crate) fn attach_body(response: &mut Response<Body>) {
    if let Some(BodySender(sender)) = response.extensions_mut().remove() {
        let _client_has_gone = sender.try_send(std::mem::take(response.body_mut()));
    }
}

/// Sends all messages, flushing only when no further one is ready.
async fn send(
    messages: impl Stream<Item = Result<Message, axum::Error>>,
    mut client: impl Sink<Message, Error = axum::Error> + Unpin,
) -> Result<(), axum::BoxError> {
    let mut messages = pin!(messages.peekable());
    while let Some(message) = messages.next().await {
        timeout(SEND_TIMEOUT, client.feed(message?)).await??;
        if !matches!(messages.as_mut().peek().now_or_never(), Some(Some(Ok(_)))) {
            timeout(SEND_TIMEOUT, client.flush()).await??;
        }
    }
    Ok(timeout(SEND_TIMEOUT, client.send(closing())).await??)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::{sink, stream};

    #[test]
    fn tokens_are_removed_from_the_subprotocols() {
        for (protocols, token, left) in [
            ("a, b", Ok(None), "ab"),
            ("a, TOKEN.Pz8-Pw, b", Ok(Some("??>?")), "ab"),
            ("TOKEN.YQ", Err(401), ""),
            ("TOKEN.YQ, TOKEN.YQ, a", Err(401), "a"),
            ("TOKEN.!, a", Err(401), "a"),
            ("TOKEN._w, a", Err(401), "a"),
        ] {
            let headers = [(UPGRADE, "WebSocket".into()), (SEC_WEBSOCKET_PROTOCOL, protocols.replace("TOKEN.", BEARER))];
            let mut headers = HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            let taken = take_token(&mut headers);
            assert_eq!(taken.as_ref().map(Option::as_deref).map_err(Status::code), token, "{protocols}");
            assert_eq!(offered(&headers).collect::<String>(), left);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sending_to_a_client_that_reads_nothing_times_out() {
        let stalled = pin!(sink::unfold((), |(), _: Message| std::future::pending()));
        let sending = send(stream::repeat(Message::text("a")).map(Ok), stalled);
        assert!(timeout(SEND_TIMEOUT * 2, sending).await.unwrap().is_err());
    }
}
