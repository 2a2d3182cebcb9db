//! The Watch service, and one watch on a stream: messages of the store become answers on the wire.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use tricorn_store::{Events, Pacing, Store, WatchMessage, Watcher};

use crate::shared::{Shared, requires_leader};
use crate::watch_answer::Answer;
use crate::watch_session::Session;

/// Answers that may wait for a client to read them, a stream. A watch that cannot put its answer here waits; the store
/// then lets it read history later instead of keeping events for it.
const OUTGOING: usize = 64;
/// Events that are put into one answer when they are there already.
const BATCH_EVENTS: usize = 1024;
/// Bytes of events after which no more revisions are added to an answer.
const BATCH_BYTES: usize = 1 << 20;
/// Between two answers to a busy watch, at least.
const GAP: Duration = Duration::from_millis(2);

/// What goes to the client. Boxed, since a channel has room for 32 from its start, and each watch for those that it waits with.
#[derive(Clone)]
pub(crate) struct Outgoing(mpsc::Sender<Box<Answer>>);

impl Outgoing {
    fn new() -> (Self, mpsc::Receiver<Box<Answer>>) {
        let (out, answers) = mpsc::channel(OUTGOING);
        (Self(out), answers)
    }

    /// Whether the client is still there.
    pub fn send(&self, answer: impl Into<Answer>) -> impl Future<Output = bool> {
        self.0.send(Box::new(answer.into())).map(|sent| sent.is_ok())
    }
}

/// Opens a stream.
pub(crate) fn open(shared: Shared, request: Request<Streaming<WatchRequest>>) -> Result<Response<Answers>, Status> {
    let (store, wants_leader) = (shared.admit(&request)?, requires_leader(request.metadata()));
    let (out, answers) = Outgoing::new();
    let (mut session, mut incoming) = (Session::new(shared, store, out, wants_leader), request.into_inner());
    Ok(Response::new(Answers::new(async move { session.run(&mut incoming).await }, answers)))
}

/// What a session says. The session works when it is asked for more, in the very task that writes to the client: an event has no way to go
/// from task to task. While the client does not read, it rests; the store then lets its watches read history later.
pub(crate) struct Answers {
    /// One, or none once it has ended: when the client has gone, or with the server's token. HTTP asks several times for each answer that there
    /// is; a set lets what is in it work only when that was woken.
    session: FuturesUnordered<BoxFuture<'static, Option<Status>>>,
    answers: mpsc::Receiver<Box<Answer>>,
    /// What is left of an answer in pieces. Nothing may come between them: Go's client gathers those of one answer at a time, and drops the others.
    pieces: Box<dyn Iterator<Item = WatchResponse> + Send>,
    /// Why it has ended. That comes behind all answers, and needs no room among them.
    failure: Option<Status>,
}

impl Answers {
    fn new(session: impl Future<Output = Option<Status>> + Send + 'static, answers: mpsc::Receiver<Box<Answer>>) -> Self {
        let session: BoxFuture<'static, Option<Status>> = Box::pin(session);
        Self { session: std::iter::once(session).collect(), answers, pieces: Box::new(std::iter::empty()), failure: None }
    }
}

impl Stream for Answers {
    type Item = Result<Answer, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(piece) = self.pieces.next() {
            return Poll::Ready(Some(Ok(piece.into())));
        }
        // It has room for all events that it had.
        self.pieces = Box::new(std::iter::empty());
        // What it has said before comes first: so much is kept and no more.
        let mut answer = self.answers.poll_recv(context);
        if answer.is_pending() {
            if let Poll::Ready(Some(failure)) = self.session.poll_next_unpin(context) {
                self.failure = failure;
            }
            answer = self.answers.poll_recv(context);
        }
        let Some(answer) = std::task::ready!(answer) else { return Poll::Ready(self.failure.take().map(Err)) };
        let Some(limit) = answer.fragment.filter(|limit| answer.reaches(*limit)) else { return Poll::Ready(Some(Ok(*answer))) };
        self.pieces = Box::new(pieces(answer.into_whole(), limit));
        self.poll_next(context)
    }
}

