//! Controllers of persistent volumes and their claims.

mod protection;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("storage-protection", protection::run);
}
