//! Wires up an agent: joins the cluster, then runs the kubelet, the Service proxy and the DNS server.

mod dns;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::Taint;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informers, Recorder};
use tricorn_cluster::join::{AgentJoinConfig, AgentMembership, join_agent, maintain_membership};
use tricorn_cluster::protocol::Addon;
use tricorn_kubelet::{Kubelet, KubeletConfig};
use tricorn_proxy::ProxyConfig;

use crate::process::lock;

const WATCH_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of an agent.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, address and data directory, and how it joins.
    pub join: AgentJoinConfig,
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
    /// The directory for pod logs.
    pub pod_logs_dir: PathBuf,
    /// The parent control group of its pods.
    pub cgroup_root: Option<String>,
    /// Labels of a new Node.
    pub labels: BTreeMap<String, String>,
    /// Taints of a new Node.
    pub taints: Vec<Taint>,
    /// The maximum number of pods.
    pub max_pods: u32,
    /// containerd's executable.
    pub containerd: PathBuf,
    /// runc's executable.
    pub runc: PathBuf,
    /// Directory of the CNI plugins.
    pub cni_bin_dir: PathBuf,
}

/// Runs an agent until `stop` is cancelled. Its pods keep running afterwards.
pub async fn run(config: Config, stop: CancellationToken) -> Result<()> {
    let _lock = lock::acquire(&config.join.data_dir)?;
    while !stop.is_cancelled() {
        let Some(membership) = join_agent(&config.join, &stop).await? else { return Ok(()) };
        // The components restart after a certificate renewal or a change of `--disable`. Pods are not affected.
        let shutdown = stop.child_token();
        let mut serving = pin!(serve(&config, &membership, shutdown.clone()));
        tokio::select! {
            served = &mut serving => return served,
            maintained = maintain_membership(&config.join, &membership) => {
                shutdown.cancel();
                serving.await.and(maintained)?;
            }
        }
    }
    Ok(())
}

/// Runs the kubelet, the proxy and the DNS server with the current certificates.
async fn serve(config: &Config, membership: &AgentMembership, stop: CancellationToken) -> Result<()> {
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
        ..ProxyConfig::new(&config.join.name)
    };
    tracing::info!(node = config.join.name, servers = membership.servers.join(","), "this worker is part of the cluster");
    let shutdown = stop.child_token();
    let informers = Informers::new(client.clone(), shutdown.clone());
    let mut network = tokio::task::JoinSet::new();
    network.spawn(tricorn_proxy::run(proxy, informers.clone(), shutdown.clone()));
    if let Some(dns) = dns {
        let (recorder, recording) = Recorder::new(client.clone(), "cluster-dns", &config.join.name, shutdown.clone());
        let serving = tricorn_dns::run(dns, informers.clone(), client, recorder, shutdown.clone());
        network.spawn(recording);
        network.spawn(async {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the DNS server failed; pods on this node cannot resolve names");
            }
        });
    }
    let ran = Kubelet::run(kubelet, node, stop).await;
    shutdown.cancel();
    while let Some(ended) = network.join_next().await {
        ended.context("stop the proxy and the DNS server")?;
    }
    if tokio::time::timeout(WATCH_SHUTDOWN_TIMEOUT, informers.stopped()).await.is_err() {
        tracing::warn!(
            timeout_seconds = WATCH_SHUTDOWN_TIMEOUT.as_secs(),
            "the watches of the proxy and the DNS server did not stop in time"
        );
    }
    ran.map_err(|error| anyhow!(error).context(format!("run the node {}", config.join.name)))
}

fn kubelet_config(config: &Config, membership: &AgentMembership) -> Result<KubeletConfig> {
    // Absolute, because containerd's socket is bound under this path.
    let root = std::path::absolute(config.join.data_dir.join("agent")).context("find the data directory")?;
    let absolute = |path: &Path| std::path::absolute(path).with_context(|| format!("find {}", path.display()));
    let mut kubelet = KubeletConfig::new(&config.join.name, config.join.node_ip, &root);
    kubelet.pod_logs_dir = absolute(&config.pod_logs_dir)?;
    kubelet.images_dir = absolute(&config.images_dir)?;
    kubelet.local_storage_dir = absolute(&config.local_storage_dir)?;
    kubelet.private_registry = config.private_registry.clone();
    kubelet.resolv_conf = config.resolv_conf.clone();
    kubelet.allowed_unsafe_sysctls = config.allowed_unsafe_sysctls.clone();
    kubelet.cluster_dns = membership.settings.cluster_dns.parse().context("parse the cluster DNS address")?;
    kubelet.cluster_domain = membership.settings.cluster_domain.clone();
    kubelet.cluster_cidr = membership.settings.cluster_cidr.clone();
    kubelet.tls_cert = membership.pki.join("kubelet.crt");
    kubelet.tls_key = membership.pki.join("kubelet.key");
    kubelet.client_ca = membership.pki.join("ca.crt");
    kubelet.containerd = config.containerd.clone();
    kubelet.runc = config.runc.clone();
    kubelet.cni_bin_dir = config.cni_bin_dir.clone();
    kubelet.node_labels = config.labels.clone();
    kubelet.taints = config.taints.clone();
    kubelet.max_pods = config.max_pods;
    kubelet.version = crate::version::GIT_VERSION.to_owned();
    if let Some(root) = &config.cgroup_root {
        kubelet.cgroup_parent.clone_from(root);
    }
    Ok(kubelet)
}
