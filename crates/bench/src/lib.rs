//! Load generators and reports that compare Tricorn with etcd, kube-apiserver and CoreDNS: throughput, latency, CPU time and memory.
//!
//! Servers are observed only through their APIs and `/proc`. This crate must not depend on the store or any other component.

pub mod api;
pub mod compare;
mod connect;
pub mod dns;
mod etcd;
pub mod failover;
mod fan_out;
mod idle_clients;
pub mod kv;
mod link_proxy;
mod measure;
mod port;
mod process;
pub mod report;
pub mod tail_latency;
mod upstream;
mod watch;
mod workload;

pub use connect::{ClientTls, Target};
pub use etcd::{EtcdCluster, Handicap};
pub use idle_clients::Crowd;
pub use link_proxy::Detour;
pub use measure::{Measurement, at_share};
pub use port::Port;
pub use process::peak_bytes;
pub use upstream::KubeApiserver;
pub use workload::Workload;

/// A callback that gets the name of each benchmark step when it starts.
// RENAME: ProgressFn
pub type Steps<'a> = &'a (dyn Fn(&str) + Sync);
