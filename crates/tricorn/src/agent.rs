//! Wires up an agent: joins the cluster, then runs the kubelet, the node's network and the DNS server.

mod dns;
mod metrics;
mod network;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informers, Recorder};
use tricorn_cluster::join::{AgentJoinConfig, AgentMembership, OwnServer, join_agent, join_own_server, maintain_membership};
use tricorn_cluster::protocol::Addon;
use tricorn_kubelet::{Kubelet, KubeletConfig};
use tricorn_meta::IpFamily;

use crate::process::host::default_route_address_of;
use network::Network;

const WATCH_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Where Debian installs the reference CNI plugins, which the built-in pod network uses.
const PACKAGED_CNI_BIN_DIR: &str = "/usr/lib/cni";
/// Where other CNI plugins install themselves.
const STANDARD_CNI_BIN_DIR: &str = "/opt/cni/bin";
const STANDARD_CNI_CONF_DIR: &str = "/etc/cni/net.d";

/// The settings of an agent.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name and address, where its identity is kept, and how it joins.
    pub join: AgentJoinConfig,
    /// The kubelet's settings, without those that come from the cluster.
    pub kubelet: KubeletConfig,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Directory of the CNI plugins, if not the default one.
    pub cni_bin_dir: Option<PathBuf>,
    /// Directory of another CNI plugin's configuration, if not the default one.
    pub cni_conf_dir: Option<PathBuf>,
    /// The MTU of pods, if it is not to follow from the node's link.
    pub pod_mtu: Option<u32>,
    /// Where the network's metrics are served, if not at the default address.
    pub metrics_address: Option<SocketAddr>,
}

/// Runs an agent in a locked data directory until `stop` is cancelled. Its pods keep running afterwards. `own_server` is the server in this
/// process, if there is one.
pub async fn run(config: &Config, own_server: Option<&OwnServer>, stop: &CancellationToken) -> Result<()> {
    while !stop.is_cancelled() {
        let joined = match own_server {
            Some(server) => join_own_server(&config.join, server, stop).await,
            None => join_agent(&config.join, stop).await,
        };
        let Some(membership) = joined? else { return Ok(()) };
        // The components restart after a certificate renewal or a change of `--disable`. Pods are not affected.
        let shutdown = stop.child_token();
        let mut serving = pin!(serve(config, &membership, shutdown.clone()));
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

/// Runs the kubelet, the network and the DNS server with the current certificates.
async fn serve(config: &Config, membership: &AgentMembership, stop: CancellationToken) -> Result<()> {
    let node = membership.client("node")?;
    let client = membership.client("proxy")?;
    let node_addresses = &network::node_addresses(&config.join.node_ips, &membership.settings.pod_ranges()?, default_route_address_of);
    let kubelet = kubelet_config(config, membership, node_addresses)?;
    let mut dns = dns::config(config, &membership.settings, node_addresses)?;
    if let Some(disabled) = dns.take_if(|_| membership.disabled.contains(&Addon::Dns)) {
        tracing::info!("the built-in DNS server is disabled");
        tricorn_dns::release(disabled.address.ip()).await;
    }
    tracing::info!(node = config.join.name, servers = membership.servers.join(","), "this worker is part of the cluster");
    let shutdown = stop.child_token();
    let informers = Informers::new(client.clone(), shutdown.clone());
    let mut tasks = tokio::task::JoinSet::new();
    let dns_address = dns.as_ref().map(|dns| dns.address.ip());
    let shared =
        network::Shared { config, membership, node_addresses, dns_address, kubelet: &kubelet, informers: &informers, shutdown: &shutdown };
    let network = Network::start(shared, &mut tasks)?;
    if let Some(dns) = dns {
        let (recorder, recording) = Recorder::new(client.clone(), "cluster-dns", &config.join.name, shutdown.clone());
        let serving = tricorn_dns::run(dns, informers.clone(), client, recorder, shutdown.clone());
        tasks.spawn(recording);
        tasks.spawn(async {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the DNS server failed; pods on this node cannot resolve names");
            }
        });
    }
    let ran = Kubelet::run(kubelet, node, Arc::new(network), stop).await;
    shutdown.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended.context("stop the network and the DNS server")?;
    }
    if tokio::time::timeout(WATCH_SHUTDOWN_TIMEOUT, informers.stopped()).await.is_err() {
        tracing::warn!(
            timeout_seconds = WATCH_SHUTDOWN_TIMEOUT.as_secs(),
            "the watches of the network and the DNS server did not stop in time"
        );
    }
    ran.map_err(|error| anyhow!(error).context(format!("run the node {}", config.join.name)))
}

fn kubelet_config(config: &Config, membership: &AgentMembership, node_addresses: &[IpAddr]) -> Result<KubeletConfig> {
    let node_ip = *node_addresses.first().context("the node has no address: set --node-ip")?;
    let mut kubelet = KubeletConfig { node_ip, ..config.kubelet.clone() };
    kubelet.secondary_node_ip = node_addresses.get(1).copied();
    kubelet.cluster_dns = membership.settings.cluster_dns.parse().context("parse the cluster DNS address")?;
    kubelet.cluster_domain = membership.settings.cluster_domain.clone();
    kubelet.primary_pod_family = IpFamily::of(membership.settings.pod_ranges()?.first().map_or(node_ip, |range| range.addr()));
    kubelet.tls_cert = membership.pki.join("kubelet.crt");
    kubelet.tls_key = membership.pki.join("kubelet.key");
    kubelet.client_ca = membership.pki.join("ca.crt");
    configure_cni(&mut kubelet, config, !membership.disabled.contains(&Addon::Network))?;
    Ok(kubelet)
}

/// Fails if the CNI flags or plugins do not suit a cluster with these components switched off.
pub fn check_cni(config: &Config, disabled: &[Addon]) -> Result<()> {
    configure_cni(&mut config.kubelet.clone(), config, !disabled.contains(&Addon::Network))
}

/// Points the kubelet to the built-in pod network, or to another CNI plugin.
fn configure_cni(kubelet: &mut KubeletConfig, config: &Config, is_built_in: bool) -> Result<()> {
    let directory = |given: &Option<PathBuf>, default| std::path::absolute(given.as_deref().unwrap_or(Path::new(default)));
    kubelet.uses_pod_cidr = is_built_in;
    kubelet.cni_bin_dir = directory(&config.cni_bin_dir, if is_built_in { PACKAGED_CNI_BIN_DIR } else { STANDARD_CNI_BIN_DIR })?;
    if !is_built_in || (kubelet.runtime_endpoint.is_some() && config.cni_conf_dir.is_some()) {
        kubelet.cni_conf_dir = directory(&config.cni_conf_dir, STANDARD_CNI_CONF_DIR)?;
    } else if config.cni_conf_dir.is_some() {
        bail!(
            "--cni-conf-dir is for another CNI plugin (--disable network on the servers) or runtime (--container-runtime-endpoint): remove it"
        );
    }
    if is_built_in && !kubelet.cni_bin_dir.join("bridge").is_file() {
        bail!(
            "{} has no CNI plugins: on Debian or Ubuntu run `apt-get install containernetworking-plugins`, or set --cni-bin-dir",
            kubelet.cni_bin_dir.display()
        );
    }
    Ok(())
}
