//! The replicated state: applied by one thread, read by everybody.

use crate::counters::{Counters, SLOW_APPLY};
use crate::current;
use crate::damage::Damage;
use crate::engine::{Disk, Engine, Purpose};
use crate::error::{Error, Result};
use crate::hub::{Hub, Published};
use crate::lessor::Lessor;
use crate::mutation::{Mutation, active};
use crate::position::{AppliedAt, Position, RAFT};
use crate::recent::{Recent, Remembered};
use crate::retired::{Remover, Retired};
use crate::tokens::Tokens;
use crate::types::{EntryOf, LogId, Outcome, Proposal, StoredMembers, Types, decode_command};
use arc_swap::ArcSwap;
use bytes::Bytes;
use crc32c::crc32c_append;
use openraft::EntryPayload;
use openraft::storage::ApplyResponder;
use parking_lot::Mutex;
use prost::Message;
use std::cell::{Cell, RefCell};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use tokio::sync::{Semaphore, watch};
use tricorn_mvcc::{
    Access, Answers, AuthState, Counts, LeaseChange, Machine, Pending, Place, Reader, RightsCache, Table, TokenChange, View,
};
use tricorn_proto::etcdserverpb::{AlarmMember, RangeRequest, RangeResponse};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// Log rows looked at by one step of giving compacted space back: what is to be applied waits for it.
const SWEEP_ROWS: usize = 64;
/// So many more keys may be changed than rows are looked at. Beyond that writes wait for it: else history would grow for as long as they come.
const SWEEP_LAG: usize = 16 << 10;
/// Bytes of rows written together.
const BATCH_BYTES: usize = 4 << 20;

/// Bytes of answers to the commands of one entry: each of a thousand may have read megabytes. Short ones are given beyond that.
pub(crate) const ANSWERS_BYTES: usize = 256 << 20;
const SHORT_ANSWER: usize = 1 << 10;

/// The engine in use, and what is remembered of its rows. That goes with it: revisions do not tell whether the next holds the same.
struct Current {
    name: String,
    engine: Arc<dyn Engine>,
    rights: Mutex<RightsCache>,
    counts: Counts,
    answers: Answers,
    /// See [`State::size`].
    size: AtomicU64,
}

impl Current {
    fn new(name: String, engine: Arc<dyn Engine>) -> Arc<Self> {
        let size = AtomicU64::new(u64::MAX);
        Arc::new(Self { name, engine, rights: Mutex::default(), counts: Counts::default(), answers: Answers::default(), size })
    }
}

/// What readers see.
pub(crate) struct State {
    pub disk: Arc<dyn Disk>,
    pub damage: Arc<Damage>,
    /// Taken for as long as a snapshot comes in or waits to be put in use: another one would lie in the same place.
    staging: Arc<Semaphore>,
    remover: Remover,
    current: ArcSwap<Current>,
    compacted: AtomicI64,
    pub applied: watch::Sender<AppliedAt>,
    /// The last compaction whose rows are all dropped; none until apply has looked, which it does at once.
    pub swept: watch::Sender<i64>,
    pub hub: Arc<Hub>,
    pub lessor: Arc<Lessor>,
    pub tokens: Tokens,
    /// The auth revision, doubled, and one more while authentication is on.
    auth: AtomicU64,
    /// What watches over space, as the state machine has it.
    room: ArcSwap<Room>,
    pub counters: Arc<Counters>,
}

/// What has been said to all members about the space that they may take.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Room {
    /// Of any kind, of any member.
    pub alarms: Vec<AlarmMember>,
    /// Bytes that the state may take, in the place of what the member's configuration says.
    pub quota: Option<u64>,
}

impl Room {
    fn of(machine: &Machine) -> Self {
        Self { alarms: machine.alarms().to_vec(), quota: machine.quota() }
    }
}