/// How far a watch has come, told to its session when the client has asked for progress of the whole stream.
pub(crate) struct Report {
    pub watch_id: i64,
    pub revision: i64,
    /// The watch says no more until this is dropped.
    pub hold: oneshot::Sender<()>,
}

/// One watch of a stream.
pub(crate) struct Pump {
    pub store: Store,
    pub watch_id: i64,
    pub watcher: Watcher,
    pub cancel: CancellationToken,
    pub out: Outgoing,
    pub reports: mpsc::Sender<Report>,
    /// The session waits for a report of this revision or a later one; 0: for none.
    pub asked: Arc<AtomicI64>,
    /// The newest revision that any watch of the stream has told of.
    pub told: Arc<AtomicI64>,
    /// The client wants progress of this very watch.
    pub notify: bool,
    /// Answers larger than this are cut into pieces; `None`: never.
    pub fragment: Option<usize>,
}

impl Pump {
    /// Runs until the watch ends; gives its id. An `async fn` would have room for `self` twice.
    pub fn start(mut self) -> BoxFuture<'static, i64> {
        Box::pin(async move { self.run().await })
    }

    async fn run(&mut self) -> i64 {
        let mut next = None;
        let cancel = self.cancel.clone();
        let mut cancelled = pin!(cancel.cancelled());
        let mut pacing = Pacing::new(GAP);
        loop {
            let message = match next.take() {
                Some(message) => Some(message),
                None => tokio::select! {
                    biased;
                    () = &mut cancelled => {
                        self.end(0, String::new()).await;
                        return self.watch_id;
                    }
                    message = async {
                        pacing.rest().await;
                        self.watcher.next().await
                    } => message,
                },
            };
            let more = match message {
                Some(WatchMessage::Events { revision, events }) => {
                    let (revision, events) = self.gather(revision, events, &mut next);
                    pacing.sent(events.len(), self.watcher.audience());
                    self.send_events(revision, events).await
                }
                Some(WatchMessage::Progress { revision }) => Box::pin(self.progress(revision)).await,
                Some(WatchMessage::Canceled { compact_revision, reason }) => {
                    // The revision says it all; etcd gives no reason beside it.
                    let cancel_reason = if compact_revision == 0 { reason } else { String::new() };
                    self.end(compact_revision, cancel_reason).await;
                    false
                }
                None => false,
            };
            if !more {
                return self.watch_id;
            }
        }
    }

    /// Adds the revisions that are there already, whole ones only.
    fn gather(&mut self, mut revision: i64, events: Events, next: &mut Option<WatchMessage>) -> (i64, Vec<Events>) {
        let (mut count, mut bytes) = (events.len(), events.bytes());
        let mut all = vec![events];
        while count < BATCH_EVENTS && bytes < BATCH_BYTES {
            match self.watcher.at_hand() {
                Some(WatchMessage::Events { revision: newer, events }) => {
                    count += events.len();
                    bytes += events.bytes();
                    all.push(events);
                    revision = newer;
                }
                other => {
                    *next = other;
                    break;
                }
            }
        }
        (revision, all)
    }

    fn send_events(&self, revision: i64, events: Vec<Events>) -> impl Future<Output = bool> {
        let own = WatchResponse { header: Some(self.header(revision)), watch_id: self.watch_id, ..WatchResponse::default() };
        self.told.fetch_max(revision, Ordering::Relaxed);
        self.out.send(Answer { own, events, fragment: self.fragment })
    }

    async fn progress(&self, revision: i64) -> bool {
        if (1..=revision).contains(&self.asked.load(Ordering::Relaxed)) {
            self.asked.store(0, Ordering::Relaxed);
            let (hold, held) = oneshot::channel();
            let is_heard = self.reports.send(Report { watch_id: self.watch_id, revision, hold }).await.is_ok();
            let _let_go = held.await;
            return is_heard;
        }
        if !self.notify {
            return true;
        }
        let response = WatchResponse { header: Some(self.header(revision)), watch_id: self.watch_id, ..WatchResponse::default() };
        self.out.send(response).await
    }

    /// Whether it arrives makes no difference any more.
    fn end(&self, compact_revision: i64, cancel_reason: String) -> impl Future<Output = bool> {
        let (header, watch_id) = (Some(self.store.header()), self.watch_id);
        self.out.send(WatchResponse { header, watch_id, canceled: true, compact_revision, cancel_reason, ..WatchResponse::default() })
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader { revision, ..self.store.header() }
    }
}

