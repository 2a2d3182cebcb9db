//! Controllers of nodes: pod CIDRs, health, taints and the cache TTL.

mod ipam;
mod lifecycle;
mod taint_eviction;
#[cfg(test)]
mod tests;
mod ttl;

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::framework::Manager;

/// Registers this group's controllers. Their identities are upstream's.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("node-controller", ipam::run);
    manager.add("node-controller", lifecycle::run);
    manager.add("node-controller", taint_eviction::run);
    manager.add("ttl-controller", ttl::run);
}

fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}