impl State {
    /// Opens the engine in use and removes what an interrupted snapshot left behind.
    pub fn open(disk: Arc<dyn Disk>, damage: Arc<Damage>, counters: Arc<Counters>, tokens: Tokens, remover: Remover) -> io::Result<Self> {
        let name = match current::read(disk.as_ref())? {
            Some(name) => name,
            None => {
                current::write(disk.as_ref(), current::FIRST)?;
                current::FIRST.to_owned()
            }
        };
        // Left by a mending that has not come to its end. A snapshot may get the name that it holds.
        if disk.read(current::COMING)?.is_some() {
            disk.replace(current::COMING, &[])?;
        }
        for other in disk.engines()? {
            if other.starts_with("state-") && other != name {
                disk.remove(&other)?;
            }
        }
        let engine = disk.open(&name, Purpose::State)?;
        let (machine, position, leases) = {
            let view = engine.view()?;
            let machine = Machine::load(view.as_ref())?;
            let leases = Reader::open(view.as_ref()).and_then(|reader| reader.leases())?;
            (machine, Position::read(view.as_ref())?, leases)
        };
        let lessor = Arc::new(Lessor::default());
        lessor.replace(leases);
        let revision = machine.revision();
        Ok(Self {
            hub: Arc::new(Hub::new(revision, counters.clone())),
            applied: watch::Sender::new(position.at(revision)),
            swept: watch::Sender::new(i64::MIN),
            compacted: AtomicI64::new(machine.compacted()),
            current: ArcSwap::new(Current::new(name, engine)),
            disk,
            damage,
            staging: Arc::new(Semaphore::new(1)),
            remover,
            lessor,
            tokens,
            auth: AtomicU64::new(packed(machine.auth())),
            room: ArcSwap::from_pointee(Room::of(&machine)),
            counters,
        })
    }

    pub fn engine(&self) -> Arc<dyn Engine> {
        self.current.load().engine.clone()
    }

    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// A range of one key, when that is all there is to it. Fails as [`Engine::peek`] does.
    pub fn latest(&self, request: &RangeRequest) -> io::Result<Option<RangeResponse>> {
        // In this order: a row that is not newer than the revision was the latest at that revision.
        let revision = self.applied.borrow().revision;
        let engine = self.engine();
        let failed = Cell::new(None);
        let peek = |table, key: &[u8]| engine.peek(table, key).map_err(|error| failed.set(Some(error))).ok()?;
        let found = Reader::latest(request, revision, peek);
        failed.into_inner().map_or(Ok(found), Err)
    }

    /// About the bytes that the state takes, never less; exact when that would be more than `enough`.
    pub fn size(&self, enough: u64) -> u64 {
        let current = self.current.load();
        let about = current.size.load(Ordering::Relaxed);
        if about <= enough {
            return about;
        }
        let exact = current.engine.size();
        current.size.store(exact, Ordering::Relaxed);
        exact
    }

