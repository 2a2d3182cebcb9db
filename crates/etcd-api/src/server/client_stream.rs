//! A client connection that counts its bytes for the metrics, times out if the client sends nothing at first, and lingers on close.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::metrics::Metrics;

/// The length of the HTTP/2 preface. Until that much has arrived, hyper may not know the protocol and applies no timeout.
const PREFACE_BYTES: usize = 24;
/// How long to keep reading after the write side is shut down. A closed socket answers incoming data with a reset, which discards its
/// unsent data (RFC 9112, section 9.6).
const LINGER: Duration = Duration::from_secs(1);

/// Wraps an accepted connection, above TLS.
pub(crate) struct ClientStream<T> {
    pub inner: T,
    metrics: Arc<Metrics>,
    /// Set at the first API call. Connections that only fetch health or metrics do not count as client traffic.
    pub has_called: Arc<AtomicBool>,
    /// Received bytes not yet added to the metrics.
    received: usize,
    /// How many of the first bytes are missing, and the deadline for them.
    preface: Option<(usize, Pin<Box<Sleep>>)>,
    /// After shutdown: the deadline for the client to close its side.
    linger: Option<Pin<Box<Sleep>>>,
}

impl<T> ClientStream<T> {
    /// The client must send its first bytes within `timeout`.
    pub fn new(inner: T, metrics: Arc<Metrics>, timeout: Duration) -> Self {
        let preface = Some((PREFACE_BYTES, Box::pin(sleep(timeout))));
        Self { inner, metrics, has_called: Arc::default(), received: 0, preface, linger: None }
    }

    fn count(&mut self, received: usize, sent: usize) {
        self.received += received;
        if self.has_called.load(Ordering::Relaxed) {
            self.metrics.record_bytes(std::mem::take(&mut self.received), sent);
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ClientStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(context, buffer);
        let read_bytes = buffer.filled().len() - before;
        self.count(read_bytes, 0);
        match &mut self.preface {
            Some((missing, _)) if read_bytes >= *missing => self.preface = None,
            Some((_, deadline)) if polled.is_pending() => {
                return deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()));
            }
            Some((missing, _)) => *missing -= read_bytes,
            None => {}
        }
        polled
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(context, bytes);
        if let Poll::Ready(Ok(charge_write)) = &polled {
            self.count(0, *charge_write);
        }
        polled
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(charge_write)) = &polled {
            self.count(0, *charge_write);
        }
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { inner, linger, .. } = &mut *self;
        if linger.is_none() {
            ready!(Pin::new(&mut *inner).poll_shutdown(context))?;
        }
        let deadline = linger.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        while deadline.as_mut().poll(context).is_pending() {
            let mut discarded = [0; 1024];
            let mut buffer = ReadBuf::new(&mut discarded);
            if ready!(Pin::new(&mut *inner).poll_read(context, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn a_client_is_dropped_only_if_its_first_bytes_are_late() {
        let timeout = Duration::from_secs(10);
        for (sent, stays) in [(0, false), (PREFACE_BYTES - 1, false), (PREFACE_BYTES, true)] {
            let (mut client, server) = duplex(64);
            let mut server = ClientStream::new(server, Arc::new(Metrics::new()), timeout);
            for _ in 0..sent {
                client.write_u8(0).await.unwrap();
                server.read_u8().await.unwrap();
            }
            assert_eq!(tokio::time::timeout(timeout * 2, server.read_u8()).await.is_err(), stays, "{sent}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_the_client_to_close_up_to_the_linger_time() {
        for (ends, waited) in [(true, LINGER / 2), (false, LINGER)] {
            let (mut client, server) = duplex(64);
            let mut server = ClientStream::new(server, Arc::new(Metrics::new()), LINGER * 10);
            let started = tokio::time::Instant::now();
            let talks = async {
                sleep(LINGER / 2).await;
                client.write_all(&[0; 1000]).await.unwrap();
                if ends {
                    client.shutdown().await.unwrap();
                }
            };
            tokio::join!(server.shutdown(), talks).0.unwrap();
            assert_eq!(started.elapsed(), waited);
        }
    }
}
