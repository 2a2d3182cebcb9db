//! One watch: live events, history when it begins in the past or fell behind, and how far it has come.

use crate::error::{Error, Result};
use crate::events::Events;
use crate::host;
use crate::hub::{Feed, Hub, Item, Step};
use crate::state::State;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tricorn_mvcc::HistoryLimits;
use tricorn_proto::mvccpb::Event;
use tricorn_proto::mvccpb::event::EventType;

/// Who is so many revisions behind asks for the versions of its keys before it goes through the log: after a failover thousands of watches come
/// back with revisions that are old because their keys are quiet.
const FAR_BEHIND: i64 = 256;
/// Versions that are looked at before that is given up.
const FEW_VERSIONS: usize = 1024;

/// What to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// The key, or the first of a range.
    pub key: Bytes,
    /// As in a Range: empty for one key, one zero byte for all that follow.
    pub range_end: Bytes,
    /// First revision wanted; 0 for what happens from now on.
    pub start_revision: i64,
    /// Events carry what the key was before.
    pub prev_kv: bool,
    /// Leave puts out.
    pub no_put: bool,
    /// Leave deletions out.
    pub no_delete: bool,
    /// Report progress when nothing has happened for this long.
    pub progress: Option<Duration>,
}

/// What a watch says.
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
        /// Not 0: the revisions it wanted are gone, and this is the oldest that can be watched.
        compact_revision: i64,
        /// Why.
        reason: String,
    },
}

/// A running watch; dropping it ends it.
pub struct Watcher {
    hub: Arc<Hub>,
    state: Arc<State>,
    feed: Arc<Feed>,
    options: WatchOptions,
    ready: VecDeque<WatchMessage>,
    /// A revision whose events are being read from history, since too much has changed for the feed to say what was before. That goes on while
    /// nobody waits for the next message.
    whole: Option<(i64, JoinHandle<Result<Events>>)>,
    /// Its keys have had too many versions for history to be found by them.
    is_wide: bool,
    ended: bool,
}

/// Asks things of a watch whose messages somebody else is waiting for.
#[derive(Clone)]
pub struct WatchHandle {
    hub: Arc<Hub>,
    feed: Arc<Feed>,
}

impl WatchHandle {
    /// Has the watch say how far it has come, once it has said everything before that.
    pub fn request_progress(&self) {
        self.hub.request_progress([&self.feed]);
    }

    /// The same for several watches of one store. Whether all will say the same revision, and soon: none has history to read first, or begins later.
    pub fn request_progress_of_all(handles: &[&Self]) -> bool {
        handles.first().is_none_or(|first| first.hub.request_progress(handles.iter().map(|handle| &handle.feed)))
    }
}

impl Watcher {
    pub(crate) fn new(hub: Arc<Hub>, state: Arc<State>, options: WatchOptions) -> Self {
        let feed = hub.add(options.key.clone(), options.range_end.clone(), options.start_revision);
        Self { hub, state, feed, options, ready: VecDeque::new(), whole: None, is_wide: false, ended: false }
    }

    /// A handle for requests beside the messages.
    #[must_use]
    pub fn handle(&self) -> WatchHandle {
        WatchHandle { hub: self.hub.clone(), feed: self.feed.clone() }
    }

    /// How many watches the newest events went to, this one among them.
    #[must_use]
    pub fn audience(&self) -> usize {
        self.feed.audience()
    }

