//! The watches of one stream: makes and cancels them, has each say what it has in its turn, and says how far all of them have come.

use std::collections::{HashMap, VecDeque};
use std::iter::from_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use tricorn_store::{Events, Pacing, WatchMessage, WatchOptions, WatchStream, Watcher};

use super::Turn;
use super::answer::Answer;
use super::requests::Asked;
use super::turns::Turns;
use crate::room::Claim;
use crate::shared::Shared;

/// The id in answers that concern no single watch.
const NO_WATCH: i64 = -1;
/// Events that are put into one answer when they are there already.
const BATCH_EVENTS: usize = 1024;
/// Bytes of events after which no more revisions are added to an answer.
const BATCH_BYTES: usize = 1 << 20;
/// Between two answers to a busy watch, at least.
const GAP: Duration = Duration::from_millis(2);
/// About what a watch that waits takes, beside its keys.
const WATCH_BYTES: usize = 600;

/// A watch that is open.
struct Open {
    watcher: Watcher,
    /// Gives it a turn.
    waker: Waker,
    /// From its first event on.
    pacing: Option<Box<Pacing>>,
    /// The first revision that it is of. The client may have heard all before that from another member.
    start: i64,
    /// What it counts for in the room.
    bytes: u32,
    /// The client takes large answers in pieces.
    fragment: bool,
    /// The client wants progress of this very watch.
    notify: bool,
    /// It has had no event since the last time for that.
    is_quiet: bool,
    /// The round waits for it.
    is_asked: bool,
}

/// Progress of the whole stream has been asked for, and some watches have not said yet how far they are. Clients resume every watch behind the revision
/// of the answer: all events up to it must have been sent before it, and no later one.
struct Round {
    /// The store's revision when it began. A report of less was asked for earlier.
    since: i64,
    waiting: usize,
    /// The least of what has been reported.
    revision: i64,
    /// Asked for again meanwhile: a later answer is wanted.
    again: bool,
    /// Those that have reported, if they get no turn until all have. They do where another may take long to.
    held: Option<Vec<i64>>,
}

/// The server's half of a watch stream. Nothing here waits: what it has to say is put into `answers`.
pub(crate) struct Session {
    shared: Shared,
    pub turns: Turns<Turn>,
    /// A few at most, if they are taken before anything more is done.
    pub answers: VecDeque<Answer>,
    watches: HashMap<i64, Open>,
    stream: WatchStream,
    /// Their share of the room, and how many bytes they count for.
    claim: Claim,
    bytes: usize,
    next_id: i64,
    round: Option<Round>,
    /// The newest revision that the client has heard of a watch.
    told: i64,
    /// There is a [`Turn::Notify`] to come.
    is_notifying: bool,
}

impl Session {
    pub fn new(shared: Shared, turns: Turns<Turn>) -> Self {
        let (answers, watches, claim) = (VecDeque::new(), HashMap::new(), shared.waiting.claim());
        Self {
            shared,
            turns,
            answers,
            watches,
            stream: WatchStream::default(),
            claim,
            bytes: 0,
            next_id: 0,
            round: None,
            told: 0,
            is_notifying: false,
        }
    }

    pub fn take(&mut self, asked: Asked) {
        match asked {
            Asked::Create(request) => {
                if let Err(reason) = self.create(*request) {
                    self.refuse(reason);
                }
            }
            Asked::Forbidden(reason) => self.refuse(reason),
            Asked::Cancel(watch_id) => self.end(watch_id, 0),
            Asked::Progress => self.ask_progress(),
        }
    }

