//! Says of each ServiceCIDR that Services may have its addresses. One that is deleted stays for as long as a Service has an address that is in
//! no other.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;
use tricorn_client::{Change, Key, Next, Objects, Queue, RequestError};
use tricorn_meta::ServiceAddresses;

use crate::framework::context::{Context, now};
use crate::framework::supervise::Failure;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Selects the addresses that the API server has given to Services.
const GIVEN: &str = "ipaddress.kubernetes.io/managed-by=ipallocator.k8s.io";
/// How often it is looked whether a range that is to go is still needed.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);

/// What the condition Ready says: status, reason, message.
type Ready = (&'static str, &'static str, &'static str);
const READY: Ready = ("True", "", "Kubernetes Service CIDR is ready");
const NEEDED: Ready =
    ("False", "Terminating", "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR");

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), Failure> {
    let objects = Arc::new(context.objects("service-cidr-controller"));
    let ranges = context.informers.of::<ServiceCIDR>();
    ranges.synced().await;
    let queue = Queue::new("servicecidrs");
    let wake = queue.clone();
    ranges.on_change(move |change| {
        if !matches!(change, Change::Deleted(_)) {
            wake.add(Key::of(change.latest().as_ref()));
        }
    });
    // One at a time: of two ranges with the same addresses one may go, and not both.
    queue
        .run(1, context.shutdown.clone(), move |key| {
            let (objects, range) = (objects.clone(), ranges.get(&key));
            async move {
                match range {
                    Some(range) if range.metadata.deletion_timestamp.is_some() => let_go(&objects, &range).await,
                    Some(range) => open(&objects, &range).await,
                    None => Ok(Next::Done),
                }
            }
        })
        .await;
    Ok(())
}

/// Holds a range, and then lets Services have its addresses.
async fn open(objects: &Objects, range: &ServiceCIDR) -> Result<Next, RequestError> {
    let mut finalizers = range.finalizers().to_vec();
    if !finalizers.iter().any(|name| name == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
        hold(objects, range, &finalizers).await?;
    }
    tell(objects, range, READY).await?;
    Ok(Next::Done)
}

/// Takes the finalizer off a range that nobody needs. The API server gives out no address of a range that is deleted, so what it lists now is all.
async fn let_go(objects: &Objects, range: &ServiceCIDR) -> Result<Next, RequestError> {
    let mut finalizers = range.finalizers().to_vec();
    if !finalizers.iter().any(|name| name == FINALIZER) {
        return Ok(Next::Done);
    }
    let given = objects.list::<IPAddress>(None, &ListParams::default().labels(GIVEN)).await?;
    let given: Vec<Ipv4Addr> = given.iter().filter_map(|address| address.name_any().parse().ok()).collect();
    let ranges = objects.list::<ServiceCIDR>(None, &ListParams::default()).await?;
    if is_needed(&range.name_any(), &ranges.items, &given) {
        tell(objects, range, NEEDED).await?;
        return Ok(Next::After(LOOK_INTERVAL));
    }
    finalizers.retain(|name| name != FINALIZER);
    hold(objects, range, &finalizers).await?;
    Ok(Next::Done)
}

/// Writes the finalizers; whoever changed the range meanwhile makes it be looked at again.
async fn hold(objects: &Objects, range: &ServiceCIDR, finalizers: &[String]) -> Result<(), RequestError> {
    let patch = json!({"metadata": {"finalizers": finalizers, "resourceVersion": range.resource_version()}});
    unless_gone(objects.merge(None, &range.name_any(), patch).await)
}

/// Writes the condition, unless it says so already.
async fn tell(objects: &Objects, range: &ServiceCIDR, what: Ready) -> Result<(), RequestError> {
    if says(range, what) {
        return Ok(());
    }
    let (status, reason, message) = what;
    let condition = json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": Time(now())});
    unless_gone(objects.strategic_status(None, &range.name_any(), json!({"status": {"conditions": [condition]}})).await)
}

fn unless_gone(written: Result<ServiceCIDR, RequestError>) -> Result<(), RequestError> {
    match written {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

fn says(range: &ServiceCIDR, (status, reason, message): Ready) -> bool {
    let mut conditions = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|one| one.type_ == "Ready" && one.status == status && one.reason == reason && one.message == message)
}

/// Whether one of the addresses is in the range of this name, and in no other.
fn is_needed(name: &str, ranges: &[ServiceCIDR], given: &[Ipv4Addr]) -> bool {
    given.iter().any(|address| {
        let mut around = ranges.iter().filter(|range| gives(range, *address));
        around.next().is_some_and(|range| range.name_any() == name) && around.next().is_none()
    })
}

/// Whether a Service may have the address from the range.
fn gives(range: &ServiceCIDR, address: Ipv4Addr) -> bool {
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
    fn a_range_says_one_thing() {
        let (status, reason, message) = NEEDED;
        let mut told = range("a", &[]);
        assert!(!says(&told, NEEDED));
        let since = "2026-01-01T00:00:00Z";
        let condition = json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": since});
        told.status = Some(serde_json::from_value(json!({"conditions": [condition]})).unwrap());
        assert!(says(&told, NEEDED) && !says(&told, READY));
    }

    #[test]
    fn a_range_is_needed_for_addresses_that_are_in_no_other() {
        // The blocks of another range, the addresses that Services have, and whether 10.1.0.0/24 is needed.
        let cases: [(&[&str], &[&str], bool); 10] = [
            (&[], &[], false),
            (&[], &["10.1.0.5"], true),
            (&[], &["10.1.1.5", "10.1.0.0", "10.1.0.255"], false),
            (&["10.1.0.0/24"], &["10.1.0.5"], false),
            (&["10.0.0.0/8"], &["10.1.0.5"], false),
            (&["10.1.0.0/29"], &["10.1.0.5"], false),
            (&["10.1.0.0/29"], &["10.1.0.5", "10.1.0.9"], true),
            // The last address of a block is not its to give.
            (&["10.1.0.0/29"], &["10.1.0.7"], true),
            (&["fd00::/112", "10.1.0.0/16"], &["10.1.0.5"], false),
            (&["10.1.0.5/32"], &["10.1.0.5"], true),
        ];
        for (blocks, given, expected) in cases {
            let ranges = [range("a", &["fd00::/112", "10.1.0.0/24"]), range("b", blocks)];
            let given: Vec<Ipv4Addr> = given.iter().map(|address| address.parse().unwrap()).collect();
            assert_eq!(is_needed("a", &ranges, &given), expected, "{blocks:?} {given:?}");
        }
    }
}
