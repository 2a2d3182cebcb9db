//! `tricorn agent`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Taint;
use tricorn_cluster::join::{AgentJoinConfig, TokenSource};
use tricorn_meta::IpFamily;

use crate::agent;
use crate::logging::LogFlags;
use crate::process::host::{default_route_address, host_name};
use crate::process::signals;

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
    /// The node's IP address, or one of each family with the primary one first [default: the source addresses of the default routes]
    #[arg(long, env = "TRICORN_NODE_IP", value_delimiter = ',', value_parser = |text: &str| text.trim().parse::<IpAddr>())]
    node_ip: Vec<IpAddr>,
    /// Directory of image archives to import at every start [default: images in the data directory]
    #[arg(long, env = "TRICORN_IMAGES_DIR")]
    images_dir: Option<PathBuf>,
    /// Directory for the volumes of the local-path StorageClass [default: storage in the data directory]
    #[arg(long, env = "TRICORN_LOCAL_STORAGE_DIR")]
    local_storage_dir: Option<PathBuf>,
    /// Registry mirrors, TLS settings and credentials, in k3s' format [default: /etc/tricorn/registries.yaml, if it exists]
    #[arg(long, env = "TRICORN_PRIVATE_REGISTRY", value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// The host's resolver configuration [default: /etc/resolv.conf; for pods, systemd-resolved's upstream file if that lists only its
    /// stub]
    #[arg(long, env = "TRICORN_RESOLV_CONF", value_name = "FILE")]
    resolv_conf: Option<PathBuf>,
    /// Sysctls outside Kubernetes' safe set that pods may set, such as net.core.somaxconn or kernel.msg*
    #[arg(long, env = "TRICORN_ALLOWED_UNSAFE_SYSCTLS", value_delimiter = ',', value_name = "NAMES")]
    allowed_unsafe_sysctls: Vec<String>,
    /// Directory for pod logs
    #[arg(long, env = "TRICORN_POD_LOGS_DIR", default_value = "/var/log/pods")]
    pod_logs_dir: PathBuf,
    /// Parent cgroup of this node's pods [default: /tricorn/NAME]
    #[arg(long, env = "TRICORN_CGROUP_ROOT")]
    cgroup_root: Option<String>,
    /// Label to set when the node registers, as KEY=VALUE (repeatable)
    #[arg(long, env = "TRICORN_NODE_LABEL", value_delimiter = ',')]
    node_label: Vec<String>,
    /// Taint to set when the node registers, as KEY[=VALUE]:EFFECT (repeatable)
    #[arg(long, env = "TRICORN_NODE_TAINT", value_delimiter = ',')]
    node_taint: Vec<String>,
    /// Maximum number of pods on the node
    #[arg(long, env = "TRICORN_MAX_PODS", default_value_t = 110)]
    max_pods: u32,
    /// Path of containerd [default: found on PATH]
    #[arg(long, env = "TRICORN_CONTAINERD")]
    containerd: Option<PathBuf>,
    /// Path of runc [default: found on PATH]
    #[arg(long, env = "TRICORN_RUNC")]
    runc: Option<PathBuf>,
    /// Directory of the CNI plugins [default: /usr/lib/cni, or /opt/cni/bin if the servers have --disable network]
    #[arg(long, env = "TRICORN_CNI_BIN_DIR")]
    cni_bin_dir: Option<PathBuf>,
    /// Directory of another CNI plugin's configuration, if the servers have --disable network [default: /etc/cni/net.d]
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
    log: LogFlags,
}

