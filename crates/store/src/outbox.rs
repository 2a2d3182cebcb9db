//! A connection whose output is sent when its task has nothing more to do: many answers and events in one system call.
//!
//! HTTP/2 flushes after every frame that is not small. Here a flush does nothing; what has gathered is sent behind the poll of the
//! connection's future, after the other tasks that are ready have had their turn and may have added to it.

use std::future::poll_fn;
use std::io::{self, Cursor, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

/// Output that is kept before more has to wait.
const MOST_BYTES: usize = 64 << 10;
/// Room for output that a connection keeps. More is given back when it has been sent: thousands may list once and then be quiet.
const KEPT_BYTES: usize = 4 << 10;
/// What is at least as large goes out by itself, without being copied. A full frame of HTTP/2 is smaller: to copy one costs less than a system call.
const LARGE_BYTES: usize = 32 << 10;

struct Pipe<S> {
    stream: S,
    /// What has gathered, and how much of it the stream has taken.
    out: Cursor<Vec<u8>>,
    /// How much there was when its room was given back: so much may come again.
    last: usize,
    /// The stream may keep back what it was given until it is flushed, as TLS does when the socket takes no more.
    kept_back: bool,
    /// The other tasks have had their turn.
    yielded: bool,
    /// Since when the stream has taken nothing, though there is something.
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
            self.kept_back = true;
            let written = ready!(self.offer(|stream, gathered| stream.poll_write(context, gathered)))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out.advance(written);
        }
        self.empty();
        if self.kept_back {
            ready!(self.offer(|stream, _| stream.poll_flush(context)))?;
            self.kept_back = false;
        }
        Poll::Ready(Ok(()))
    }

    fn empty(&mut self) {
        self.out.set_position(0);
        let out = self.out.get_mut();
        if out.capacity() > KEPT_BYTES {
            self.last = std::mem::take(out).len();
        }
        out.clear();
    }
}

/// The half of the connection that is given to HTTP.
pub struct Outbox<S>(Arc<Mutex<Pipe<S>>>);

/// The half that sends.
pub struct Postman<S>(Arc<Mutex<Pipe<S>>>);

/// Both halves of a connection.
pub fn outbox<S>(stream: S) -> (Outbox<S>, Postman<S>) {
    let pipe = Pipe { stream, out: Cursor::default(), last: 0, kept_back: false, yielded: false, full: None, broken: None };
    let pipe = Arc::new(Mutex::new(pipe));
    (Outbox(pipe.clone()), Postman(pipe))
}

