//! A member's simulated disk: the store's in-memory disk with fault injection. It reports every relevant write to the checker.

use crate::checker::Checker;
use crate::event::{Event, LogRow};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tricorn_mvcc::{Change, Cursor, Error, Result, Table, View};
use tricorn_proto::peer;
use tricorn_store::{Disk, Engine, MemoryDisk, Purpose, ScrubSteps};

/// The error text for corrupt data.
const CORRUPTION_ERROR: &str = "simulated: block checksum mismatch";

/// The engine that holds the Raft log.
const LOG: &str = "raft";
/// The file that names the engine that holds the state.
const CURRENT: &str = "state.current";
/// The marker file that a member writes when it finds corruption.
const CORRUPTION_MARKER: &str = "damaged";
/// The marker file that says that the log is lost.
const LOG_LOST_MARKER: &str = "raft.lost";
const VOTE: &[u8] = b"vote";
const PURGED: &[u8] = b"purged";
const POSITION: &[u8] = b"raft";

/// The faults injected into a disk.
#[derive(Default)]
struct Faults {
    /// Synced writes until one fails; 0 for never.
    fail_sync_in: u64,
    /// Whether a write whose fsync fails is lost.
    loses_failed: bool,
    corruption: Corruption,
}

/// Injected corruption. It persists across crashes.
#[derive(Clone, Default)]
struct Corruption {
    /// The corrupt state engine, and whether only a scrub detects it.
    state: Option<(String, bool)>,
    /// The last log entry in a corrupt file. A scrub or a restart detects it.
    log: Option<u64>,
    /// Whether any corruption was ever injected.
    ever: bool,
}

struct Inner {
    memory: MemoryDisk,
    faults: Mutex<Faults>,
    checker: Arc<Checker>,
    member: usize,
    /// The applied position last written to each engine.
    positions: Mutex<BTreeMap<String, peer::SnapshotMeta>>,
}

/// The disk of one member between two crashes. Clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    inner: Arc<Inner>,
}

impl SimDisk {
    /// An empty one.
    #[must_use]
    pub fn new(member: usize, checker: Arc<Checker>) -> Self {
        Self::on(MemoryDisk::default(), member, checker)
    }

    fn on(memory: MemoryDisk, member: usize, checker: Arc<Checker>) -> Self {
        let inner = Inner { memory, faults: Mutex::default(), checker, member, positions: Mutex::default() };
        Self { inner: Arc::new(inner) }
    }

    /// The disk after a power loss: everything synced, and as many unsynced writes as `keep` returns.
    #[must_use]
    pub fn crash(&self, keep: impl FnMut(&str, usize) -> usize) -> Self {
        let inner = &self.inner;
        let left = Self::on(inner.memory.crash_keeping(keep), inner.member, inner.checker.clone());
        left.inner.faults.lock().corruption.clone_from(&inner.faults.lock().corruption);
        left
    }

    /// Index and term of every entry that a restart would find, starting with the last purged one.
    #[must_use]
    pub fn log(&self) -> Vec<(u64, u64)> {
        self.read_log().unwrap_or_default()
    }

    fn read_log(&self) -> Option<Vec<(u64, u64)>> {
        // Opening a missing engine would create it.
        if !self.inner.memory.engines().ok()?.iter().any(|name| name == LOG) {
            return None;
        }
        let engine = self.inner.memory.open(LOG, Purpose::Log).ok()?;
        let view = engine.view().ok()?;
        let purged = purged(view.as_ref());
        let first = purged.map_or(0, |purged| purged.index + 1);
        let mut found: Vec<(u64, u64)> = purged.map(|purged| (purged.index, purged.term)).into_iter().collect();
        let mut cursor = view.scan(Table::LOG, &first.to_be_bytes(), None).ok()?;
        while let Some((index, row)) = cursor.row() {
            found.push((u64::from_be_bytes(index.try_into().ok()?), term_of(Bytes::copy_from_slice(row))?));
            cursor.advance().ok()?;
        }
        Some(found)
    }

    /// Makes an fsync fail after `writes` successful ones, or never. With `loses`, the failed write is lost.
    pub fn fail_sync_in(&self, writes: Option<u64>, loses: bool) {
        let mut faults = self.inner.faults.lock();
        faults.fail_sync_in = writes.map_or(0, |writes| writes + 1);
        faults.loses_failed = loses;
    }

    /// Corrupts the log's files.
    pub fn corrupt_log(&self) {
        let last = self.log().last().map(|(index, _)| *index);
        self.inner.faults.lock().corruption = Corruption { log: last, state: None, ever: true };
    }

