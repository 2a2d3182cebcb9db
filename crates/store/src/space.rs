//! How much room the state may take: the quota or else the disks, the alarm of a member that has used it up, and how room is given back. Other alarms are raised in the same way.

use crate::error::{Error, Result};
use crate::host;
use crate::leases::command;
use crate::node::Node;
use crate::state::Room;
use crate::ticks::{Ticks, insist};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use tricorn_proto::peer::command::Op;

/// How long it is waited for compacted rows to go: they go slowly, so that nobody else notices.
const SWEEP: Duration = Duration::from_mins(10);
/// Is there while an alarm is this member's to take back, also after a restart on a larger disk.
const RAISED: &str = "nospace";
/// Bytes that the log keeps on a disk that is nearly full.
const SHORT_LOG: u64 = 16 << 20;
/// So often a defragmentation that comes by itself is tried.
const TRIES: usize = 3;
/// Between two looks at the disk, and at the size of the state.
const LOOK: Duration = Duration::from_secs(1);

/// Without a quota the disks are the bound: they fill together, and all members would end and not start again. One member that lacks room stops
/// nobody. It raises the alarm when the others are no quorum without it, and takes it back when they are, or it has room
/// (`docs/decisions/0040-the-disks-are-a-quota.md`).
pub(crate) async fn watch_disk(node: Arc<Node>) {
    let alarm = AlarmMember { member_id: node.id, alarm: AlarmType::Nospace.into() };
    let disk = node.state.disk.clone();
    let noted = insist("read whether this member has raised an alarm", &node.stop, move || disk.read(RAISED)).await;
    let mut has_raised = noted.flatten().is_some();
    let mut is_noted = has_raised;
    let note = async |is_raised: bool| {
        let disk = node.state.disk.clone();
        host::blocking_io(move || if is_raised { disk.touch(RAISED) } else { disk.replace(RAISED, &[]) }).await.is_ok()
    };
    let mut ticks = Ticks::every(LOOK, &node.stop);
    while ticks.next().await {
        let (state, log) = (node.state.engine(), node.log.engine.clone());
        let look = move || {
            let headroom = state.headroom();
            // The log may have a disk of its own. To refuse writes would not help there: it only needs to use its files again sooner. Where the
            // state lacks room too, the others' may as well, and who was away could not be sent a second one; unless it is the log that takes the room.
            (headroom, log.size() > SHORT_LOG && log.headroom() == 0 && (headroom > 0 || log.size() / 2 > state.size()))
        };
        let (headroom, log_is_too_long) = host::blocking(look).await.unwrap_or((u64::MAX, false));
        let lacks_room = headroom == 0;
        if log_is_too_long {
            node.doomed.fetch_max(node.state.applied.borrow().index, Ordering::Relaxed);
        }
        if node.headroom.swap(headroom, Ordering::Relaxed) > 0 && lacks_room {
            tracing::warn!("the disk is nearly full: make room, or compact and defragment");
        }
        // With a quota, an alarm is of that. Both are read at once: one that is set while the others are asked takes alarms back.
        let room = node.state.room();
        let is_bound = room.quota.unwrap_or(node.quota_bytes) == 0;
        // What does not vote is never needed for a quorum.
        let may_be_missed = is_bound && lacks_room && node.raft.voter_ids().any(|voter| voter == node.id);
        // What a member that is cut off proposes would be committed when it is no longer true.
        let Some(is_enough) = (if may_be_missed { quorum_has_room(&node).await } else { Some(true) }) else { continue };
        if !is_enough {
            // First, or a crash would leave an alarm that is nobody's.
            is_noted = is_noted || note(true).await;
            has_raised = true;
            let why = "the disks are nearly full: writes that make the database larger are refused";
            node.raise(&room, AlarmType::Nospace, node.id, why).await;
        } else if has_raised && node.set_alarm(AlarmAction::Deactivate, alarm).await.is_ok() {
            tracing::info!("there is room again: this member's alarm NOSPACE is taken back");
            (has_raised, is_noted) = (false, !note(false).await);
        }
        if is_bound && node.leadership.borrow().is_leader {
            take_back_for_the_absent(&node).await;
        }
    }
}