    /// The next message; none after the watch has ended. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        loop {
            if let Some(message) = self.ready.pop_front() {
                return Some(message);
            }
            if self.ended {
                return None;
            }
            if let Some((revision, read)) = &mut self.whole {
                let (revision, read) = (*revision, read.await);
                self.whole = None;
                match read.unwrap_or(Err(Error::Stopped)) {
                    Ok(events) => self.ready.extend(self.wanted(&events).map(|events| WatchMessage::Events { revision, events })),
                    Err(error) => return self.end(0, error.to_string()),
                }
                continue;
            }
            match self.feed.step() {
                Step::Deliver(item) => self.take(item),
                Step::CatchUp(from) => self.catch_up(from).await,
                Step::Wait => {
                    if let Some(message) = self.wait().await {
                        return Some(message);
                    }
                }
                Step::Closed => return self.end(0, Error::Stopped.to_string()),
            }
        }
    }

    /// The next message if it is there already. Who only looks for more asks here: a look at [`Watcher::next`] sets timers and begins to read
    /// history, both in vain.
    pub fn at_hand(&mut self) -> Option<WatchMessage> {
        while self.ready.is_empty() && self.whole.is_none() && !self.ended {
            let Step::Deliver(item) = self.feed.step() else { return None };
            self.take(item);
        }
        self.ready.pop_front()
    }

    /// Makes a message of what the feed gave, or begins to read what it lacks.
    fn take(&mut self, item: Item) {
        match item {
            Item::Events(revision, events) if self.options.prev_kv && events.lack_previous() => {
                let read = read_again(self.state.clone(), self.feed.clone(), revision, events);
                self.whole = Some((revision, host::spawn(read)));
            }
            Item::Events(revision, events) => {
                let message = self.wanted(&events).map(|events| WatchMessage::Events { revision, events });
                self.ready.extend(message);
            }
            Item::Progress(revision) => self.ready.push_back(WatchMessage::Progress { revision }),
        }
    }

    async fn wait(&self) -> Option<WatchMessage> {
        let woken = self.feed.wake.notified();
        let Some(period) = self.options.progress else {
            woken.await;
            return None;
        };
        match tokio::time::timeout(period, woken).await {
            Ok(()) => None,
            Err(_) => self.hub.idle_progress(&self.feed).map(|revision| WatchMessage::Progress { revision }),
        }
    }

    async fn catch_up(&mut self, from: i64) {
        if self.hub.attach(&self.feed) {
            return;
        }
        let (state, feed) = (self.state.clone(), self.feed.clone());
        let limits = HistoryLimits { previous: self.options.prev_kv, ..HistoryLimits::default() };
        let by_keys = !self.is_wide && state.applied.borrow().revision - from >= FAR_BEHIND;
        let read = host::blocking(move || {
            // Of the compacted revision only the log knows all: the keys are asked once that is read.
            state.read(|reader| match by_keys && from > reader.compacted() {
                true => reader.history_of_few(from, feed.span(), HistoryLimits { rows: FEW_VERSIONS, ..limits }),
                false => reader.history(from, feed.span(), limits).map(Some),
            })
        });
        match read.await {
            Ok(Ok(None)) => self.is_wide = true,
            Ok(Ok(Some(history))) => {
                for (revision, events) in history.revisions {
                    let events = Events::from(events);
                    if let Some(events) = self.wanted(&events) {
                        self.ready.push_back(WatchMessage::Events { revision, events });
                    }
                }
                self.feed.caught_up_to(history.next);
            }
            Ok(Err(Error::Refused(tricorn_mvcc::Error::Compacted))) => {
                // The rows have it a moment before the state tells of it.
                let last = match self.state.read(|reader| Ok(reader.compacted())) {
                    Ok(compacted) => self.end(compacted, tricorn_mvcc::Error::Compacted.to_string()),
                    Err(error) => self.end(0, error.to_string()),
                };
                self.ready.extend(last);
            }
            Ok(Err(error)) => {
                let last = self.end(0, error.to_string());
                self.ready.extend(last);
            }
            Err(error) => {
                let last = self.end(0, error.to_string());
                self.ready.extend(last);
            }
        }
    }

    fn end(&mut self, compact_revision: i64, reason: String) -> Option<WatchMessage> {
        self.ended = true;
        Some(WatchMessage::Canceled { compact_revision, reason })
    }

    /// What the filters leave; shared when that is everything.
    fn wanted(&self, events: &Events) -> Option<Events> {
        let options = &self.options;
        let keep = |event: &Event| match event.r#type() {
            EventType::Put => !options.no_put,
            EventType::Delete => !options.no_delete,
        };
        let all = !(options.no_put || options.no_delete) || events.iter().all(keep);
        let events = if options.prev_kv { events.clone() } else { events.without_previous() };
        if all {
            return Some(events);
        }
        let left: Events = events.iter().filter(|event| keep(event)).cloned().collect();
        (!left.is_empty()).then_some(left)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.hub.remove(&self.feed);
        if let Some((_, read)) = &self.whole {
            read.abort();
        }
    }
}

