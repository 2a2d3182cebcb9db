//! The kubelet: watches the pods bound to its node, runs them through the Container Runtime Interface on a containerd that it starts, and
//! reports their status and the node's. It reaches the API only through a [`kube::Client`], and must not depend on the store, the
//! registry, the network or the proxy.

pub mod cgroup;
mod cni;
pub mod config;
pub mod context;
pub mod cri;
pub mod error;
pub mod eviction;
pub mod images;
mod kubelet;
pub mod logs;
pub mod metrics;
mod network;
pub mod node;
pub mod object_cache;
pub mod pod;
pub mod pod_manager;
pub mod prober;
mod resolv_conf;
pub mod resources;
pub mod runtime;
pub mod server;
pub mod shutdown;
pub mod size_limit;
pub mod sources;
pub mod stats;
#[cfg(test)]
mod testing;
pub mod volumes;

pub use config::KubeletConfig;
pub use error::{Error, Result};
pub use kubelet::Kubelet;
pub use network::{NetworkStatus, NodeNetwork};
pub use resolv_conf::ResolvConf;
