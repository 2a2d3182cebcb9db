//! One watch stream: creates and cancels watches, and says how far all of them have come.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use tricorn_store::{Error, Store, WatchHandle, WatchOptions, mvcc};

use crate::error::status_of;
use crate::shared::{Shared, no_leader};
use crate::watch::{Outgoing, Pump, Report};

/// The id in answers that concern no single watch.
const NO_WATCH: i64 = -1;
/// Room beyond the largest request for what gRPC and the message add; etcd's number.
const OVERHEAD_BYTES: usize = 512 << 10;

/// A watch that is open.
struct Open {
    cancel: CancellationToken,
    handle: WatchHandle,
    asked: Arc<AtomicI64>,
}

/// Has watches report when they have come to `revision`, which the store has. Whether all will do so soon.
fn ask<'a>(watches: impl IntoIterator<Item = &'a Open>, revision: i64) -> bool {
    let asked = |watch: &'a Open| {
        watch.asked.store(revision.max(1), Ordering::Relaxed);
        &watch.handle
    };
    WatchHandle::request_progress_of_all(&watches.into_iter().map(asked).collect::<Vec<_>>())
}

/// Progress of the whole stream has been asked for, and some watches have not said yet how far they are. Clients resume every watch behind the revision
/// of the answer: all events up to it must have been sent before it, and no later one.
struct Round {
    waiting: HashSet<i64>,
    /// The least of what has been reported.
    revision: i64,
    /// Asked for again meanwhile: a later answer is wanted.
    again: bool,
    /// Those that have reported, if they are kept from going on. They are not where another may take long to.
    held: Option<Vec<oneshot::Sender<()>>>,
}

/// The server's half of a watch stream.
pub(crate) struct Session {
    shared: Shared,
    /// The store as the client may use it.
    store: Store,
    out: Outgoing,
    wants_leader: bool,
    watches: HashMap<i64, Open>,
    pumps: FuturesUnordered<BoxFuture<'static, i64>>,
    /// Watches that ended while something was said.
    ended: Vec<i64>,
    reports: mpsc::Sender<Report>,
    reported: mpsc::Receiver<Report>,
    next_id: i64,
    round: Option<Round>,
    /// The newest revision that the client has heard of a watch.
    told: Arc<AtomicI64>,
    /// This member was waited for in vain once, and is not for each further watch.
    is_behind: bool,
}

impl Session {
    pub fn new(shared: Shared, store: Store, out: Outgoing, wants_leader: bool) -> Self {
        let (reports, reported) = mpsc::channel(64);
        let (watches, pumps, ended) = (HashMap::new(), FuturesUnordered::new(), Vec::new());
        Self {
            shared,
            store,
            out,
            wants_leader,
            watches,
            pumps,
            ended,
            reports,
            reported,
            next_id: 0,
            round: None,
            told: Arc::default(),
            is_behind: false,
        }
    }

    /// Serves the stream until the server must end it, and says why; when the client has gone it is dropped. Half a close leaves the watches running.
    pub async fn run(&mut self, incoming: &mut Streaming<WatchRequest>) -> Option<Status> {
        // The whole stream ends, not one watch: a client then tries again, at another member if it knows one.
        if let Err(error) = Box::pin(self.store.await_users()).await {
            return Some(status_of(&error));
        }
        let shared = self.shared.clone();
        let leader_lost = leader_lost(&shared, shared.config.no_leader_grace, self.wants_leader);
        tokio::pin!(leader_lost);
        let mut listening = true;
        // What is done now and then is boxed: a stream that waits would have room for it all the time.
        loop {
            while let Some(ended) = self.ended.pop() {
                if !Box::pin(self.take_end(ended)).await {
                    return None;
                }
            }
            let alive = tokio::select! {
                biased;
                // Mostly it is for them that this is woken.
                Some(ended) = self.pumps.next() => Box::pin(self.take_end(ended)).await,
                Some(report) = self.reported.recv() => Box::pin(self.take_report(report)).await,
                () = shared.stop.cancelled() => return Some(Status::unavailable("etcdserver: server stopped")),
                () = &mut leader_lost => return Some(no_leader()),
                request = incoming.message(), if listening => match request {
                    Ok(Some(request)) => Box::pin(self.take(request)).await,
                    Ok(None) => {
                        listening = false;
                        true
                    }
                    Err(status) => return Some(status),
                },
            };
            if !alive {
                return None;
            }
        }
    }

