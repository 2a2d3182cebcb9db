//! Cluster DNS: answers for Services and pods by the Kubernetes DNS specification, and a caching forwarder for all other names.
//!
//! Every agent runs one server at the cluster DNS address. It knows the cluster through `tricorn-client` alone, and must not depend on
//! the kubelet, the proxy or the store.
//!
//! A packet goes from `server` (sockets and limits) through `wire` (parsing) to `resolver`, which takes the answer from `zone` (cluster
//! names), `custom` (the ConfigMap) or `forward` (upstream servers and their cache). `runner` feeds these and owns the address.

mod address;
mod custom;
mod forward;
mod limits;
mod resolver;
mod runner;
mod server;
#[cfg(test)]
mod testing;
mod wire;
mod zone;

pub use runner::{DnsConfig, Error, Nameservers, check_domain, release, run};
