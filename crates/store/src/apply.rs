//! The apply thread: the only writer of the state. It runs committed commands, installs snapshots, deletes compacted rows when idle, and
//! passes the results on to watchers, the lessor and the token table.

mod row_cache;
#[cfg(test)]
mod tests;
pub(crate) mod worker;

use crate::apply::row_cache::{CachedView, RowCache};
use crate::auth::tokens::Tokens;
use crate::error::Error;
use crate::lease::lessor::Lessor;
use crate::metrics::SLOW_APPLY;
use crate::raft::state_machine::Batch;
use crate::runtime::mutation::{Mutation, active};
use crate::state::position::{POSITION_KEY, Position};
use crate::state::retired::RetiredEngine;
use crate::state::{StagedSnapshot, State};
use crate::types::{EntryOf, LogId, MAX_RESPONSES_BYTES, Outcome, Proposal, StoredMembers, Types, decode_command};
use crate::watch::hub::{Hub, Published};
use bytes::Bytes;
use crc32c::crc32c_append;
use openraft::EntryPayload;
use openraft::storage::ApplyResponder;
use prost::Message;
use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tricorn_mvcc::{LeaseChange, LogPosition, Machine, PendingWrites, Reader, Table, TokenChange};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// Rows examined in one step of purging compacted history. Apply waits for each step.
const PURGE_STEP_ROWS: usize = 64;
/// How far writes may get ahead of purging, in rows. Beyond that they wait, or history would grow as long as writes continue.
const MAX_PURGE_LAG_ROWS: usize = 16 << 10;
/// Bytes of rows in one engine write.
const BATCH_BYTES: usize = 4 << 20;
/// Responses up to this size are returned even when the entry's response budget is used up.
const SMALL_RESPONSE_BYTES: usize = 1 << 10;

/// Returns the response if it fits in the remaining budget. The command's writes stand either way.
fn within_budget(reply: Reply, budget: &mut usize) -> tricorn_mvcc::Result<Reply> {
    let (bytes, most) = (reply.encoded_len(), (*budget).max(SMALL_RESPONSE_BYTES));
    if bytes > most {
        return Err(tricorn_mvcc::Error::ResponseTooLarge { bytes, max: most });
    }
    *budget = budget.saturating_sub(bytes);
    Ok(reply)
}

/// Applies entries to the state. Owned by the apply thread.
pub(crate) struct Applier {
    pub state: Arc<State>,
    hub: Arc<Hub>,
    lessor: Arc<Lessor>,
    tokens: Arc<Tokens>,
    machine: Machine,
    position: Position,
    /// The end of the log at startup. Tokens issued up to there may have expired long ago, so replay does not restore them.
    pub logged_before: Option<LogId>,
    is_purging: bool,
    /// How many rows writes are ahead of purging.
    lag: usize,
    /// When the first compaction of the current purge was applied. `None` for work left by a restart or a snapshot.
    compacted_at: Option<std::time::Instant>,
    row_cache: RefCell<RowCache>,
    /// Engines that a snapshot replaced while they were still being read.
    replaced: Vec<RetiredEngine>,
}

/// The side effects of commands, apart from rows.
#[derive(Default)]
struct Effects {
    published: Vec<Published>,
    leases: Vec<LeaseChange>,
    tokens: Vec<TokenChange>,
}

impl Applier {
    pub fn new(state: Arc<State>, hub: Arc<Hub>, lessor: Arc<Lessor>, tokens: Arc<Tokens>) -> io::Result<Self> {
        let engine = state.engine();
        let view = engine.view()?;
        let machine = Machine::load(view.as_ref())?;
        let position = Position::read(view.as_ref())?;
        Ok(Self {
            machine,
            position,
            logged_before: None,
            is_purging: true,
            lag: 0,
            compacted_at: None,
            state: state.clone(),
            hub,
            lessor,
            tokens,
            row_cache: RefCell::default(),
            replaced: Vec::new(),
        })
    }

    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Whether there are compacted rows to delete.
    pub fn has_purge_work(&self) -> bool {
        self.is_purging
    }