    /// Asks something of the rows as they stand now.
    pub fn read<T>(&self, ask: impl FnOnce(&Reader<'_>) -> tricorn_mvcc::Result<T>) -> Result<T> {
        self.noticed(self.read_as(|engine| engine.view(), None, |reader, _| ask(reader)))
    }

    /// [Ends](Damage::end) a member that cannot read its own state.
    pub fn noticed<T>(&self, read: Result<T>) -> Result<T> {
        read.inspect_err(|error| match error {
            Error::Refused(tricorn_mvcc::Error::State(_)) => self.damage.end(error),
            // A new process will do: a whole state would keep it away for minutes.
            _ if error.is_of_reading() => self.damage.failure.note(error),
            _ => {}
        })
    }

    /// Asks for a caller, with what it may do to these very rows. `look` is [`Engine::view`] or [`Engine::glance`]; a failure is not [noticed](Self::noticed).
    pub fn read_as<T>(
        &self,
        look: fn(&dyn Engine) -> io::Result<Box<dyn View + '_>>,
        caller: Option<&peer::Caller>,
        ask: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T>,
    ) -> Result<T> {
        let current = self.current.load_full();
        let view = look(current.engine.as_ref()).map_err(|error| Error::disk("read the state", &error))?;
        let reader = Reader::open(view.as_ref())?.counting(&current.counts).reusing(&current.answers);
        let auth = if caller.is_some() { reader.auth_state()? } else { AuthState::default() };
        let access = if auth.enabled { Access::of(caller, auth, view.as_ref(), &mut current.rights.lock())? } else { Access::unlimited() };
        Ok(ask(&reader, &access)?)
    }

    /// Whether authentication is on, and the auth revision.
    pub fn auth(&self) -> AuthState {
        let packed = self.auth.load(Ordering::Acquire);
        AuthState { enabled: packed & 1 == 1, revision: packed >> 1 }
    }

    /// Alarms, and the quota if all members have been told one.
    pub fn room(&self) -> Arc<Room> {
        self.room.load_full()
    }

    /// The quota that all members have been told, if they have.
    pub fn quota(&self) -> Option<u64> {
        self.room.load().quota
    }

    fn set_room(&self, machine: &Machine) {
        let known = self.room.load();
        if known.quota != machine.quota() || known.alarms != machine.alarms() {
            self.room.store(Arc::new(Room::of(machine)));
        }
    }

    fn set_auth(&self, auth: AuthState) {
        self.auth.store(packed(auth), Ordering::Release);
    }

    pub fn position(&self) -> io::Result<Position> {
        let engine = self.engine();
        let view = engine.view()?;
        Position::read(view.as_ref())
    }

    /// Whether one that is [staged](Self::stage) is still there.
    pub fn is_staging(&self) -> bool {
        self.staging.available_permits() == 0
    }

    /// An engine to fill with a snapshot. The next one is to be had when it is in use, or gone: whoever sends it may give up before that,
    /// and send it again.
    pub fn stage(&self) -> io::Result<Staged> {
        let place = self.staging.clone().try_acquire_owned();
        let place = place.map_err(|_| io::Error::new(io::ErrorKind::WouldBlock, "a snapshot is coming in already"))?;
        let (_, unless_kept) = Retired::fresh(self.disk.clone(), current::next(&self.current.load().name), Some(place))?;
        Ok(Staged { unless_kept: Some(unless_kept), remover: self.remover.clone() })
    }
}

/// An answer, if there is room for it. What its command has written stands either way.
fn fitting(reply: Reply, room: &mut usize) -> tricorn_mvcc::Result<Reply> {
    let (bytes, most) = (reply.encoded_len(), (*room).max(SHORT_ANSWER));
    if bytes > most {
        return Err(tricorn_mvcc::Error::AnswerTooLarge { bytes, most });
    }
    *room = room.saturating_sub(bytes);
    Ok(reply)
}

fn packed(auth: AuthState) -> u64 {
    (auth.revision << 1) | u64::from(auth.enabled)
}

/// A snapshot that has arrived and is not in use yet; dropping it has it removed.
pub(crate) struct Staged {
    unless_kept: Option<Retired>,
    remover: Remover,
}

impl Staged {
    pub fn engine(&self) -> io::Result<&Arc<dyn Engine>> {
        self.unless_kept.as_ref().and_then(|staged| staged.engine.as_ref()).ok_or_else(staged_is_gone)
    }

    /// Lets its files stay, and says what they are named.
    fn keep(&mut self) -> io::Result<String> {
        let staged = self.unless_kept.as_mut().ok_or_else(staged_is_gone)?;
        staged.engine = None;
        Ok(staged.name.clone())
    }
}

fn staged_is_gone() -> io::Error {
    io::Error::other("the staged snapshot is gone")
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(unused) = self.unless_kept.take().filter(|staged| staged.engine.is_some()) {
            self.remover.remove(unused);
        }
    }
}

/// Entries and the proposers waiting for them.
pub(crate) type Batch = Vec<(EntryOf, Option<ApplyResponder<Types>>)>;

/// Owned by the apply thread: the only one that writes.
pub(crate) struct Applier {
    pub state: Arc<State>,
    machine: Machine,
    position: Position,
    /// Where the log ended when the member started. Tokens from up to there may have ended long ago, and are not handed out again.
    pub logged_before: Option<LogId>,
    sweeping: bool,
    /// By how many rows writes have outrun that.
    lag: usize,
    /// When the first of the compactions came whose rows are being dropped; none for what a start or a snapshot has left to do.
    compacted_at: Option<std::time::Instant>,
    recent: RefCell<Recent>,
    /// Engines that snapshots have replaced while somebody was reading them.
    replaced: Vec<Retired>,
}

/// What commands bring about beside rows.
#[derive(Default)]
struct Effects {
    published: Vec<Published>,
    leases: Vec<LeaseChange>,
    tokens: Vec<TokenChange>,
}

