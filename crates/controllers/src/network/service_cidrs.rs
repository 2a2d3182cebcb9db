//! Marks ServiceCIDRs as ready, and keeps a deleted one for as long as a Service has an address that no other contains.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;
use tricorn_client::{Clock, Informer, Key, Next, Objects, RequestError};
use tricorn_meta::ServiceAddresses;

use crate::framework::{Builder, Context, ControllerError};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Selects the addresses that the API server has allocated to Services.
const ALLOCATED: &str = "ipaddress.kubernetes.io/managed-by=ipallocator.k8s.io";
/// How often to check whether a deleted range is still in use.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Status, reason and message of the Ready condition.
type Ready = (&'static str, &'static str, &'static str);
const READY: Ready = ("True", "", "Kubernetes Service CIDR is ready");
const IN_USE: Ready =
    ("False", "Terminating", "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR");

struct Controller {
    ranges: Informer<ServiceCIDR>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    // One worker, so that two deleted ranges with the same addresses are not both released.
    let mut builder = Builder::new(&context, "service_cidrs").workers(1);
    let this = Controller { ranges: builder.watches(), objects: context.objects(), clock: context.clock.clone() };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(range) = self.ranges.get(&key) else { return Ok(Next::Done) };
        let has_finalizer = range.finalizers().iter().any(|name| name == FINALIZER);
        match (range.metadata.deletion_timestamp.is_some(), has_finalizer) {
            (false, false) => self.set_finalizer(&range, true).await?,
            (false, true) => self.set_ready(&range, READY).await?,
            (true, true) if self.is_in_use(&key.name).await? => {
                self.set_ready(&range, IN_USE).await?;
                return Ok(Next::After(POLL_INTERVAL));
            }
            (true, true) => self.set_finalizer(&range, false).await?,
            (true, false) => {}
        }
        Ok(Next::Done)
    }

    /// The API server allocates no address from a deleted range, so a fresh list is complete.
    async fn is_in_use(&self, name: &str) -> Result<bool, RequestError> {
        let allocated = self.objects.list::<IPAddress>(None, &ListParams::default().labels(ALLOCATED)).await?;
        let allocated: Vec<IpAddr> = allocated.iter().filter_map(|address| address.name_any().parse().ok()).collect();
        Ok(is_needed(name, &self.objects.list::<ServiceCIDR>(None, &ListParams::default()).await?.items, &allocated))
    }

    async fn set_finalizer(&self, range: &ServiceCIDR, present: bool) -> Result<(), RequestError> {
        let others = range.finalizers().iter().map(String::as_str).filter(|name| *name != FINALIZER);
        let finalizers = Vec::from_iter(others.chain(present.then_some(FINALIZER)));
        let patch = json!({"metadata": {"finalizers": finalizers, "resourceVersion": range.resource_version()}});
        unless_gone(self.objects.merge(None, &range.name_any(), patch).await)
    }

    async fn set_ready(&self, range: &ServiceCIDR, (status, reason, message): Ready) -> Result<(), RequestError> {
        let mut conditions = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if conditions.any(|old| old.type_ == "Ready" && old.status == status && old.reason == reason && old.message == message) {
            return Ok(());
        }
        let now = Time(self.clock.now());
        let condition = json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": now});
        unless_gone(self.objects.strategic_status(None, &range.name_any(), json!({"status": {"conditions": [condition]}})).await)
    }
}

fn unless_gone(result: Result<ServiceCIDR, RequestError>) -> Result<(), RequestError> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Whether one of the addresses is in the range of this name, and in no other.
fn is_needed(name: &str, ranges: &[ServiceCIDR], allocated: &[IpAddr]) -> bool {
    allocated.iter().any(|address| {
        let mut containing = ranges.iter().filter(|range| contains(range, *address));
        containing.next().is_some_and(|range| range.name_any() == name) && containing.next().is_none()
    })
}

/// Whether a Service may have the address from the range.
fn contains(range: &ServiceCIDR, address: IpAddr) -> bool {
    let mut blocks = range.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    blocks.any(|block| ServiceAddresses::parse(block).is_some_and(|block| block.contains(address)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn range(name: &str, blocks: &[&str]) -> ServiceCIDR {
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"cidrs": blocks}})).unwrap()
    }

    #[test]
    fn a_range_is_needed_for_addresses_that_are_in_no_other() {
        // The blocks of another range, the addresses that Services have, and whether the range `a` is needed.
        let cases: [(&[&str], &[&str], bool); 12] = [
            (&[], &[], false),
            (&[], &["10.1.0.5"], true),
            (&[], &["10.1.1.5", "10.1.0.0", "10.1.0.255"], false),
            (&["10.1.0.0/24"], &["10.1.0.5"], false),
            (&["10.0.0.0/8"], &["10.1.0.5"], false),
            (&["10.1.0.0/29"], &["10.1.0.5"], false),
            (&["10.1.0.0/29"], &["10.1.0.5", "10.1.0.9"], true),
            // The last address of a block is never allocated.
            (&["10.1.0.0/29"], &["10.1.0.7"], true),
            (&["fd00::/112", "10.1.0.0/16"], &["10.1.0.5"], false),
            (&["10.1.0.5/32"], &["10.1.0.5"], true),
            (&["10.1.0.0/24"], &["fd00::ffff"], true),
            (&["fd00::/64"], &["fd00::5"], false),
        ];
        for (blocks, allocated, expected) in cases {
            let ranges = [range("a", &["fd00::/112", "10.1.0.0/24"]), range("b", blocks)];
            let allocated: Vec<IpAddr> = allocated.iter().map(|address| address.parse().unwrap()).collect();
            assert_eq!(is_needed("a", &ranges, &allocated), expected, "{blocks:?} {allocated:?}");
        }
    }
}