    /// Applies entries in order. The rows of many entries and the resulting position go to the engine as one write.
    pub fn apply(&mut self, batch: Batch) -> io::Result<()> {
        self.check_order(&batch)?;
        self.remove_replaced();
        let mut remaining = batch.into_iter();
        while remaining.len() > 0 {
            self.apply_some(&mut remaining)?;
        }
        while self.lag > MAX_PURGE_LAG_ROWS {
            self.purge_step()?;
        }
        Ok(())
    }

    /// Rejects a gap or a repeat. A member that skipped an entry or applied it twice would silently diverge.
    fn check_order(&self, batch: &Batch) -> io::Result<()> {
        let first = self.position.applied.map_or(0, |applied| applied.index + 1);
        for (next, (entry, _)) in (first..).zip(batch) {
            if entry.log_id.index != next {
                let what = format!("cannot apply entry {}: the next index is {next}", entry.log_id.index);
                return Err(io::Error::other(what));
            }
        }
        Ok(())
    }

    fn apply_some(&mut self, entries: &mut std::vec::IntoIter<(EntryOf, Option<ApplyResponder<Types>>)>) -> io::Result<()> {
        let (taken, current) = (std::time::Instant::now(), self.state.current());
        let engine = &current.engine;
        let view = engine.view()?;
        let row_cache = std::mem::take(&mut self.row_cache);
        row_cache.borrow_mut().is_low_memory = engine.is_low_memory();
        let rows = CachedView { base: view.as_ref(), row_cache: &row_cache };
        let wants_prev_kv = self.hub.recalling.load(Ordering::Relaxed) > 0;
        let mut pending = PendingWrites::new(&rows)
            .with_blob_threshold(engine.blob_threshold())
            .with_blob_prev_kv(wants_prev_kv)
            .with_count_cache(&current.counts);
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
            pending.put(Table::META, Bytes::from_static(POSITION_KEY), self.position.to_wire().encode_to_vec().into());
        }
        // Rows take more than their length in the memtable, and less on disk later.
        let bytes = pending.bytes() as u64 * 2 + 1024;
        current.add_size(bytes);
        let started = std::time::Instant::now();
        pending.store(|changes| {
            row_cache.borrow_mut().written(&changes);
            engine.write(changes, false)
        })?;
        self.row_cache = row_cache;
        self.state.counters.commit.record(started.elapsed());
        self.state.counters.slow_applies.add((taken.elapsed() > SLOW_APPLY).into());
        if self.machine.compacted() > self.state.compacted() {
            if active(Mutation::WatchDroppedAtCompaction) {
                effects.published.clear();
            }
            self.state.set_compacted(self.machine.compacted());
            self.is_purging = true;
            self.compacted_at.get_or_insert(taken);
            self.state.counters.purges.last.store(crate::runtime::host::wall_ms() / 1000, Ordering::Relaxed);
        }
        if self.is_purging {
            self.lag += effects.published.iter().map(|published| published.events.len()).sum::<usize>();
        }
        self.lessor.changed(&effects.leases);
        self.tokens.changed(&effects.tokens);
        self.state.set_auth(self.machine.auth());
        self.state.set_alarms(&self.machine);
        self.hub.publish(&effects.published);
        self.state.applied.send_replace(self.position.at(self.machine.revision()));
        for (responder, outcome) in answers {
            responder.send(outcome);
        }
        Ok(())
    }

    /// Runs the command of an entry, or the commands of a batch in order.
    fn run(
        &mut self,
        pending: &mut PendingWrites<'_>,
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
        let (mut answers, mut budget) = (Vec::with_capacity(group.commands.len()), MAX_RESPONSES_BYTES);
        for command in group.commands {
            let reply =
                match self.run_one(pending, &decode_command(command)?, at, effects)?.and_then(|reply| within_budget(reply, &mut budget)) {
                    Ok(reply) => reply,
                    Err(error) => Reply::Failure(Error::Refused(error).to_failure()),
                };
            answers.push(peer::Answer { reply: Some(reply) });
        }
        Ok(Ok(Reply::Group(peer::Answers { answers })))
    }

    fn run_one(
        &mut self,
        pending: &mut PendingWrites<'_>,
        command: &peer::Command,
        at: LogId,
        effects: &mut Effects,
    ) -> io::Result<tricorn_mvcc::Result<Reply>> {
        let (before, started) = (self.machine.revision(), std::time::Instant::now());
        let applied = self.machine.apply(pending, command, LogPosition { term: at.leader_id.term, index: at.index });
        if let Some(error) = applied.result.as_ref().err().filter(|error| error.is_local()) {
            return Err(io::Error::new(io::Error::from(error.clone()).kind(), format!("apply entry {}: {error}", at.index)));
        }
        self.state.counters.applies.record(command.op.as_ref(), applied.result.is_ok(), started.elapsed());
        self.state.counters.applied(&applied);
        if applied.revision != before {
            effects.published.push(Published { revision: applied.revision, events: applied.events.into() });
        }
        effects.leases.extend(applied.leases);
        if Some(at) > self.logged_before {
            effects.tokens.extend(applied.tokens);
        }
        Ok(applied.result)
    }

    /// Deletes a few compacted rows.
    pub fn purge_step(&mut self) -> io::Result<()> {
        let (started, engine, sweeps) = (std::time::Instant::now(), self.state.engine(), &self.state.counters.purges);
        let view = engine.view()?;
        let mut pending = PendingWrites::new(view.as_ref());
        let done = pending.purge_compacted(PURGE_STEP_ROWS)?;
        pending.store(|changes| {
            sweeps.versions.add(changes.iter().filter(|change| change.table == Table::OLD).count() as u64);
            self.row_cache.borrow_mut().written(&changes);
            engine.write_background(changes).inspect(|()| sweeps.pauses.record(started.elapsed()))
        })?;
        self.lag = self.lag.saturating_sub(PURGE_STEP_ROWS);
        if done {
            (self.is_purging, self.lag) = (false, 0);
            if let Some(at) = self.compacted_at.take() {
                sweeps.times.record(at.elapsed());
            }
            self.state.purged_revision.send_replace(self.machine.compacted());
        }
        Ok(())
    }

    /// Replaces the whole state with a snapshot.
    pub fn install(&mut self, mut staged: StagedSnapshot) -> io::Result<()> {
        let engine = staged.engine()?.clone();
        engine.flush()?;
        let (machine, position, leases) = {
            let view = engine.view()?;
            let machine = Machine::load(view.as_ref())?;
            let leases = Reader::open(view.as_ref()).and_then(|reader| reader.leases())?;
            (machine, Position::read(view.as_ref())?, leases)
        };
        let state = &self.state;
        let old = state.switch_to(&mut staged)?;
        state.set_compacted(machine.compacted());
        self.lessor.replace(leases);
        self.tokens.clear();
        state.set_auth(machine.auth());
        state.set_alarms(&machine);
        self.hub.replaced(machine.revision());
        state.applied.send_replace(position.at(machine.revision()));
        self.machine = machine;
        self.position = position;
        self.row_cache.borrow_mut().clear();
        self.is_purging = true;
        self.replaced.push(old);
        self.remove_replaced();
        Ok(())
    }

    /// Deletes the replaced engines that no longer have readers.
    fn remove_replaced(&mut self) {
        for retired in self.replaced.extract_if(.., |retired| !retired.has_readers()) {
            self.state.remove(retired);
        }
    }
}

impl Drop for Applier {
    /// An engine that is still being read is left for the next start to delete.
    fn drop(&mut self) {
        self.replaced.iter_mut().filter(|retired| retired.has_readers()).for_each(|retired| retired.engine = None);
    }
}
