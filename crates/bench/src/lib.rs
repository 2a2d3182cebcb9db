//! Load generators and side-by-side reports: how much a cluster does in a second, how long one request takes, and what it
//! costs in processor time and memory, next to etcd and kube-apiserver under the same load. It knows servers only from outside, by their
//! APIs and by what the kernel says of their processes; it must never know the store or any other room of the house.

pub mod api;
pub mod calm;
pub mod compare;
mod connect;
mod crowd;
mod detour;
pub mod dns;
mod etcd;
pub mod failover;
mod fan_out;
pub mod kv;
mod measure;
mod port;
mod process;
pub mod report;
mod upstream;
mod watch;
mod workload;

pub use connect::{ClientTls, Target};
pub use crowd::Crowd;
pub use detour::Detour;
pub use etcd::{EtcdCluster, Handicap};
pub use measure::{Measurement, at_share};
pub use port::Port;
pub use process::peak_bytes;
pub use upstream::KubeApiserver;
pub use workload::Workload;

/// Is told the name of each step of a measurement as that begins.
pub type Steps<'a> = &'a (dyn Fn(&str) + Sync);
