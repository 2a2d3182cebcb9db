//! A connection that counts what goes through it, ends if that is too little at first, and lets its last words be heard.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::metrics::Metrics;

/// As many as the preface of HTTP/2 has. Until they have come, hyper may not know what is spoken, and has no deadline of its own.
const FIRST_BYTES: usize = 24;
/// So long a client is listened to when all has been said. A socket that is closed answers whatever still comes with a reset, and what it
/// had not sent by then is lost (RFC 9112, section 9.6).
const LINGER: Duration = Duration::from_secs(1);

/// Adds the bytes that pass to the metrics.
pub(crate) struct Counted<T> {
    pub inner: T,
    metrics: Arc<Metrics>,
    /// To be set with its first call. What only asks for health or metrics is no client.
    pub has_called: Arc<AtomicBool>,
    /// Bytes that have come and are not counted.
    received: usize,
    /// How many of the first bytes are missing, and until when they are waited for.
    first: Option<(usize, Pin<Box<Sleep>>)>,
    /// Once all has been said: until when the client's end is waited for.
    last: Option<Pin<Box<Sleep>>>,
}

impl<T> Counted<T> {
    /// The client has to begin within `patience`.
    pub fn new(inner: T, metrics: Arc<Metrics>, patience: Duration) -> Self {
        let first = Some((FIRST_BYTES, Box::pin(sleep(patience))));
        Self { inner, metrics, has_called: Arc::default(), received: 0, first, last: None }
    }

    fn count(&mut self, received: usize, sent: usize) {
        self.received += received;
        if self.has_called.load(Ordering::Relaxed) {
            self.metrics.passed(std::mem::take(&mut self.received), sent);
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Counted<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(context, buffer);
        let came = buffer.filled().len() - before;
        self.count(came, 0);
        match &mut self.first {
            Some((missing, _)) if came >= *missing => self.first = None,
            Some((_, deadline)) if polled.is_pending() => {
                return deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()));
            }
            Some((missing, _)) => *missing -= came,
            None => {}
        }
        polled
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Counted<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(context, bytes);
        if let Poll::Ready(Ok(written)) = &polled {
            self.count(0, *written);
        }
        polled
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(written)) = &polled {
            self.count(0, *written);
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
        let Self { inner, last, .. } = &mut *self;
        if last.is_none() {
            ready!(Pin::new(&mut *inner).poll_shutdown(context))?;
        }
        let deadline = last.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        while deadline.as_mut().poll(context).is_pending() {
            let mut unheard = [0; 1024];
            let mut buffer = ReadBuf::new(&mut unheard);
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
    async fn who_does_not_begin_is_let_go_and_who_has_begun_may_be_silent() {
        let patience = Duration::from_secs(10);
        for (said, stays) in [(0, false), (FIRST_BYTES - 1, false), (FIRST_BYTES, true)] {
            let (mut client, server) = duplex(64);
            let mut server = Counted::new(server, Arc::new(Metrics::new()), patience);
            for _ in 0..said {
                client.write_u8(0).await.unwrap();
                server.read_u8().await.unwrap();
            }
            assert_eq!(tokio::time::timeout(patience * 2, server.read_u8()).await.is_err(), stays, "{said}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_waits_for_the_clients_and_not_for_long() {
        for (ends, waited) in [(true, LINGER / 2), (false, LINGER)] {
            let (mut client, server) = duplex(64);
            let mut server = Counted::new(server, Arc::new(Metrics::new()), LINGER * 10);
            let begun = tokio::time::Instant::now();
            let talks = async {
                sleep(LINGER / 2).await;
                client.write_all(&[0; 1000]).await.unwrap();
                if ends {
                    client.shutdown().await.unwrap();
                }
            };
            tokio::join!(server.shutdown(), talks).0.unwrap();
            assert_eq!(begun.elapsed(), waited);
        }
    }
}
