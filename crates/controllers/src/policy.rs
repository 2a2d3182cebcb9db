//! Controllers of the `policy` group.

mod disruption;
mod stale_condition;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("disruption-controller", disruption::run);
    manager.add("disruption-controller", stale_condition::run);
}
