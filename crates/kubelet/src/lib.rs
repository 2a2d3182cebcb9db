//! The kubelet: watches the pods bound to its node, runs them through the Container Runtime Interface on a containerd that it starts, and
//! reports their status and the node's. It reaches the API only through a [`kube::Client`], and must not depend on the store, the
//! registry, the network or the proxy.

pub mod cgroup;
mod config;
mod context;
mod cri;
mod error;
pub mod eviction;
pub mod images;
mod kubelet;
mod logs;
mod metrics;
mod network;
mod node;
mod object_cache;
mod pod;
mod pod_manager;
mod prober;
pub mod resources;
pub mod runtime;
mod server;
mod shutdown;
mod sources;
mod stats;
#[cfg(test)]
mod testing;
mod volumes;

pub use config::KubeletConfig;
pub use error::{Error, Result};
pub use kubelet::Kubelet;
pub use network::{NetworkStatus, NodeNetwork};
pub use node::info::labels as node_labels;
pub use pod::resolv_conf::ResolvConf;
pub use volumes::{mount::unmount_below, remove_tree};
