//! Controllers of the `batch` group.

mod cronjob;
mod job;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("cronjob-controller", cronjob::run);
    manager.add("job-controller", job::run);
    manager.add("ttl-after-finished-controller", job::ttl::run);
}