    /// Corrupts the current state, if there is one. Only a scrub detects hidden corruption.
    pub fn corrupt_state(&self, is_hidden: bool) {
        let state = self.inner.current().map(|engine| (engine, is_hidden));
        self.inner.faults.lock().corruption = Corruption { state, log: None, ever: true };
    }

    /// Whether the current state is corrupt, or the log is corrupt or lost.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        let is_lost = self.inner.memory.read(LOG_LOST_MARKER).is_ok_and(|file| file.is_some());
        is_lost || self.inner.is_engine_corrupt(LOG) || self.inner.current().is_some_and(|engine| self.inner.is_engine_corrupt(&engine))
    }
}

impl Inner {
    /// The engine that holds the state.
    fn current(&self) -> Option<String> {
        Some(engine_name(&self.memory.read(CURRENT).ok()??).to_owned())
    }

    fn is_engine_corrupt(&self, engine: &str) -> bool {
        let corruption = &self.faults.lock().corruption;
        if engine == LOG { corruption.log.is_some() } else { corruption.state.as_ref().is_some_and(|(name, _)| name == engine) }
    }
}

fn corruption_error() -> io::Error {
    Error::State(CORRUPTION_ERROR.into()).into()
}

impl Disk for SimDisk {
    fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
        if name == LOG && self.inner.is_engine_corrupt(LOG) {
            return Err(corruption_error());
        }
        let engine = self.inner.memory.open(name, purpose)?;
        Ok(Arc::new(SimEngine { name: name.to_owned(), engine, disk: self.inner.clone() }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if name == LOG {
            self.inner.faults.lock().corruption.log = None;
            self.inner.checker.observe(&Event::LogRemoved { member: self.inner.member });
        }
        self.inner.memory.remove(name)
    }

    fn engines(&self) -> io::Result<Vec<String>> {
        self.inner.memory.engines()
    }

    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        self.inner.memory.read(file)
    }

    fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
        self.inner.memory.replace(file, content)?;
        if file == CORRUPTION_MARKER && !content.is_empty() {
            // Otherwise a member that loses synced data would be repaired, which would hide the bug.
            let detail = || format!("s{} wrote a corruption marker: {}", self.inner.member, String::from_utf8_lossy(content));
            let was_corrupted = self.inner.faults.lock().corruption.ever;
            self.inner.checker.check(was_corrupted, "only corruption is repaired", detail);
        }
        if file == CURRENT {
            let position = self.inner.positions.lock().get(engine_name(content)).cloned();
            if let Some(meta) = position.filter(|meta| meta.last.is_some()) {
                self.inner.checker.observe(&Event::Installed { member: self.inner.member, meta });
            }
        }
        Ok(())
    }

    fn location(&self) -> String {
        format!("disk of member {}", self.inner.member)
    }
}

struct SimEngine {
    name: String,
    engine: Arc<dyn Engine>,
    disk: Arc<Inner>,
}

/// The engine name in the content of [`CURRENT`], where a checksum follows it.
fn engine_name(content: &[u8]) -> &str {
    std::str::from_utf8(content).ok().and_then(|content| content.split(' ').next()).unwrap_or_default()
}

fn purged(log: &dyn View) -> Option<peer::LogId> {
    peer::LogId::decode(log.get(Table::META, PURGED).ok()??).ok()
}

fn term_of(row: Bytes) -> Option<u64> {
    Some(peer::Entry::decode(row).ok()?.id?.term)
}

impl SimEngine {
    fn term_at(&self, index: u64) -> Option<u64> {
        term_of(self.engine.view().ok()?.get(Table::LOG, &index.to_be_bytes()).ok()??)
    }

    /// The term of the entry before `index` in this log, if known.
    fn term_before(&self, index: u64) -> Option<u64> {
        let before = index.checked_sub(1)?;
        let view = self.engine.view().ok()?;
        if let Some(row) = view.get(Table::LOG, &before.to_be_bytes()).ok()? {
            return term_of(row);
        }
        let purged = purged(view.as_ref())?;
        (purged.index == before).then_some(purged.term)
    }

