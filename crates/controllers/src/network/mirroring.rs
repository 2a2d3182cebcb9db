//! Mirrors the Endpoints that users write for a Service without a selector to EndpointSlices, which the proxy and DNS read.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions};
use kube::ResourceExt;
use tricorn_client::{EventKind, Informer, Key, Next, Recorder, RequestError};

use super::backends::Port;
use super::slices::{Desired, SliceWriter};
use super::trigger_time::TRIGGER_TIME;
use crate::framework::{Builder, Context, ControllerError};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The API's limit of endpoints in one slice.
const MAX_ADDRESSES_PER_SUBSET: usize = 1000;
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation on Endpoints that serve as a lock for leader election.
const LEADER_ELECTION: &str = "control-plane.alpha.kubernetes.io/leader";
const UNMIRRORED_ANNOTATIONS: [&str; 2] = [TRIGGER_TIME, "kubectl.kubernetes.io/last-applied-configuration"];

struct Controller {
    services: Informer<Service>,
    endpoints: Informer<Endpoints>,
    writer: Arc<SliceWriter>,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "endpoint_slice_mirroring");
    let this = Controller {
        services: builder.watches(),
        endpoints: builder.watches(),
        writer: SliceWriter::watch(&mut builder, &context, MANAGER),
        recorder: context.recorder.named("endpoint-slice-mirroring-controller"),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let service = self.services.get(&key);
        let endpoints = self.endpoints.get(&key).filter(|endpoints| service.is_some_and(|service| should_mirror(&service, endpoints)));
        let Some(endpoints) = endpoints else { return self.writer.write(&key, Desired::default()).await };
        // New slices would keep a foreground deletion from ending.
        if endpoints.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        let Mirror { desired, invalid, excess } = mirror(&endpoints);
        let warn = |reason, message: String| self.recorder.event(endpoints.as_ref(), EventKind::Warning, reason, message);
        if invalid > 0 {
            warn("InvalidIPAddress", format!("Skipped {invalid} invalid IP addresses when mirroring to EndpointSlices"));
        }
        if excess > 0 {
            let limit = format!("A max of {MAX_ADDRESSES_PER_SUBSET} addresses can be mirrored to EndpointSlices per Endpoints subset");
            warn("TooManyAddressesToMirror", format!("{limit}. {excess} addresses were skipped"));
        }
        self.writer.write(&key, desired).await
    }
}

fn should_mirror(service: &Service, endpoints: &Endpoints) -> bool {
    service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).is_none_or(BTreeMap::is_empty)
        && endpoints.labels().get(SKIP_MIRROR).is_none_or(|skip| skip != "true")
        && !endpoints.annotations().contains_key(LEADER_ELECTION)
}

/// The slices for one Endpoints object, and how many of its addresses they lack.
struct Mirror {
    desired: Desired,
    invalid: usize,
    excess: usize,
}

/// One slice for each set of ports and IP family. Subsets with the same ports count as one.
fn mirror(endpoints: &Endpoints) -> Mirror {
    let mut desired = Desired::new(endpoints, MANAGER, endpoints.labels().clone(), MAX_ADDRESSES_PER_SUBSET);
    let mut annotations = endpoints.annotations().clone();
    annotations.retain(|name, _| !UNMIRRORED_ANNOTATIONS.contains(&name.as_str()));
    desired.annotations = Some(annotations);
    let (mut invalid, mut excess) = (0, 0);
    let mut subsets: HashMap<Arc<[Port]>, BTreeMap<_, (&EndpointAddress, bool)>> = HashMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let mut ports: Vec<Port> = subset.ports.iter().flatten().map(port).collect();
        ports.sort();
        let addresses = subsets.entry(ports.into()).or_default();
        for (list, ready) in [(&subset.addresses, true), (&subset.not_ready_addresses, false)] {
            for address in list.iter().flatten() {
                let Ok(ip) = address.ip.parse::<IpAddr>() else {
                    invalid += 1;
                    continue;
                };
                // An address that is listed as both ready and not ready is not ready.
                let target = address.target_ref.as_ref().and_then(|target| target.uid.as_ref());
                addresses.entry((ip.to_canonical(), target)).or_insert((address, true)).1 &= ready;
            }
        }
    }
    for (ports, addresses) in subsets {
        excess += addresses.len().saturating_sub(MAX_ADDRESSES_PER_SUBSET);
        let mut addresses = Vec::from_iter(addresses);
        addresses.sort_by_key(|(_, (_, ready))| !ready);
        for ((ip, _), (address, ready)) in addresses.into_iter().take(MAX_ADDRESSES_PER_SUBSET) {
            desired.groups.entry((if ip.is_ipv4() { "IPv4" } else { "IPv6" }, ports.clone())).or_default().push(Endpoint {
                addresses: vec![ip.to_string()],
                conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
                hostname: address.hostname.clone().filter(|name| !name.is_empty()),
                node_name: address.node_name.clone(),
                target_ref: address.target_ref.clone(),
                ..Endpoint::default()
            });
        }
    }
    Mirror { desired, invalid, excess }
}

fn port(port: &EndpointPort) -> Port {
    Port {
        name: port.name.clone().unwrap_or_default(),
        number: port.port,
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        app_protocol: port.app_protocol.clone(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::{Value, json};

    fn mirror_of(subsets: Value) -> Mirror {
        mirror(&serde_json::from_value(json!({"metadata": {"name": "db"}, "subsets": subsets})).unwrap())
    }

    #[test]
    fn addresses_are_grouped_by_ports_and_family() {
        let mirror = mirror_of(json!([
            {"ports": [{"port": 80}], "addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}, {"ip": "FD00:0::1"}, {"ip": "nonsense"}]},
            {"ports": [{"port": 80}], "notReadyAddresses": [{"ip": "10.0.0.1"}]},
            {"ports": [{"port": 81}], "addresses": [{"ip": "::ffff:10.0.0.1"}]},
        ]));
        let describe = |endpoint: &Endpoint| format!("{}={}", endpoint.addresses[0], endpoint.conditions.as_ref().unwrap().ready.unwrap());
        let groups = mirror.desired.groups.iter().map(|((family, ports), endpoints)| {
            format!("{family} {} {}", ports[0].number, Vec::from_iter(endpoints.iter().map(describe)).join(" "))
        });
        assert_eq!(Vec::from_iter(groups), ["IPv4 80 10.0.0.2=true 10.0.0.1=false", "IPv4 81 10.0.0.1=true", "IPv6 80 fd00::1=true"]);
        assert_eq!((mirror.invalid, mirror.excess), (1, 0));
    }

    #[test]
    fn addresses_that_are_not_ready_are_the_first_to_be_cut_off() {
        let ready = Vec::from_iter((0..MAX_ADDRESSES_PER_SUBSET).map(|n| json!({"ip": format!("10.1.{}.{}", n / 256, n % 256)})));
        let mirror = mirror_of(json!([{"addresses": ready, "notReadyAddresses": [{"ip": "10.0.0.1"}]}]));
        let endpoints = mirror.desired.groups.values().next().unwrap();
        assert_eq!((endpoints.len(), mirror.excess), (MAX_ADDRESSES_PER_SUBSET, 1));
        assert!(endpoints.iter().all(|endpoint| endpoint.addresses != ["10.0.0.1"]));
    }
}
