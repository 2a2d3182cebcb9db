//! One worker: its way into the cluster, the kubelet, the proxy and DNS.

mod dns;
mod join;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::Taint;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informers, Recorder};
use tricorn_kubelet::{Kubelet, KubeletConfig};
use tricorn_proxy::ProxyConfig;

use crate::lock;
use crate::protocol::Addon;
use join::Membership;

/// How long the watches may take to end.
const WATCH_SHUTDOWN: Duration = Duration::from_secs(5);

/// Everything a worker is told.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name.
    pub name: String,
    /// URLs of API servers; the cluster tells of the others.
    pub servers: Vec<String>,
    /// The join token.
    pub token: Option<String>,
    /// The file with the join token.
    pub token_file: Option<PathBuf>,
    /// Where it keeps everything.
    pub data_dir: PathBuf,
    /// The node's address.
    pub node_ip: IpAddr,
    /// Archives to import at every start.
    pub images_dir: PathBuf,
    /// Where the volumes of the `local-path` StorageClass are kept.
    pub local_storage_dir: PathBuf,
    /// `registries.yaml`, if not the default one.
    pub private_registry: Option<PathBuf>,
    /// The host's resolver configuration, if not the default one.
    pub resolv_conf: Option<PathBuf>,
    /// Sysctls outside the safe set that pods may set.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Where pods' logs go.
    pub pod_logs_dir: PathBuf,
    /// The parent control group of its pods.
    pub cgroup_root: Option<String>,
    /// Labels of a new Node.
    pub labels: BTreeMap<String, String>,
    /// Taints of a new Node.
    pub taints: Vec<Taint>,
    /// Most pods it takes.
    pub max_pods: u32,
    /// containerd's executable.
    pub containerd: PathBuf,
    /// runc's executable.
    pub runc: PathBuf,
    /// Directory of the CNI plugins.
    pub cni_bin_dir: PathBuf,
}

/// Runs a worker until `stop`, then ends it in good order. Its pods go on.
pub async fn run(config: Config, stop: CancellationToken) -> Result<()> {
    let _held = lock::take(&config.data_dir)?;
    while !stop.is_cancelled() {
        let Some(membership) = join::enter(&config, &stop).await? else { return Ok(()) };
        // Once a year it has new certificates, and is started again with them: its pods do not notice.
        let ending = stop.child_token();
        let mut serving = pin!(serve(&config, &membership, ending.clone()));
        tokio::select! {
            served = &mut serving => return served,
            renewed = join::upkeep(&config, &membership) => {
                ending.cancel();
                serving.await.and(renewed)?;
            }
        }
    }
    Ok(())
}

/// The kubelet, the proxy and the DNS server of one membership.
async fn serve(config: &Config, membership: &Membership, stop: CancellationToken) -> Result<()> {
    let node = membership.client("node")?;
    let client = membership.client("proxy")?;
    let kubelet = kubelet_config(config, membership)?;
    let mut dns = dns::config(config, &membership.settings)?;
    if let Some(disabled) = dns.take_if(|_| membership.disabled.contains(&Addon::Dns)) {
        tracing::info!("the built-in DNS server is disabled");
        tricorn_dns::release(disabled.address.ip()).await;
    }
    let proxy = ProxyConfig {
        cluster_cidr: membership.settings.cluster_cidr.clone(),
        dns_address: dns.as_ref().map(|dns| dns.address.ip()),
        ..ProxyConfig::new(&config.name)
    };
    tracing::info!(node = config.name, servers = membership.servers.join(","), "this worker is part of the cluster");
    let ending = stop.child_token();
    let informers = Informers::new(client.clone(), ending.clone());
    let mut network = tokio::task::JoinSet::new();
    network.spawn(tricorn_proxy::run(proxy, informers.clone(), ending.clone()));
    if let Some(dns) = dns {
        let (recorder, recording) = Recorder::new(client.clone(), "cluster-dns", &config.name, ending.clone());
        let serving = tricorn_dns::run(dns, informers.clone(), client, recorder, ending.clone());
        network.spawn(recording);
        network.spawn(async {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the DNS server has stopped: pods on this node resolve no names");
            }
        });
    }
    let ran = Kubelet::run(kubelet, node, stop).await;
    ending.cancel();
    while let Some(ended) = network.join_next().await {
        ended.context("stop the proxy and the DNS server")?;
    }
    if tokio::time::timeout(WATCH_SHUTDOWN, informers.stopped()).await.is_err() {
        tracing::warn!("the watches of the proxy and the DNS server did not stop within {WATCH_SHUTDOWN:?}");
    }
    ran.map_err(|error| anyhow!(error).context(format!("run the node {}", config.name)))
}

fn kubelet_config(config: &Config, membership: &Membership) -> Result<KubeletConfig> {
    // containerd's socket is bound by this path: it must be absolute, whatever directory the worker was started in.
    let root = std::path::absolute(config.data_dir.join("agent")).context("find the data directory")?;
    let absolute = |path: &Path| std::path::absolute(path).with_context(|| format!("find {}", path.display()));
    let mut kubelet = KubeletConfig::new(&config.name, config.node_ip, &root);
    kubelet.pod_logs_dir = absolute(&config.pod_logs_dir)?;
    kubelet.images_dir = absolute(&config.images_dir)?;
    kubelet.local_storage_dir = absolute(&config.local_storage_dir)?;
    kubelet.private_registry = config.private_registry.clone();
    kubelet.resolv_conf = config.resolv_conf.clone();
    kubelet.allowed_unsafe_sysctls = config.allowed_unsafe_sysctls.clone();
    kubelet.cluster_dns = membership.settings.cluster_dns.parse().context("read the address of the cluster's DNS")?;
    kubelet.cluster_domain = membership.settings.cluster_domain.clone();
    kubelet.pod_cidr_all = membership.settings.cluster_cidr.clone();
    kubelet.tls_cert = membership.pki.join("kubelet.crt");
    kubelet.tls_key = membership.pki.join("kubelet.key");
    kubelet.client_ca = membership.pki.join("ca.crt");
    kubelet.containerd = config.containerd.clone();
    kubelet.runc = config.runc.clone();
    kubelet.cni_bin_dir = config.cni_bin_dir.clone();
    kubelet.node_labels = config.labels.clone();
    kubelet.taints = config.taints.clone();
    kubelet.max_pods = config.max_pods;
    kubelet.version = crate::cli::GIT_VERSION.to_owned();
    if let Some(root) = &config.cgroup_root {
        kubelet.cgroup_parent.clone_from(root);
    }
    Ok(kubelet)
}