    /// The events for a completed write to the log.
    fn log_written(&self, changes: &[Change]) -> Vec<Event> {
        let member = self.disk.member;
        let mut events = Vec::new();
        let mut rows: Vec<LogRow> = Vec::new();
        for change in changes {
            let Some(value) = &change.value else { continue };
            if change.table == Table::META && change.key.as_ref() == VOTE {
                events.extend(peer::Vote::decode(value.clone()).ok().map(|vote| Event::Voted { member, vote }));
            }
            if change.table != Table::LOG {
                continue;
            }
            let Ok(entry) = peer::Entry::decode(value.clone()) else { continue };
            let Some(id) = entry.id else { continue };
            let before = rows.last().filter(|row| row.index + 1 == id.index).map(|row| row.term);
            let before = before.or_else(|| self.term_before(id.index));
            rows.push(LogRow { index: id.index, term: id.term, previous_term: before, entry: value.clone(), next_term: None });
        }
        if let Some(last) = rows.last_mut() {
            last.next_term = self.term_at(last.index + 1);
        }
        if !rows.is_empty() {
            events.push(Event::Logged { member, rows });
        }
        events
    }

    /// The event for a completed write to the state.
    fn state_written(&self, changes: &[Change]) -> Option<Event> {
        let meta = changes.iter().find(|change| change.table == Table::META && change.key.as_ref() == POSITION)?;
        let meta = peer::SnapshotMeta::decode(meta.value.clone()?).ok()?;
        self.disk.positions.lock().insert(self.name.clone(), meta.clone());
        if self.disk.current()? != self.name || meta.last.is_none() {
            return None;
        }
        let revision = changes.iter().find(|change| change.table == Table::META && change.key.as_ref() == b"revision");
        let revision = revision.and_then(|change| Some(i64::from_be_bytes(change.value.as_ref()?.as_ref().try_into().ok()?)));
        Some(Event::Applied { member: self.disk.member, meta, revision })
    }

    fn sync_fails(&self) -> bool {
        let mut faults = self.disk.faults.lock();
        if faults.fail_sync_in == 0 {
            return false;
        }
        faults.fail_sync_in -= 1;
        faults.fail_sync_in == 0
    }
}

impl Engine for SimEngine {
    fn view(&self) -> io::Result<Box<dyn View + '_>> {
        let view = self.engine.view()?;
        let is_visible =
            self.disk.faults.lock().corruption.state.as_ref().is_some_and(|(name, is_hidden)| *name == self.name && !is_hidden);
        Ok(if is_visible { Box::new(CorruptView) } else { view })
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let log = self.name == LOG;
        if sync && self.sync_fails() {
            // After a failed fsync, either the kernel has dropped the dirty page, or the write may still reach the disk.
            if self.disk.faults.lock().loses_failed {
                return Err(io::Error::other("simulated: input/output error, nothing was written"));
            }
            self.engine.write(changes, false)?;
            self.disk.checker.trace.note(&format!("s{} fsync failed", self.disk.member));
            return Err(io::Error::other("simulated: input/output error"));
        }
        let copy = changes.clone();
        self.engine.write(changes, sync)?;
        if log {
            for event in self.log_written(&copy) {
                self.disk.checker.observe(&event);
            }
        } else if let Some(event) = self.state_written(&copy) {
            self.disk.checker.observe(&event);
        }
        Ok(())
    }

    fn delete_range(&self, table: Table, start: &[u8], end: &[u8]) -> io::Result<()> {
        self.engine.delete_range(table, start, end)
    }

    fn flush(&self) -> io::Result<()> {
        if self.sync_fails() {
            self.disk.checker.trace.note(&format!("s{} flush failed", self.disk.member));
            return Err(io::Error::other("simulated: input/output error"));
        }
        self.engine.flush()
    }

    fn size(&self) -> u64 {
        self.engine.size()
    }

    fn reclaim(&self) -> io::Result<()> {
        if self.name == LOG {
            let purged = purged(self.engine.view()?.as_ref());
            self.disk.faults.lock().corruption.log.take_if(|last| purged.is_some_and(|purged| purged.index >= *last));
        }
        // Rotating the log to a new file syncs the previous one.
        self.engine.flush()
    }

    fn scrub(&self) -> ScrubSteps {
        Box::new(self.disk.is_engine_corrupt(&self.name).then(|| Err(corruption_error())).into_iter())
    }
}

/// The view of a corrupt state: every read fails.
struct CorruptView;

impl View for CorruptView {
    fn get(&self, _table: Table, _key: &[u8]) -> Result<Option<Bytes>> {
        Err(Error::State(CORRUPTION_ERROR.into()))
    }

    fn scan<'a>(&'a self, _table: Table, _start: &[u8], _end: Option<&[u8]>) -> Result<Box<dyn Cursor + 'a>> {
        Err(Error::State(CORRUPTION_ERROR.into()))
    }
}
