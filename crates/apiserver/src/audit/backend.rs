//! The way of events to one place where they are kept: a queue of bounded size, and a task that hands on what has gathered.

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

/// Events that wait take no more than this. Large ones have room of their own, so that whoever sends large objects does not crowd out the rest.
const MAX_QUEUE_BYTES: usize = 32 << 20;
const LARGE_EVENT_BYTES: usize = 16 << 10;
/// No more of them are handed on at once, nor a further one when they have so many bytes.
const MAX_BATCH_EVENTS: usize = 400;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// A request waits for its event no longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// What requests have to do with the fate of their events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditMode {
    /// They do not wait. Events for which the queue has no room are lost, and counted.
    Batch,
    /// They wait until their events are kept, or that has failed.
    Blocking,
    /// The same, and a request whose coming could not be written down is refused.
    BlockingStrict,
}

impl FromStr for AuditMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "batch" => Ok(Self::Batch),
            "blocking" => Ok(Self::Blocking),
            "blocking-strict" => Ok(Self::BlockingStrict),
            _ => Err("want batch, blocking or blocking-strict"),
        }
    }
}

/// A place where events are kept.
pub(super) trait Sink: Send + 'static {
    /// What it is called in metrics and in the log.
    const NAME: &'static str;
    /// How long events that nobody waits for gather.
    const BATCH_DELAY: Duration;

    /// Keeps these, each of which is one line of JSON without its end.
    fn write_batch(&mut self, events: Vec<Bytes>) -> impl Future<Output = Result<(), String>> + Send;
}

struct Entry {
    /// None for who only wants to know when those before have been handed on.
    event: Option<Bytes>,
    written: Option<oneshot::Sender<bool>>,
    _budget: Option<OwnedSemaphorePermit>,
}

pub(super) struct Backend {
    pub name: &'static str,
    pub mode: AuditMode,
    /// Events that were not kept.
    pub lost: Counter,
    /// Bounded by `rooms`.
    queue: mpsc::UnboundedSender<Entry>,
    /// For small events, and for large ones.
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

    /// Queues an event if there is room now, and says whether there was.
    pub(super) fn offer(&self, event: &Bytes) -> bool {
        let (budget, bytes) = self.budget(event);
        let is_queued = budget.try_acquire_many_owned(bytes).is_ok_and(|budget| self.push(event, None, budget));
        self.lost.inc_by(u64::from(!is_queued));
        is_queued
    }

    /// The same, but waits for room and for the event to be kept where the mode says so. `false`: it is not known to be kept.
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

    /// Waits until all that has been queued has been handed on.
    pub(super) async fn flush(&self) {
        let (written, result) = oneshot::channel();
        if self.queue.send(Entry { event: None, written: Some(written), _budget: None }).is_ok()
            && tokio::time::timeout(WRITE_TIMEOUT, result).await.is_err()
        {
            tracing::error!(backend = self.name, "audit events that still wait are lost");
        }
    }
}

/// Counts an event as lost if whoever brings it stops waiting for room.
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
            Err(why) if !is_failing => tracing::error!(backend = S::NAME, why, "audit events are being lost"),
            Ok(()) if lost.get() > reported => {
                let before = std::mem::replace(&mut reported, lost.get());
                tracing::error!(backend = S::NAME, events = reported - before, "audit events have been lost; they are kept again");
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

/// What is there, and while nobody waits for any of it, what comes within `time`.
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
