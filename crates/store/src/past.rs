//! How watches read history: in turns, in pieces, and once for those who want the same.
//!
//! All that is here must run as a task. A watch whose client does not read is not polled, and would keep its turn for ever.

use crate::error::{Error, Result};
use crate::events::Events;
use crate::host;
use crate::hub::Feed;
use crate::shelf::{Shelf, Stretch};
use crate::state::State;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tricorn_mvcc::{History, HistoryLimits, Reader};

/// Who is so many revisions behind asks for the versions of its keys before it goes through the log: after a failover thousands of watches come
/// back with revisions that are old because their keys are quiet.
const FAR_BEHIND: usize = 32;
/// That is given up at so many changes.
pub(crate) const FEW_VERSIONS: usize = 1024;
/// And when more rows have been looked at than the log would have, or than this.
const MOST_LOOKS: usize = 1 << 16;
/// Watches of a member that read history at the same time. Raft has its slow work done by the same threads.
const READERS: usize = 8;
/// Watches of a member that hold a whole piece of history, which is about a megabyte. All others read it by `SMALL_PIECE` bytes: none waits for
/// another's client.
const WHOLE_PIECES: usize = 32;
const SMALL_PIECE: usize = 16 << 10;
/// Watches of one stream that read or hold a piece. Its client takes them one after the other anyway, if at all.
const PIECES_A_STREAM: usize = 4;

/// What the watches of one member share when they read history.
pub(crate) struct Past {
    readers: Arc<Semaphore>,
    pieces: Arc<Semaphore>,
    /// There is one as long as somebody waits for a piece or holds one.
    shelf: Mutex<Weak<Shelf>>,
}

impl Default for Past {
    fn default() -> Self {
        Self { readers: Arc::new(Semaphore::new(READERS)), pieces: Arc::new(Semaphore::new(WHOLE_PIECES)), shelf: Mutex::default() }
    }
}

impl Past {
    /// Nobody who comes from now on is given what has been read so far.
    pub fn forget(&self) {
        *self.shelf.lock() = Weak::new();
    }

    fn shelf(&self) -> Arc<Shelf> {
        let mut known = self.shelf.lock();
        let shelf = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&shelf);
        shelf
    }

    /// To be kept while rows are read.
    async fn turn(&self) -> Result<OwnedSemaphorePermit> {
        self.readers.clone().acquire_owned().await.map_err(|_| Error::Stopped)
    }
}

/// Watches whose messages go to one client, in one line. Few of them read history at a time; who leaves one of those unread holds up the others.
#[derive(Debug, Clone)]
pub struct WatchStream(Arc<Semaphore>);

impl Default for WatchStream {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PIECES_A_STREAM)))
    }
}

/// The right to hold a piece of history. It is kept until more is asked for than the piece had: what was taken of it may not have left yet.
pub(crate) struct Piece {
    _of_stream: Option<OwnedSemaphorePermit>,
    whole: Option<OwnedSemaphorePermit>,
    shelf: Arc<Shelf>,
}

/// A piece of what a watch has missed. It may be empty.
pub(crate) struct Missed {
    pub revisions: Vec<(i64, Events)>,
    /// For the next one.
    pub by_keys: Option<u8>,
    pub piece: Piece,
}

/// What a watch wants to read.
pub(crate) struct Wanted {
    pub feed: Arc<Feed>,
    pub stream: Option<WatchStream>,
    pub from: i64,
    pub previous: bool,
    /// Pieces that it has read since it fell behind; none once one could not be found by its keys.
    pub by_keys: Option<u8>,
}

/// The next piece. The feed is told of it, and is live again if that was the last one.
pub(crate) async fn read_missed(state: Arc<State>, wanted: Wanted) -> Result<Missed> {
    let Wanted { feed, stream, from, previous, by_keys } = wanted;
    let (past, subject) = (&state.hub.past, (feed.keys().clone(), previous));
    let shelf = past.shelf();
    let _of_stream = OptionFuture::from(stream.map(|stream| stream.0.acquire_owned())).await.and_then(std::result::Result::ok);
    let piece = Piece { _of_stream, whole: past.pieces.clone().try_acquire_owned().ok(), shelf };
    let whole = HistoryLimits { previous, ..HistoryLimits::default() };
    let limits = if piece.whole.is_some() { whole } else { HistoryLimits { bytes: SMALL_PIECE, ..whole } };
    // First the turn: those before it may be reading the same.
    let turn = past.turn().await?;
    if let Some(Stretch { revisions, next }) = piece.shelf.take(&subject, from, limits.bytes).filter(|_| from > state.compacted()) {
        let is_live = state.hub.caught_up_to(&feed, next);
        return Ok(Missed { revisions, by_keys: if is_live { Some(0) } else { by_keys }, piece });
    }
    let read = move |reader: &Reader<'_>, state: &State| {
        let (History { revisions, next }, by_keys) = find(reader, &feed, from, limits, by_keys)?;
        // At once: by the time that the piece has been taken, a busy store has always gone on.
        state.hub.caught_up_to(&feed, next);
        let stretch = Stretch { revisions: revisions.into_iter().map(|(revision, events)| (revision, events.into())).collect(), next };
        piece.shelf.put(subject, from, &stretch);
        Ok(Missed { revisions: stretch.revisions, by_keys: if next > reader.revision() { Some(0) } else { by_keys }, piece })
    };
    host::blocking(move || (state.read(|reader| read(reader, &state)), drop(turn)).0).await.unwrap_or(Err(Error::Stopped))
}

/// Asks the keys where that pays, or else the log. Gives what becomes of [`Wanted::by_keys`] too.
fn find(
    reader: &Reader<'_>,
    feed: &Feed,
    from: i64,
    limits: HistoryLimits,
    by_keys: Option<u8>,
) -> tricorn_mvcc::Result<(History, Option<u8>)> {
    let behind = usize::try_from(reader.revision() - from).unwrap_or(0);
    // Of the compacted revision only the log knows all: the keys are asked once that is read.
    let Some(pieces) = by_keys.filter(|_| behind >= FAR_BEHIND && from > reader.compacted()) else {
        return Ok((reader.history(from, feed.span(), limits)?, by_keys));
    };
    // Each piece looks at all keys again: the more there are, the sooner the log is cheaper.
    let looks = behind.min(MOST_LOOKS) / (usize::from(pieces) + 1);
    Ok(match reader.history_of_few(from, feed.span(), HistoryLimits { rows: FEW_VERSIONS, ..limits }, looks)? {
        Some(history) => (history, pieces.checked_add(1)),
        None => (reader.history(from, feed.span(), limits)?, None),
    })
}

/// The events of one revision with all that the keys were before. They stay as they are when that has been compacted meanwhile.
pub(crate) async fn read_again(state: Arc<State>, feed: Arc<Feed>, revision: i64, bare: Events) -> Result<Events> {
    let events = bare.clone();
    let read = async move {
        let (turn, limits) = (state.hub.past.turn().await?, HistoryLimits { rows: 1, bytes: 1, previous: true });
        let read = move || (state.read(|reader| reader.history(revision, feed.span(), limits)), drop(turn)).0;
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
    use crate::hub::Hub;

    #[test]
    fn what_was_read_before_a_snapshot_is_not_shared_after_it() {
        let hub = Hub::new(5, Arc::default());
        let before = hub.past.shelf();
        assert!(Arc::ptr_eq(&before, &hub.past.shelf()));
        hub.replaced(9);
        assert!(!Arc::ptr_eq(&before, &hub.past.shelf()));
    }
}
