//! Leases. The [`lessor`] keeps deadlines in memory; the [`manager`] renews, expires and checkpoints leases through the leader.

pub(crate) mod lessor;
pub(crate) mod manager;