    /// Makes a watch, or says why there can be none.
    fn create(&mut self, request: WatchCreateRequest) -> Result<(), String> {
        let watch_id = self.choose_id(&request)?;
        let bytes = WATCH_BYTES + request.key.len() + request.range_end.len();
        self.claim.cover(self.bytes + bytes).map_err(|status| status.message().to_owned())?;
        self.bytes += bytes;
        let header = self.shared.store.header();
        // "From now on" begins behind the revision that the client is told here, so that nothing falls in between.
        let start = if request.start_revision > 0 { request.start_revision } else { header.revision + 1 };
        let filtered = |filter: FilterType| request.filters.contains(&i32::from(filter));
        let watcher = self.shared.store.watch(WatchOptions {
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            key: request.key,
            range_end: request.range_end,
            start_revision: start,
            prev_kv: request.prev_kv,
            stream: Some(self.stream.clone()),
        });
        self.say(WatchResponse { header: Some(header), watch_id, created: true, ..WatchResponse::default() });
        self.told = self.told.max(header.revision);
        if let Some(round) = &mut self.round {
            round.waiting += 1;
            round.let_go(&self.turns);
            watcher.request_progress();
        }
        if request.progress_notify && !self.is_notifying {
            self.notify_later();
        }
        let open = Open {
            watcher,
            waker: self.turns.waker(Turn::Watch(watch_id)),
            pacing: None,
            start,
            // A request has less.
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            fragment: request.fragment,
            notify: request.progress_notify,
            is_quiet: true,
            is_asked: self.round.is_some(),
        };
        self.watches.insert(watch_id, open);
        self.turns.push(Turn::Watch(watch_id));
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
        let header = Some(self.shared.store.header());
        self.say(WatchResponse { header, watch_id: NO_WATCH, created: true, canceled: true, cancel_reason, ..WatchResponse::default() });
    }

    /// Ends a watch, if there is one, and says so. The revision says it all; etcd gives no reason beside it.
    fn end(&mut self, watch_id: i64, compact_revision: i64) {
        let Some(open) = self.watches.remove(&watch_id) else { return };
        if self.watches.len() < self.watches.capacity() / 8 {
            self.watches.shrink_to_fit();
        }
        self.bytes -= open.bytes as usize;
        self.claim.shrink_to(self.bytes);
        let header = Some(self.shared.store.header());
        self.say(WatchResponse { header, watch_id, canceled: true, compact_revision, ..WatchResponse::default() });
        if let Some(round) = self.round.as_mut().filter(|_| open.is_asked) {
            round.waiting -= 1;
            self.finish_round();
        }
    }

    /// The turn of a watch. One that has said something gets another, until it has nothing more and is woken by the store.
    /// Fails where this member cannot go on: after a cancelled watch clients give up, after a broken stream they go to another.
    pub fn serve(&mut self, watch_id: i64) -> Result<(), Status> {
        let Some(open) = self.watches.get_mut(&watch_id) else { return Ok(()) };
        if let Some(tick) = open.pacing.as_ref().and_then(|pacing| pacing.held_until()) {
            self.turns.push_at(tick, Turn::Watch(watch_id));
            return Ok(());
        }
        let first = open.watcher.poll_next(&mut Context::from_waker(&open.waker));
        let is_catching_up = open.watcher.is_catching_up();
        if let Some(round) = self.round.as_mut().filter(|_| is_catching_up) {
            round.let_go(&self.turns);
        }
        let Poll::Ready(first) = first else { return Ok(()) };
        let awaited = self.round.as_ref().filter(|_| open.is_asked).map(|round| round.since);
        let (revision, events, other) = gather(first.into_iter().chain(from_fn(|| open.watcher.at_hand())), awaited);
        if !events.is_empty() {
            open.is_quiet = false;
            // History comes in pieces anyway, and others of the stream wait for the place of this one.
            if !is_catching_up {
                open.pacing.get_or_insert_with(|| Box::new(Pacing::new(GAP))).sent(events.len(), open.watcher.audience());
            }
            let fragment = open.fragment.then(|| self.shared.config.largest_message());
            self.told = self.told.max(revision);
            self.shared.store.counters().sent_events.add(events.iter().map(|events| events.len() as u64).sum());
            self.answers.push_back(Answer { own: self.at(watch_id, revision), events, fragment });
        }
        match other {
            Some(WatchMessage::Progress { revision }) => self.take_progress(watch_id, revision),
            Some(WatchMessage::Canceled { compact_revision: 0, reason }) => return Err(Status::unavailable(reason)),
            Some(WatchMessage::Canceled { compact_revision, .. }) => self.end(watch_id, compact_revision),
            _ => self.turns.push(Turn::Watch(watch_id)),
        }
        Ok(())
    }

