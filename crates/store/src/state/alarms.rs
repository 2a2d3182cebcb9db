//! The cluster-wide alarms and quota.

use tricorn_mvcc::Machine;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmType};

/// The replicated alarms and quota.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct AlarmState {
    /// The active alarms of all members.
    pub alarms: Vec<AlarmMember>,
    /// The cluster-wide quota in bytes, which overrides each member's configuration.
    pub quota: Option<u64>,
}

impl AlarmState {
    pub fn of(machine: &Machine) -> Self {
        Self { alarms: machine.alarms().to_vec(), quota: machine.quota() }
    }

    /// Whether a `NOSPACE` alarm is active.
    pub fn is_full(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)
    }

    /// The members that a `CORRUPT` alarm names. 0 stands for the whole cluster.
    pub fn corrupt(&self) -> impl Iterator<Item = u64> {
        self.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt).map(|alarm| alarm.member_id)
    }

    /// Whether a member is known to differ from the majority.
    pub fn is_corrupt(&self, member: u64) -> bool {
        self.corrupt().any(|named| named == member)
    }
}
