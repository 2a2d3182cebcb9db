//! The applied state as readers see it: the engine in use, the applied position, alarms and the auth revision. Only the apply thread
//! (`crate::apply`) writes to it.

pub(crate) mod alarms;
pub(crate) mod damage;
pub(crate) mod position;
pub(crate) mod retired;

use crate::data_dir::current;
use crate::engine::{Disk, Engine, Purpose};
use crate::error::{Error, Result};
use crate::metrics::Counters;
use crate::state::alarms::AlarmState;
use crate::state::damage::Damage;
use crate::state::position::{AppliedAt, Position};
use crate::state::retired::{EngineRemover, RetiredEngine};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use tokio::sync::{Semaphore, watch};
use tricorn_mvcc::{Access, AuthState, CountCache, Machine, PermissionCache, Reader, View};
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tricorn_proto::peer;

/// The engine in use and its caches. They are replaced together: equal revisions do not prove that another engine has equal rows.
pub(crate) struct Current {
    name: String,
    pub engine: Arc<dyn Engine>,
    rights: Mutex<PermissionCache>,
    pub counts: CountCache,
    /// See [`State::size`].
    size: AtomicU64,
}

impl Current {
    fn new(name: String, engine: Arc<dyn Engine>) -> Arc<Self> {
        Arc::new(Self { name, engine, rights: Mutex::default(), counts: CountCache::default(), size: AtomicU64::new(u64::MAX) })
    }

    /// Adds to the size estimate. One that has never been measured stays at `u64::MAX`.
    pub fn add_size(&self, bytes: u64) {
        let _sum = self.size.try_update(Ordering::Relaxed, Ordering::Relaxed, |sum| Some(sum.saturating_add(bytes)));
    }
}

/// The applied state of one member.
pub(crate) struct State {
    pub disk: Arc<dyn Disk>,
    pub damage: Arc<Damage>,
    /// Held while a snapshot is received or waits to be installed, because a second one would use the same directory.
    staging: Arc<Semaphore>,
    remover: EngineRemover,
    current: ArcSwap<Current>,
    compacted: AtomicI64,
    pub applied: watch::Sender<AppliedAt>,
    /// The last compaction whose rows are all deleted; `i64::MIN` until apply has checked, which it does at startup.
    pub purged_revision: watch::Sender<i64>,
    /// The auth revision shifted left by one; the low bit is set while authentication is enabled.
    auth: AtomicU64,
    /// The state machine's alarms and quota.
    alarms: ArcSwap<AlarmState>,
    pub counters: Arc<Counters>,
}

impl State {
    /// Opens the engine in use and removes what an interrupted snapshot left behind.
    pub fn open(disk: Arc<dyn Disk>, damage: Arc<Damage>, counters: Arc<Counters>, remover: EngineRemover) -> io::Result<Self> {
        let name = match current::read(disk.as_ref())? {
            Some(name) => name,
            None => {
                current::write(disk.as_ref(), current::FIRST)?;
                current::FIRST.to_owned()
            }
        };
        // Left by an interrupted repair. A snapshot may reuse the name in it.
        if disk.read(current::INCOMING_FILE)?.is_some() {
            disk.replace(current::INCOMING_FILE, &[])?;
        }
        for other in disk.engines()? {
            if other.starts_with("state-") && other != name {
                disk.remove(&other)?;
            }
        }
        let engine = disk.open(&name, Purpose::State)?;
        let (machine, position) = {
            let view = engine.view()?;
            (Machine::load(view.as_ref())?, Position::read(view.as_ref())?)
        };
        let revision = machine.revision();
        Ok(Self {
            applied: watch::Sender::new(position.at(revision)),
            purged_revision: watch::Sender::new(i64::MIN),
            compacted: AtomicI64::new(machine.compacted()),
            current: ArcSwap::new(Current::new(name, engine)),
            disk,
            damage,
            staging: Arc::new(Semaphore::new(1)),
            remover,
            auth: AtomicU64::new(packed(machine.auth())),
            alarms: ArcSwap::from_pointee(AlarmState::of(&machine)),
            counters,
        })
    }

    pub fn engine(&self) -> Arc<dyn Engine> {
        self.current.load().engine.clone()
    }

    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// The fast path for a plain read of one key. Fails like [`Engine::peek`].
    pub fn latest(&self, request: &RangeRequest) -> io::Result<Option<RangeResponse>> {
        // Read the revision first: a row that is not newer than it was the latest at that revision.
        let revision = self.applied.borrow().revision;
        let engine = self.engine();
        let failed = Cell::new(None);
        let peek = |table, key: &[u8]| engine.peek(table, key).map_err(|error| failed.set(Some(error))).ok()?;
        let found = Reader::latest(request, revision, peek);
        failed.into_inner().map_or(Ok(found), Err)
    }

    /// An upper estimate of the state's size in bytes. It is measured exactly if the estimate exceeds `threshold`.
    pub fn size(&self, threshold: u64) -> u64 {
        let current = self.current.load();
        let estimate = current.size.load(Ordering::Relaxed);
        if estimate <= threshold {
            return estimate;
        }
        let exact = current.engine.size();
        current.size.store(exact, Ordering::Relaxed);
        exact
    }