impl Applier {
    pub fn new(state: Arc<State>) -> io::Result<Self> {
        let engine = state.engine();
        let view = engine.view()?;
        let machine = Machine::load(view.as_ref())?;
        let position = Position::read(view.as_ref())?;
        Ok(Self {
            machine,
            position,
            logged_before: None,
            sweeping: true,
            lag: 0,
            compacted_at: None,
            state: state.clone(),
            recent: RefCell::default(),
            replaced: Vec::new(),
        })
    }

    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Whether there are compacted rows to drop.
    pub fn has_idle_work(&self) -> bool {
        self.sweeping
    }

    /// Applies in order; rows of many entries go to the engine as one write, with the position they lead to.
    pub fn apply(&mut self, batch: Batch) -> io::Result<()> {
        self.check_order(&batch)?;
        self.remove_replaced();
        let mut rest = batch.into_iter();
        while rest.len() > 0 {
            self.apply_some(&mut rest)?;
        }
        while self.lag > SWEEP_LAG {
            self.idle()?;
        }
        Ok(())
    }

    /// Refuses entries that do not follow each other and what has been applied. A member that left one out, or took one twice, would go on
    /// with a state that no other has.
    fn check_order(&self, batch: &Batch) -> io::Result<()> {
        let first = self.position.applied.map_or(0, |applied| applied.index + 1);
        for (next, (entry, _)) in (first..).zip(batch) {
            if entry.log_id.index != next {
                let what = format!("entry {} is to be applied, and the next one is {next}", entry.log_id);
                return Err(io::Error::other(what));
            }
        }
        Ok(())
    }

    fn apply_some(&mut self, entries: &mut std::vec::IntoIter<(EntryOf, Option<ApplyResponder<Types>>)>) -> io::Result<()> {
        let (taken, current) = (std::time::Instant::now(), self.state.current.load_full());
        let engine = &current.engine;
        let view = engine.view()?;
        let recent = std::mem::take(&mut self.recent);
        recent.borrow_mut().is_thrifty = engine.is_thrifty();
        let rows = Remembered { base: view.as_ref(), recent: &recent };
        let recalls = self.state.hub.recalling.load(Ordering::Relaxed) > 0;
        let mut pending = Pending::new(&rows).apart_from(engine.apart_from()).recalling(recalls).counting(&current.counts);
        let mut effects = Effects::default();
        let mut answers = Vec::new();
        while pending.bytes() < BATCH_BYTES {
            let Some((entry, responder)) = entries.next() else { break };
            let outcome = match entry.payload {
                EntryPayload::Blank => Outcome::default(),
                EntryPayload::Membership(members) => {
                    self.position.members = StoredMembers::new(Some(entry.log_id), members);
                    Outcome::default()
                }
                EntryPayload::Normal(proposal) => Outcome(Some(self.run(&mut pending, proposal, entry.log_id, &mut effects)?)),
            };
            self.position.advance(entry.log_id);
            answers.extend(responder.map(|responder| (responder, outcome)));
        }
        if !active(Mutation::PositionForgotten) {
            pending.put(Table::META, Bytes::from_static(RAFT), self.position.to_wire().encode_to_vec().into());
        }
        // Rows take more than their bytes in memory, and then less on disk.
        let bytes = pending.bytes() as u64 * 2 + 1024;
        // A sum that has not been taken yet stays at its most.
        let _sum = current.size.try_update(Ordering::Relaxed, Ordering::Relaxed, |sum| Some(sum.saturating_add(bytes)));
        let began = std::time::Instant::now();
        pending.store(|changes| {
            recent.borrow_mut().written(&changes);
            engine.write(changes, false)
        })?;
        self.recent = recent;
        self.state.counters.commit.record(began.elapsed());
        self.state.counters.slow_applies.add((taken.elapsed() > SLOW_APPLY).into());
        if self.machine.compacted() > self.state.compacted() {
            if active(Mutation::WatchDroppedAtCompaction) {
                effects.published.clear();
            }
            self.state.compacted.store(self.machine.compacted(), Ordering::Release);
            self.sweeping = true;
            self.compacted_at.get_or_insert(taken);
            self.state.counters.sweeps.last.store(crate::host::wall_ms() / 1000, Ordering::Relaxed);
        }
        if self.sweeping {
            self.lag += effects.published.iter().map(|published| published.events.len()).sum::<usize>();
        }
        self.state.lessor.changed(&effects.leases);
        self.state.tokens.changed(&effects.tokens);
        self.state.set_auth(self.machine.auth());
        self.state.set_room(&self.machine);
        self.state.hub.publish(&effects.published);
        self.state.applied.send_replace(self.position.at(self.machine.revision()));
        for (responder, outcome) in answers {
            responder.send(outcome);
        }
        Ok(())
    }

