//! The watches of one stream: creates and cancels them, batches their events, and serves progress requests.

use std::collections::{HashMap, VecDeque};
use std::iter::from_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use tricorn_store::{EventCoalescer, Events, WatchMessage, WatchOptions, WatchStream, Watcher};

use super::Work;
use super::ready_queue::ReadyQueue;
use super::requests::WatchCommand;
use super::response::SharedResponse;
use crate::budget::Reservation;
use crate::services::ServiceContext;

/// The watch ID of responses that concern no single watch.
const NO_WATCH: i64 = -1;
/// No more revisions are added to a response that has this many events.
const BATCH_EVENTS: usize = 1024;
/// No more revisions are added to a response that has this many bytes of events.
const BATCH_BYTES: usize = 1 << 20;
/// The minimum interval between responses to a busy watch.
const MIN_SEND_INTERVAL: Duration = Duration::from_millis(2);
/// The approximate memory of an idle watch, without its keys.
const WATCH_BYTES: usize = 600;

/// An open watch.
struct OpenWatch {
    watcher: Watcher,
    /// Puts the watch into the ready queue.
    waker: Waker,
    /// Allocated at the first event.
    coalescer: Option<Box<EventCoalescer>>,
    /// The start revision. The client may have received everything before it from another member.
    start: i64,
    /// The bytes charged to the watch budget.
    bytes: u32,
    /// The client accepts fragmented responses.
    fragment: bool,
    /// The client wants periodic progress notifications for this watch.
    notify: bool,
    /// There has been no event since the last notification tick.
    is_idle: bool,
    /// The current progress round is waiting for this watch.
    awaits_progress: bool,
}

/// A progress request for the whole stream that some watches have not yet reported on. Clients resume every watch after the response's
/// revision, so all events up to that revision must be sent before the response, and no later event.
struct ProgressRound {
    /// The store's revision when the round began. A lower report belongs to an earlier request.
    since: i64,
    waiting: usize,
    /// The lowest revision reported.
    revision: i64,
    /// Another request arrived meanwhile, so a new round must follow.
    again: bool,
    /// The watches that have reported and are paused until all have. `None` when they keep running, because another watch may take long.
    paused: Option<Vec<i64>>,
}

/// The server's side of a watch stream. No method waits; responses are queued in `responses`.
pub(crate) struct Session {
    context: ServiceContext,
    pub ready: ReadyQueue<Work>,
    /// Stays short, because the stream drains it before doing more work.
    pub responses: VecDeque<SharedResponse>,
    watches: HashMap<i64, OpenWatch>,
    stream: WatchStream,
    /// The watches' reservation in the watch budget, and the bytes that they are charged.
    reservation: Reservation,
    bytes: usize,
    next_id: i64,
    round: Option<ProgressRound>,
    /// The highest revision sent to the client for any watch.
    sent_revision: i64,
    /// A [`Work::Notify`] is scheduled.
    is_notifying: bool,
}

impl Session {
    pub fn new(context: ServiceContext, ready: ReadyQueue<Work>) -> Self {
        let (responses, watches, reservation) = (VecDeque::new(), HashMap::new(), context.watch_budget.reservation());
        Self {
            context,
            ready,
            responses,
            watches,
            stream: WatchStream::default(),
            reservation,
            bytes: 0,
            next_id: 0,
            round: None,
            sent_revision: 0,
            is_notifying: false,
        }
    }

    pub fn handle_command(&mut self, command: WatchCommand) {
        match command {
            WatchCommand::Create(request) => {
                if let Err(reason) = self.create(*request) {
                    self.refuse(reason);
                }
            }
            WatchCommand::Forbidden(reason) => self.refuse(reason),
            WatchCommand::Cancel(watch_id) => self.end(watch_id, 0),
            WatchCommand::Progress => self.request_progress(),
        }
    }

