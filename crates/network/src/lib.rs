//! A node's network below Services: routes to the pods of other nodes, NetworkPolicy, the announcement of load balancer addresses, and
//! the interfaces to the kernel that the Service proxy shares with them.
//!
//! It reaches the API only through `tricorn-client`, and must not depend on the kubelet or the proxy.

mod error;
pub mod kernel;
pub mod load_balancer;
pub mod pods;
pub mod policy;
mod readiness;
pub mod testing;

pub use error::{Error, Result};
pub use readiness::{Readiness, ReadinessReporter};

/// The bridge that this node's pods are attached to.
pub const BRIDGE: &str = "cni0";
