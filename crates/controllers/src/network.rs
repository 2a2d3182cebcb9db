//! Controllers of Services: Endpoints, EndpointSlices, Service CIDRs and load balancers.

mod backends;
mod endpoint_slices;
mod endpoints;
mod hints;
mod load_balancers;
mod mirroring;
mod service_cidrs;
mod slices;
#[cfg(test)]
mod tests;
mod trigger_time;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("endpointslice-controller", endpoint_slices::run);
    manager.add("endpointslicemirroring-controller", mirroring::run);
    manager.add("endpoint-controller", endpoints::run);
    manager.add("service-cidrs-controller", service_cidrs::run);
    manager.add("load-balancer-controller", load_balancers::run);
}
