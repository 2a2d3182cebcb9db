//! The kubelet's configuration, and the layout of its directory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::Taint;
use tricorn_meta::IpFamily;

use crate::ResolvConf;
use crate::eviction::EvictionConfig;
use crate::images::gc::ImageGcConfig;
use crate::resources::ResourceConfig;

/// The settings of a kubelet.
#[derive(Debug, Clone)]
pub struct KubeletConfig {
    /// The Node's name.
    pub node_name: String,
    /// The node's primary address, on which 10250 is served.
    pub node_ip: IpAddr,
    /// The node's address of the other IP family, on a dual-stack node.
    pub secondary_node_ip: Option<IpAddr>,
    /// The kubelet's own directory: pods, volumes, containerd, CNI. An absolute path, short enough for a socket below it.
    pub root_dir: PathBuf,
    /// The directory of pod logs, which are `NAMESPACE_NAME_UID/CONTAINER/N.log`. Upstream uses `/var/log/pods`.
    pub pod_logs_dir: PathBuf,
    /// Image archives to import at startup, for air-gapped nodes. The directory need not exist.
    pub images_dir: PathBuf,
    /// Where the volumes of the `local-path` StorageClass are kept. An absolute path.
    pub local_storage_dir: PathBuf,
    /// Address of the cluster's DNS, for pods of policy ClusterFirst.
    pub cluster_dns: IpAddr,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The resolver configuration that pods inherit. By default [`crate::ResolvConf::default_path`].
    pub resolv_conf: Option<PathBuf>,
    /// Registry mirrors, TLS settings and credentials. By default [`crate::images::registries::DEFAULT_PATH`], if that exists.
    pub private_registry: Option<PathBuf>,
    /// Sysctls outside the safe set that pods may set: names, or prefixes that end in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The family of a dual-stack pod's first address.
    pub primary_pod_family: IpFamily,
    /// Whether pods get their addresses from the Node's pod CIDRs. Another CNI plugin may have ranges of its own.
    pub uses_pod_cidr: bool,
    /// Certificate that 10250 is served with, PEM.
    pub tls_cert: PathBuf,
    /// Its key, PEM.
    pub tls_key: PathBuf,
    /// The CA of the client certificates that 10250 accepts, PEM.
    pub client_ca: PathBuf,
    /// Subjects (CN) that may use 10250; members of `system:masters` may too, unless their certificate is revoked.
    pub allowed_clients: Vec<String>,
    /// Port of the kubelet's own server.
    pub port: u16,
    /// containerd's executable.
    pub containerd: PathBuf,
    /// runc's executable.
    pub runc: PathBuf,
    /// Directory of the CNI plugins.
    pub cni_bin_dir: PathBuf,
    /// Directory of the CNI configuration.
    pub cni_conf_dir: PathBuf,
    /// Labels the Node is registered with, in addition to those the kubelet derives.
    pub node_labels: BTreeMap<String, String>,
    /// Taints the Node is registered with.
    pub taints: Vec<Taint>,
    /// Whether the kubelet creates its Node object.
    pub register: bool,
    /// The maximum number of pods on the node.
    pub max_pods: u32,
    /// gitVersion to report, such as `v1.37.0+tricorn0.1.0`.
    pub version: String,
    /// What `/flagz` shows. It must hold no secret.
    pub flags: BTreeMap<String, String>,
    /// The parent cgroup of all pods, relative to the hierarchy's root. Each kubelet needs its own: kubelets that shared one would clean
    /// up each other's pods.
    pub cgroup_parent: String,
    /// The socket of a CRI runtime to use instead of the agent's own containerd.
    pub runtime_endpoint: Option<PathBuf>,
    /// The directory for state that must not outlive a boot: containerd's, and the checkpoints. It is in memory.
    pub run_dir: PathBuf,
    /// The directory that CSI drivers and device plugins share with the kubelet. Their manifests expect `/var/lib/kubelet`.
    pub kubelet_dir: PathBuf,
    /// The directory of static pod manifests. It need not exist.
    pub static_pods_dir: PathBuf,
    /// The directory of links to the containers' logs, for log collectors. Upstream uses `/var/log/containers`.
    pub container_logs_dir: PathBuf,
    /// The directory that `/logs/` serves.
    pub node_logs_dir: PathBuf,
    /// The size at which a container's log is rotated.
    pub container_log_max_bytes: u64,
    /// The most log files of one container.
    pub container_log_max_files: usize,
    /// Reservations and cgroups.
    pub resources: ResourceConfig,
    /// Eviction thresholds.
    pub eviction: EvictionConfig,
    /// When unused images are removed.
    pub image_gc: ImageGcConfig,
    /// How long the host's shutdown is delayed for pods to stop. Zero turns this off.
    pub shutdown_grace_period: Duration,
    /// The last part of that time, which is kept for critical pods.
    pub shutdown_grace_period_critical_pods: Duration,
}

