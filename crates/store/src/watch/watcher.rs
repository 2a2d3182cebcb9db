//! One watch: live events, history when it starts in the past or falls behind, and progress notifications.

use crate::error::{Error, Result};
use crate::runtime::host;
use crate::watch::WatchableStore;
use crate::watch::catch_up::{ChunkPermit, HistoryRead, HistoryRequest, WatchStream, read_history, read_prev_kvs};
use crate::watch::events::Events;
use crate::watch::hub::{Feed, Item, NextAction};
use crate::watch::interval_tree::Keys;
use bytes::Bytes;
use futures::FutureExt;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio_util::task::AbortOnDropHandle;
use tricorn_proto::mvccpb::Event;
use tricorn_proto::mvccpb::event::EventType;

/// Work that a watcher does outside its live feed. Reads run as tasks, because the caller may cancel `next` more often than a read takes.
enum Backlog {
    /// A revision is being read again for its previous values: see `Events::lack_prev_kv`.
    PrevKvs(i64, AbortOnDropHandle<Result<Events>>),
    /// Missed history is being read.
    HistoryRead(AbortOnDropHandle<Result<HistoryRead>>),
    /// History that has been read and not yet delivered.
    Read { messages: VecDeque<WatchMessage>, _piece: ChunkPermit },
}

/// What to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// The key, or the first of a range.
    pub key: Bytes,
    /// As in a Range: empty for one key, one zero byte for all that follow.
    pub range_end: Bytes,
    /// The first revision to deliver; 0 for the next one.
    pub start_revision: i64,
    /// Events carry the key's previous value.
    pub prev_kv: bool,
    /// Filter out puts.
    pub no_put: bool,
    /// Filter out deletes.
    pub no_delete: bool,
    /// The client stream that this watch belongs to.
    pub stream: Option<WatchStream>,
}

/// A message from a watch.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchMessage {
    /// All matching changes of one revision.
    Events {
        /// The revision.
        revision: i64,
        /// The changes, in order.
        events: Events,
    },
    /// Everything up to this revision has been delivered.
    Progress {
        /// The revision.
        revision: i64,
    },
    /// The watch has ended.
    Canceled {
        /// If not 0, the requested revisions are compacted, and this is the oldest that can be watched.
        compact_revision: i64,
        /// The reason.
        reason: String,
    },
}

/// A running watch, which ends when dropped. An idle one is small, and has neither a task nor a timer.
pub struct Watcher {
    store: Arc<WatchableStore>,
    feed: Arc<Feed>,
    stream: Option<WatchStream>,
    backlog: Option<Box<Backlog>>,
    prev_kv: bool,
    no_put: bool,
    no_delete: bool,
    /// See [`HistoryRequest::by_keys`].
    by_keys: Option<u8>,
    ended: bool,
}

impl Watcher {
    pub(crate) fn new(store: Arc<WatchableStore>, options: WatchOptions) -> Self {
        let WatchOptions { key, range_end, start_revision, prev_kv, no_put, no_delete, stream } = options;
        store.hub.recalling.fetch_add(prev_kv.into(), Ordering::Relaxed);
        let feed = store.hub.add(Keys::new(&key, &range_end), start_revision);
        Self { store, feed, stream, backlog: None, prev_kv, no_put, no_delete, by_keys: Some(0), ended: false }
    }

    /// Requests a progress notification, which follows all earlier events.
    pub fn request_progress(&self) {
        self.store.hub.request_progress([&self.feed]);
    }

