//! Catch-up for unsynced watchers: history is read in chunks, with bounded concurrency, and shared between identical watches.
//!
//! The reads must run as tasks. A watch whose client does not read is not polled, and would hold its permit forever.

use crate::error::{Error, Result};
use crate::runtime::host;
use crate::watch::WatchableStore;
use crate::watch::events::Events;
use crate::watch::history_cache::{HistoryCache, HistoryChunk};
use crate::watch::hub::Feed;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tricorn_mvcc::{History, HistoryLimits, Reader};

/// A watcher this many revisions behind looks up its keys' versions before it scans the revision log. After a failover, thousands of
/// watches return with revisions that are old only because their keys have not changed.
const MIN_REVISIONS_FOR_INDEX: usize = 32;
/// The lookup by key is abandoned at this many changes.
pub(crate) const MAX_INDEXED_VERSIONS: usize = 1024;
/// It is also abandoned after more rows than the log scan would read, or than this.
const MAX_INDEX_ROWS: usize = 1 << 16;
/// Concurrent history reads of a member. Raft's blocking work shares the same thread pool.
const MAX_READERS: usize = 8;
/// Watchers that may hold a full chunk of about a megabyte. The others read small chunks, so that none waits for another's client.
const MAX_FULL_CHUNKS: usize = 32;
const SMALL_CHUNK_BYTES: usize = 16 << 10;
/// Watchers of one stream that may read or hold a chunk. Their client receives them one at a time anyway.
const CHUNKS_PER_STREAM: usize = 4;

/// The limits and the cache that a member's watchers share for reading history.
pub(crate) struct CatchUp {
    readers: Arc<Semaphore>,
    chunks: Arc<Semaphore>,
    /// The cache lives as long as some watcher holds or waits for a chunk.
    cache: Mutex<Weak<HistoryCache>>,
}

impl Default for CatchUp {
    fn default() -> Self {
        Self { readers: Arc::new(Semaphore::new(MAX_READERS)), chunks: Arc::new(Semaphore::new(MAX_FULL_CHUNKS)), cache: Mutex::default() }
    }
}

impl CatchUp {
    /// Detaches the cache: later readers do not get what has been read so far.
    pub fn forget(&self) {
        *self.cache.lock() = Weak::new();
    }

    fn cache(&self) -> Arc<HistoryCache> {
        let mut known = self.cache.lock();
        let cache = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&cache);
        cache
    }

    /// The permit to hold while reading rows.
    async fn reader_permit(&self) -> Result<OwnedSemaphorePermit> {
        self.readers.clone().acquire_owned().await.map_err(|_| Error::Stopped)
    }
}

/// The watches that share one client stream. Only a few of them read history at a time, so an unread message delays the others.
#[derive(Debug, Clone)]
pub struct WatchStream(Arc<Semaphore>);

impl Default for WatchStream {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CHUNKS_PER_STREAM)))
    }
}

/// The right to hold a chunk of history. It is kept until the watcher asks for more, because the chunk's messages may still be unsent.
pub(crate) struct ChunkPermit {
    _of_stream: Option<OwnedSemaphorePermit>,
    whole: Option<OwnedSemaphorePermit>,
    cache: Arc<HistoryCache>,
}

/// One chunk of the events that a watcher has missed. It may be empty.
pub(crate) struct HistoryRead {
    pub revisions: Vec<(i64, Events)>,
    /// [`HistoryRequest::by_keys`] for the next chunk.
    pub by_keys: Option<u8>,
    pub permit: ChunkPermit,
}

/// The history that a watcher needs.
pub(crate) struct HistoryRequest {
    pub feed: Arc<Feed>,
    pub stream: Option<WatchStream>,
    pub from: i64,
    pub previous: bool,
    /// Chunks read by key lookup since it fell behind; `None` once a lookup was abandoned.
    pub by_keys: Option<u8>,
}