impl KubeletConfig {
    /// A configuration with default values.
    pub fn new(node_name: &str, node_ip: IpAddr, root_dir: &Path) -> Self {
        Self {
            node_name: node_name.to_owned(),
            node_ip,
            secondary_node_ip: None,
            root_dir: root_dir.to_path_buf(),
            pod_logs_dir: root_dir.join("logs"),
            images_dir: root_dir.join("images"),
            local_storage_dir: root_dir.join("storage"),
            cluster_dns: IpAddr::from([10, 43, 0, 10]),
            cluster_domain: "cluster.local".into(),
            resolv_conf: None,
            private_registry: None,
            allowed_unsafe_sysctls: Vec::new(),
            primary_pod_family: IpFamily::of(node_ip),
            uses_pod_cidr: true,
            tls_cert: root_dir.join("pki/kubelet.crt"),
            tls_key: root_dir.join("pki/kubelet.key"),
            client_ca: root_dir.join("pki/ca.crt"),
            allowed_clients: vec!["kube-apiserver-kubelet-client".into()],
            port: 10250,
            containerd: "/usr/bin/containerd".into(),
            runc: "/usr/sbin/runc".into(),
            cni_bin_dir: "/usr/lib/cni".into(),
            cni_conf_dir: root_dir.join("cni/conf"),
            node_labels: BTreeMap::new(),
            taints: Vec::new(),
            register: true,
            max_pods: 110,
            version: format!("v1.37.0+tricorn{}", env!("CARGO_PKG_VERSION")),
            flags: BTreeMap::new(),
            cgroup_parent: format!("/tricorn/{node_name}"),
            runtime_endpoint: None,
            run_dir: root_dir.join("run"),
            kubelet_dir: root_dir.join("kubelet"),
            static_pods_dir: root_dir.join("manifests"),
            container_logs_dir: root_dir.join("container-logs"),
            node_logs_dir: root_dir.join("logs"),
            container_log_max_bytes: 10 << 20,
            container_log_max_files: 5,
            resources: ResourceConfig::default(),
            eviction: EvictionConfig::default(),
            image_gc: ImageGcConfig::default(),
            shutdown_grace_period: Duration::from_secs(30),
            shutdown_grace_period_critical_pods: Duration::from_secs(10),
        }
    }

    /// The node's addresses, which pods of the host network have too. The primary one is first.
    pub fn node_ips(&self) -> Vec<String> {
        std::iter::once(self.node_ip).chain(self.secondary_node_ip).map(|address| address.to_string()).collect()
    }

    /// containerd's own directory.
    pub fn containerd_dir(&self) -> PathBuf {
        self.root_dir.join("containerd")
    }

    /// containerd's persistent state: images and container metadata.
    pub fn containerd_root(&self) -> PathBuf {
        self.root_dir.join("containerd/root")
    }

    /// containerd's socket.
    pub fn containerd_socket(&self) -> PathBuf {
        self.root_dir.join("containerd/c.sock")
    }

    /// The CRI socket.
    pub fn runtime_socket(&self) -> PathBuf {
        self.runtime_endpoint.clone().unwrap_or_else(|| self.containerd_socket())
    }

    /// What a restarted kubelet needs while no server answers. Only root can read it.
    pub fn checkpoints_dir(&self) -> PathBuf {
        self.run_dir.join("checkpoints")
    }

    /// containerd's registry `config_path`, which is generated from `registries.yaml`.
    pub fn registry_hosts_dir(&self) -> PathBuf {
        self.root_dir.join("containerd/hosts")
    }

    /// Reads the host's resolver configuration as it is now.
    pub fn host_resolver(&self) -> crate::Result<ResolvConf> {
        ResolvConf::read(&self.resolv_conf.clone().unwrap_or_else(ResolvConf::default_path))
    }

    /// Directory of one pod: volumes, hosts file, termination messages.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// The parent of all pod directories.
    pub fn pods_dir(&self) -> PathBuf {
        self.root_dir.join("pods")
    }

    /// Where the administrator puts the seccomp profiles that pods name as `Localhost`.
    pub fn seccomp_dir(&self) -> PathBuf {
        self.root_dir.join("seccomp")
    }

    /// Log directory of one pod.
    pub fn pod_log_dir(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.pod_logs_dir.join(format!("{namespace}_{name}_{uid}"))
    }

    /// The node's parent cgroup, relative to the hierarchy's root.
    pub fn cgroup_root(&self) -> String {
        format!("{}/kubepods", self.cgroup_parent.trim_end_matches('/'))
    }
}
