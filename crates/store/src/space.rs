//! How much room the state may take: the quota or else the disks, the alarm of a member that has used it up, and how room is given back. Other alarms are raised in the same way.

use crate::error::{Error, Result};
use crate::host;
use crate::leases::command;
use crate::node::Node;
use crate::state::Room;
use crate::ticks::Ticks;
use futures::future::{BoxFuture, join_all};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use tricorn_proto::peer::command::Op;

/// How long it is waited for compacted rows to go: they go slowly, so that nobody else notices.
const SWEEP: Duration = Duration::from_secs(600);
/// Has something in it while an alarm is this member's to take back, also after a restart on a larger disk.
const RAISED: &str = "nospace";
/// Between two looks at the disk, and at the size of the state.
const LOOK: Duration = Duration::from_secs(1);

/// Without a quota the disks are the bound: they fill together, and all members would end and not start again. One member that lacks room stops
/// nobody. It raises the alarm when the others are no quorum without it, and takes it back when they are, or it has room
/// (`docs/decisions/0040-the-disks-are-a-quota.md`).
pub(crate) async fn watch_disk(node: Arc<Node>) {
    let alarm = AlarmMember { member_id: node.id, alarm: AlarmType::Nospace.into() };
    let disk = node.state.disk.clone();
    let mut has_raised = host::blocking_io(move || disk.read(RAISED)).await.is_ok_and(|noted| noted.is_some_and(|noted| !noted.is_empty()));
    let mut ticks = Ticks::every(LOOK, &node.stop);
    while ticks.next().await {
        let engine = node.state.engine();
        let lacks_room = host::blocking(move || engine.lacks_room()).await.unwrap_or(false);
        if !node.lacks_room.swap(lacks_room, Ordering::Relaxed) && lacks_room {
            tracing::warn!("the disk is nearly full: make room, or compact and defragment");
        }
        // With a quota, an alarm is of that.
        let is_bound = node.quota() == 0;
        let is_due = is_bound && lacks_room && !others_have_room(&node).await;
        if is_due {
            let (room, why) = (node.state.room(), "the disks are nearly full: writes that make the database larger are refused");
            node.raise(&room, AlarmType::Nospace, node.id, why).await;
        } else if is_bound && has_raised {
            let Ok(()) = node.set_alarm(AlarmAction::Deactivate, alarm).await else { continue };
            tracing::info!("there is room again: this member's alarm NOSPACE is taken back");
        }
        if std::mem::replace(&mut has_raised, is_due) != is_due {
            let (disk, note) = (node.state.disk.clone(), if is_due { "This member has raised NOSPACE for its disk.\n" } else { "" });
            let _or_left_to_the_operator = host::blocking_io(move || disk.replace(RAISED, note.as_bytes())).await;
        }
    }
}

/// Whether the other voters that answer and have room are a quorum. What does not vote is never needed for one.
async fn others_have_room(node: &Node) -> bool {
    let voters: Vec<u64> = node.raft.voter_ids().collect();
    let others = voters.iter().filter(|id| **id != node.id).map(|id| node.group_of(*id, node.election_timeout * 2));
    !voters.contains(&node.id) || join_all(others).await.iter().flatten().filter(|group| !group.lacks_room).count() * 2 > voters.len()
}

/// Defragments after a compaction where room is getting short: merges that come by themselves may leave many times what lives.
pub(crate) async fn reclaim_in_need(node: Arc<Node>) {
    let reclaim = async {
        // The last compaction that was seen to, and the size after it.
        let (mut swept, mut done, mut left) = (node.state.swept.subscribe(), 0, 0);
        while let Ok(due) = swept.wait_for(|at| *at > done).await.map(|at| *at) {
            let (lacks_room, quota) = (node.lacks_room.load(Ordering::Relaxed), node.quota());
            let now = if lacks_room || quota != 0 { size(&node).await } else { 0 };
            left = now.min(left);
            // Not again and again where most of it lives; unless nothing can grow any more.
            let is_worth_it = now - left > now / 10 || node.state.room().alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace);
            if (lacks_room || now > quota / 5 * 4) && is_worth_it {
                let _place = node.defragmenting.acquire().await;
                tracing::info!(size = now, "room is getting short: defragmenting");
                if let Err(error) = node.reclaim().await {
                    tracing::warn!(%error, "no room was given back");
                }
                (done, left) = (due, size(&node).await);
            }
            tokio::time::sleep(LOOK).await;
        }
    };
    node.stop.run_until_cancelled(reclaim).await;
}

async fn size(node: &Node) -> u64 {
    let engine = node.state.engine();
    host::blocking(move || engine.size()).await.unwrap_or(0)
}

impl Node {
    /// Bytes that the state may take here: what all members were told while they ran, or else what this one is configured with. 0 for no
    /// bound.
    pub fn quota(&self) -> u64 {
        self.state.quota().unwrap_or(self.quota_bytes)
    }

    /// Refuses what would make a full database larger, and raises the alarm that has every other member refuse it too.
    pub async fn admit_growth(&self, op: &Op) -> Result<()> {
        if !tricorn_mvcc::takes_space(Some(op)) || !self.exceeds(self.quota(), op) {
            return Ok(());
        }
        // The quota may just have been raised. That takes alarms back, and they must not be raised anew by the old one: both are read at once.
        self.catch_up().await;
        let room = self.state.room();
        let quota = room.quota.unwrap_or(self.quota_bytes);
        if !self.exceeds(quota, op) {
            return Ok(());
        }
        let reason = format!("the database has reached its quota of {quota} bytes: writes that make it larger are refused");
        self.raise(&room, AlarmType::Nospace, self.id, &reason).await;
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    fn exceeds(&self, quota: u64, op: &Op) -> bool {
        quota != 0 && quota.checked_sub(op.encoded_len() as u64).is_none_or(|left| self.state.size(left) > left)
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