    async fn take(&mut self, request: WatchRequest) -> bool {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => {
                // The watch itself says that it is canceled, after its last event.
                if let Some(watch) = self.watches.get(&request.watch_id) {
                    watch.cancel.cancel();
                }
                true
            }
            Some(RequestUnion::ProgressRequest(_)) => self.ask_progress().await,
            None => true,
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> bool {
        // Copies: these are parts of all that came with them.
        let key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
        if request.start_revision <= 0 && !self.is_behind {
            // What the client has written here before is not news.
            let store = self.store.clone();
            self.is_behind = !self.meanwhile(store.await_own_writes()).await;
        }
        // Before the header: what happens from here on is seen.
        let permitted = self.store.require_read(key.clone(), request.range_end.clone()).await;
        let header = self.shared.store.header();
        if let Err(error) = permitted {
            return self.refuse(header, &reason(&error)).await;
        }
        let watch_id = match self.choose_id(&request) {
            Ok(id) => id,
            Err(reason) => return self.refuse(header, reason).await,
        };
        let filtered = |filter: FilterType| request.filters.contains(&i32::from(filter));
        let options = WatchOptions {
            key,
            range_end: Bytes::copy_from_slice(&request.range_end),
            // "From now on" begins behind the revision that the client is told here, so that nothing falls in between.
            start_revision: if request.start_revision > 0 { request.start_revision } else { header.revision + 1 },
            prev_kv: request.prev_kv,
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            progress: request.progress_notify.then_some(self.shared.config.progress_interval),
        };
        let watcher = self.shared.store.watch(options);
        let open = Open { cancel: CancellationToken::new(), handle: watcher.handle(), asked: Arc::default() };
        let pump = Pump {
            store: self.shared.store.clone(),
            watch_id,
            watcher,
            cancel: open.cancel.clone(),
            out: self.out.clone(),
            reports: self.reports.clone(),
            asked: open.asked.clone(),
            told: self.told.clone(),
            notify: request.progress_notify,
            fragment: request.fragment.then_some(self.shared.config.max_request_bytes + OVERHEAD_BYTES),
        };
        let created = WatchResponse { header: Some(header), watch_id, created: true, ..WatchResponse::default() };
        if !self.say(created).await {
            return false;
        }
        self.told.fetch_max(header.revision, Ordering::Relaxed);
        if let Some(round) = &mut self.round {
            round.waiting.insert(watch_id);
            round.held = None;
            ask([&open], header.revision);
        }
        self.watches.insert(watch_id, open);
        self.pumps.push(pump.start());
        true
    }

    /// The id of a new watch, or why there can be none.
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

    async fn refuse(&mut self, header: ResponseHeader, reason: &str) -> bool {
        let response = WatchResponse {
            header: Some(header),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        self.say(response).await
    }

    /// Asks every watch how far it is; the answer goes out when all have said so.
    async fn ask_progress(&mut self) -> bool {
        if let Some(round) = &mut self.round {
            round.again = true;
            return true;
        }
        if self.watches.is_empty() {
            let revision = self.shared.store.revision();
            return self.tell_progress(revision).await;
        }
        self.begin_round();
        true
    }

    fn begin_round(&mut self) {
        let held = ask(self.watches.values(), self.shared.store.revision()).then(Vec::new);
        self.round = Some(Round { waiting: self.watches.keys().copied().collect(), revision: i64::MAX, again: false, held });
    }

    async fn take_report(&mut self, Report { watch_id, revision, hold }: Report) -> bool {
        match self.round.as_mut().filter(|round| round.waiting.contains(&watch_id)) {
            Some(round) => {
                round.waiting.remove(&watch_id);
                round.revision = round.revision.min(revision);
                if let Some(held) = &mut round.held {
                    held.push(hold);
                }
            }
            None => drop(hold),
        }
        self.finish_round().await
    }

    async fn take_end(&mut self, watch_id: i64) -> bool {
        self.watches.remove(&watch_id);
        if let Some(round) = &mut self.round {
            round.waiting.remove(&watch_id);
        }
        self.finish_round().await
    }

    async fn finish_round(&mut self) -> bool {
        if self.round.as_ref().is_none_or(|round| !round.waiting.is_empty()) {
            return true;
        }
        let Some(round) = self.round.take() else { return true };
        let revision = if self.watches.is_empty() { self.shared.store.revision() } else { round.revision };
        if !self.watches.is_empty() && revision < self.told.load(Ordering::Relaxed) {
            // Some have gone on while others were waited for.
            self.begin_round();
            return true;
        }
        if !self.tell_progress(revision).await {
            return false;
        }
        if round.again { self.ask_progress().await } else { true }
    }

    async fn say(&mut self, response: WatchResponse) -> bool {
        let out = self.out.clone();
        self.meanwhile(out.send(response)).await
    }

    /// Waits for something while the watches go on: their events may stand before an answer in the queue, and nobody else moves them.
    async fn meanwhile<T>(&mut self, awaited: impl Future<Output = T>) -> T {
        let mut awaited = std::pin::pin!(awaited);
        loop {
            tokio::select! {
                biased;
                done = &mut awaited => return done,
                Some(ended) = self.pumps.next() => self.ended.push(ended),
            }
        }
    }

    async fn tell_progress(&mut self, revision: i64) -> bool {
        let header = ResponseHeader { revision, ..self.shared.store.header() };
        let response = WatchResponse { header: Some(header), watch_id: NO_WATCH, ..WatchResponse::default() };
        self.say(response).await
    }
}

/// Why a watch may not be: etcd tells these apart, and calls everything else a lack of permission. Go's client compares the
/// text, which is that of a whole gRPC error.
fn reason(error: &Error) -> String {
    let known = match error {
        Error::Refused(known @ (mvcc::Error::InvalidAuthToken | mvcc::Error::AuthOldRevision | mvcc::Error::UserEmpty)) => known,
        Error::Refused(_) => &mvcc::Error::PermissionDenied,
        other => return other.to_string(),
    };
    format!("rpc error: code = {:?} desc = {known}", known.code())
}

async fn leader_lost(shared: &Shared, grace: Duration, wanted: bool) {
    if wanted {
        shared.store.leader_lost(grace).await;
    } else {
        std::future::pending().await
    }
}