    /// Creates a watch, or returns the cancel reason.
    fn create(&mut self, request: WatchCreateRequest) -> Result<(), String> {
        let watch_id = self.choose_id(&request)?;
        let bytes = WATCH_BYTES + request.key.len() + request.range_end.len();
        self.reservation.grow_to(self.bytes + bytes).map_err(|status| status.message().to_owned())?;
        self.bytes += bytes;
        let header = self.context.store.header();
        // A watch from "now" starts right after the revision in this header, so that no event is missed.
        let start = if request.start_revision > 0 { request.start_revision } else { header.revision + 1 };
        let filtered = |filter: FilterType| request.filters.contains(&i32::from(filter));
        let watcher = self.context.store.watch(WatchOptions {
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            key: request.key,
            range_end: request.range_end,
            start_revision: start,
            prev_kv: request.prev_kv,
            stream: Some(self.stream.clone()),
        });
        self.send(WatchResponse { header: Some(header), watch_id, created: true, ..WatchResponse::default() });
        self.sent_revision = self.sent_revision.max(header.revision);
        if let Some(round) = &mut self.round {
            round.waiting += 1;
            round.resume_paused(&self.ready);
            watcher.request_progress();
        }
        if request.progress_notify && !self.is_notifying {
            self.notify_later();
        }
        let watch = OpenWatch {
            watcher,
            waker: self.ready.waker(Work::Watch(watch_id)),
            coalescer: None,
            start,
            // Requests are far smaller than 4 GiB.
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            fragment: request.fragment,
            notify: request.progress_notify,
            is_idle: true,
            awaits_progress: self.round.is_some(),
        };
        self.watches.insert(watch_id, watch);
        self.ready.push(Work::Watch(watch_id));
        Ok(())
    }

