//! Controllers of Services: endpoints and Service CIDRs.

mod endpointslice;
mod service_cidrs;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.start("endpointslice", endpointslice::slices::run);
    manager.start("endpoints", endpointslice::legacy::run);
    manager.start("service-cidrs", service_cidrs::run);
}
