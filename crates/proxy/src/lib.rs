//! The Service proxy: a pure compiler from Services and EndpointSlices to iptables rules, an applier that writes only the differences,
//! and routes to the pods of other nodes.
//!
//! It reaches the API only through `tricorn-client`, and must not depend on the kubelet. Chain names and comments are those of kube-proxy,
//! so that existing tools and runbooks apply.

mod apply;
mod command;
mod compile;
mod conntrack;
mod error;
mod health;
mod jumps;
mod names;
mod routes;
mod ruleset;
mod runner;
mod services;
mod sysctl;

pub use apply::{Applier, cleanup};
pub use compile::{CompileConfig, compile};
pub use error::{Error, Result};
pub use names::{endpoint_chain, service_chain};
pub use ruleset::{Chain, Ruleset, Table};
pub use runner::{ProxyConfig, run};
pub use services::{Endpoint, Protocol, ServicePort, service_ports};
