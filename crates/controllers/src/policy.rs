//! Controllers of disruption budgets and admission policies.

mod admission_status;
mod disruption;
mod stale_condition;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("disruption-controller", disruption::run);
    manager.add("disruption-controller", stale_condition::run);
    manager.add("validatingadmissionpolicy-status-controller", admission_status::run);
}
