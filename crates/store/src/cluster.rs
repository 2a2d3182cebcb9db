//! Cluster membership: bootstrap, membership changes, leadership transfer, and noticing removal or a stalled member.

pub(crate) mod bootstrap;
pub(crate) mod force_new;
pub(crate) mod membership;
pub(crate) mod persist;
pub(crate) mod removal;
pub(crate) mod watchdog;