    /// Runs the command of an entry, or those of a group one after the other.
    fn run(
        &mut self,
        pending: &mut Pending<'_>,
        proposal: Proposal,
        at: LogId,
        effects: &mut Effects,
    ) -> io::Result<tricorn_mvcc::Result<Reply>> {
        self.state.counters.applied_bytes.add(proposal.bytes.len() as u64);
        self.position.digest = self.position.digest.map(|crc| crc32c_append(crc32c_append(crc, &at.index.to_be_bytes()), &proposal.bytes));
        let command = decode_command(proposal.bytes)?;
        let group = match command.op {
            Some(Op::Group(group)) => group,
            _ => return self.run_one(pending, &command, at, effects),
        };
        let (mut answers, mut room) = (Vec::with_capacity(group.commands.len()), ANSWERS_BYTES);
        for command in group.commands {
            let reply = match self.run_one(pending, &decode_command(command)?, at, effects)?.and_then(|reply| fitting(reply, &mut room)) {
                Ok(reply) => reply,
                Err(error) => Reply::Failure(Error::Refused(error).to_failure()),
            };
            answers.push(peer::Answer { reply: Some(reply) });
        }
        Ok(Ok(Reply::Group(peer::Answers { answers })))
    }

    fn run_one(
        &mut self,
        pending: &mut Pending<'_>,
        command: &peer::Command,
        at: LogId,
        effects: &mut Effects,
    ) -> io::Result<tricorn_mvcc::Result<Reply>> {
        let (before, begun) = (self.machine.revision(), std::time::Instant::now());
        let applied = self.machine.apply(pending, command, Place { term: at.leader_id.term, index: at.index });
        if let Some(error) = applied.answer.as_ref().err().filter(|error| error.is_local()) {
            return Err(io::Error::new(io::Error::from(error.clone()).kind(), format!("apply entry {at}: {error}")));
        }
        self.state.counters.applies.record(command.op.as_ref(), applied.answer.is_ok(), begun.elapsed());
        self.state.counters.applied(&applied);
        if applied.revision != before {
            effects.published.push(Published { revision: applied.revision, events: applied.events.into() });
        }
        effects.leases.extend(applied.leases);
        if Some(at) > self.logged_before {
            effects.tokens.extend(applied.tokens);
        }
        Ok(applied.answer)
    }

    /// Drops a few compacted rows.
    pub fn idle(&mut self) -> io::Result<()> {
        let (begun, engine, sweeps) = (std::time::Instant::now(), self.state.engine(), &self.state.counters.sweeps);
        let view = engine.view()?;
        let mut pending = Pending::new(view.as_ref());
        let done = pending.sweep(SWEEP_ROWS)?;
        pending.store(|changes| {
            sweeps.versions.add(changes.iter().filter(|change| change.table == Table::OLD).count() as u64);
            self.recent.borrow_mut().written(&changes);
            engine.keep_house(changes).inspect(|()| sweeps.pauses.record(begun.elapsed()))
        })?;
        self.lag = self.lag.saturating_sub(SWEEP_ROWS);
        if done {
            (self.sweeping, self.lag) = (false, 0);
            if let Some(at) = self.compacted_at.take() {
                sweeps.times.record(at.elapsed());
            }
            self.state.swept.send_replace(self.machine.compacted());
        }
        Ok(())
    }

