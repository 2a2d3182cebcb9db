//! Workload controllers of the `apps` group, and ReplicationControllers.

mod daemonset;
mod deployment;
mod history;
mod replicas;
mod statefulset;

#[cfg(test)]
pub(crate) mod testing;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("replicaset-controller", replicas::run::<ReplicaSet>);
    manager.add("replication-controller", replicas::run::<ReplicationController>);
    manager.add("deployment-controller", deployment::run);
    manager.add("daemon-set-controller", daemonset::run);
    manager.add("statefulset-controller", statefulset::run);
}
