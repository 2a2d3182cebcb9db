//! The proxy's informers, and the changes that they have reported since the last sync.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tricorn_client::load_balancers::{LISTENING_PORTS, PortRanges, by_service, node_addresses, service_of};
use tricorn_client::{Change, Index, Informer, Key, Subscription};
use tricorn_meta::IpFamily;

use crate::health::Health;
use crate::metrics::Metrics;
use crate::services::HEADLESS_LABEL;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// Bounds the samples of the programming latency that wait while syncs fail.
pub(crate) const MAX_TRIGGER_TIMES: usize = 10_000;

/// The caches that rules are compiled from.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) services: Informer<Service>,
    pub(crate) slices: Index<EndpointSlice>,
    pub(crate) nodes: Informer<Node>,
}

impl Sources {
    pub(crate) fn new(services: Informer<Service>, slices: &Informer<EndpointSlice>, nodes: Informer<Node>) -> Self {
        Self { services, slices: slices.index(by_service), nodes }
    }

    pub(crate) async fn synced(&self) {
        tokio::join!(self.services.synced(), self.slices.informer().synced(), self.nodes.synced());
    }

    /// The slices of the Service `NAMESPACE/NAME`.
    pub(crate) fn slices_of(&self, service: &str) -> Vec<Arc<EndpointSlice>> {
        self.slices.get(service).into_iter().filter(|slice| !is_headless(slice)).collect()
    }
}

fn is_headless(slice: &EndpointSlice) -> bool {
    slice.labels().contains_key(HEADLESS_LABEL)
}

/// What the proxy reads from its own Node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnNode {
    pub(crate) zone: Option<String>,
    pub(crate) host_ports: PortRanges,
    /// Whether load balancers should use the node: it exists, and is not being removed.
    pub(crate) is_eligible: bool,
}

impl OwnNode {
    pub(crate) fn of(node: &Node) -> Self {
        let is_tainted = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == TO_BE_DELETED_TAINT);
        Self {
            zone: node.labels().get(ZONE_LABEL).cloned(),
            host_ports: node.annotations().get(LISTENING_PORTS).and_then(|text| PortRanges::parse(text)).unwrap_or_default(),
            is_eligible: !is_tainted && node.metadata.deletion_timestamp.is_none(),
        }
    }
}

pub(crate) fn addresses_of(node: &Node) -> impl Iterator<Item = IpAddr> {
    node_addresses(node).map(|(_, address)| address)
}

/// What has changed since the last sync.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) services: BTreeSet<Key>,
    pub(crate) nodes: BTreeSet<String>,
    /// When the pods or Services changed that caused the changes of slices.
    pub(crate) trigger_times: Vec<(IpFamily, Timestamp)>,
}

struct Queue {
    changes: Mutex<Changes>,
    added: Notify,
    health: Health,
    metrics: Metrics,
}

impl Queue {
    fn add(&self, add: impl FnOnce(&mut Changes)) {
        let mut changes = self.changes.lock();
        add(&mut changes);
        self.health.change_queued();
        self.metrics.change_queued();
        self.added.notify_one();
    }

    fn service_changed(&self, change: &Change<Service>) {
        self.add(|changes| {
            changes.services.insert(Key::of(change.latest().as_ref()));
            self.metrics.service_changes.add();
        });
    }

    fn slice_changed(&self, change: &Change<EndpointSlice>, started: Timestamp) {
        let (slice, old) = (change.latest(), change.old());
        let services: Vec<Key> =
            old.into_iter().chain([slice]).filter(|slice| !is_headless(slice)).filter_map(|slice| service_of(slice)).collect();
        if services.is_empty() {
            return;
        }
        let trigger_time = |slice: &Arc<EndpointSlice>| slice.annotations().get(TRIGGER_TIME_ANNOTATION)?.parse::<Timestamp>().ok();
        // The age of a change from before the start, or of one that was already counted, says nothing about the proxy.
        let is_new =
            |time: &Timestamp| *time >= started && Some(*time) != old.and_then(trigger_time) && !matches!(change, Change::Deleted(_));
        let sample = IpFamily::named(&slice.address_type).zip(trigger_time(slice).filter(is_new));
        self.add(|changes| {
            changes.services.extend(services);
            if changes.trigger_times.len() < MAX_TRIGGER_TIMES {
                changes.trigger_times.extend(sample);
            }
            self.metrics.endpoint_changes.add();
        });
    }

    /// Nodes change with each status update, but rarely in what the proxy reads.
    fn node_changed(&self, change: &Change<Node>, own_name: &str) {
        let (node, name) = (change.latest(), change.latest().name_any());
        let is_same =
            |old: &Arc<Node>| addresses_of(old).eq(addresses_of(node)) && (name != own_name || OwnNode::of(old) == OwnNode::of(node));
        if !change.old().is_some_and(is_same) {
            self.add(|changes| changes.nodes.extend([name]));
        }
    }
}

/// Collects changes until it is dropped. At first, every object counts as changed.
pub(crate) struct Tracker {
    queue: Arc<Queue>,
    _subscriptions: [Subscription; 3],
}

impl Tracker {
    pub(crate) fn new(sources: &Sources, node_name: String, health: Health, metrics: Metrics) -> Self {
        let queue = Arc::new(Queue { changes: Mutex::default(), added: Notify::new(), health, metrics });
        let (services, slices, nodes, started) = (queue.clone(), queue.clone(), queue.clone(), Timestamp::now());
        let subscriptions = [
            sources.services.subscribe(move |change| services.service_changed(change)),
            sources.slices.informer().subscribe(move |change| slices.slice_changed(change, started)),
            sources.nodes.subscribe(move |change| nodes.node_changed(change, &node_name)),
        ];
        Self { queue, _subscriptions: subscriptions }
    }

    /// Waits for a change. It may also return for one that has been taken.
    pub(crate) async fn changed(&self) {
        self.queue.added.notified().await;
    }

    /// Starts a sync of the changes so far.
    pub(crate) fn take(&self) -> Changes {
        let Queue { changes, health, metrics, .. } = &*self.queue;
        let mut changes = changes.lock();
        health.sync_started();
        metrics.service_changes.taken();
        metrics.endpoint_changes.taken();
        std::mem::take(&mut *changes)
    }
}
