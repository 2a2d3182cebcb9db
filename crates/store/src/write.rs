//! The write path: admission, batching of proposals into log entries, and forwarding to the leader.

mod alarms;
pub(crate) mod batching;
mod group_commit;
pub(crate) mod proposer;
