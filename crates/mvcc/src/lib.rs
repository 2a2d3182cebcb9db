//! etcd's MVCC state machine: revisions, transactions, leases, users and roles, watch history and compaction.
//!
//! [`Machine::apply`] takes one replicated [`Command`](tricorn_proto::peer::Command) and the current tables, and produces buffered writes,
//! a response and watch events. [`Reader`] serves all read-only requests. Both access rows through the [`View`] trait and do not know the
//! storage engine.
//!
//! This crate must not depend on a clock, socket, file, random number generator or async runtime. Times and ids arrive in the command, so
//! that every member computes the same state from the same log.

mod auth;
mod by_revision;
mod compact;
mod count_cache;
mod encoded;
mod error;
mod hash;
mod history;
mod import;
mod lease;
mod machine;
mod pending;
mod range_encoded;
mod read;
mod recent_range;
mod record;
mod span;
mod table;
#[cfg(test)]
mod tests;
mod txn;
mod validate;
mod write;

pub use auth::{Access, AuthState, PermissionCache, Permissions, TokenChange, is_valid_permission};
pub use count_cache::{CountCache, KeyCount};
pub use error::{Code, Error, Result};
pub use hash::KvHash;
pub use history::{History, HistoryLimits};
pub use import::{Import, drop_alarms};
pub use lease::Lease;
pub use machine::{Applied, LeaseChange, LogPosition, Machine, bump, takes_space};
pub use pending::{BLOB_THRESHOLD_BYTES, Change, PendingWrites};
pub use read::{Reader, ResponseBudget};
pub use span::Span;
pub use table::{Cursor, Table, View};
pub use validate::{Limits, check_command, check_range, check_txn, has_ranges, is_read_only, is_serializable};
