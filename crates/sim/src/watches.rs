//! Watch clients. Each moves from member to member and resumes where it left off.

use crate::cluster::Cluster;
use crate::event::Event;
use crate::rng::Rng;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tricorn_store::{WatchMessage, WatchOptions};

/// A watch that is idle for this long requests a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

/// One watch client.
pub struct Watch {
    number: usize,
    range: (Bytes, Bytes),
    /// Everything up to here has been seen.
    pub seen: Arc<AtomicI64>,
}

impl Watch {
    /// A watch over all keys, or over one.
    #[must_use]
    pub fn new(cluster: &Cluster, number: usize) -> Self {
        let mut rng = Rng::new(cluster.plan.seed, &format!("watch {number}"));
        let range = match number % 3 {
            0 => (Bytes::from_static(b"k"), Bytes::from_static(b"m")),
            1 => (Bytes::from_static(b"l"), Bytes::from_static(b"m")),
            _ => (Bytes::from(format!("k{}", rng.below(cluster.plan.keys))), Bytes::new()),
        };
        Self { number, range, seen: Arc::new(AtomicI64::new(1)) }
    }

    /// Watches until the run ends.
    pub async fn run(self, cluster: Arc<Cluster>) {
        let mut rng = Rng::new(cluster.plan.seed, &format!("watching {}", self.number));
        loop {
            sleep(rng.ms(1, 300)).await;
            let Some(member) = rng.pick(&cluster.ready()) else { continue };
            let (Some(store), Some(host)) = (cluster.store(member), cluster.host(member)) else { continue };
            let seen = self.seen.load(Ordering::Relaxed);
            cluster.checker.observe(&Event::WatchBegan { watch: self.number, range: self.range.clone(), seen });
            let options = WatchOptions {
                key: self.range.0.clone(),
                range_end: self.range.1.clone(),
                start_revision: seen + 1,
                ..WatchOptions::default()
            };
            // The watch runs on the member's host and dies with it.
            let (sent, mut messages) = mpsc::unbounded_channel();
            let is_slow = rng.chance(300);
            drop(host.spawn(async move {
                let mut watcher = store.watch(options);
                drop(store);
                loop {
                    let Ok(message) = tokio::time::timeout(PROGRESS_INTERVAL, watcher.next()).await else {
                        watcher.request_progress();
                        continue;
                    };
                    if message.is_none_or(|message| sent.send(message).is_err()) {
                        return;
                    }
                    if is_slow {
                        sleep(Duration::from_millis(30)).await;
                    }
                }
            }));
            let duration = rng.ms(200, 12_000);
            // Move to another member after a while, or when this one ends the watch.
            let _over = tokio::time::timeout(duration, self.follow(&cluster, &mut messages)).await;
        }
    }

    async fn follow(&self, cluster: &Cluster, messages: &mut mpsc::UnboundedReceiver<WatchMessage>) {
        let watch = self.number;
        while let Some(message) = messages.recv().await {
            match message {
                WatchMessage::Events { revision, events } => {
                    cluster.checker.observe(&Event::Watched { watch, revision, changes: events.to_vec() });
                    self.seen.store(revision, Ordering::Relaxed);
                }
                WatchMessage::Progress { revision } => {
                    cluster.checker.observe(&Event::Progressed { watch, revision });
                    self.seen.fetch_max(revision, Ordering::Relaxed);
                }
                WatchMessage::Canceled { compact_revision, .. } => {
                    if compact_revision > 0 {
                        cluster.checker.observe(&Event::WatchCompacted { watch, compacted: compact_revision });
                        self.seen.fetch_max(compact_revision - 1, Ordering::Relaxed);
                    }
                    return;
                }
            }
        }
    }
}
