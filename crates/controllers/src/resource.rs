//! Controllers of dynamic resource allocation.

mod claims;
mod taint_eviction;
#[cfg(test)]
mod tests;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("resource-claim-controller", claims::run);
    manager.add("device-taint-eviction-controller", taint_eviction::run);
}