/// Cuts an answer so that each piece stays below `limit` where single events allow; all but the last say that more follows. A piece is made when
/// the one before it has gone.
fn pieces(mut response: WatchResponse, limit: usize) -> impl Iterator<Item = WatchResponse> {
    let mut events = std::mem::take(&mut response.events).into_iter().peekable();
    let empty = response.encoded_len();
    std::iter::from_fn(move || {
        events.peek()?;
        let (mut piece, mut bytes) = (response.clone(), empty);
        while let Some(event) = events.next_if(|event| piece.events.is_empty() || bytes + event.encoded_len() + 8 <= limit) {
            bytes += event.encoded_len() + 8;
            piece.events.push(event);
        }
        piece.fragment = events.peek().is_some();
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::atomic::AtomicUsize;
    use std::task::Waker;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    #[test]
    fn a_session_works_when_it_was_woken_however_often_http_asks() {
        let (out, answers) = Outgoing::new();
        let turns = Arc::new(AtomicUsize::new(0));
        let counted = turns.clone();
        let session = poll_fn(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            assert!(out.send(WatchResponse::default()).now_or_never() == Some(true));
            Poll::Pending
        });
        let (mut answers, mut context) = (Answers::new(session, answers), Context::from_waker(Waker::noop()));
        assert!(matches!(answers.poll_next_unpin(&mut context), Poll::Ready(Some(Ok(_)))));
        for _ in 0..3 {
            assert!(answers.poll_next_unpin(&mut context).is_pending());
        }
        assert_eq!(turns.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn what_a_session_has_said_is_told_though_it_has_ended() {
        let (out, answers) = Outgoing::new();
        let session = async move {
            for _ in 0..3 {
                assert!(out.send(WatchResponse::default()).await);
            }
            Some(Status::unavailable(""))
        };
        let told: Vec<bool> = Answers::new(session, answers).map(|answer| answer.is_ok()).collect().await;
        assert_eq!(told, [true, true, true, false]);
    }

    #[test]
    fn pieces_keep_every_event_in_order_and_mark_all_but_the_last() {
        let event = |n: i64| Event {
            kv: Some(KeyValue { key: format!("k{n}").into(), value: vec![0; 100].into(), mod_revision: n, ..KeyValue::default() }),
            ..Event::default()
        };
        let whole = WatchResponse { watch_id: 3, events: (0..50).map(event).collect(), ..WatchResponse::default() };
        let cut: Vec<_> = pieces(whole.clone(), 1000).collect();
        assert!(cut.len() > 5);
        assert!(cut.iter().all(|piece| piece.encoded_len() <= 1000 && piece.watch_id == 3));
        assert!(cut.iter().rev().skip(1).all(|piece| piece.fragment) && !cut[cut.len() - 1].fragment);
        assert_eq!(cut.into_iter().flat_map(|piece| piece.events).collect::<Vec<_>>(), whole.events);
        let answer =
            Answer { events: vec![whole.events.clone().into()], ..WatchResponse { watch_id: 3, ..WatchResponse::default() }.into() };
        for (limit, cut) in [(1000, true), (whole.encoded_len(), true), (whole.encoded_len() + 1, false)] {
            assert_eq!(answer.reaches(limit), cut, "{limit}");
        }
        assert_eq!(pieces(whole, 1).count(), 50, "an event larger than the limit still goes out");
    }
}
