//! An audit backend: a bounded queue, and a task that writes its events to a sink in batches.

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

/// The memory budget of queued events. Large events have a second budget, so that they cannot displace small ones.
const MAX_QUEUE_BYTES: usize = 32 << 20;
const LARGE_EVENT_BYTES: usize = 16 << 10;
/// A batch ends when it reaches either limit.
const MAX_BATCH_EVENTS: usize = 400;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// How long a request waits for its event to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether requests wait for their audit events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditMode {
    /// Requests do not wait. When the queue is full, events are dropped and counted.
    Batch,
    /// Requests wait until their events have been written or the write has failed.
    Blocking,
    /// Like `Blocking`, and a request fails if its `RequestReceived` event cannot be written.
    BlockingStrict,
}

impl FromStr for AuditMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "batch" => Ok(Self::Batch),
            "blocking" => Ok(Self::Blocking),
            "blocking-strict" => Ok(Self::BlockingStrict),
            _ => Err("expected batch, blocking or blocking-strict"),
        }
    }
}

/// A destination for audit events.
pub(super) trait Sink: Send + 'static {
    /// Its name in metrics and in the log.
    const NAME: &'static str;
    /// How long a batch waits for more events if no request is waiting for it.
    const BATCH_DELAY: Duration;

    /// Writes events. Each is one line of JSON without the newline.
    fn write_batch(&mut self, events: Vec<Bytes>) -> impl Future<Output = Result<(), String>> + Send;
}

struct Entry {
    /// `None` for a flush, which only waits for the earlier entries.
    event: Option<Bytes>,
    written: Option<oneshot::Sender<bool>>,
    _budget: Option<OwnedSemaphorePermit>,
}

pub(super) struct Backend {
    pub name: &'static str,
    pub mode: AuditMode,
    /// Events that were dropped or could not be written.
    pub lost: Counter,
    /// Bounded by `budgets`.
    queue: mpsc::UnboundedSender<Entry>,
    /// The free bytes in the queue for small events, and for large ones.
    budgets: [Arc<Semaphore>; 2],
    _task: AbortOnDropHandle<()>,
}

impl Backend {
    pub(super) fn start<S: Sink>(sink: S, mode: AuditMode) -> Self {
        let ((queue, entries), lost) = (mpsc::unbounded_channel(), Counter::default());
        let task = AbortOnDropHandle::new(tokio::spawn(run(sink, entries, lost.clone())));
        Self { name: S::NAME, mode, lost, queue, budgets: [(); 2].map(|()| Arc::new(Semaphore::new(MAX_QUEUE_BYTES))), _task: task }
    }

    fn budget(&self, event: &Bytes) -> (Arc<Semaphore>, u32) {
        (
            self.budgets[usize::from(event.len() >= LARGE_EVENT_BYTES)].clone(),
            event.len().min(MAX_QUEUE_BYTES).try_into().unwrap_or(u32::MAX),
        )
    }

    fn push(&self, event: &Bytes, written: Option<oneshot::Sender<bool>>, budget: OwnedSemaphorePermit) -> bool {
        self.queue.send(Entry { event: Some(event.clone()), written, _budget: Some(budget) }).is_ok()
    }

    /// Queues an event without waiting. Returns `false` if the queue is full.
    pub(super) fn offer(&self, event: &Bytes) -> bool {
        let (budget, bytes) = self.budget(event);
        let is_queued = budget.try_acquire_many_owned(bytes).is_ok_and(|budget| self.push(event, None, budget));
        self.lost.inc_by(u64::from(!is_queued));
        is_queued
    }

    /// Queues an event, and in the blocking modes waits for it to be written. Returns `false` if it may be lost.
    pub(super) async fn send(&self, event: &Bytes) -> bool {
        if self.mode == AuditMode::Batch {
            return self.offer(event);
        }
        let sent = async {
            let (guard, (budget, bytes), (written, result)) = (LossGuard(&self.lost), self.budget(event), oneshot::channel());
            if budget.acquire_many_owned(bytes).await.is_ok_and(|budget| self.push(event, Some(written), budget)) {
                std::mem::forget(guard);
            }
            result.await
        };
        matches!(tokio::time::timeout(WRITE_TIMEOUT, sent).await, Ok(Ok(true)))
    }

    /// Waits until all queued events have been written.
    pub(super) async fn flush(&self) {
        let (written, result) = oneshot::channel();
        if self.queue.send(Entry { event: None, written: Some(written), _budget: None }).is_ok()
            && tokio::time::timeout(WRITE_TIMEOUT, result).await.is_err()
        {
            tracing::error!(backend = self.name, "timed out flushing audit events; queued events are lost");
        }
    }
}

/// Counts an event as lost if its sender stops waiting for space in the queue.
struct LossGuard<'a>(&'a Counter);

impl Drop for LossGuard<'_> {
    fn drop(&mut self) {
        self.0.inc();
    }
}

async fn run<S: Sink>(mut sink: S, mut entries: mpsc::UnboundedReceiver<Entry>, lost: Counter) {
    let (mut is_failing, mut reported) = (false, 0);
    while let Some(first) = entries.recv().await {
        let batch = collect_batch(first, &mut entries, S::BATCH_DELAY).await;
        let events: Vec<Bytes> = batch.iter().filter_map(|entry| entry.event.clone()).collect();
        let count = events.len() as u64;
        let written = if count == 0 { Ok(()) } else { sink.write_batch(events).await };
        match &written {
            Err(why) if !is_failing => tracing::error!(backend = S::NAME, why, "failed to write audit events"),
            Ok(()) if lost.get() > reported => {
                let before = std::mem::replace(&mut reported, lost.get());
                tracing::error!(backend = S::NAME, events = reported - before, "audit events are being written again after some were lost");
            }
            _ => {}
        }
        is_failing = written.is_err();
        lost.inc_by(if is_failing { count } else { 0 });
        for waiter in batch.into_iter().filter_map(|entry| entry.written) {
            let _gone = waiter.send(!is_failing);
        }
    }
}

/// Collects the queued entries. While no request waits for any of them, also collects those that arrive within `time`.
async fn collect_batch(first: Entry, entries: &mut mpsc::UnboundedReceiver<Entry>, time: Duration) -> Vec<Entry> {
    let until = tokio::time::Instant::now() + time;
    let (mut batch, mut bytes, mut is_awaited, mut next) = (Vec::new(), 0, false, Some(first));
    while let Some(entry) = next {
        bytes += entry.event.as_ref().map_or(0, Bytes::len);
        is_awaited |= entry.written.is_some();
        batch.push(entry);
        next = match (batch.len() >= MAX_BATCH_EVENTS || bytes >= MAX_BATCH_BYTES, is_awaited) {
            (true, _) => None,
            (false, true) => entries.try_recv().ok(),
            (false, false) => tokio::time::timeout_at(until, entries.recv()).await.ok().flatten(),
        };
    }
    batch
}
