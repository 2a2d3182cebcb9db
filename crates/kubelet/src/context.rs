//! The state that all parts of a running kubelet share.

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::runtime::reflector::Store;
use tokio::sync::watch;
use tricorn_client::Recorder;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::images::pull::ImagePuller;
use crate::network::NodeNetwork;
use crate::object_cache::ObjectCache;
use crate::pod::admission::NodeFeatures;
use crate::pod::env::DownwardValues;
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
        let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kilobytes = text
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))
            .and_then(|rest| rest.split_whitespace().next()?.parse::<i64>().ok())
            .unwrap_or_default();
        let storage =
            nix::sys::statvfs::statvfs(&config.root_dir).map(|stat| stat.blocks() as i64 * stat.fragment_size() as i64).unwrap_or_default();
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as i64;
        Self { milli_cpu: processors * 1000, memory_bytes: kilobytes * 1024, storage_bytes: storage }
    }
}

/// Shared by the pod workers, the server and the node status loop.
pub struct Context {
    /// The kubelet's settings.
    pub config: KubeletConfig,
    /// The runtime.
    pub cri: Cri,
    /// Pulls images.
    pub(crate) images: std::sync::Arc<ImagePuller>,
    /// What the node can enforce.
    pub features: NodeFeatures,
    /// The API client.
    pub client: kube::Client,
    /// The event recorder.
    pub recorder: Recorder,
    /// ConfigMaps, Secrets, tokens.
    pub objects: ObjectCache,
    /// The pods' volumes.
    pub volumes: VolumeManager,
    /// All Services, for environment variables.
    pub services: Store<Service>,
    /// Whether `services` has synced. The store's own `wait_until_ready` would wake only one waiter.
    pub services_synced: watch::Receiver<bool>,
    /// The Node's primary pod CIDR, once it is known, if pods get their addresses from it.
    pub pod_cidr: watch::Sender<Option<IpNet>>,
    /// The node's network.
    pub network: std::sync::Arc<dyn NodeNetwork>,
    /// The machine's capacity.
    pub machine: Machine,
}

impl Context {
    /// The values that the downward API needs for a pod.
    pub fn downward_values(&self, pod_ips: &[String], pod: &Pod) -> DownwardValues {
        let host_ips = self.config.node_ips();
        let pod_ips = if crate::pod::spec::host_network(pod) { host_ips.clone() } else { pod_ips.to_vec() };
        DownwardValues {
            pod_ips,
            host_ips,
            node_milli_cpu: self.machine.milli_cpu,
            node_memory_bytes: self.machine.memory_bytes,
            node_storage_bytes: self.machine.storage_bytes,
        }
    }
}
