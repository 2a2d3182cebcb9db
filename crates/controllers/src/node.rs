//! Controllers of nodes: pod CIDRs, health and taints.

mod ipam;
mod lifecycle;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("node-ipam", ipam::run);
    manager.start("node-lifecycle", lifecycle::watch::run);
    manager.start("taint-eviction", lifecycle::evict::run);
}