    fn choose_id(&mut self, request: &WatchCreateRequest) -> Result<i64, &'static str> {
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        let end = &request.range_end;
        let open_ended = end.is_empty() || end.as_ref() == [0];
        if !open_ended && *end <= request.key {
            return Err("mvcc: watcher range is empty");
        }
        if request.watch_id != 0 {
            if self.watches.contains_key(&request.watch_id) {
                return Err("mvcc: duplicate watch ID provided on the WatchStream");
            }
            return Ok(request.watch_id);
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn refuse(&mut self, cancel_reason: String) {
        let header = Some(self.context.store.header());
        self.send(WatchResponse { header, watch_id: NO_WATCH, created: true, canceled: true, cancel_reason, ..WatchResponse::default() });
    }

    /// Cancels a watch, if it exists, and tells the client. As in etcd, a compaction is reported by its revision alone, without a reason.
    fn end(&mut self, watch_id: i64, compact_revision: i64) {
        let Some(watch) = self.watches.remove(&watch_id) else { return };
        if self.watches.len() < self.watches.capacity() / 8 {
            self.watches.shrink_to_fit();
        }
        self.bytes -= watch.bytes as usize;
        self.reservation.shrink_to(self.bytes);
        let header = Some(self.context.store.header());
        self.send(WatchResponse { header, watch_id, canceled: true, compact_revision, ..WatchResponse::default() });
        if let Some(round) = self.round.as_mut().filter(|_| watch.awaits_progress) {
            round.waiting -= 1;
            self.finish_round();
        }
    }

    /// Polls one watch. If it produced something it is queued again; otherwise the store wakes it later.
    ///
    /// Fails the whole stream when this member cannot continue: clients give up on a cancelled watch, but reconnect elsewhere after a
    /// broken stream.
    pub fn serve(&mut self, watch_id: i64) -> Result<(), Status> {
        let Some(watch) = self.watches.get_mut(&watch_id) else { return Ok(()) };
        if let Some(tick) = watch.coalescer.as_ref().and_then(|coalescer| coalescer.held_until()) {
            self.ready.push_at(tick, Work::Watch(watch_id));
            return Ok(());
        }
        let first = watch.watcher.poll_next(&mut Context::from_waker(&watch.waker));
        let is_catching_up = watch.watcher.is_catching_up();
        if let Some(round) = self.round.as_mut().filter(|_| is_catching_up) {
            round.resume_paused(&self.ready);
        }
        let Poll::Ready(first) = first else { return Ok(()) };
        let awaited = self.round.as_ref().filter(|_| watch.awaits_progress).map(|round| round.since);
        let (revision, events, other) = batch_events(first.into_iter().chain(from_fn(|| watch.watcher.try_next())), awaited);
        if !events.is_empty() {
            watch.is_idle = false;
            // No rate limit while catching up: history is batched already, and the stream's other watches wait for this one to finish.
            if !is_catching_up {
                watch
                    .coalescer
                    .get_or_insert_with(|| Box::new(EventCoalescer::new(MIN_SEND_INTERVAL)))
                    .sent(events.len(), watch.watcher.fan_out());
            }
            let fragment = watch.fragment.then(|| self.context.config.max_message_bytes());
            self.sent_revision = self.sent_revision.max(revision);
            self.context.store.counters().sent_events.add(events.iter().map(|events| events.len() as u64).sum());
            self.responses.push_back(SharedResponse { head: self.progress_response(watch_id, revision), events, fragment });
        }
        match other {
            Some(WatchMessage::Progress { revision }) => self.on_progress(watch_id, revision),
            Some(WatchMessage::Canceled { compact_revision: 0, reason }) => return Err(Status::unavailable(reason)),
            Some(WatchMessage::Canceled { compact_revision, .. }) => self.end(watch_id, compact_revision),
            _ => self.ready.push(Work::Watch(watch_id)),
        }
        Ok(())
    }

    /// Requests progress from the watches that want notifications and were idle since the last tick. As in etcd, a stream has one ticker.
    pub fn notify(&mut self) {
        for watch in self.watches.values_mut().filter(|watch| watch.notify) {
            if std::mem::replace(&mut watch.is_idle, true) {
                watch.watcher.request_progress();
            }
        }
        self.is_notifying = false;
        if self.watches.values().any(|watch| watch.notify) {
            self.notify_later();
        }
    }

    fn notify_later(&mut self) {
        self.is_notifying = true;
        // An interval that overflows the clock never fires.
        if let Some(time) = Instant::now().checked_add(self.context.config.progress_interval) {
            self.ready.push_at(time, Work::Notify);
        }
    }

    /// Starts a progress round, or schedules another if one is running.
    fn request_progress(&mut self) {
        match &mut self.round {
            Some(round) => round.again = true,
            None => self.begin_round(),
        }
    }

    fn begin_round(&mut self) {
        let since = self.context.store.revision();
        if self.watches.is_empty() {
            return self.send(self.progress_response(NO_WATCH, since));
        }
        self.watches.values_mut().for_each(|watch| watch.awaits_progress = true);
        let paused = Watcher::request_progress_of_all(self.watches.values().map(|watch| &watch.watcher)).then(Vec::new);
        self.round = Some(ProgressRound { since, waiting: self.watches.len(), revision: i64::MAX, again: false, paused });
    }

    fn on_progress(&mut self, watch_id: i64, revision: i64) {
        let Some(watch) = self.watches.get_mut(&watch_id) else { return };
        let Some(round) = self.round.as_mut().filter(|round| watch.awaits_progress && revision >= round.since) else {
            if watch.notify {
                self.sent_revision = self.sent_revision.max(revision);
                self.send(self.progress_response(watch_id, revision));
            }
            return self.ready.push(Work::Watch(watch_id));
        };
        watch.awaits_progress = false;
        (round.waiting, round.revision) = (round.waiting - 1, round.revision.min(revision));
        match &mut round.paused {
            Some(paused) => paused.push(watch_id),
            None => self.ready.push(Work::Watch(watch_id)),
        }
        self.finish_round();
    }

    fn finish_round(&mut self) {
        let Some(mut round) = self.round.take_if(|round| round.waiting == 0) else { return };
        round.resume_paused(&self.ready);
        // Retry if some watch has already sent a later revision, or starts after the reported one.
        if self.watches.is_empty()
            || round.revision < self.sent_revision
            || self.watches.values().any(|watch| round.revision < watch.start - 1)
        {
            return self.begin_round();
        }
        self.send(self.progress_response(NO_WATCH, round.revision));
        if round.again {
            self.begin_round();
        }
    }

    /// A response that holds only a watch ID and a revision.
    fn progress_response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: Some(ResponseHeader { revision, ..self.context.store.header() }), watch_id, ..WatchResponse::default() }
    }

    fn send(&mut self, response: WatchResponse) {
        self.responses.push_back(response.into());
    }
}

