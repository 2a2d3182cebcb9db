//! The Service proxy: a pure, incremental compiler from Services and EndpointSlices to iptables rules, and the loop that keeps the rules,
//! the conntrack table and the health checks in line with it.
//!
//! It reaches the API only through `tricorn-client`, and must not depend on the kubelet. Chain names, comments and metrics are those of
//! kube-proxy where the two have the same thing, so that existing tools and runbooks apply.

mod base;
mod claims;
mod compile;
mod config;
mod conntrack;
mod dispatch;
mod endpoints;
mod health;
mod listeners;
mod metrics;
mod relay;
mod runner;
mod services;
mod sources;
mod state;
mod sysctl;
#[cfg(test)]
mod tests;

pub use base::cleanup;
pub use config::ProxyConfig;
pub use runner::run;
