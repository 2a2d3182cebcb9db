//! Controllers of service accounts, the root CA and aggregated roles.

mod cluster_roles;
mod root_ca;
mod service_account;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("serviceaccount", service_account::run);
    manager.start("root-ca-publisher", root_ca::run);
    manager.start("clusterrole-aggregation", cluster_roles::run);
}
