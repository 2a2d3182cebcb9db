//! Streams a snapshot of the live state from a blocking thread, throttled while clients are being served.

use super::stream_rows;
use crate::engine::Engine;
use crate::runtime::host;
use crate::runtime::host::Host;
use crate::snapshot::{ChunkSink, HeaderSender, SnapshotHeader};
use crate::state::State;
use crate::state::damage::Damage;
use bytes::Bytes;
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// A throttled reader pauses this many times as long as it took to read a chunk.
const PAUSE_FACTOR: u32 = 3;
/// A slower read has already waited for other work, so the pause is capped.
const MAX_CHUNK_TIME: Duration = Duration::from_millis(20);
/// Throttling ends after this long, or the snapshot would fall behind the writes that follow it.
const THROTTLE_WINDOW: Duration = Duration::from_secs(20);
/// A member that has served nothing for this long is idle, and is not throttled.
const IDLE_AFTER: Duration = Duration::from_millis(250);
/// A receiver that takes nothing for this long is dropped: an open view keeps the state's files from being deleted.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Throttles a snapshot so that clients get the CPU.
struct Throttle {
    started: Instant,
    /// A counter that grows with every read and write served.
    served: u64,
    /// Until when the member counts as busy.
    busy: Instant,
}

impl Throttle {
    fn new(now: Instant, served: u64) -> Self {
        Self { started: now, served, busy: now }
    }

    /// How long to pause after a chunk that took `read`.
    fn after(&mut self, read: Duration, now: Instant, served: u64) -> Option<Duration> {
        if std::mem::replace(&mut self.served, served) != served {
            self.busy = now + IDLE_AFTER;
        }
        (now < self.started + THROTTLE_WINDOW && now < self.busy).then(|| read.min(MAX_CHUNK_TIME) * PAUSE_FACTOR)
    }
}

/// Reads a state and encodes it in some format. Blocks.
pub(crate) type Encoder = fn(&dyn Engine, u64, HeaderSender, ChunkSink<'_>) -> io::Result<()>;

/// The destination of a snapshot.
pub(crate) enum Receiver {
    /// A follower of this member.
    Follower,
    /// A member that is repairing its state. It is urgent if this member has no leader, since the quorum may depend on it.
    Repair { is_urgent: bool },
    /// A client, which holds a permit while the state is read.
    Client { encode: Encoder, _permit: OwnedSemaphorePermit },
}

impl Receiver {
    fn encode(&self) -> Encoder {
        if let Self::Client { encode, .. } = self { *encode } else { stream_rows }
    }
}

/// Streams the current state. Returns once the header is known; a blocking thread reads the rest as fast as the receiver takes it.
pub(crate) async fn send(
    state: &State,
    cluster_id: u64,
    receiver: Receiver,
) -> io::Result<(SnapshotHeader, mpsc::Receiver<io::Result<Bytes>>)> {
    let (encode, is_urgent) = (receiver.encode(), matches!(receiver, Receiver::Repair { is_urgent: true }));
    // One member is down already, so this one should not also stop over damage that no client has hit.
    let on_error = if matches!(receiver, Receiver::Repair { .. }) { Damage::mark_if_damage } else { Damage::fail_if_damage };
    let (chunks, read_chunks) = mpsc::channel(4);
    let (header_tx, head) = tokio::sync::oneshot::channel();
    let (engine, damage, counters) = (state.engine(), state.damage.clone(), state.counters.clone());
    let read = move |pass: ChunkSink<'_>| {
        let Err(error) = encode(engine.as_ref(), cluster_id, header_tx, pass) else { return };
        on_error(&damage, &error);
        // The receiver may be gone.
        let _gone = pass(Err(error));
    };
    if Host::current().is_some() {
        send_simulated(read, chunks);
    } else {
        // The runtime waits for blocking tasks before the process exits.
        let reading = tokio::task::spawn_blocking(move || {
            let _holds_permit = receiver;
            let gone = |()| io::Error::new(io::ErrorKind::BrokenPipe, "the snapshot's receiver has gone");
            let served = || counters.applied_bytes.get() + counters.ranges.get();
            let mut started = Instant::now();
            let mut throttle = Throttle::new(started, served());
            let mut pass = |chunk: io::Result<Bytes>| {
                if let Some(pause) = throttle.after(started.elapsed(), Instant::now(), served()).filter(|_| !is_urgent) {
                    host::throttle_sleep(pause);
                }
                let sent = match chunk {
                    Ok(nothing) if nothing.is_empty() => {
                        if chunks.is_closed() {
                            Err(gone(()))
                        } else {
                            Ok(())
                        }
                    }
                    chunk => chunks.blocking_send(chunk).map_err(|_| gone(())),
                };
                started = Instant::now();
                sent
            };
            read(&mut pass);
        });
        drop(reading);
    }
    match head.await {
        Ok(head) => Ok((head, with_stall_timeout(read_chunks))),
        Err(_) => Err(io::Error::other("failed to read the state for a snapshot")),
    }
}

