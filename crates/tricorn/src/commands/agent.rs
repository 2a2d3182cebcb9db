//! `tricorn agent`.

mod kubelet;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tricorn_cluster::join::{AgentJoinConfig, TokenSource, agent_dir};
use tricorn_meta::IpFamily;

use crate::agent;
use crate::logging::LogFlags;
use crate::process::host::{default_route_address, node_name};
use crate::process::notify::{self, Part};
use crate::process::{lock, oom_score, signals};

/// Run a worker node
///
/// It runs a kubelet with its own containerd, the pod network, the Service proxy and cluster DNS. It keeps a list of all servers, and fails over between
/// them.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn agent --server https://10.0.0.1:6443 --token-file /root/agent-token\n  tricorn agent --server https://10.0.0.1:6443,https://10.0.0.2:6443 --token TC1... --node-label disk=fast"
)]
pub struct Args {
    /// Node name [default: the host name]
    #[arg(long, env = "TRICORN_NAME")]
    name: Option<String>,
    /// API servers, as https://HOST:6443. One is enough; the agent learns the others from it
    #[arg(long, env = "TRICORN_SERVER", value_delimiter = ',')]
    server: Vec<String>,
    /// Join token. Prefer --token-file, since arguments are visible in process lists
    #[arg(long, env = "TRICORN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the join token
    #[arg(long, env = "TRICORN_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Data directory
    #[arg(long, env = "TRICORN_DATA_DIR", default_value = "/var/lib/tricorn")]
    data_dir: PathBuf,
    #[command(flatten)]
    log: LogFlags,
    #[command(flatten)]
    worker: WorkerFlags,
}

/// The flags that `tricorn agent` and `tricorn server --worker` share.
#[derive(clap::Args)]
pub struct WorkerFlags {
    /// The node's IP address, or one of each family with the primary one first [default: the source addresses of the default routes]
    #[arg(long, env = "TRICORN_NODE_IP", value_delimiter = ',', value_parser = |text: &str| text.trim().parse::<IpAddr>())]
    node_ip: Vec<IpAddr>,
    /// Directory of the CNI plugins [default: /usr/lib/cni, or /opt/cni/bin if the servers have --disable network]
    #[arg(long, env = "TRICORN_CNI_BIN_DIR")]
    cni_bin_dir: Option<PathBuf>,
    /// Directory of the CNI configuration, if the servers have --disable network [default: /etc/cni/net.d], or the one that the runtime
    /// of --container-runtime-endpoint reads
    #[arg(long, env = "TRICORN_CNI_CONF_DIR")]
    cni_conf_dir: Option<PathBuf>,
    /// MTU of new pods [default: that of the node's link, less the VXLAN header]
    #[arg(long, env = "TRICORN_POD_MTU", value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65535))]
    pod_mtu: Option<u32>,
    /// Where the metrics of the proxy and of NetworkPolicy are served, without authentication [default: 127.0.0.1:10249, or port 10247 if
    /// the servers have --disable proxy]
    #[arg(long, env = "TRICORN_METRICS_BIND_ADDRESS", value_name = "ADDRESS:PORT")]
    metrics_bind_address: Option<SocketAddr>,
    #[command(flatten)]
    kubelet: kubelet::Flags,
}

impl Args {
    /// Runs until a signal.
    pub async fn run(self) -> Result<()> {
        self.log.start()?;
        let stop = signals::shutdown()?;
        let config = self.config()?;
        oom_score::protect();
        let _lock = lock::acquire(&config.data_dir)?;
        notify::start(&[Part::Node]);
        Box::pin(agent::run(&config, None, &stop)).await
    }

    /// Validates the flags, and changes nothing on the host.
    pub fn config(self) -> Result<agent::Config> {
        let name = node_name(self.name.as_deref())?;
        let data_dir = std::path::absolute(&self.data_dir)?;
        let join = AgentJoinConfig {
            name,
            node_ips: Vec::new(),
            data_dir: agent_dir(&data_dir),
            servers: self.server,
            token: TokenSource { token: self.token, file: self.token_file },
        };
        self.worker.config(join, &data_dir)
    }
}

impl WorkerFlags {
    /// Validates the flags. `--node-ip` replaces the addresses in `join`. `data_dir` is absolute.
    pub fn config(self, mut join: AgentJoinConfig, data_dir: &Path) -> Result<agent::Config> {
        if !nix::unistd::geteuid().is_root() {
            bail!("a worker needs root, because it mounts volumes and starts containers: run it with sudo");
        }
        join.node_ips = node_ips(if self.node_ip.is_empty() { join.node_ips } else { self.node_ip })?;
        Ok(agent::Config {
            kubelet: self.kubelet.config(&join.name, join.node_ips[0], data_dir)?,
            join,
            data_dir: data_dir.to_owned(),
            cni_bin_dir: self.cni_bin_dir,
            cni_conf_dir: self.cni_conf_dir,
            pod_mtu: self.pod_mtu,
            metrics_address: self.metrics_bind_address,
        })
    }
}

/// The given addresses, or else the one of the default route. There is at least one.
fn node_ips(given: Vec<IpAddr>) -> Result<Vec<IpAddr>> {
    match given[..] {
        [] => Ok(vec![default_route_address("--node-ip")?]),
        [_] => Ok(given),
        [first, second] if IpFamily::of(first) != IpFamily::of(second) => Ok(given),
        _ => bail!("--node-ip: expected one address, or one IPv4 and one IPv6 address"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_at_most_one_address_of_each_family() {
        let is_good = |list: &str| node_ips(list.split(',').map(|address| address.parse().unwrap()).collect()).is_ok();
        assert_eq!(["192.0.2.1", "fd00::1,192.0.2.1"].map(is_good), [true; 2]);
        assert_eq!(["192.0.2.1,192.0.2.2", "192.0.2.1,fd00::1,fd00::2"].map(is_good), [false; 2]);
    }
}
