//! Controllers that clean up, migrate and account for objects of any kind.

mod dynamic;
mod flow_schemas;
mod garbage_collector;
mod namespace;
mod podgc;
mod resource_quota;
mod storage_migration;
#[cfg(test)]
mod tests;

pub use self::storage_migration::Rewriter;
use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("namespace-controller", namespace::run);
    manager.add("pod-garbage-collector", podgc::run);
    manager.add("generic-garbage-collector", garbage_collector::run);
    manager.add("resourcequota-controller", resource_quota::run);
    manager.add("flow-schema-controller", flow_schemas::run);
    manager.add("storage-version-migrator-controller", storage_migration::run);
}
