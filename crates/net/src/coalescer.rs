//! Coalesces the writes to a connection, so that many responses and events share one system call.
//!
//! HTTP/2 flushes after every frame that is not small. Here a flush does nothing. The buffer is written after the connection's future has
//! been polled and the other ready tasks have had a turn to add to it.

use bytes::Buf;
use std::future::poll_fn;
use std::io;
use std::io::{Cursor, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

/// Buffered bytes beyond which a write waits.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// The buffer capacity that an idle connection keeps. Thousands of clients may list once and then stay quiet.
const RETAINED_BYTES: usize = 4 << 10;
/// Writes of this size bypass the buffer. A full HTTP/2 frame is smaller: copying one costs less than a system call.
const LARGE_BYTES: usize = 32 << 10;

struct Pipe<S> {
    stream: S,
    /// The buffered output, and how much of it the stream has accepted.
    out: Cursor<Vec<u8>>,
    /// The buffer's length when it was last freed, as the size for the next allocation.
    last: usize,
    /// The stream may hold data until it is flushed, as TLS does when the socket is full.
    needs_flush: bool,
    /// The other tasks have had their turn.
    yielded: bool,
    /// Since when the stream has accepted none of the pending output.
    full: Option<Instant>,
    broken: Option<io::ErrorKind>,
}

impl<S: AsyncWrite + Unpin> Pipe<S> {
    /// All output goes to the stream through here.
    fn offer<T>(&mut self, output: impl FnOnce(Pin<&mut S>, &[u8]) -> Poll<T>) -> Poll<T> {
        let taken = output(Pin::new(&mut self.stream), self.out.chunk());
        self.full = taken.is_pending().then(|| self.full.unwrap_or_else(Instant::now));
        taken
    }

    fn drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(kind) = self.broken {
            return Poll::Ready(Err(kind.into()));
        }
        while self.out.has_remaining() {
            self.needs_flush = true;
            let written = ready!(self.offer(|stream, buffered| stream.poll_write(context, buffered)))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out.advance(written);
        }
        self.empty();
        if self.needs_flush {
            ready!(self.offer(|stream, _| stream.poll_flush(context)))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn empty(&mut self) {
        self.out.set_position(0);
        let out = self.out.get_mut();
        if out.capacity() > RETAINED_BYTES {
            self.last = std::mem::take(out).len();
        }
        out.clear();
    }
}

/// The half of a coalesced connection that HTTP reads and writes.
pub struct CoalescedStream<S>(Arc<Mutex<Pipe<S>>>);

/// The half that flushes the buffer.
pub struct Flusher<S>(Arc<Mutex<Pipe<S>>>);

/// Wraps a connection so that its writes are coalesced.
pub fn coalesce_writes<S>(stream: S) -> (CoalescedStream<S>, Flusher<S>) {
    let pipe = Pipe { stream, out: Cursor::default(), last: 0, needs_flush: false, yielded: false, full: None, broken: None };
    let pipe = Arc::new(Mutex::new(pipe));
    (CoalescedStream(pipe.clone()), Flusher(pipe))
}

fn lock<S>(pipe: &Mutex<Pipe<S>>) -> MutexGuard<'_, Pipe<S>> {
    // One task owns both halves, so the lock is neither contended nor left inconsistent.
    pipe.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Runs `work`, which uses the other half, and flushes its output after each poll.
    pub async fn serve<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        poll_fn(|context| {
            let done = work.as_mut().poll(context);
            self.send(context, done.is_pending());
            done
        })
        .await
    }

    /// Returns a closure with which the serving task can query the underlying stream.
    pub fn stream_probe(&self, question: fn(&S) -> bool) -> impl Fn() -> bool + use<S> {
        let pipe = self.0.clone();
        move || question(&lock(&pipe).stream)
    }

    /// Completes when the connection has accepted no output for `timeout`. The serving task must poll it.
    ///
    /// HTTP/2's pings are not enough: it sends GOAWAY to an unresponsive client, and waits forever for that write.
    pub fn write_stalled(&self, timeout: Duration) -> impl Future<Output = ()> + use<S> {
        let pipe = self.0.clone();
        async move {
            loop {
                let since = lock(&pipe).full.unwrap_or_else(Instant::now);
                if since.elapsed() >= timeout {
                    return;
                }
                sleep_until(since + timeout).await;
            }
        }
    }

    fn send(&self, context: &mut Context<'_>, more: bool) {
        let mut pipe = lock(&self.0);
        if !pipe.out.has_remaining() && !pipe.needs_flush {
            return;
        }
        if more && !std::mem::replace(&mut pipe.yielded, true) {
            context.waker().wake_by_ref();
            return;
        }
        pipe.yielded = false;
        if let Poll::Ready(Err(error)) = pipe.drain(context) {
            // Wake the other half, which gets the error on its next flush or read.
            (pipe.broken, pipe.needs_flush) = (Some(error.kind()), false);
            pipe.empty();
            context.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedStream<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut pipe = lock(&self.0);
        match (Pin::new(&mut pipe.stream).poll_read(context, buffer), pipe.broken) {
            (Poll::Pending, Some(kind)) => Poll::Ready(Err(kind.into())),
            (read, _) => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut pipe = lock(&self.0);
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        if total >= LARGE_BYTES || pipe.out.get_ref().len() >= MAX_BUFFERED_BYTES || pipe.broken.is_some() {
            ready!(pipe.drain(context))?;
        }
        if total >= LARGE_BYTES {
            let taken = pipe.offer(|stream, _| stream.poll_write_vectored(context, slices));
            // An unnecessary flush would look like progress.
            pipe.needs_flush = taken.is_ready();
            return taken;
        }
        let capacity = total.max(std::mem::take(&mut pipe.last));
        pipe.out.get_mut().reserve(capacity);
        slices.iter().for_each(|slice| pipe.out.get_mut().extend_from_slice(slice));
        Poll::Ready(Ok(total))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match lock(&self.0).broken {
            None => Poll::Ready(Ok(())),
            Some(kind) => Poll::Ready(Err(kind.into())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut pipe = lock(&self.0);
        ready!(pipe.drain(context))?;
        Pin::new(&mut pipe.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures::{FutureExt, StreamExt};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Accepts everything, and counts the writes.
    struct Calls(Arc<AtomicUsize>);

    impl AsyncWrite for Calls {
        fn poll_write(self: Pin<&mut Self>, _context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn full_frames_are_coalesced_up_to_a_limit() {
        let calls = Arc::new(AtomicUsize::new(0));
        let (mut coalesced, flusher) = coalesce_writes(Calls(calls.clone()));
        let frame = vec![7; 9 + (16 << 10)];
        let written = async move {
            for _ in 0..6 {
                coalesced.write_all(&frame).await.unwrap();
                coalesced.flush().await.unwrap();
            }
        };
        flusher.serve(written).await;
        assert_eq!(calls.load(Ordering::Relaxed), 2, "four, and the rest");
    }

    #[tokio::test]
    async fn the_buffer_shrinks_after_a_burst() {
        let (mut coalesced, flusher) = coalesce_writes(tokio::io::sink());
        flusher.serve(coalesced.write_all(&[7; LARGE_BYTES - 1])).await.unwrap();
        assert!(lock(&coalesced.0).out.get_ref().capacity() <= RETAINED_BYTES);
    }

    #[tokio::test]
    async fn writes_of_any_size_arrive_in_order() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut coalesced, flusher) = coalesce_writes(near);
        let wanted: Vec<u8> = (0..300_000u32).map(|n| n.to_be_bytes()[3]).collect();
        let sent = wanted.clone();
        let writing = tokio::spawn(flusher.serve(async move {
            for (n, part) in sent.chunks(60_000).enumerate() {
                let (small, large) = part.split_at(if n % 2 == 0 { 25_000 } else { 0 });
                coalesced.write_all(small).await.unwrap();
                coalesced.flush().await.unwrap();
                coalesced.write_all(large).await.unwrap();
            }
            coalesced.shutdown().await.unwrap();
        }));
        let mut got = Vec::new();
        far.read_to_end(&mut got).await.unwrap();
        writing.await.unwrap();
        assert!(got == wanted);
    }

    #[tokio::test]
    async fn a_buffering_stream_is_flushed() {
        for size in [3_000, LARGE_BYTES, 3 * LARGE_BYTES] {
            let (near, mut far) = tokio::io::duplex(1000);
            let (mut coalesced, flusher) = coalesce_writes(tokio::io::BufWriter::with_capacity(2 * LARGE_BYTES, near));
            let serving = tokio::spawn(flusher.serve(async move {
                coalesced.write_all(&vec![7; size]).await.unwrap();
                coalesced.flush().await.unwrap();
                // The connection stays open without further output.
                let mut response = [0; 4];
                coalesced.read_exact(&mut response).await.unwrap();
            }));
            let mut got = vec![0; size];
            let whole = tokio::time::timeout(std::time::Duration::from_secs(10), far.read_exact(&mut got));
            assert!(whole.await.is_ok(), "some of {size} bytes never came");
            far.write_all(b"done").await.unwrap();
            serving.await.unwrap();
        }
    }

    #[test]
    fn a_broken_stream_causes_neither_a_busy_loop_nor_a_hang() {
        let ((silent, _speaker), (deaf, _)) = (tokio::io::duplex(1), tokio::io::duplex(1));
        let (mut coalesced, flusher) = coalesce_writes(tokio::io::join(silent, deaf));
        let mut polls = 0;
        let work = poll_fn(|context| {
            if polls == 0 {
                assert!(Pin::new(&mut coalesced).poll_write(context, b"k").is_ready());
            }
            polls += 1;
            assert!(polls < 10, "it wakes itself for ever");
            Poll::<()>::Pending
        });
        let mut serving = futures::stream::FuturesUnordered::from_iter([Box::pin(flusher.serve(work))]);
        (0..20).for_each(|_| assert!(serving.next().now_or_never().is_none()));
        drop(serving);
        assert!(matches!(coalesced.read_u8().now_or_never(), Some(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_that_accepts_no_pending_output_is_stalled() {
        const TIMEOUT: Duration = Duration::from_secs(10);
        for size in [5_000, 2 * LARGE_BYTES] {
            let (near, mut far) = tokio::io::duplex(1000);
            let (mut coalesced, flusher) = coalesce_writes(near);
            let (stuck, started) = (flusher.write_stalled(TIMEOUT), Instant::now());
            let quiet_then_busy = async {
                tokio::time::sleep(TIMEOUT * 3).await;
                coalesced.write_all(&vec![7; size]).await.unwrap();
                std::future::pending::<()>().await;
            };
            let slow_then_deaf = async {
                for _ in 0..3 {
                    far.read_exact(&mut [0; 1000]).await.unwrap();
                    tokio::time::sleep(TIMEOUT / 2).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = flusher.serve(quiet_then_busy) => {}
                () = slow_then_deaf => {}
                () = stuck => {}
            }
            assert_eq!(started.elapsed(), TIMEOUT * 5, "{size}");
        }
    }

    #[tokio::test]
    async fn output_is_sent_without_a_flush_and_errors_are_reported() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut coalesced, flusher) = coalesce_writes(near);
        let serving = tokio::spawn(flusher.serve(async move {
            coalesced.write_all(b"ping").await.unwrap();
            let mut response = [0; 4];
            coalesced.read_exact(&mut response).await.unwrap();
            // The other side has gone.
            coalesced.read_exact(&mut response).await.unwrap_err();
            coalesced.write_all(b"late").await.unwrap();
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            coalesced.flush().await.unwrap_err()
        }));
        let mut got = [0; 4];
        far.read_exact(&mut got).await.unwrap();
        far.write_all(b"pong").await.unwrap();
        drop(far);
        serving.await.unwrap();
        assert_eq!(&got, b"ping");
    }
}