fn lock<S>(pipe: &Mutex<Pipe<S>>) -> MutexGuard<'_, Pipe<S>> {
    // One task has both halves: there is nobody to wait for, and nobody who could have left it half changed.
    pipe.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: AsyncWrite + Unpin> Postman<S> {
    /// Runs what uses the other half, and sends what that leaves there.
    pub async fn serve<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        poll_fn(|context| {
            let done = work.as_mut().poll(context);
            self.send(context, done.is_pending());
            done
        })
        .await
    }

    /// A way for the same task to ask the connection itself a question, while it is served.
    pub fn asking(&self, question: fn(&S) -> bool) -> impl Fn() -> bool + use<S> {
        let pipe = self.0.clone();
        move || question(&lock(&pipe).stream)
    }

    /// Ends when the connection has taken nothing for so long; for the same task to wait for, while it is served.
    ///
    /// HTTP/2 needs this beside its pings: it tells a client that does not answer them to go away, and waits for ever to get that said.
    pub fn stuck(&self, patience: Duration) -> impl Future<Output = ()> + use<S> {
        let pipe = self.0.clone();
        async move {
            loop {
                let since = lock(&pipe).full.unwrap_or_else(Instant::now);
                if since.elapsed() >= patience {
                    return;
                }
                sleep_until(since + patience).await;
            }
        }
    }

    fn send(&self, context: &mut Context<'_>, more: bool) {
        let mut pipe = lock(&self.0);
        if !pipe.out.has_remaining() && !pipe.kept_back {
            return;
        }
        if more && !std::mem::replace(&mut pipe.yielded, true) {
            context.waker().wake_by_ref();
            return;
        }
        pipe.yielded = false;
        if let Poll::Ready(Err(error)) = pipe.drain(context) {
            // The other half hears of it when it flushes or waits for bytes next, which it is woken for.
            (pipe.broken, pipe.kept_back) = (Some(error.kind()), false);
            pipe.empty();
            context.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Outbox<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut pipe = lock(&self.0);
        match (Pin::new(&mut pipe.stream).poll_read(context, buffer), pipe.broken) {
            (Poll::Pending, Some(kind)) => Poll::Ready(Err(kind.into())),
            (read, _) => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Outbox<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut pipe = lock(&self.0);
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        if total >= LARGE_BYTES || pipe.out.get_ref().len() >= MOST_BYTES || pipe.broken.is_some() {
            ready!(pipe.drain(context))?;
        }
        if total >= LARGE_BYTES {
            let taken = pipe.offer(|stream, _| stream.poll_write_vectored(context, slices));
            // A flush with nothing to do would look like progress.
            pipe.kept_back = taken.is_ready();
            return taken;
        }
        let room = total.max(std::mem::take(&mut pipe.last));
        pipe.out.get_mut().reserve(room);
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

    /// Takes everything, and counts how often it is given something.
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
    async fn full_frames_leave_together_up_to_a_limit() {
        let calls = Arc::new(AtomicUsize::new(0));
        let (mut outbox, postman) = outbox(Calls(calls.clone()));
        let frame = vec![7; 9 + (16 << 10)];
        let written = async move {
            for _ in 0..6 {
                outbox.write_all(&frame).await.unwrap();
                outbox.flush().await.unwrap();
            }
        };
        postman.serve(written).await;
        assert_eq!(calls.load(Ordering::Relaxed), 2, "four, and the rest");
    }

    #[tokio::test]
    async fn a_connection_that_was_busy_keeps_little_room() {
        let (mut outbox, postman) = outbox(tokio::io::sink());
        postman.serve(outbox.write_all(&[7; LARGE_BYTES - 1])).await.unwrap();
        assert!(lock(&outbox.0).out.get_ref().capacity() <= KEPT_BYTES);
    }

    #[tokio::test]
    async fn what_is_written_arrives_in_order_whatever_its_size() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut outbox, postman) = outbox(near);
        let wanted: Vec<u8> = (0..300_000u32).map(|n| n.to_be_bytes()[3]).collect();
        let sent = wanted.clone();
        let writing = tokio::spawn(postman.serve(async move {
            for (n, part) in sent.chunks(60_000).enumerate() {
                let (small, large) = part.split_at(if n % 2 == 0 { 25_000 } else { 0 });
                outbox.write_all(small).await.unwrap();
                outbox.flush().await.unwrap();
                outbox.write_all(large).await.unwrap();
            }
            outbox.shutdown().await.unwrap();
        }));
        let mut got = Vec::new();
        far.read_to_end(&mut got).await.unwrap();
        writing.await.unwrap();
        assert!(got == wanted);
    }

    #[tokio::test]
    async fn nothing_stays_in_a_stream_that_keeps_back_what_it_is_given() {
        for size in [3_000, LARGE_BYTES, 3 * LARGE_BYTES] {
            let (near, mut far) = tokio::io::duplex(1000);
            let (mut outbox, postman) = outbox(tokio::io::BufWriter::with_capacity(2 * LARGE_BYTES, near));
            let serving = tokio::spawn(postman.serve(async move {
                outbox.write_all(&vec![7; size]).await.unwrap();
                outbox.flush().await.unwrap();
                // The connection stays, and has no more to say.
                let mut answer = [0; 4];
                outbox.read_exact(&mut answer).await.unwrap();
            }));
            let mut got = vec![0; size];
            let whole = tokio::time::timeout(std::time::Duration::from_secs(10), far.read_exact(&mut got));
            assert!(whole.await.is_ok(), "some of {size} bytes never came");
            far.write_all(b"done").await.unwrap();
            serving.await.unwrap();
        }
    }

    #[test]
    fn a_stream_that_takes_nothing_more_keeps_nobody_busy_or_waiting() {
        let ((silent, _speaker), (deaf, _)) = (tokio::io::duplex(1), tokio::io::duplex(1));
        let (mut outbox, postman) = outbox(tokio::io::join(silent, deaf));
        let mut polls = 0;
        let work = poll_fn(|context| {
            if polls == 0 {
                assert!(Pin::new(&mut outbox).poll_write(context, b"k").is_ready());
            }
            polls += 1;
            assert!(polls < 10, "it wakes itself for ever");
            Poll::<()>::Pending
        });
        let mut serving = futures::stream::FuturesUnordered::from_iter([Box::pin(postman.serve(work))]);
        (0..20).for_each(|_| assert!(serving.next().now_or_never().is_none()));
        drop(serving);
        assert!(matches!(outbox.read_u8().now_or_never(), Some(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_that_takes_nothing_of_what_there_is_is_stuck() {
        const PATIENCE: Duration = Duration::from_secs(10);
        for size in [5_000, 2 * LARGE_BYTES] {
            let (near, mut far) = tokio::io::duplex(1000);
            let (mut outbox, postman) = outbox(near);
            let (stuck, began) = (postman.stuck(PATIENCE), Instant::now());
            let quiet_then_busy = async {
                tokio::time::sleep(PATIENCE * 3).await;
                outbox.write_all(&vec![7; size]).await.unwrap();
                std::future::pending::<()>().await;
            };
            let slow_then_deaf = async {
                for _ in 0..3 {
                    far.read_exact(&mut [0; 1000]).await.unwrap();
                    tokio::time::sleep(PATIENCE / 2).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = postman.serve(quiet_then_busy) => {}
                () = slow_then_deaf => {}
                () = stuck => {}
            }
            assert_eq!(began.elapsed(), PATIENCE * 5, "{size}");
        }
    }

    #[tokio::test]
    async fn what_waits_is_sent_without_a_flush_and_a_broken_stream_is_told() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut outbox, postman) = outbox(near);
        let serving = tokio::spawn(postman.serve(async move {
            outbox.write_all(b"ping").await.unwrap();
            let mut answer = [0; 4];
            outbox.read_exact(&mut answer).await.unwrap();
            // The other side has gone.
            outbox.read_exact(&mut answer).await.unwrap_err();
            outbox.write_all(b"late").await.unwrap();
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            outbox.flush().await.unwrap_err()
        }));
        let mut got = [0; 4];
        far.read_exact(&mut got).await.unwrap();
        far.write_all(b"pong").await.unwrap();
        drop(far);
        serving.await.unwrap();
        assert_eq!(&got, b"ping");
    }
}
