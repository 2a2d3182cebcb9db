//! Workload controllers of the `apps` group, and ReplicationControllers.

mod daemonset;
mod deployment;
mod history;
mod replicas;
mod statefulset;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("replicaset", replicas::replicaset::run);
    manager.start("replicationcontroller", replicas::replicationcontroller::run);
    manager.start("deployment", deployment::run);
    manager.start("daemonset", daemonset::run);
    manager.start("statefulset", statefulset::run);
}