/// The events of one revision with all that the keys were before. They stay as they are when that has been compacted meanwhile.
async fn read_again(state: Arc<State>, feed: Arc<Feed>, revision: i64, bare: Events) -> Result<Events> {
    let events = bare.clone();
    let read = async move {
        let limits = HistoryLimits { rows: 1, bytes: 1, previous: true };
        match host::blocking(move || state.read(|reader| reader.history(revision, feed.span(), limits)))
            .await
            .map_err(|_| Error::Stopped)?
        {
            Ok(history) => {
                let found = history.revisions.into_iter().find(|(found, _)| *found == revision);
                Ok(found.map_or(events, |(_, whole)| whole.into()))
            }
            Err(Error::Refused(tricorn_mvcc::Error::Compacted)) => Ok(events),
            Err(error) => Err(error),
        }
    };
    bare.whole(read).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::alone;
    use tricorn_mvcc::{Change, Table};
    use tricorn_proto::etcdserverpb::PutRequest;

    #[tokio::test(flavor = "multi_thread")]
    async fn whoever_wants_what_is_being_compacted_is_told_what_is_left() {
        let store = alone().await;
        for _ in 0..3 {
            store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        }
        // As apply leaves it for a moment: it is written, and the state does not tell of it yet.
        let compacted = Change { table: Table::META, key: "compacted".into(), value: Some(3_i64.to_be_bytes().to_vec().into()) };
        store.node().state.engine().write(vec![compacted], false).unwrap();
        let mut watch = store.watch(WatchOptions { key: "k".into(), start_revision: 2, ..WatchOptions::default() });
        let Some(WatchMessage::Canceled { compact_revision, .. }) = watch.next().await else { panic!("it has begun") };
        assert_eq!(compact_revision, 3);
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_is_far_behind_is_told_all_whether_its_keys_were_quiet_or_not() {
        let store = alone().await;
        let put = |key: &'static str| store.put(PutRequest { key: key.into(), ..PutRequest::default() }, None);
        let last = FEW_VERSIONS as i64 + FAR_BEHIND;
        for revision in 2..=last {
            put(if revision % 100 == 0 { "quiet" } else { "busy" }).await.unwrap();
        }
        for (key, is_wide) in [("quiet", false), ("busy", true)] {
            let mut watch = store.watch(WatchOptions { key: key.into(), start_revision: 150, ..WatchOptions::default() });
            let now = put(key).await.unwrap().header.unwrap().revision;
            for wanted in (150..=last).filter(|revision| (revision % 100 != 0) == is_wide).chain([now]) {
                assert!(matches!(watch.next().await, Some(WatchMessage::Events { revision, .. }) if revision == wanted), "{wanted}");
            }
            assert_eq!(watch.is_wide, is_wide);
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_has_just_happened_is_at_hand_and_history_is_not_until_it_was_read() {
        let store = alone().await;
        let put = || store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None);
        let watch = |start_revision| store.watch(WatchOptions { key: "k".into(), start_revision, ..WatchOptions::default() });
        let revision = |message| match message {
            Some(WatchMessage::Events { revision, .. }) => Some(revision),
            _ => None,
        };
        put().await.unwrap();
        let (mut past, mut now) = (watch(2), watch(0));
        put().await.unwrap();
        assert_eq!(revision(now.at_hand()), Some(3));
        assert_eq!(now.at_hand(), None);
        assert_eq!(past.at_hand(), None);
        assert_eq!(revision(past.next().await), Some(2));
        assert_eq!(revision(past.at_hand()), Some(3), "read with the one before it");
        store.shutdown().await.unwrap();
    }
}
