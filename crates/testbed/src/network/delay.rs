//! Delays the packets to a host. Each packet gets its own delay, so jitter reorders them.
//!
//! It uses NFQUEUE, which is available wherever iptables is. Many small kernels lack netem (`sch_netem`).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::nfqueue::Queue;

/// The delay of packets to a host. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    /// The fixed delay in milliseconds.
    pub ms: u64,
    /// The maximum of a random extra delay, in milliseconds.
    pub jitter_ms: u64,
}

impl Delay {
    /// Whether the delay is zero.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    fn sample(&self) -> Duration {
        Duration::from_millis(self.ms) + Duration::from_millis(self.jitter_ms).mul_f64(rand::random())
    }
}

/// Delays the packets of one host. Dropping it releases the queued packets at once and ends the delay.
#[derive(Debug)]
pub(crate) struct PacketDelayer {
    delay: watch::Sender<Delay>,
    task: JoinHandle<()>,
}

impl PacketDelayer {
    /// Delays the packets that the rule of [`Network::set_queueing`](super::Network::set_queueing) queues in the namespace at `netns`.
    pub(crate) fn start(netns: PathBuf, delay: Delay) -> io::Result<Self> {
        let queue = Queue::open(netns)?;
        let (delay, updates) = watch::channel(delay);
        Ok(Self { delay, task: tokio::spawn(delay_packets(queue, updates)) })
    }

    /// Whether its task is still running.
    pub(crate) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Changes the delay of packets that arrive from now on.
    pub(crate) fn set(&self, delay: Delay) {
        self.delay.send_replace(delay);
    }
}

async fn delay_packets(queue: Queue, mut delay: watch::Receiver<Delay>) {
    // The queued packets, earliest release first. The kernel bounds their number.
    let mut waiting: BinaryHeap<Reverse<(Instant, u32)>> = BinaryHeap::new();
    let mut newest = 0;
    let result = loop {
        let next = waiting.peek().map(|Reverse((due, _))| *due);
        tokio::select! {
            arrived = queue.next() => match arrived {
                Ok(ids) => for id in ids {
                    waiting.push(Reverse((Instant::now() + delay.borrow().sample(), id)));
                    newest = id;
                },
                Err(error) => break Err(error),
            },
            () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                if let Err(error) = release_due(&queue, &mut waiting) {
                    break Err(error);
                }
            }
            changed = delay.changed() => if changed.is_err() {
                break queue.accept_up_to(newest);
            },
        }
    };
    if let Err(error) = result {
        tracing::warn!(%error, "failed to delay packets");
    }
}

/// Accepts the packets whose delay has passed.
fn release_due(queue: &Queue, waiting: &mut BinaryHeap<Reverse<(Instant, u32)>>) -> io::Result<()> {
    let now = Instant::now();
    while let Some(Reverse((_, id))) = waiting.peek().filter(|Reverse((due, _))| *due <= now).copied() {
        queue.accept(id)?;
        waiting.pop();
    }
    Ok(())
}
