//! The EndpointSlice controller: writes the EndpointSlices of each Service with a selector.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions};
use kube::ResourceExt;
use parking_lot::Mutex;
use tricorn_client::{Change, EventKind, Index, Informer, Key, Next, Queue, Recorder, RequestError};

use super::backends::{Backend, Backends, families, inherited_labels, selector};
use super::hints::{self, Capacity, Zones};
use super::slices::{Desired, SliceWriter};
use super::trigger_time::TriggerTimes;
use crate::framework::{Builder, Context, ControllerError, pods};

const WORKERS: usize = 8;
const MANAGER: &str = "endpointslice-controller.k8s.io";
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
/// The only key of [`Controller::automatic`].
const AUTOMATIC: &str = "Auto";

/// For each address type of a Service, whether it got automatic hints, or why not.
type HintResults = Vec<(&'static str, Result<(), String>)>;

struct Controller {
    services: Informer<Service>,
    /// The Services with automatic hints.
    automatic: Index<Service>,
    nodes: Informer<Node>,
    pods_by_node: Index<Pod>,
    zones: Mutex<Zones>,
    /// What the last events said about each Service with automatic hints.
    reported: Mutex<HashMap<Key, HintResults>>,
    backends: Backends,
    trigger_times: TriggerTimes,
    writer: Arc<SliceWriter>,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "endpoint_slice").workers(WORKERS);
    let this = Arc::new(Controller {
        services: builder.watches(),
        automatic: builder.index(|service: &Service| Vec::from_iter(hints::is_automatic(service).then(|| AUTOMATIC.to_owned()))),
        nodes: builder.reads(),
        pods_by_node: builder.index(pods::by_node),
        zones: Mutex::default(),
        reported: Mutex::default(),
        backends: Backends::watch(&mut builder),
        trigger_times: TriggerTimes::default(),
        writer: SliceWriter::watch(&mut builder, &context, MANAGER),
        recorder: context.recorder.named("endpoint-slice-controller"),
    });
    let own = this.clone();
    builder.on_change(&this.nodes, move |change, queue| own.node_changed(change, queue));
    let own = this.clone();
    builder.on_later_change(&this.nodes, move |change, queue| own.zone_changed(change, queue));
    builder.reconcile(this, Controller::reconcile).await
}

impl Controller {
    fn node_changed(&self, change: &Change<Node>, queue: &Queue<Key>) {
        let (old, new) = match change {
            Change::Added(node) => (Capacity::Ignored, Capacity::of(node)),
            Change::Updated { old, new } => (Capacity::of(old), Capacity::of(new)),
            Change::Deleted(node) => (Capacity::of(node), Capacity::Ignored),
        };
        if old != new {
            self.zones.lock().replace(old, new);
            self.automatic.get(AUTOMATIC).iter().for_each(|service| queue.add(Key::of(service.as_ref())));
        }
    }

    /// Queues the Services with pods on a node whose zone has changed. A new node's pods may have reached the cache before it.
    fn zone_changed(&self, change: &Change<Node>, queue: &Queue<Key>) {
        let node = change.latest();
        if change.old().and_then(|old| hints::zone(old)) != hints::zone(node) {
            self.pods_by_node.get(&node.name_any()).iter().for_each(|pod| self.backends.queue_services(pod, queue));
        }
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        // What happens to the slices of a deleted Service is up to the garbage collector.
        let Some(service) = self.services.get(&key).filter(|service| service.metadata.deletion_timestamp.is_none()) else {
            self.writer.forget(&key);
            self.trigger_times.forget(&key);
            self.reported.lock().remove(&key);
            return Ok(Next::Done);
        };
        // A Service whose selector was removed loses these slices, which would otherwise go stale next to the mirrored ones.
        let desired = if selector(&service).is_some() { self.desired(&service) } else { Desired::default() };
        self.writer.write(&key, desired).await
    }

    fn desired(&self, service: &Service) -> Desired {
        let mut desired = Desired::new(service, MANAGER, inherited_labels(service), MAX_ENDPOINTS_PER_SLICE);
        let (mut selected, mut hint_results) = (Vec::new(), HintResults::new());
        for family in families(service) {
            let (address_type, backends) = (family.as_str(), self.backends.of(service, family));
            let mut endpoints: Vec<Endpoint> = backends.iter().map(|backend| self.endpoint(backend)).collect();
            if hints::is_automatic(service) {
                hint_results.push((address_type, self.zones.lock().add_hints(endpoints.iter_mut())));
            } else {
                endpoints.iter_mut().for_each(|endpoint| endpoint.hints = hints::for_distribution(service, endpoint));
            }
            if backends.is_empty() {
                // An empty slice tells clients that there are no endpoints, rather than none yet.
                desired.groups.insert((address_type, Arc::default()), Vec::new());
            }
            for (backend, endpoint) in backends.into_iter().zip(endpoints) {
                desired.groups.entry((address_type, backend.ports)).or_default().push(endpoint);
                selected.push(backend.pod);
            }
        }
        desired.trigger = self.trigger_times.observe(service, selected.iter().map(Arc::as_ref));
        self.report_hints(service, hint_results);
        desired
    }

    /// Records an event for each address type whose automatic hints have begun or ended.
    fn report_hints(&self, service: &Service, results: HintResults) {
        let (key, mut reported) = (Key::of(service), self.reported.lock());
        let known = reported.remove(&key).unwrap_or_default();
        for (address_type, result) in results.iter().filter(|result| !known.contains(result)) {
            let (kind, reason, message) = match result {
                Ok(()) => (EventKind::Normal, "TopologyAwareHintsEnabled", "Topology Aware Hints has been enabled"),
                Err(why) => (EventKind::Warning, "TopologyAwareHintsDisabled", why.as_str()),
            };
            self.recorder.event(service, kind, reason, format!("{message}, addressType: {address_type}"));
        }
        if !results.is_empty() {
            reported.insert(key, results);
        }
    }

    fn endpoint(&self, backend: &Backend) -> Endpoint {
        let (pod, node) = (&backend.pod, pods::node(&backend.pod));
        Endpoint {
            addresses: vec![backend.address.clone()],
            conditions: Some(EndpointConditions {
                ready: Some(backend.ready),
                serving: Some(pods::is_ready(pod)),
                terminating: Some(pods::is_deleting(pod)),
            }),
            hostname: backend.hostname.clone(),
            node_name: node.map(str::to_owned),
            target_ref: Some(backend.target_ref()),
            zone: node.and_then(|name| hints::zone(self.nodes.named(name)?.as_ref()).cloned()),
            ..Endpoint::default()
        }
    }
}
