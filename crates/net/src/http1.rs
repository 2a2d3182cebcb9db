//! One HTTP/1.1 request over a stream that the caller has connected.
//!
//! Callers reach their peers through tunnels, network namespaces and pinned TLS, so a pooling client with a connector does not fit.

use std::error::Error;

use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// The task that drives a connection. Dropping it closes the connection, so hold it until the response body has been read.
/// Call `detach` for a streamed or upgraded response: the task then ends with the connection.
pub type ConnectionTask = AbortOnDropHandle<()>;

/// Sends `request` over `stream` and returns the response head. The response may be upgraded with `hyper::upgrade::on`.
///
/// The caller sets the `Host` header and the deadline.
pub async fn send_request<S, B>(stream: S, request: Request<B>) -> hyper::Result<(Response<Incoming>, ConnectionTask)>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "HTTP connection failed");
        }
    }));
    Ok((sender.send_request(request).await?, task))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn the_body_is_readable_while_the_task_is_held_and_the_stream_closes_after() {
        let (client, mut server) = duplex(1024);
        let serve = async {
            let mut line = [0; 15];
            server.read_exact(&mut line).await.unwrap();
            assert_eq!(&line, b"GET /a HTTP/1.1");
            server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        };
        let (sent, ()) = tokio::join!(send_request(client, Request::get("/a").body(String::new()).unwrap()), serve);
        let (response, task) = sent.unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "ok");
        drop(task);
        server.read_to_end(&mut Vec::new()).await.unwrap();
    }
}