/// Whether the voters that answer and have room are a quorum. This member is one of the voters. None where too few answer to be one at all.
async fn quorum_has_room(node: &Node) -> Option<bool> {
    let lacks: Vec<bool> = node.ask_voters().await.iter().map(|(_, group)| group.lacks_room).chain([node.lacks_room()]).collect();
    let is_quorum = |voters: usize| voters * 2 > node.raft.voter_ids().count();
    is_quorum(lacks.len()).then(|| is_quorum(lacks.iter().filter(|lacks| !**lacks).count()))
}

/// A member that has ended for its full disk, or has been replaced, cannot take its alarm back. One that names no member is left to whoever set it.
async fn take_back_for_the_absent(node: &Node) {
    let room = node.state.room();
    for alarm in room.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace && ![0, node.id].contains(&alarm.member_id)) {
        if node.group_of(alarm.member_id, node.election_timeout * 2).await.is_none()
            && quorum_has_room(node).await == Some(true)
            && node.set_alarm(AlarmAction::Deactivate, *alarm).await.is_ok()
        {
            tracing::info!(member = alarm.member_id, "a quorum has room: the alarm NOSPACE of one that is not there is taken back");
        }
    }
}

/// Defragments after a compaction where room is getting short: merges that come by themselves may leave many times what lives. And raises the
/// alarm where the quota is used up even so, also by writes that came through other members.
pub(crate) async fn keep_room(node: Arc<Node>) {
    let keep = async {
        // The size after the last defragmentation.
        let mut left = 0;
        let (mut ticks, mut puts) = (Ticks::every(LOOK, &node.stop), node.counters.puts.get());
        while ticks.next().await {
            let (swept, lacks_room, quota) = (*node.state.swept.borrow(), node.lacks_room(), node.quota());
            let mut refused = node.refused.swap(0, Ordering::Relaxed);
            let mut now = if lacks_room || quota != 0 { size(&node).await } else { 0 };
            left = now.min(left);
            let is_over = |size| quota != 0 && size > quota;
            // Not again and again where most of it lives; unless nothing can grow any more.
            let is_worth_it = now - left > now / 10 || node.state.room().is_full() || refused > 0 || is_over(now);
            // The alarm waits for one defragmentation, not for those that become due meanwhile: that might be for ever.
            let mut has_waited = false;
            if swept > node.reclaimed.load(Ordering::Relaxed) && (lacks_room || now > quota / 5 * 4) && is_worth_it {
                let _place = node.defragmenting.acquire().await;
                tracing::info!(size = now, "room is getting short: defragmenting");
                has_waited = node.catch_up().await;
                // What is left behind it counts as alive. On a disk that is nearly full another try would fail as well.
                for _ in 0..if lacks_room { 1 } else { TRIES } {
                    let Err(error) = node.reclaim().await else { break };
                    tracing::warn!(%error, "no room was given back");
                    ticks.next().await;
                }
                now = size(&node).await;
                left = now;
                node.reclaimed.store(swept, Ordering::Relaxed);
                refused = refused.max(node.refused.swap(0, Ordering::Relaxed));
            }
            let has_grown = std::mem::replace(&mut puts, node.counters.puts.get()) != puts;
            // One that was away goes through times that the others have left behind: first it catches up, and drops what they have compacted.
            let is_current = async || node.read_barrier().await.is_ok() && (has_waited || node.state.compacted() <= swept);
            if (refused > 0 || (has_grown && is_over(now))) && is_current().await && !node.state.room().is_full() {
                let _told = node.check_quota(refused).await;
            }
        }
    };
    node.stop.run_until_cancelled(keep).await;
}

async fn size(node: &Node) -> u64 {
    let engine = node.state.engine();
    host::blocking(move || engine.size()).await.unwrap_or(0)
}

impl Room {
    pub fn is_full(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)
    }
}

