//! Controllers of persistent volumes and their claims.

mod local_path;
mod protection;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("storage-protection", protection::run);
    manager.add("local-path-provisioner", local_path::run);
}
