//! The process and its machine: allocator, signals, resource limits, host identity and the lock on the data directory.

pub mod allocator;
pub mod flags;
pub mod host;
pub mod lock;
pub mod memory;
pub mod metrics_port;
pub mod notify;
pub mod oom_score;
pub mod open_files;
pub mod signals;
