//! Controllers that clean up and account for objects of any kind.

mod flow_schemas;
mod garbage;
mod namespace;
mod podgc;
mod resource_quota;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("namespace", namespace::run);
    manager.start("pod-garbage-collector", podgc::run);
    manager.start("garbage-collector", garbage::run);
    manager.start("resourcequota", resource_quota::run);
    manager.start("flowschemas", flow_schemas::run);
}
