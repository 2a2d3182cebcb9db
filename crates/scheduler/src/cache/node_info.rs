//! A node with its pods and their total requests and host ports.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tricorn_client::pod_resources::{HostPort, scaled};

use super::{Counts, NodeId, PodInfo, Resources};

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeInfo {
    pub(crate) id: NodeId,
    pub(crate) node: Arc<Node>,
    /// These two save most filters from reading `node`.
    pub(crate) is_cordoned: bool,
    pub(crate) has_taints: bool,
    /// False while only pods of this node are known. Plugins never see such a node.
    pub(super) exists: bool,
    pub(crate) allocatable: Resources,
    pub(crate) allowed_pods: i64,
    pub(crate) requested: Resources,
    /// The sum of [`PodInfo::non_zero_requests`].
    pub(crate) non_zero_requested: Resources,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    /// The lowest priority among `pods`.
    lowest_priority: Option<i32>,
    /// The host addresses in use, by port and protocol.
    used_ports: HashMap<(i32, String), Counts<String>>,
}

impl NodeInfo {
    /// A node of which only the name is known.
    pub(super) fn placeholder(id: NodeId, name: &str) -> Self {
        let mut node = Node::default();
        node.metadata.name = Some(name.to_owned());
        Self { id, node: Arc::new(node), ..Self::default() }
    }

    pub(super) fn set_node(&mut self, node: Arc<Node>) {
        let status = node.status.as_ref();
        let allocatable = status.and_then(|status| status.allocatable.as_ref());
        self.allocatable = Resources::of(allocatable);
        self.allowed_pods = allocatable.and_then(|all| all.get("pods")).map_or(0, |pods| scaled(pods, 1));
        self.is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        self.has_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref()).is_some_and(|taints| !taints.is_empty());
        self.node = node;
        self.exists = true;
    }

    /// A copy with only the pods that `keep` accepts.
    pub(crate) fn with_only(&self, keep: impl Fn(&PodInfo) -> bool) -> Self {
        let mut copy = Self {
            node: self.node.clone(),
            allocatable: self.allocatable.clone(),
            requested: Resources::default(),
            non_zero_requested: Resources::default(),
            pods: Vec::with_capacity(self.pods.len()),
            lowest_priority: None,
            used_ports: HashMap::new(),
            ..*self
        };
        self.pods.iter().filter(|pod| keep(pod)).for_each(|pod| copy.add_pod(pod.clone()));
        copy
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);
        self.non_zero_requested.add(&pod.non_zero_requests);
        for port in &pod.ports {
            self.used_ports.entry((port.port, port.protocol.clone())).or_default().increment(&port.address);
        }
        self.lowest_priority = Some(self.lowest_priority.map_or(pod.priority, |lowest| lowest.min(pod.priority)));
        self.pods.push(pod);
    }

    /// Removes a pod. It must be the same `Arc` that was added.
    pub(crate) fn remove_pod(&mut self, pod: &Arc<PodInfo>) {
        let Some(at) = self.pods.iter().rposition(|other| Arc::ptr_eq(other, pod)) else { return };
        self.pods.swap_remove(at);
        if self.lowest_priority == Some(pod.priority) && !self.pods.iter().any(|other| other.priority == pod.priority) {
            self.lowest_priority = self.pods.iter().map(|other| other.priority).min();
        }
        for port in &pod.ports {
            let key = (port.port, port.protocol.clone());
            let addresses = self.used_ports.entry(key.clone()).or_default();
            addresses.decrement(&port.address);
            if addresses.is_empty() {
                self.used_ports.remove(&key);
            }
        }
        self.requested.subtract(&pod.requests, self.pods.iter().map(|other| &other.requests));
        self.non_zero_requested.subtract(&pod.non_zero_requests, self.pods.iter().map(|other| &other.non_zero_requests));
    }

    pub(crate) fn has_pods_below(&self, priority: i32) -> bool {
        self.lowest_priority.is_some_and(|lowest| lowest < priority)
    }

    /// Whether a pod on this node uses the port at an address that overlaps.
    pub(crate) fn is_port_in_use(&self, port: &HostPort) -> bool {
        !self.used_ports.is_empty()
            && self.used_ports.get(&(port.port, port.protocol.clone())).is_some_and(|used| {
                port.address == HostPort::ANY_ADDRESS || used.get(&port.address) > 0 || used.get(&HostPort::ANY_ADDRESS.to_owned()) > 0
            })
    }

    pub(crate) fn name(&self) -> &str {
        self.node.metadata.name.as_deref().unwrap_or("")
    }

    pub(crate) fn labels(&self) -> &BTreeMap<String, String> {
        self.node.labels()
    }
}
