//! The replicated store: etcd's state machine on Raft. Any member serves any request. Writes are durable on a quorum before they are
//! acknowledged, and reads are linearizable unless they ask to be serializable.
//!
//! Requests and responses are etcd's own messages. openraft is used only in this crate, and its types are not exported. RocksDB is in
//! `tricorn-store-rocksdb`. This crate must not know what the keys mean: no Kubernetes, no client HTTP, no command line.
//!
//! Imports between the top-level modules point one way. From the bottom: `error`, `metrics`, `runtime`, `engine`, `wal`,
//! `types`, `config`, `data_dir`, `transport`, `state`, `snapshot`, `watch`, `raft`, `read`, `write`, `lease`, `auth`, `apply`, `cluster`,
//! `integrity`, `etcd_compat`, `maintenance`, `handler`, `store`.

mod apply;
mod auth;
mod cluster;
mod config;
mod data_dir;
pub mod engine;
mod error;
mod etcd_compat;
mod handler;
mod integrity;
mod lease;
mod maintenance;
mod metrics;
mod raft;
mod read;
mod runtime;
mod snapshot;
mod state;
mod store;
mod transport;
mod types;
pub mod wal;
mod watch;
mod write;

pub use auth::Credential;
pub use config::{
    AuthConfig, AutoCompaction, Bootstrap, CallerCheck, CorruptionChecks, InitialMember, PeerListen, PeerTls, StoreConfig, Timing,
};
pub use engine::{Disk, Engine, MemoryDisk, Purpose, ScrubSteps};
pub use error::{Error, Result};
pub use etcd_compat::takeover::{inspect_etcd_log, shut_out_etcd};
pub use handler::Handler;
pub use maintenance::backup::SnapshotStream;
pub use maintenance::restore::{RestoreConfig, inspect, inspect_etcd, is_etcd, put_back, restore, restore_etcd, set_aside};
pub use metrics::{Counter, Counters, TimingSnapshot};
pub use raft::leadership::Leadership;
pub use runtime::failure::StopReason;
pub use runtime::host::Host;
#[cfg(feature = "mutations")]
pub use runtime::mutation::{MUTATIONS, Mutation, choose};
pub use snapshot::info::SnapshotInfo;
pub use store::Store;
pub use store::status::Status;
pub use transport::link::{Lane, Link, LinkError, LinkResult, Transport};
pub use transport::peers::Peer;
pub use tricorn_mvcc as mvcc;
pub use tricorn_proto::peer::Caller;
pub use types::Member;
pub use types::members::MemberInfo;
pub use wal::inspect_log;
pub use watch::catch_up::WatchStream;
pub use watch::coalescer::EventCoalescer;
pub use watch::events::Events;
pub use watch::watcher::{WatchMessage, WatchOptions, Watcher};