    /// Puts a snapshot in the place of everything.
    pub fn install(&mut self, mut staged: Staged) -> io::Result<()> {
        let engine = staged.engine()?.clone();
        engine.flush()?;
        let (machine, position, leases) = {
            let view = engine.view()?;
            let machine = Machine::load(view.as_ref())?;
            let leases = Reader::open(view.as_ref()).and_then(|reader| reader.leases())?;
            (machine, Position::read(view.as_ref())?, leases)
        };
        let state = &self.state;
        // Even if this fails, the next start may find it named: so it stays, and no other snapshot may take its place.
        let name = staged.keep()?;
        current::write(state.disk.as_ref(), &name).inspect_err(|_| state.staging.close())?;
        let old = state.current.swap(Current::new(name, engine));
        state.compacted.store(machine.compacted(), Ordering::Release);
        state.lessor.replace(leases);
        state.tokens.clear();
        state.set_auth(machine.auth());
        state.set_room(&machine);
        state.hub.replaced(machine.revision());
        state.applied.send_replace(position.at(machine.revision()));
        self.machine = machine;
        self.position = position;
        self.recent.borrow_mut().clear();
        self.sweeping = true;
        self.replaced.push(Retired { name: old.name.clone(), engine: Some(old.engine.clone()), disk: state.disk.clone(), _place: None });
        drop(old);
        self.remove_replaced();
        Ok(())
    }

    /// Has what snapshots have replaced removed, once nobody reads it.
    fn remove_replaced(&mut self) {
        for retired in self.replaced.extract_if(.., |retired| !retired.is_read()) {
            self.state.remover.remove(retired);
        }
    }
}

impl Drop for Applier {
    /// What is still being read stays until the next start.
    fn drop(&mut self) {
        self.replaced.iter_mut().filter(|retired| retired.is_read()).for_each(|retired| retired.engine = None);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::engine::MemoryDisk;
    use crate::position::MILESTONE;
    use crate::types::log_id;
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;
    use tokio::sync::mpsc;

    /// Replaces small files, and may say that it could not.
    #[derive(Clone, Default)]
    struct Doubtful {
        disk: MemoryDisk,
        fails: Arc<AtomicBool>,
        /// Keeps no reference to the engines that it opens, like a directory.
        is_unshared: bool,
    }

    impl Disk for Doubtful {
        fn open(&self, name: &str, purpose: Purpose) -> io::Result<Arc<dyn Engine>> {
            let engine = self.disk.open(name, purpose)?;
            if self.is_unshared { MemoryDisk::default().open(name, purpose) } else { Ok(engine) }
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            self.disk.remove(name)
        }

        fn engines(&self) -> io::Result<Vec<String>> {
            self.disk.engines()
        }

        fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
            self.disk.read(file)
        }

        fn replace(&self, file: &str, content: &[u8]) -> io::Result<()> {
            self.disk.replace(file, content)?;
            if self.fails.load(Ordering::Relaxed) { Err(io::Error::other("the directory cannot be synced")) } else { Ok(()) }
        }

        fn location(&self) -> String {
            self.disk.location()
        }
    }

    /// With what it gives to be removed.
    fn open_on(disk: Arc<dyn Disk>) -> (Arc<State>, mpsc::Receiver<Retired>) {
        let (remover, to_remove) = Remover::new();
        let damage = Arc::new(Damage::new(disk.clone()));
        (Arc::new(State::open(disk, damage, Arc::default(), Tokens::new(Duration::from_secs(1)), remover).unwrap()), to_remove)
    }

    fn batch_of(index: u64, op: Op) -> Batch {
        let command = peer::Command { op: Some(op), ..peer::Command::default() };
        let payload = EntryPayload::Normal(Proposal { bytes: command.encode_to_vec().into() });
        vec![(EntryOf { log_id: log_id(1, index), payload }, None)]
    }

    /// One that has nobody to remove things for it.
    fn open(disk: &Doubtful) -> Arc<State> {
        open_on(Arc::new(disk.clone())).0
    }

    #[test]
    fn a_snapshot_that_waits_to_be_installed_is_left_alone() {
        let disk = Doubtful::default();
        let state = open(&disk);
        let waiting = state.stage().unwrap();
        // Whoever sent it has not heard that it arrived, and sends it again.
        assert!(state.stage().is_err());
        assert!(disk.engines().unwrap().contains(&"state-2".to_owned()));
        drop(waiting);
        assert!(state.stage().is_ok());
    }

    #[test]
    fn a_snapshot_that_broke_off_is_removed_by_another_and_keeps_its_place_until_then() {
        let disk = Doubtful::default();
        let (state, mut to_remove) = open_on(Arc::new(disk.clone()));
        drop(state.stage().unwrap());
        assert_eq!((disk.engines().unwrap().len(), state.stage().is_ok()), (2, false));
        drop(to_remove.try_recv().unwrap());
        assert_eq!((disk.engines().unwrap().len(), state.stage().is_ok()), (1, true));
    }