impl ProgressRound {
    fn resume_paused(&mut self, ready: &ReadyQueue<Work>) {
        self.paused.take().into_iter().flatten().for_each(|watch_id| ready.push(Work::Watch(watch_id)));
    }
}

/// Batches whole revisions of events into one response. Returns the last revision, the events, and any other message that must follow them.
///
/// Only a progress report that a round is waiting for (at revision `awaited` or later) ends the batch. Other reports are dropped when there
/// are events: they come from a rate-limited watch that only looked idle, and an extra response for each would make it fall ever further
/// behind.
fn batch_events(messages: impl Iterator<Item = WatchMessage>, awaited: Option<i64>) -> (i64, Vec<Events>, Option<WatchMessage>) {
    let (mut last, mut all, mut count, mut bytes, mut report) = (0, Vec::new(), 0, 0, None);
    for message in messages {
        match message {
            WatchMessage::Events { revision, events } => {
                (last, count, bytes) = (revision, count + events.len(), bytes + events.bytes());
                all.push(events);
                if count >= BATCH_EVENTS || bytes >= BATCH_BYTES {
                    break;
                }
            }
            WatchMessage::Progress { revision } if awaited.is_none_or(|since| revision < since) => report = Some(message),
            _ => return (last, all, Some(message)),
        }
    }
    let report = report.filter(|_| all.is_empty());
    (last, all, report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::Event;

    /// Each word is a letter and a revision: `e` one event, `E` half a batch of events, `p` progress, `c` a compaction.
    fn messages(words: &str) -> impl Iterator<Item = WatchMessage> {
        words.split_whitespace().map(|word| {
            let revision = word[1..].parse().unwrap_or_default();
            let events = |count| WatchMessage::Events { revision, events: vec![Event::default(); count].into() };
            match &word[..1] {
                "e" => events(1),
                "E" => events(BATCH_EVENTS / 2),
                "p" => WatchMessage::Progress { revision },
                _ => WatchMessage::Canceled { compact_revision: revision, reason: String::new() },
            }
        })
    }

    #[test]
    fn only_an_awaited_progress_report_ends_a_batch() {
        // The pending messages and the awaited revision; then the batch's revisions, the message after it, and what stays pending.
        let cases: [(_, _, &[i64], _, _); 10] = [
            ("", None, &[], "", ""),
            ("p1", None, &[], "p1", ""),
            ("p1 p2", None, &[], "p2", ""),
            ("p1 e2 p2 e3 p4 e5", None, &[2, 3, 5], "", ""),
            ("e2 p3", None, &[2], "", ""),
            ("e2 p2 e3 p3 e4", Some(3), &[2, 3], "p3", "e4"),
            ("p3 e4", Some(3), &[], "p3", "e4"),
            ("p2", Some(3), &[], "p2", ""),
            ("p1 E2 E3 p3 e4", Some(3), &[2, 3], "", "p3 e4"),
            ("e2 p2 c5", None, &[2], "c5", ""),
        ];
        for (pending, awaited, revisions, follows, left) in cases {
            let mut rest = messages(pending);
            let (last, events, other) = batch_events(&mut rest, awaited);
            let wanted = (revisions.last().copied().unwrap_or(0), revisions.len(), messages(follows).next());
            assert_eq!((last, events.len(), other), wanted, "{pending}");
            assert!(rest.eq(messages(left)), "{pending}");
        }
    }
}