impl Args {
    /// Runs until a signal.
    pub async fn run(self) -> Result<()> {
        self.log.start()?;
        if !nix::unistd::geteuid().is_root() {
            bail!("a worker needs root, because it mounts volumes and starts containers: run it with sudo");
        }
        let stop = signals::shutdown()?;
        let name = self.name.unwrap_or_else(host_name);
        if name.is_empty() {
            bail!("this machine has no host name: set --name");
        }
        // Validate it here: the kubelet reads it only after joining, which may wait a long time for a server.
        tricorn_kubelet::images::registries::Registries::load(self.private_registry.as_deref())?;
        let data_dir = std::path::absolute(&self.data_dir)?;
        let config = agent::Config {
            images_dir: self.images_dir.unwrap_or_else(|| data_dir.join("images")),
            local_storage_dir: self.local_storage_dir.unwrap_or_else(|| data_dir.join("storage")),
            join: AgentJoinConfig {
                name,
                node_ips: node_ips(self.node_ip)?,
                data_dir,
                servers: self.server,
                token: TokenSource { token: self.token, file: self.token_file },
            },
            private_registry: self.private_registry,
            resolv_conf: self.resolv_conf,
            allowed_unsafe_sysctls: self.allowed_unsafe_sysctls,
            pod_logs_dir: self.pod_logs_dir,
            cgroup_root: self.cgroup_root,
            labels: self.node_label.iter().map(|label| parse_label(label)).collect::<Result<BTreeMap<_, _>>>()?,
            taints: self.node_taint.iter().map(|taint| parse_taint(taint)).collect::<Result<_>>()?,
            max_pods: self.max_pods,
            containerd: find_program(self.containerd, "containerd")?,
            runc: find_program(self.runc, "runc")?,
            cni_bin_dir: self.cni_bin_dir,
            cni_conf_dir: self.cni_conf_dir,
            pod_mtu: self.pod_mtu,
            metrics_address: self.metrics_bind_address,
        };
        Box::pin(agent::run(config, stop)).await
    }
}

/// The given addresses, or else the one of the default route.
fn node_ips(given: Vec<IpAddr>) -> Result<Vec<IpAddr>> {
    match given[..] {
        [] => Ok(vec![default_route_address("--node-ip")?]),
        [_] => Ok(given),
        [first, second] if IpFamily::of(first) != IpFamily::of(second) => Ok(given),
        _ => bail!("--node-ip: expected one address, or one IPv4 and one IPv6 address"),
    }
}

/// The given path, or else the first `name` on `PATH` or in the usual directories.
fn find_program(given: Option<PathBuf>, name: &str) -> Result<PathBuf> {
    if let Some(path) = given {
        return if path.is_file() { Ok(path) } else { bail!("{} does not exist: pass the path of {name} as --{name}", path.display()) };
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let dirs = path.split(':').chain(["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"]).filter(|dir| !dir.is_empty());
    let found = dirs.map(|dir| Path::new(dir).join(name)).find(|path| path.is_file());
    found
        .with_context(|| format!("{name} is not installed: on Debian or Ubuntu run `apt-get install {name}`, or pass its path as --{name}"))
}

fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').with_context(|| format!("label {text:?}: expected KEY=VALUE"))?;
    let problems = [tricorn_meta::names::qualified_name(key), tricorn_meta::names::label_value(value)].concat();
    match problems.first() {
        None => Ok((key.to_owned(), value.to_owned())),
        Some(problem) => bail!("label {text:?}: {problem}"),
    }
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (rest, effect) = text.rsplit_once(':').with_context(|| format!("taint {text:?}: expected KEY[=VALUE]:EFFECT"))?;
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        bail!("taint {text:?}: the effect must be NoSchedule, PreferNoSchedule or NoExecute");
    }
    let (key, value) = rest.split_once('=').map_or((rest, None), |(key, value)| (key, Some(value.to_owned())));
    match tricorn_meta::names::qualified_name(key).first() {
        None => Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None }),
        Some(problem) => bail!("taint {text:?}: {problem}"),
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

    #[test]
    fn labels_and_taints_are_parsed_and_validated() {
        assert_eq!(parse_label("disk=fast").unwrap(), ("disk".into(), "fast".into()));
        let taint = parse_taint("gpu=yes:NoSchedule").unwrap();
        assert_eq!((taint.key.as_str(), taint.value.as_deref(), taint.effect.as_str()), ("gpu", Some("yes"), "NoSchedule"));
        assert_eq!(parse_taint("gpu:NoExecute").unwrap().value, None);
        for bad in ["disk", "a b=c"] {
            assert!(parse_label(bad).is_err(), "{bad}");
        }
        for bad in ["gpu", "gpu:Never", ":NoExecute"] {
            assert!(parse_taint(bad).is_err(), "{bad}");
        }
    }
}