    /// Requests progress from several watches of one store. Returns whether all will promptly report the same revision: none is unsynced or
    /// starts in the future.
    pub fn request_progress_of_all<'a>(watchers: impl IntoIterator<Item = &'a Self>) -> bool {
        let mut watchers = watchers.into_iter().peekable();
        watchers.peek().copied().is_none_or(|first| first.store.hub.request_progress(watchers.map(|watcher| &watcher.feed)))
    }

    /// How many watches got the latest events, including this one.
    #[must_use]
    pub fn fan_out(&self) -> usize {
        self.feed.fan_out()
    }

    /// Whether it is reading history. Its progress notification may then take long, and it should be polled without delay.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.backlog.is_some()
    }

    /// The next message, or `None` after the watch has ended. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    /// [`Watcher::next`] for a task that serves many watches.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchMessage>> {
        while !self.ended {
            let result = match self.backlog.as_deref_mut() {
                None => match self.feed.next_action(context.waker()) {
                    NextAction::Deliver(item) => Ok(self.take(item)),
                    NextAction::CatchUp(from) => {
                        self.backlog = self.catch_up(from).map(Box::new);
                        continue;
                    }
                    NextAction::Wait => return Poll::Pending,
                    NextAction::Closed => Err(Error::Stopped),
                },
                Some(Backlog::PrevKvs(revision, read)) => {
                    let (revision, read) = (*revision, ready!(read.poll_unpin(context)));
                    self.backlog = None;
                    read.unwrap_or(Err(Error::Stopped)).map(|events| self.wanted(revision, events))
                }
                Some(Backlog::HistoryRead(read)) => {
                    let read = ready!(read.poll_unpin(context));
                    self.backlog = None;
                    read.unwrap_or(Err(Error::Stopped)).map(|found| self.take_history(found)).map(|()| None)
                }
                Some(Backlog::Read { messages, .. }) => Ok(messages.pop_front().or_else(|| {
                    self.backlog = None;
                    None
                })),
            };
            if let Some(message) = result.unwrap_or_else(|error| Some(self.end(&error))) {
                return Poll::Ready(Some(message));
            }
        }
        Poll::Ready(None)
    }

    /// The next message if it is ready. Unlike polling [`Watcher::next`], this neither starts a catch-up nor registers a waker.
    pub fn try_next(&mut self) -> Option<WatchMessage> {
        while !self.ended {
            match self.backlog.as_deref_mut() {
                None => {}
                Some(Backlog::Read { messages, .. }) => return messages.pop_front(),
                Some(_) => break,
            }
            if let Some(message) = self.take(self.feed.pop()?) {
                return Some(message);
            }
        }
        None
    }

    /// Turns a feed item into a message, unless the filters drop it or its previous values must be read first.
    fn take(&mut self, item: Item) -> Option<WatchMessage> {
        match item {
            Item::Events(revision, events) if self.prev_kv && events.lack_prev_kv() => {
                let read = read_prev_kvs(self.store.clone(), self.feed.clone(), revision, events);
                self.backlog = Some(Box::new(Backlog::PrevKvs(revision, AbortOnDropHandle::new(host::spawn(read)))));
                None
            }
            Item::Events(revision, events) => self.wanted(revision, events),
            Item::Progress(revision) => Some(WatchMessage::Progress { revision }),
        }
    }

    /// Starts reading history, unless nothing has been missed.
    fn catch_up(&self, from: i64) -> Option<Backlog> {
        // As in etcd, a compacted start revision cancels the watch even if its keys did not change.
        if from >= self.store.state.compacted() && self.store.hub.caught_up_to(&self.feed, from) {
            return None;
        }
        let wanted =
            HistoryRequest { feed: self.feed.clone(), stream: self.stream.clone(), from, previous: self.prev_kv, by_keys: self.by_keys };
        Some(Backlog::HistoryRead(AbortOnDropHandle::new(host::spawn(read_history(self.store.clone(), wanted)))))
    }

    fn take_history(&mut self, HistoryRead { revisions, by_keys, permit }: HistoryRead) {
        let messages = revisions.into_iter().filter_map(|(revision, events)| self.wanted(revision, events)).collect();
        (self.backlog, self.by_keys) = (Some(Box::new(Backlog::Read { messages, _piece: permit })), by_keys);
    }

    fn end(&mut self, error: &Error) -> WatchMessage {
        self.ended = true;
        let canceled = |compact_revision, error: &Error| WatchMessage::Canceled { compact_revision, reason: error.to_string() };
        if !matches!(error, Error::Refused(tricorn_mvcc::Error::Compacted)) {
            return canceled(0, error);
        }
        // Read it from the rows, which have it slightly before the state publishes it.
        match self.store.state.read(|reader| Ok(reader.compacted())) {
            Ok(compacted) => canceled(compacted, error),
            Err(error) => canceled(0, &error),
        }
    }

    /// Applies the filters. The events stay shared if nothing is removed.
    fn wanted(&self, revision: i64, events: Events) -> Option<WatchMessage> {
        let keep = |event: &Event| match event.r#type() {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        };
        let mut events = if self.prev_kv { events } else { events.without_prev_kv() };
        if (self.no_put || self.no_delete) && !events.iter().all(keep) {
            events = Some(events.iter().filter(|event| keep(event)).cloned().collect::<Events>()).filter(|left| !left.is_empty())?;
        }
        Some(WatchMessage::Events { revision, events })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.store.hub.remove(&self.feed);
        self.store.hub.recalling.fetch_sub(self.prev_kv.into(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::store::fixtures::single_member;
    use crate::watch::catch_up::MAX_INDEXED_VERSIONS;
    use std::time::{Duration, Instant};
    use tricorn_mvcc::{Change, Table};
    use tricorn_proto::etcdserverpb::{CompactionRequest, PutRequest};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watch_on_a_revision_being_compacted_gets_the_compact_revision() {
        let store = single_member().await;
        for _ in 0..3 {
            store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        }
        // As during apply: the compaction is written but not yet published.
        let compacted = Change { table: Table::META, key: "compacted".into(), value: Some(3_i64.to_be_bytes().to_vec().into()) };
        store.inner.state.engine().write(vec![compacted], false).unwrap();
        let mut watch = store.watch(WatchOptions { key: "k".into(), start_revision: 2, ..WatchOptions::default() });
        let Some(WatchMessage::Canceled { compact_revision, .. }) = watch.next().await else { panic!("the watch was not cancelled") };
        assert_eq!(compact_revision, 3);
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_watcher_far_behind_gets_all_events_of_quiet_and_busy_keys() {
        let store = single_member().await;
        let put = |key: &'static str| store.put(PutRequest { key: key.into(), value: vec![0; 1000].into(), ..PutRequest::default() }, None);
        let last = MAX_INDEXED_VERSIONS as i64 + 256;
        for revision in 2..=last {
            put(if revision % 100 == 0 { "quiet" } else { "busy" }).await.unwrap();
        }
        for (key, is_wide) in [("quiet", false), ("busy", true)] {
            let mut watch = store.watch(WatchOptions { key: key.into(), start_revision: 150, ..WatchOptions::default() });
            let now = put(key).await.unwrap().header.unwrap().revision;
            for wanted in (150..=last).filter(|revision| (revision % 100 != 0) == is_wide).chain([now]) {
                assert!(matches!(watch.next().await, Some(WatchMessage::Events { revision, .. }) if revision == wanted), "{wanted}");
                assert!(wanted > 200 || watch.by_keys.is_none() == is_wide);
            }
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn live_events_are_ready_at_once_and_history_after_it_is_read() {
        let store = single_member().await;
        let put = || store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None);
        let watch = |start_revision| store.watch(WatchOptions { key: "k".into(), start_revision, ..WatchOptions::default() });
        let revision = |message| match message {
            Some(WatchMessage::Events { revision, .. }) => Some(revision),
            _ => None,
        };
        put().await.unwrap();
        let (mut catch_up, mut now) = (watch(2), watch(0));
        put().await.unwrap();
        assert_eq!(revision(now.try_next()), Some(3));
        assert_eq!(now.try_next(), None);
        assert_eq!(catch_up.try_next(), None);
        assert_eq!(revision(catch_up.next().await), Some(2));
        assert_eq!(revision(catch_up.try_next()), Some(3), "read with the one before it");
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_previous_value_is_read_only_while_a_watcher_wants_it() {
        let store = single_member().await;
        let put = |byte: u8| store.put(PutRequest { key: "k".into(), value: vec![byte; 5000].into(), ..PutRequest::default() }, None);
        put(1).await.unwrap();
        let feed = store.inner.watches.hub.add(Keys::new(b"k", b""), 0);
        let is_bare = || matches!(feed.pop(), Some(Item::Events(_, events)) if events.lack_prev_kv());
        let mut watch = store.watch(WatchOptions { key: "k".into(), prev_kv: true, ..WatchOptions::default() });
        put(2).await.unwrap();
        let Some(WatchMessage::Events { events, .. }) = watch.try_next() else { panic!("it has to be read") };
        assert!(events[0].prev_kv.as_ref().unwrap().value == [1; 5000][..] && !is_bare());
        drop(watch);
        put(3).await.unwrap();
        assert!(is_bare());
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn identical_watches_share_history_unless_it_was_compacted() {
        let store = single_member().await;
        for _ in 2..=5 {
            store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        }
        let watch = |start_revision| store.watch(WatchOptions { key: "k".into(), start_revision, ..WatchOptions::default() });
        let events = |message| if let Some(WatchMessage::Events { events, .. }) = message { events } else { panic!("{message:?}") };
        let mut first = watch(2);
        let [_, third, _, fifth] = [first.next().await, first.next().await, first.next().await, first.next().await].map(events);
        assert_eq!(events(watch(3).next().await).as_ptr(), third.as_ptr());
        store.compact(CompactionRequest { revision: 4, physical: false }).await.unwrap();
        assert!(matches!(watch(3).next().await, Some(WatchMessage::Canceled { compact_revision: 4, .. })));
        drop(first);
        assert_ne!(events(watch(5).next().await).as_ptr(), fifth.as_ptr(), "it is not cached without a holder");
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn catch_up_proceeds_though_next_is_always_cancelled() {
        let store = single_member().await;
        store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        let mut watch = store.watch(WatchOptions { key: "k".into(), start_revision: 2, ..WatchOptions::default() });
        let deadline = Instant::now() + Duration::from_secs(30);
        while !matches!(watch.next().now_or_never(), Some(Some(WatchMessage::Events { revision: 2, .. }))) {
            assert!(Instant::now() < deadline, "the read restarts on each poll");
            tokio::task::yield_now().await;
        }
        store.shutdown().await.unwrap();
    }
}