    /// Asks those how far they are that want it, and have been quiet since the last time. etcd, too, has one clock for a stream.
    pub fn notify(&mut self) {
        for open in self.watches.values_mut().filter(|open| open.notify) {
            if std::mem::replace(&mut open.is_quiet, true) {
                open.watcher.request_progress();
            }
        }
        self.is_notifying = false;
        if self.watches.values().any(|open| open.notify) {
            self.notify_later();
        }
    }

    fn notify_later(&mut self) {
        self.is_notifying = true;
        // A time beyond the clock's end never comes.
        if let Some(time) = Instant::now().checked_add(self.shared.config.progress_interval) {
            self.turns.push_at(time, Turn::Notify);
        }
    }

    /// Asks every watch how far it is; the answer goes out when all have said so.
    fn ask_progress(&mut self) {
        match &mut self.round {
            Some(round) => round.again = true,
            None => self.begin_round(),
        }
    }

    fn begin_round(&mut self) {
        let since = self.shared.store.revision();
        if self.watches.is_empty() {
            return self.say(self.at(NO_WATCH, since));
        }
        self.watches.values_mut().for_each(|open| open.is_asked = true);
        let held = Watcher::request_progress_of_all(self.watches.values().map(|open| &open.watcher)).then(Vec::new);
        self.round = Some(Round { since, waiting: self.watches.len(), revision: i64::MAX, again: false, held });
    }

    fn take_progress(&mut self, watch_id: i64, revision: i64) {
        let Some(open) = self.watches.get_mut(&watch_id) else { return };
        let Some(round) = self.round.as_mut().filter(|round| open.is_asked && revision >= round.since) else {
            if open.notify {
                self.told = self.told.max(revision);
                self.say(self.at(watch_id, revision));
            }
            return self.turns.push(Turn::Watch(watch_id));
        };
        open.is_asked = false;
        (round.waiting, round.revision) = (round.waiting - 1, round.revision.min(revision));
        match &mut round.held {
            Some(held) => held.push(watch_id),
            None => self.turns.push(Turn::Watch(watch_id)),
        }
        self.finish_round();
    }

    fn finish_round(&mut self) {
        let Some(mut round) = self.round.take_if(|round| round.waiting == 0) else { return };
        round.let_go(&self.turns);
        // Some may have gone on while others were waited for, and those may begin behind what the first have said.
        if self.watches.is_empty() || round.revision < self.told || self.watches.values().any(|open| round.revision < open.start - 1) {
            return self.begin_round();
        }
        self.say(self.at(NO_WATCH, round.revision));
        if round.again {
            self.begin_round();
        }
    }

    /// An answer that says nothing but how far a watch has come.
    fn at(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: Some(ResponseHeader { revision, ..self.shared.store.header() }), watch_id, ..WatchResponse::default() }
    }

    fn say(&mut self, response: WatchResponse) {
        self.answers.push_back(response.into());
    }
}

impl Round {
    fn let_go(&mut self, turns: &Turns<Turn>) {
        self.held.take().into_iter().flatten().for_each(|watch_id| turns.push(Turn::Watch(watch_id)));
    }
}

/// The events for one answer, of whole revisions, with the last of these revisions and a message of another kind that is to follow them.
///
/// Only a report that a round waits for, of the revision `awaited` or a later one, ends an answer. Others are of no use beside events: they were
/// asked of a watch that was held for its pace, and only seemed quiet. With one more answer to be held for each, it would fall ever further behind.
fn gather(messages: impl Iterator<Item = WatchMessage>, awaited: Option<i64>) -> (i64, Vec<Events>, Option<WatchMessage>) {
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

    /// A word is a revision with a mark: `e` for an event, `E` for half an answer's, `p` for progress, `c` for a compaction.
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
    fn only_a_report_that_is_waited_for_parts_events() {
        // What is at hand and what a round waits for; the revisions of the answer, what follows it, and what is left.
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
        for (at_hand, awaited, revisions, follows, left) in cases {
            let mut rest = messages(at_hand);
            let (last, events, other) = gather(&mut rest, awaited);
            let wanted = (revisions.last().copied().unwrap_or(0), revisions.len(), messages(follows).next());
            assert_eq!((last, events.len(), other), wanted, "{at_hand}");
            assert!(rest.eq(messages(left)), "{at_hand}");
        }
    }
}
