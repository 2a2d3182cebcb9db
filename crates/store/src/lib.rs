//! The replicated store: etcd's state machine on Raft. Any member takes any request; writes are durable on a quorum before
//! they are answered, and reads are linearizable unless they say otherwise.
//!
//! Requests and answers are etcd's own messages. openraft is named here and nowhere else, and its types stay
//! inside; RocksDB is in `tricorn-store-rocksdb`. This crate must never know what the keys mean: no Kubernetes, no HTTP for clients, no command line.

mod auth;
mod bolt;
mod canvass;
mod compactor;
mod config;
mod corruption;
mod counters;
mod current;
mod damage;
mod divergence;
pub mod engine;
mod error;
mod events;
mod export;
mod failure;
#[cfg(test)]
mod fixtures;
mod force;
mod foreign;
mod gathering;
mod grpc;
mod handler;
mod heartbeats;
mod host;
mod hub;
mod identity;
mod intake;
mod interests;
mod lately;
mod leadership;
mod leases;
mod lessor;
mod link;
mod log;
mod machine;
mod maintenance;
mod members;
mod mend;
mod mutation;
mod network;
mod node;
mod outbox;
mod pacing;
mod passwords;
mod past;
mod peers;
mod position;
mod process;
mod proposer;
mod pulse;
mod reads;
mod recent;
mod removal;
mod restore;
mod retired;
mod scrub;
mod seldom;
mod shelf;
mod snapshot;
mod space;
mod start;
mod state;
mod store;
mod stride;
mod succession;
mod takeover;
mod ticks;
mod tokens;
mod trim;
mod types;
mod watchdog;
mod watcher;
mod worker;

pub use auth::Credential;
pub use config::{
    AuthConfig, AutoCompaction, Bootstrap, CallerCheck, CorruptionChecks, InitialMember, PeerListen, PeerTls, StoreConfig, Timing,
};
pub use counters::{Counter, Counters, TimingSnapshot};
pub use engine::{Disk, Engine, MemoryDisk, Purpose, Steps, inspect_log};
pub use error::{Error, Result};
pub use events::Events;
pub use failure::End;
pub use handler::Handler;
pub use host::Host;
pub use leadership::Leadership;
pub use link::{Lane, Link, LinkError, LinkResult, Transport};
pub use maintenance::{SnapshotStream, Status};
pub use members::MemberInfo;
#[cfg(feature = "mutations")]
pub use mutation::{MUTATIONS, Mutation, choose};
pub use outbox::{Outbox, Postman, outbox};
pub use pacing::Pacing;
pub use past::WatchStream;
pub use peers::Peer;
pub use process::process_metrics;
pub use restore::{RestoreConfig, SnapshotInfo, inspect, inspect_etcd, is_etcd, put_back, restore, restore_etcd, set_aside};
pub use seldom::Seldom;
pub use store::Store;
pub use takeover::{inspect_etcd_log, shut_out_etcd};
pub use tricorn_mvcc as mvcc;
pub use tricorn_proto::peer::Caller;
pub use types::Member;
pub use watcher::{WatchMessage, WatchOptions, Watcher};