    /// Runs a read on a consistent view of the current rows.
    pub fn read<T>(&self, read: impl FnOnce(&Reader<'_>) -> tricorn_mvcc::Result<T>) -> Result<T> {
        self.check_read(self.read_as(|engine| engine.view(), None, |reader, _| read(reader)))
    }

    /// [Fails](Damage::mark_and_stop) the member if a read shows that it cannot read its own state.
    pub fn check_read<T>(&self, read: Result<T>) -> Result<T> {
        read.inspect_err(|error| match error {
            Error::Refused(tricorn_mvcc::Error::State(_)) => self.damage.mark_and_stop(error),
            // A restart is enough; fetching a whole state would keep the member down for minutes.
            _ if error.is_read_failure() => self.damage.failure.report(error),
            _ => {}
        })
    }

    /// Runs a read with the permissions that `caller` has in the same view. `open_view` is [`Engine::view`] or [`Engine::cached_view`].
    /// Errors are not [checked](Self::check_read).
    pub fn read_as<T>(
        &self,
        open_view: fn(&dyn Engine) -> io::Result<Box<dyn View + '_>>,
        caller: Option<&peer::Caller>,
        read: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T>,
    ) -> Result<T> {
        let current = self.current.load_full();
        let view = open_view(current.engine.as_ref()).map_err(|error| Error::disk("read the state", &error))?;
        let reader = Reader::open(view.as_ref())?.with_count_cache(&current.counts);
        let auth = if caller.is_some() { reader.auth_state()? } else { AuthState::default() };
        let access = if auth.enabled { Access::of(caller, auth, view.as_ref(), &mut current.rights.lock())? } else { Access::unlimited() };
        Ok(read(&reader, &access)?)
    }

    /// Whether authentication is enabled, and the auth revision.
    pub fn auth(&self) -> AuthState {
        let packed = self.auth.load(Ordering::Acquire);
        AuthState { enabled: packed & 1 == 1, revision: packed >> 1 }
    }

    /// The alarms and the cluster-wide quota, as of one moment.
    pub fn alarms(&self) -> Arc<AlarmState> {
        self.alarms.load_full()
    }

    /// The cluster-wide quota, if one has been set.
    pub fn quota(&self) -> Option<u64> {
        self.alarms.load().quota
    }

    /// Publishes the state machine's alarms and quota.
    pub fn set_alarms(&self, machine: &Machine) {
        let known = self.alarms.load();
        if known.quota != machine.quota() || known.alarms != machine.alarms() {
            self.alarms.store(Arc::new(AlarmState::of(machine)));
        }
    }

    /// Publishes the auth state.
    pub fn set_auth(&self, auth: AuthState) {
        self.auth.store(packed(auth), Ordering::Release);
    }

    pub fn position(&self) -> io::Result<Position> {
        let engine = self.engine();
        let view = engine.view()?;
        Position::read(view.as_ref())
    }

    /// Whether a [staged](Self::stage) snapshot exists.
    pub fn is_staging(&self) -> bool {
        self.staging.available_permits() == 0
    }

    /// Creates an engine to fill with a snapshot. There is only one until it is installed or deleted: the leader may time out and send the
    /// snapshot again before that.
    pub fn stage(&self) -> io::Result<StagedSnapshot> {
        let permit = self.staging.clone().try_acquire_owned();
        let permit = permit.map_err(|_| io::Error::new(io::ErrorKind::WouldBlock, "another snapshot is already being received"))?;
        let (_, guard) = RetiredEngine::fresh(self.disk.clone(), current::next(&self.current.load().name), Some(permit))?;
        Ok(StagedSnapshot { guard: Some(guard), remover: self.remover.clone() })
    }

    /// The engine in use, with its caches.
    pub fn current(&self) -> Arc<Current> {
        self.current.load_full()
    }

    /// Reads all leases. Blocks.
    pub fn leases(&self) -> io::Result<Vec<tricorn_mvcc::Lease>> {
        let engine = self.engine();
        Ok(Reader::open(engine.view()?.as_ref())?.leases()?)
    }

    /// Publishes the revision of the last compaction.
    pub fn set_compacted(&self, revision: i64) {
        self.compacted.store(revision, Ordering::Release);
    }

    /// Makes a staged snapshot the engine in use, also for the next start. Returns the replaced engine. Blocks.
    pub fn switch_to(&self, staged: &mut StagedSnapshot) -> io::Result<RetiredEngine> {
        let engine = staged.engine()?.clone();
        // A failed write may still have named the new engine: its files must stay, and no other snapshot may reuse the name.
        let name = staged.keep()?;
        current::write(self.disk.as_ref(), &name).inspect_err(|_| self.staging.close())?;
        let old = self.current.swap(Current::new(name, engine));
        Ok(RetiredEngine { name: old.name.clone(), engine: Some(old.engine.clone()), disk: self.disk.clone(), _permit: None })
    }

    /// Deletes an engine in the background.
    pub fn remove(&self, retired: RetiredEngine) {
        self.remover.remove(retired);
    }
}

fn packed(auth: AuthState) -> u64 {
    (auth.revision << 1) | u64::from(auth.enabled)
}

/// A received snapshot that is not installed yet. Dropping it deletes it.
pub(crate) struct StagedSnapshot {
    guard: Option<RetiredEngine>,
    remover: EngineRemover,
}

impl StagedSnapshot {
    pub fn engine(&self) -> io::Result<&Arc<dyn Engine>> {
        self.guard.as_ref().and_then(|staged| staged.engine.as_ref()).ok_or_else(staged_is_gone)
    }

    /// Keeps its files, and returns the engine's name.
    fn keep(&mut self) -> io::Result<String> {
        let staged = self.guard.as_mut().ok_or_else(staged_is_gone)?;
        staged.engine = None;
        Ok(staged.name.clone())
    }
}

fn staged_is_gone() -> io::Error {
    io::Error::other("the staged snapshot is gone")
}

impl Drop for StagedSnapshot {
    fn drop(&mut self) {
        if let Some(unused) = self.guard.take().filter(|staged| staged.engine.is_some()) {
            self.remover.remove(unused);
        }
    }
}
