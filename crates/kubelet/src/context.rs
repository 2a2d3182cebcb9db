//! The state that all parts of a running kubelet share.

use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use tokio::sync::{Notify, watch};
use tricorn_client::{EventKind, Recorder};

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::error::Result;
use crate::eviction::EvictionManager;
use crate::images::gc::ImageGc;
use crate::images::pull::ImagePuller;
use crate::network::NodeNetwork;
use crate::object_cache::ObjectCache;
use crate::pod::admission::NodeFeatures;
use crate::pod::env::DownwardValues;
use crate::pod::user_namespace::UserNamespaces;
use crate::pod_manager::Pods;
use crate::resources::ResourceManager;
use crate::runtime::RuntimeInfo;
use crate::shutdown::ShutdownManager;
use crate::sources::Sources;
use crate::stats::{Stats, host};
use crate::volumes::VolumeManager;

/// The capacity of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Machine {
    /// CPUs in millicores.
    pub milli_cpu: i64,
    /// Memory, bytes.
    pub memory_bytes: i64,
    /// Size of the file system below the kubelet's directory, bytes.
    pub storage_bytes: i64,
}

impl Machine {
    /// Reads the capacity from the operating system.
    pub fn detect(config: &KubeletConfig) -> Self {
        let memory_bytes = host::memory().and_then(|memory| memory.limit_bytes).unwrap_or_default() as i64;
        let storage_bytes = host::Filesystem::of(&config.root_dir).map_or(0, |filesystem| filesystem.capacity_bytes) as i64;
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as i64;
        Self { milli_cpu: processors * 1000, memory_bytes, storage_bytes }
    }
}

/// Shared by the pod workers, the server and the node status loop.
pub struct Context {
    /// The kubelet's settings.
    pub config: KubeletConfig,
    /// The runtime.
    pub cri: Cri,
    /// Pulls images.
    pub(crate) images: Arc<ImagePuller>,
    /// What the node can enforce.
    pub features: NodeFeatures,
    /// The API client.
    pub client: kube::Client,
    /// The event recorder.
    pub recorder: Recorder,
    /// ConfigMaps, Secrets, tokens, trust bundles and pod certificates.
    pub objects: ObjectCache,
    /// The pods' volumes.
    pub volumes: VolumeManager,
    /// What the runtime is and can do.
    pub runtime: RuntimeInfo,
    /// The pod workers.
    pub pods: Pods,
    /// Signals that a pod may have been added, changed or removed.
    pub pod_changes: watch::Sender<()>,
    /// Services, mirror pods and checkpoints.
    pub sources: Sources,
    /// What the pods hold, and their cgroups.
    pub resources: ResourceManager,
    /// The pods' ranges of host IDs.
    pub user_namespaces: UserNamespaces,
    /// What the node and its pods use.
    pub stats: Stats,
    /// The node's pressure conditions.
    pub eviction: EvictionManager,
    /// When each image was last used.
    pub image_gc: ImageGc,
    /// Whether the host is shutting down.
    pub shutdown: ShutdownManager,
    /// The Node as last seen in the API.
    pub node: watch::Sender<Option<Arc<Node>>>,
    /// Asks for the Node's status to be written now, because something that it reports has changed.
    pub node_status_changed: Notify,
    /// The Node's primary pod CIDR, once it is known, if pods get their addresses from it.
    pub pod_cidr: watch::Sender<Option<IpNet>>,
    /// The node's network.
    pub network: Arc<dyn NodeNetwork>,
    /// The machine's capacity.
    pub machine: Machine,
}

impl Context {
    /// Creates the managers, with the state that an earlier kubelet has left.
    pub(crate) fn new(
        config: KubeletConfig,
        cri: Cri,
        runtime: RuntimeInfo,
        images: Arc<ImagePuller>,
        client: kube::Client,
        recorder: Recorder,
        network: Arc<dyn NodeNetwork>,
    ) -> Result<Self> {
        let machine = Machine::detect(&config);
        Ok(Self {
            objects: ObjectCache::new(&config, client.clone(), recorder.clone()),
            volumes: VolumeManager::new(&config)?,
            features: NodeFeatures::detect(&config, &runtime),
            sources: Sources::new(&config)?,
            resources: ResourceManager::new(&config, machine, runtime.cgroup_driver)?,
            user_namespaces: UserNamespaces::new(&config)?,
            pods: Pods::default(),
            pod_changes: watch::Sender::default(),
            stats: Stats::default(),
            eviction: EvictionManager::default(),
            image_gc: ImageGc::default(),
            shutdown: ShutdownManager::default(),
            node: watch::Sender::default(),
            node_status_changed: Notify::new(),
            pod_cidr: watch::Sender::default(),
            config,
            cri,
            runtime,
            images,
            client,
            recorder,
            network,
            machine,
        })
    }

    /// Records a warning about the Node.
    pub fn warn_about_node(&self, reason: &str, message: String) {
        let name = Some(self.config.node_name.clone());
        // kubectl finds a node's events by its name in place of its UID.
        let node = ObjectReference { kind: Some("Node".into()), uid: name.clone(), name, ..Default::default() };
        self.recorder.event_about(node, EventKind::Warning, reason, message);
    }

    /// The values that the downward API needs for a pod.
    pub fn downward_values(&self, pod_ips: &[String], pod: &Pod) -> DownwardValues {
        DownwardValues::new(pod, pod_ips, self.config.node_ips(), &self.resources.allocatable())
    }
}
