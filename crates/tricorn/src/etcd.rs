//! `tricorn etcd`: the store and the etcd v3 API alone, configured with etcd's flags.
//!
//! [`command_line`] rewrites the arguments for clap, `flags` turns them into the store's settings, and `run` starts and stops the member.

pub mod command_line;
mod corruption_checks;
mod discovery;
mod feature_gates;
mod flags;
mod initial_cluster;
mod listeners;
mod log_flags;
mod run;
mod tls;
mod urls;
pub mod wal_dir;

pub use flags::Args;
pub use initial_cluster::initial_members;
pub use urls::DEFAULT_PEER_URL;
