//! Raises and clears cluster-wide alarms through the log.

use crate::error::Result;
use crate::state::alarms::AlarmState;
use crate::types::command;
use crate::write::proposer::Proposer;
use futures::future::BoxFuture;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use tricorn_proto::peer::command::Op;

impl Proposer {
    /// Raises an alarm for a member, unless `alarms` has it already.
    pub fn raise<'a>(&'a self, alarms: &'a AlarmState, kind: AlarmType, member_id: u64, reason: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let alarm = AlarmMember { member_id, alarm: kind.into() };
            if alarms.alarms.contains(&alarm) {
                return;
            }
            tracing::warn!(member = %self.node.links.describe(member_id), alarm = kind.as_str_name(), reason, "raising an alarm");
            if let Err(error) = self.set_alarm(AlarmAction::Activate, alarm).await {
                tracing::warn!(%error, "failed to raise the alarm; the next check retries");
            }
        })
    }

    /// Activates or deactivates an alarm.
    pub async fn set_alarm(&self, action: AlarmAction, AlarmMember { member_id, alarm }: AlarmMember) -> Result<()> {
        self.propose(&command(Op::Alarm(AlarmRequest { action: action.into(), member_id, alarm }), None)).await.map(drop)
    }
}