impl Node {
    /// Bytes that the state may take here: what all members were told while they ran, or else what this one is configured with. 0 for no
    /// bound.
    pub fn quota(&self) -> u64 {
        self.state.quota().unwrap_or(self.quota_bytes)
    }

    /// Whether its disk was nearly full at the last look.
    pub fn lacks_room(&self) -> bool {
        self.headroom.load(Ordering::Relaxed) == 0
    }

    /// Refuses what would make a full database larger, and raises the alarm that has every other member refuse it too.
    pub async fn admit_growth(&self, op: &Op) -> Result<()> {
        let quota = self.quota();
        if quota == 0 || !tricorn_mvcc::takes_space(Some(op)) || !self.exceeds(quota, op.encoded_len()) {
            return Ok(());
        }
        // The quota may just have been raised.
        if self.catch_up().await && self.state.compacted() <= self.reclaimed.load(Ordering::Relaxed) {
            return self.check_quota(op.encoded_len()).await;
        }
        if !self.exceeds(self.quota(), op.encoded_len()) {
            return Ok(());
        }
        // An alarm stays until somebody takes it back, and room may be about to come: `keep_room` decides.
        self.refused.fetch_max(op.encoded_len(), Ordering::Relaxed);
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    /// Raises the alarm and fails unless there is room for so many bytes more.
    async fn check_quota(&self, more: usize) -> Result<()> {
        // A new quota takes alarms back, and they must not be raised anew by the old one: both are read at once.
        let room = self.state.room();
        let quota = room.quota.unwrap_or(self.quota_bytes);
        if !self.exceeds(quota, more) {
            return Ok(());
        }
        let reason = format!("the database has reached its quota of {quota} bytes: writes that make it larger are refused");
        self.raise(&room, AlarmType::Nospace, self.id, &reason).await;
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    fn exceeds(&self, quota: u64, more: usize) -> bool {
        quota != 0 && quota.checked_sub(more as u64).is_none_or(|left| self.state.size(left) > left)
    }

    /// Returns once the rows that a compaction at this revision has done away with are dropped here.
    pub async fn await_swept(&self, revision: i64) -> Result<()> {
        let mut swept = self.state.swept.subscribe();
        let done = timeout(SWEEP, swept.wait_for(|at| *at >= revision)).await;
        done.map_err(|_| Error::Timeout)?.map(drop).map_err(|_| Error::Stopped)
    }

    /// Gives back the room of all that has been compacted. A compaction is answered before its rows are dropped, and before all members know of it.
    pub async fn reclaim(&self) -> Result<()> {
        let is_led = self.leadership.borrow().leader.is_some();
        let current = if is_led { self.read_barrier().await } else { Err(Error::NoLeader) };
        if let Err(error) = current.and(self.await_swept(self.state.compacted()).await) {
            tracing::warn!(%error, "defragmenting, though compacted rows may be left: their room does not come back this time");
        }
        let (engine, damage) = (self.state.engine(), self.state.damage.clone());
        let done = host::blocking(move || engine.reclaim().inspect_err(|error| damage.notice(error))).await.map_err(|_| Error::Stopped)?;
        done.map_err(|error| Error::disk("give space back", &error))
    }

    /// Tells all members what is wrong with one of them. Nothing where the alarm is on in `room` already.
    pub fn raise<'a>(&'a self, room: &'a Room, kind: AlarmType, member_id: u64, reason: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let alarm = AlarmMember { member_id, alarm: kind.into() };
            if room.alarms.contains(&alarm) {
                return;
            }
            tracing::warn!(member = member_id, alarm = kind.as_str_name(), "{reason}");
            if let Err(error) = self.set_alarm(AlarmAction::Activate, alarm).await {
                tracing::warn!(%error, "the alarm could not be raised: it will be when the same is found again");
            }
        })
    }

    async fn set_alarm(&self, action: AlarmAction, AlarmMember { member_id, alarm }: AlarmMember) -> Result<()> {
        self.propose(&command(Op::Alarm(AlarmRequest { action: action.into(), member_id, alarm }), None)).await.map(drop)
    }
}