    #[test]
    fn a_snapshot_that_may_be_named_as_the_state_in_use_is_not_removed() {
        let disk = Doubtful::default();
        let state = open(&disk);
        let mut applier = Applier::new(state.clone()).unwrap();
        let staged = state.stage().unwrap();
        disk.fails.store(true, Ordering::Relaxed);
        assert!(applier.install(staged).is_err());
        disk.fails.store(false, Ordering::Relaxed);
        // Its leader sends it again before the member has ended.
        assert!(state.stage().is_err());
        assert_eq!(open(&disk).current.load().name, "state-2");
    }

    #[test]
    fn a_replaced_state_goes_when_its_last_reader_has() {
        let disk = Arc::new(Doubtful { is_unshared: true, ..Doubtful::default() });
        let (state, mut to_remove) = open_on(disk.clone());
        let (mut applier, read) = (Applier::new(state.clone()).unwrap(), state.engine());
        applier.install(state.stage().unwrap()).unwrap();
        assert_eq!(disk.engines().unwrap().len(), 2);
        assert!(to_remove.is_empty());
        drop(read);
        applier.apply(Vec::new()).unwrap();
        assert_eq!(disk.engines().unwrap().len(), 2, "apply does not wait for the files to go");
        drop(to_remove.try_recv().unwrap());
        assert_eq!(disk.engines().unwrap(), ["state-2"]);
    }

    fn send(from: &Applier, to: &mut Applier) {
        let staged = to.state.stage().unwrap();
        let (mut loader, (head, _known)) =
            (crate::snapshot::Loader::new(staged.engine().unwrap().clone()), tokio::sync::oneshot::channel());
        crate::snapshot::stream_rows(from.state.engine().as_ref(), 7, head, &mut |chunk| loader.feed(&chunk?)).unwrap();
        loader.finish().unwrap();
        to.install(staged).unwrap();
    }

