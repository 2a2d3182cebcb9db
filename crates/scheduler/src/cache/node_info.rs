//! A node with its pods and their total requests, host ports and affinity terms.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tricorn_client::pod_resources::{HostPort, scaled};

use super::{Counts, PodInfo, Resources};

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeInfo {
    pub(crate) node: Arc<Node>,
    /// False while only pods of this node are known. Plugins never see such a node.
    pub(super) exists: bool,
    pub(crate) allocatable: Resources,
    pub(crate) allowed_pods: i64,
    pub(crate) requested: Resources,
    /// The sum of [`PodInfo::non_zero_requests`].
    pub(crate) non_zero_requested: Resources,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    pub(crate) pods_with_affinity: Vec<Arc<PodInfo>>,
    /// The host addresses in use, by port and protocol.
    used_ports: HashMap<(i32, String), Counts<String>>,
    /// Image sizes in bytes, by name.
    pub(crate) images: HashMap<String, i64>,
}

impl NodeInfo {
    pub(super) fn set_node(&mut self, node: Arc<Node>) {
        let status = node.status.as_ref();
        let allocatable = status.and_then(|status| status.allocatable.as_ref());
        self.allocatable = Resources::of(allocatable);
        self.allowed_pods = allocatable.and_then(|all| all.get("pods")).map_or(0, |pods| scaled(pods, 1));
        let images = status.and_then(|status| status.images.as_deref()).unwrap_or_default();
        let sizes = images.iter().flat_map(|image| {
            let size = image.size_bytes.unwrap_or(0);
            image.names.iter().flatten().map(move |name| (name.clone(), size))
        });
        self.images = sizes.collect();
        self.node = node;
        self.exists = true;
    }

    /// A copy for filters with only the pods that `keep` accepts. It has no images.
    pub(crate) fn with_only(&self, keep: impl Fn(&PodInfo) -> bool) -> Self {
        let (node, allocatable) = (self.node.clone(), self.allocatable.clone());
        let mut copy = Self { node, exists: self.exists, allocatable, allowed_pods: self.allowed_pods, ..Self::default() };
        self.pods.iter().filter(|pod| keep(pod)).for_each(|pod| copy.add_pod(pod.clone()));
        copy
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);
        self.non_zero_requested.add(&pod.non_zero_requests);
        for port in &pod.ports {
            self.used_ports.entry((port.port, port.protocol.clone())).or_default().increment(&port.address);
        }
        if pod.has_affinity() {
            self.pods_with_affinity.push(pod.clone());
        }
        self.pods.push(pod);
    }

    /// Removes a pod. It must be the same `Arc` that was added.
    pub(crate) fn remove_pod(&mut self, pod: &Arc<PodInfo>) {
        let take = |pods: &mut Vec<Arc<PodInfo>>| pods.iter().rposition(|other| Arc::ptr_eq(other, pod)).map(|at| pods.swap_remove(at));
        if take(&mut self.pods).is_none() {
            return;
        }
        if pod.has_affinity() {
            take(&mut self.pods_with_affinity);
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

    /// Whether a pod on this node uses the port at an address that overlaps.
    pub(crate) fn is_port_in_use(&self, port: &HostPort) -> bool {
        self.used_ports.get(&(port.port, port.protocol.clone())).is_some_and(|used| {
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
