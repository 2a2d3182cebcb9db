//! The built-in resources that the benchmark uses, and their URLs.

/// A built-in resource.
#[derive(Clone, Copy)]
pub(super) struct Resource {
    pub api_version: &'static str,
    pub kind: &'static str,
    plural: &'static str,
}

pub(super) const CONFIG_MAPS: Resource = Resource::new("v1", "ConfigMap", "configmaps");
pub(super) const DAEMON_SETS: Resource = Resource::new("apps/v1", "DaemonSet", "daemonsets");
pub(super) const DEPLOYMENTS: Resource = Resource::new("apps/v1", "Deployment", "deployments");
pub(super) const ENDPOINT_SLICES: Resource = Resource::new("discovery.k8s.io/v1", "EndpointSlice", "endpointslices");
pub(super) const JOBS: Resource = Resource::new("batch/v1", "Job", "jobs");
pub(super) const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "Lease", "leases");
pub(super) const NAMESPACES: Resource = Resource::new("v1", "Namespace", "namespaces");
pub(super) const NODES: Resource = Resource::new("v1", "Node", "nodes");
pub(super) const PERSISTENT_VOLUMES: Resource = Resource::new("v1", "PersistentVolume", "persistentvolumes");
pub(super) const PODS: Resource = Resource::new("v1", "Pod", "pods");
pub(super) const PRIORITY_CLASSES: Resource = Resource::new("scheduling.k8s.io/v1", "PriorityClass", "priorityclasses");
pub(super) const REPLICA_SETS: Resource = Resource::new("apps/v1", "ReplicaSet", "replicasets");
pub(super) const SERVICES: Resource = Resource::new("v1", "Service", "services");
pub(super) const STATEFUL_SETS: Resource = Resource::new("apps/v1", "StatefulSet", "statefulsets");

impl Resource {
    const fn new(api_version: &'static str, kind: &'static str, plural: &'static str) -> Self {
        Self { api_version, kind, plural }
    }

    /// The path of the collection in `namespace`, or in the whole cluster if that is empty.
    pub fn collection(self, namespace: &str) -> String {
        let Self { api_version, plural, .. } = self;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        match namespace {
            "" => format!("/{root}/{api_version}/{plural}"),
            _ => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}"),
        }
    }

    /// The path of one object.
    pub fn object(self, namespace: &str, name: &str) -> String {
        format!("{}/{name}", self.collection(namespace))
    }

    /// The URL of the objects that match a label `selector`. More parameters can follow after `&`.
    pub fn selection(self, namespace: &str, selector: &str) -> String {
        format!("{}?labelSelector={}", self.collection(namespace), selector.replace('=', "%3D"))
    }
}
