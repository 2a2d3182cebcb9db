//! Load generators and reports that compare Tricorn with etcd, upstream's control plane, kubelet, kube-proxy and CoreDNS: throughput,
//! latency, CPU time and memory.
//!
//! Servers are observed only through their APIs and `/proc`. This crate must not depend on the store or any other component.

pub mod api;
pub mod cluster;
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
pub mod node;
mod port;
mod process;
pub mod proxy;
pub mod report;
pub mod services;
pub mod tail_latency;
mod upstream;
mod watch;
mod workload;

pub use connect::{ClientTls, Target};
pub use etcd::{EtcdCluster, Impairment};
pub use idle_clients::IdleClients;
pub use link_proxy::LinkProxy;
pub use measure::{Measurement, percentile};
pub use port::ReservedPort;
pub use process::peak_rss_bytes;
pub use upstream::KubeApiserver;
pub use workload::Workload;

/// A callback that gets the name of each benchmark step when it starts.
pub type ProgressFn<'a> = &'a (dyn Fn(&str) + Sync);