/// Reads the next chunk and advances the feed, which is synced again if that was the last one.
pub(crate) async fn read_history(store: Arc<WatchableStore>, wanted: HistoryRequest) -> Result<HistoryRead> {
    let HistoryRequest { feed, stream, from, previous, by_keys } = wanted;
    let (catch_up, cache_key) = (&store.hub.catch_up, (feed.keys().clone(), previous));
    let cache = catch_up.cache();
    let _of_stream = OptionFuture::from(stream.map(|stream| stream.0.acquire_owned())).await.and_then(std::result::Result::ok);
    let permit = ChunkPermit { _of_stream, whole: catch_up.chunks.clone().try_acquire_owned().ok(), cache };
    let whole = HistoryLimits { prev_kv: previous, ..HistoryLimits::default() };
    let limits = if permit.whole.is_some() { whole } else { HistoryLimits { bytes: SMALL_CHUNK_BYTES, ..whole } };
    // Take the permit before checking the cache: the readers ahead may be reading the same chunk.
    let reader_permit = catch_up.reader_permit().await?;
    if let Some(HistoryChunk { revisions, next }) =
        permit.cache.take(&cache_key, from, limits.bytes).filter(|_| from > store.state.compacted())
    {
        let is_live = store.hub.caught_up_to(&feed, next);
        return Ok(HistoryRead { revisions, by_keys: if is_live { Some(0) } else { by_keys }, permit });
    }
    let read = move |reader: &Reader<'_>, store: &WatchableStore| {
        let (History { revisions, next }, by_keys) = find(reader, &feed, from, limits, by_keys)?;
        // Resync now: by the time the chunk is consumed, a busy store has always moved on.
        store.hub.caught_up_to(&feed, next);
        let chunk = HistoryChunk { revisions: revisions.into_iter().map(|(revision, events)| (revision, events.into())).collect(), next };
        permit.cache.put(cache_key, from, &chunk);
        Ok(HistoryRead { revisions: chunk.revisions, by_keys: if next > reader.revision() { Some(0) } else { by_keys }, permit })
    };
    host::blocking(move || (store.state.read(|reader| read(reader, &store)), drop(reader_permit)).0).await.unwrap_or(Err(Error::Stopped))
}

/// Reads by key lookup if that is cheaper, or else from the revision log. Also returns the next [`HistoryRequest::by_keys`].
fn find(
    reader: &Reader<'_>,
    feed: &Feed,
    from: i64,
    limits: HistoryLimits,
    by_keys: Option<u8>,
) -> tricorn_mvcc::Result<(History, Option<u8>)> {
    let behind = usize::try_from(reader.revision() - from).unwrap_or(0);
    // Only the log has all events of the compacted revision, so look up keys only after that.
    let Some(chunks) = by_keys.filter(|_| behind >= MIN_REVISIONS_FOR_INDEX && from > reader.compacted()) else {
        return Ok((reader.history(from, feed.span(), limits)?, by_keys));
    };
    // Each chunk visits all keys again, so the budget shrinks with the number of chunks.
    let max_rows = behind.min(MAX_INDEX_ROWS) / (usize::from(chunks) + 1);
    Ok(match reader.history_by_key(from, feed.span(), HistoryLimits { rows: MAX_INDEXED_VERSIONS, ..limits }, max_rows)? {
        Some(history) => (history, chunks.checked_add(1)),
        None => (reader.history(from, feed.span(), limits)?, None),
    })
}

/// Reads the events of one revision again, with their previous values. If it has been compacted meanwhile, they stay as they are.
pub(crate) async fn read_prev_kvs(store: Arc<WatchableStore>, feed: Arc<Feed>, revision: i64, bare: Events) -> Result<Events> {
    let events = bare.clone();
    let read = async move {
        let (reader_permit, limits) = (store.hub.catch_up.reader_permit().await?, HistoryLimits { rows: 1, bytes: 1, prev_kv: true });
        let read = move || (store.state.read(|reader| reader.history(revision, feed.span(), limits)), drop(reader_permit)).0;
        match host::blocking(read).await.unwrap_or(Err(Error::Stopped)) {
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
    use super::*;
    use crate::watch::hub::Hub;

    #[test]
    fn the_history_cache_is_not_shared_across_a_snapshot_install() {
        let hub = Hub::new(5, Arc::default());
        let before = hub.catch_up.cache();
        assert!(Arc::ptr_eq(&before, &hub.catch_up.cache()));
        hub.replaced(9);
        assert!(!Arc::ptr_eq(&before, &hub.catch_up.cache()));
    }
}
