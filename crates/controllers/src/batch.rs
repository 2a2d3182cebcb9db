//! Controllers of the `batch` group.

mod job;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("job", job::run);
    manager.start("ttl-after-finished", job::ttl::run);
}