/// Relays chunks until the receiver stalls. Then the producer sees a closed channel, and the receiver gets a final error.
fn with_stall_timeout(mut read: mpsc::Receiver<io::Result<Bytes>>) -> mpsc::Receiver<io::Result<Bytes>> {
    let (chunks, taken) = mpsc::channel(4);
    drop(host::spawn(async move {
        let Ok(last) = chunks.reserve().await else { return };
        loop {
            let chunk = tokio::select! {
                biased;
                chunk = read.recv() => chunk,
                () = chunks.closed() => None,
            };
            let Some(chunk) = chunk else { return };
            if chunks.send_timeout(chunk, STALL_TIMEOUT).await.is_err() {
                let stalled = format!("the snapshot's receiver read nothing for {} s", STALL_TIMEOUT.as_secs());
                return last.send(Err(io::Error::new(io::ErrorKind::TimedOut, stalled)));
            }
        }
    }));
    taken
}

/// The simulation has no threads: it reads everything at once and sends it chunk by chunk.
fn send_simulated(read: impl FnOnce(ChunkSink<'_>), chunks: mpsc::Sender<io::Result<Bytes>>) {
    let mut all = Vec::new();
    read(&mut |chunk| {
        if !chunk.as_ref().is_ok_and(Bytes::is_empty) {
            all.push(chunk);
        }
        Ok(())
    });
    drop(host::spawn(async move {
        for chunk in all {
            host::disk_pause().await;
            if chunks.send(chunk).await.is_err() {
                return;
            }
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_throttled_only_at_first_and_only_while_clients_are_active() {
        let (ms, started) = (Duration::from_millis, Instant::now());
        let mut throttle = Throttle::new(started, 7);
        for (read, age, served, wanted) in [
            (1, 1, 7, None),
            (1, 30, 8, Some(3)),
            (1, 279, 8, Some(3)),
            (1, 280, 8, None),
            (500, 19_000, 9, Some(60)),
            (1, 20_000, 10, None),
        ] {
            assert_eq!(throttle.after(ms(read), started + ms(age), served), wanted.map(ms), "at {age} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_receiver_gets_an_error_and_a_slow_one_does_not() {
        let (chunks, read) = mpsc::channel(1);
        let mut taken = with_stall_timeout(read);
        let sending = tokio::spawn(async move { while chunks.send(Ok(Bytes::new())).await.is_ok() {} });
        for _ in 0..20 {
            tokio::time::sleep(STALL_TIMEOUT / 2).await;
            assert!(matches!(taken.recv().await, Some(Ok(_))));
        }
        assert!(tokio::time::timeout(STALL_TIMEOUT * 2, sending).await.is_ok());
        let last = std::iter::from_fn(|| taken.try_recv().ok()).last();
        assert!(matches!(last, Some(Err(error)) if error.kind() == io::ErrorKind::TimedOut));
    }
}
