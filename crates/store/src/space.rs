//! How much room the state may take: the quota, the alarm of a member that has used it up, and how room is given back. Other alarms are raised in the same way.

use crate::error::{Error, Result};
use crate::host;
use crate::leases::command;
use crate::node::Node;
use crate::state::Room;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::timeout;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use tricorn_proto::peer::command::Op;

/// How long it is waited for compacted rows to go: they go slowly, so that nobody else notices.
const SWEEP: Duration = Duration::from_secs(600);

impl Node {
    /// Bytes that the state may take here: what all members were told while they ran, or else what this one is configured with. 0 for no
    /// bound.
    pub fn quota(&self) -> u64 {
        self.state.quota().unwrap_or(self.quota_bytes)
    }

    /// Refuses what would make a full database larger, and raises the alarm that has every other member refuse it too.
    pub async fn admit_growth(&self, op: &Op) -> Result<()> {
        if !tricorn_mvcc::takes_space(Some(op)) || !self.exceeds(self.quota()) {
            return Ok(());
        }
        // The quota may just have been raised. That takes alarms back, and they must not be raised anew by the old one: both are read at once.
        self.catch_up().await;
        let room = self.state.room();
        let quota = room.quota.unwrap_or(self.quota_bytes);
        if !self.exceeds(quota) {
            return Ok(());
        }
        let reason = format!("the database has reached its quota of {quota} bytes: writes that make it larger are refused");
        self.raise(&room, AlarmType::Nospace, self.id, &reason).await;
        Err(tricorn_mvcc::Error::NoSpace.into())
    }

    fn exceeds(&self, quota: u64) -> bool {
        quota != 0 && self.state.size(quota) > quota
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
            let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: alarm.alarm };
            if let Err(error) = self.propose(&command(Op::Alarm(request), None)).await {
                tracing::warn!(%error, "the alarm could not be raised: it will be when the same is found again");
            }
        })
    }
}
