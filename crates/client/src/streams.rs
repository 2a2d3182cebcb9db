//! Long-lived upgraded connections: exec, attach, port-forward and proxy. The API server and the kubelet both relay their bytes
//! without interpreting them.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// A peer that loses power sends no FIN, and a stream may be idle for hours.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10)).with_retries(3);
/// How long a client has to close its side of a finished stream.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of each direction's buffer.
const BUFFER_BYTES: usize = 32 << 10;

/// Enables TCP keepalive, so that the connection fails when its peer disappears.
pub fn keep_alive(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE);
}

/// Writes and flushes `bytes`. Without the flush, TLS buffers what the socket does not accept until the next write, which may never come.
pub async fn write_and_flush(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// Copies in both directions until `backend` reaches EOF or the client's connection fails.
pub async fn relay(client: impl AsyncRead + AsyncWrite, backend: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from, mut to) = tokio::io::split(backend);
    let input = async {
        let (mut buffer, mut is_writable) = (vec![0; BUFFER_BYTES], true);
        loop {
            let length = from_client.read(&mut buffer).await?;
            if length == 0 {
                break;
            }
            // A backend that no longer reads may still have output, so a failed write does not end the relay.
            is_writable = is_writable && write_and_flush(&mut to, &buffer[..length]).await.is_ok();
        }
        let _ = to.shutdown().await;
        io::Result::Ok(())
    };
    let output = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        // A peer that closes with unread input causes a reset after its last output. That counts as EOF.
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            write_and_flush(&mut to_client, &buffer[..length]).await?;
        }
        to_client.shutdown().await
    };
    let result = tokio::select! {
        result = output => result,
        Err(error) = input => return Err(error),
    };
    // Closing a socket with unread input sends a reset, which would discard the output that was just sent.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut from_client, &mut tokio::io::sink())).await;
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{BufWriter, duplex};

    /// Awaits `future` with a timeout.
    async fn within<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(10), future).await.unwrap()
    }

    /// If the end of a long input stayed in a buffer, the command would wait for it forever.
    #[tokio::test]
    async fn written_bytes_are_flushed() {
        let (ours, mut theirs) = duplex(64);
        let mut ours = BufWriter::new(ours);
        write_and_flush(&mut ours, b"word").await.unwrap();
        let mut received = [0; 4];
        within(theirs.read_exact(&mut received)).await.unwrap();
        assert_eq!(&received, b"word");
    }

    /// `yes | kubectl exec -i p -- head -1` must deliver the command's output and exit status.
    #[tokio::test]
    async fn output_is_relayed_after_the_backend_stops_reading() {
        let ((ours, mut client), (theirs, mut command)) = (duplex(64), duplex(64));
        client.write_all(b"y\ny\n").await.unwrap();
        command.write_all(b"y\n").await.unwrap();
        drop(command);
        let listen = async move {
            let mut received = String::new();
            client.read_to_string(&mut received).await.unwrap();
            received
        };
        let (received, result) = within(async { tokio::join!(listen, relay(ours, theirs)) }).await;
        result.unwrap();
        assert_eq!(received, "y\n");
    }
}