    /// In a quiet group no entry comes behind it that would set things right.
    #[tokio::test]
    async fn all_of_a_snapshot_counts_at_once_and_outlasts_a_crash() {
        use tricorn_proto::etcdserverpb::{AuthRoleAddRequest, CompactionRequest, LeaseGrantRequest, PutRequest};
        let disk = Doubtful::default();
        let [mut ahead, mut behind] = [&Doubtful::default(), &disk].map(|disk| Applier::new(open(disk)).unwrap());
        let role = peer::auth_command::Op::RoleAdd(AuthRoleAddRequest { name: "r".into() });
        let ops = [
            Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() }),
            Op::Compact(CompactionRequest { revision: 2, physical: false }),
            Op::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 60 }),
            Op::Auth(peer::AuthCommand { op: Some(role) }),
            Op::Quota(peer::SetQuota { bytes: 7 }),
        ];
        (0..).zip(ops).for_each(|(index, op)| ahead.apply(batch_of(index, op)).unwrap());
        behind.state.tokens.changed(&[TokenChange::Issued { token: "old".into(), user: "u".into() }]);
        let options = crate::WatchOptions { key: "k".into(), ..crate::WatchOptions::default() };
        let mut watch = crate::Watcher::new(behind.state.clone(), options);
        send(&ahead, &mut behind);

        let told =
            |state: &State| (state.applied.borrow().index, state.compacted(), state.lessor.ids(), state.auth().revision, state.quota());
        assert_eq!(
            [told(&behind.state), told(&open(&Doubtful { disk: disk.disk.crash(), ..Doubtful::default() }))],
            [(); 2].map(|()| (4, 2, vec![9], 2, Some(7)))
        );
        assert_eq!(behind.state.tokens.user("old"), None, "it may have been revoked meanwhile");
        let heard = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
        assert!(matches!(heard, Ok(Some(crate::WatchMessage::Events { revision: 2, .. }))), "{heard:?}");
    }

    #[test]
    fn what_was_read_of_a_state_is_not_told_of_the_next() {
        let filled = |keys: u64, byte: u8| {
            let mut applier = Applier::new(open(&Doubtful::default())).unwrap();
            for index in 0..2000 {
                let (key, value) = (format!("k{:04}", index % keys).into(), vec![byte; 1000].into());
                applier
                    .apply(batch_of(index, Op::Put(tricorn_proto::etcdserverpb::PutRequest { key, value, ..Default::default() })))
                    .unwrap();
            }
            applier
        };
        let told = |state: &State| {
            let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
            let count = state.read(|reader| reader.range(&RangeRequest { limit: 1, ..all.clone() })).unwrap().count;
            (count, state.read(|reader| reader.range_encoded(&all)).unwrap())
        };
        // As many revisions, and other rows.
        let (mut stray, sound) = (filled(2000, 1), filled(1999, 2));
        assert!(told(&stray.state) == told(&stray.state));
        send(&sound, &mut stray);
        assert!(told(&stray.state) == told(&sound.state));
    }

    #[test]
    fn what_does_not_follow_is_not_applied() {
        let state = open(&Doubtful::default());
        let mut applier = Applier::new(state.clone()).unwrap();
        for (given, is_next, applied) in [
            (vec![1], false, 0),
            (vec![0, 1], true, 1),
            (vec![1], false, 1),
            (vec![3], false, 1),
            // Not even the first of these.
            (vec![2, 4], false, 1),
            (vec![2, 2], false, 1),
            (vec![2, 3], true, 3),
        ] {
            let blank = |index: &u64| (EntryOf { log_id: log_id(1, *index), payload: EntryPayload::Blank }, None);
            assert_eq!(applier.apply(given.iter().map(blank).collect()).is_ok(), is_next, "{given:?}");
            assert_eq!(state.applied.borrow().index, applied, "{given:?}");
        }
    }

    #[test]
    fn the_digest_is_of_the_commands_whatever_restarts_lie_between_them() {
        let put = |key: &'static str| Op::Put(tricorn_proto::etcdserverpb::PutRequest { key: key.into(), ..Default::default() });
        let digests = |first, is_restarted, is_from_before_digests| {
            let disk = Doubtful::default();
            let mut applier = Applier::new(open(&disk)).unwrap();
            applier.apply(batch_of(0, put(first))).unwrap();
            if is_from_before_digests {
                Position { digest: None, ..applier.position.clone() }.store(applier.state.engine().as_ref()).unwrap();
            }
            if is_restarted {
                applier = Applier::new(open(&disk)).unwrap();
            }
            (1..MILESTONE + 2).for_each(|index| applier.apply(batch_of(index, put("k"))).unwrap());
            let state = if is_restarted { open(&disk) } else { applier.state.clone() };
            state.applied.borrow().digests
        };
        let usual = digests("a", false, false);
        assert_eq!(usual.map(|digest| digest.unwrap().index), [MILESTONE + 1, MILESTONE]);
        assert_eq!(digests("a", true, false), usual);
        assert!(digests("b", false, false).iter().all(|other| !usual.contains(other)));
        assert_eq!(digests("a", true, true), [None; 2]);
    }

    #[test]
    fn long_answers_leave_room_for_short_ones() {
        let answer = |bytes| {
            let prev_kv = Some(tricorn_proto::mvccpb::KeyValue { value: vec![0; bytes].into(), ..Default::default() });
            Reply::Put(tricorn_proto::etcdserverpb::PutResponse { header: None, prev_kv })
        };
        let mut room = 10_000;
        let given = [6000, 6000, 3500, 2000, 900, 900].map(|bytes| fitting(answer(bytes), &mut room).is_ok());
        assert_eq!(given, [true, false, true, false, true, true]);
    }

    #[test]
    fn what_is_compacted_goes_though_writes_never_pause() {
        use tricorn_proto::etcdserverpb::{CompactionRequest, PutRequest};
        let state = open(&Doubtful::default());
        let mut applier = Applier::new(state.clone()).unwrap();
        let put = || Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        let compact = Op::Compact(CompactionRequest { revision: 1000, physical: false });
        let ops = std::iter::repeat_with(put).take(1000).chain([compact]).chain(std::iter::repeat_with(put).take(SWEEP_LAG + 1000));
        for (index, op) in (0..).zip(ops) {
            applier.apply(batch_of(index, op)).unwrap();
        }
        assert_eq!(*state.swept.borrow(), 1000);
    }
}
