//! A whole cluster: servers, workers, their network, and a local port for the API.

mod access;
mod forwarder;
mod images;
mod launch;
mod preflight;
mod status;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use nix::fcntl::Flock;

use crate::error::{Error, Result};
use crate::hosts::clean::clean;
use crate::hosts::control;
use crate::hosts::host::{self, Host};
use crate::hosts::{Hosts, HostsConfig};
use crate::network::Network;
use crate::network::client::{self, CLIENT};
use crate::network::dialer::Dialer;
use crate::network::layout::Layout;
use crate::progress::Progress;
use crate::state::{ClusterState, HostRecord, Mode, Role, StateFile};
use crate::system::cgroup;
pub use access::ApiAccess;
pub use forwarder::Forwarder;
pub use images::{build_images, build_program_image, busybox_path};
use launch::API_PORT;
pub use preflight::{is_root, preflight};
pub use status::{HostStatus, Status, status};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The data directory, with one subdirectory for each host.
    pub data_dir: PathBuf,
    /// The `tricorn` binary that hosts run.
    pub binary: PathBuf,
    /// How many servers: 1 to 9.
    pub servers: u8,
    /// How many workers: 0 to 9.
    pub workers: u8,
    /// Whether the servers run pods too, with `--worker`. They then also get `agent_args`.
    pub server_workers: bool,
    /// Whether the servers have `--vip`, with the address [`Cluster::vip`].
    pub vip: bool,
    /// Whether hosts are namespaces or processes on loopback.
    pub mode: Mode,
    /// The hosts' first /24 subnet.
    pub subnet: Ipv4Addr,
    /// The shape of the hosts' network.
    pub layout: Layout,
    /// The components to disable, as `tricorn server --disable` names them.
    pub disabled: Vec<String>,
    /// The API's port on 127.0.0.1. 0 picks a free one.
    pub api_port: u16,
    /// Extra flags for `tricorn server`.
    pub server_args: Vec<String>,
    /// Extra flags for `tricorn agent`.
    pub agent_args: Vec<String>,
    /// The contents of the workers' `registries.yaml`. `None` keeps the file in the data directory as it is.
    pub registries: Option<String>,
    /// Environment variables for all hosts.
    pub env: Vec<(String, String)>,
    /// Environment variables for single hosts, by host name.
    pub host_env: BTreeMap<String, Vec<(String, String)>>,
    /// Whether each host's directory is on a [disk of its own](HostRecord::disk).
    pub own_disks: bool,
    /// Whether to restart a server or agent that exits by itself.
    pub restart: bool,
    /// The timeout of each startup step.
    pub deadline: Duration,
}

impl ClusterConfig {
    /// Three servers and two workers in namespaces when run as root; otherwise three servers on loopback.
    pub fn new(data_dir: impl Into<PathBuf>, binary: impl Into<PathBuf>) -> Self {
        let root = is_root();
        Self {
            data_dir: data_dir.into(),
            binary: binary.into(),
            servers: 3,
            workers: if root { 2 } else { 0 },
            server_workers: false,
            vip: false,
            mode: if root { Mode::Namespaces } else { Mode::Loopback },
            subnet: Ipv4Addr::new(172, 30, 0, 0),
            layout: Layout::default(),
            disabled: Vec::new(),
            api_port: API_PORT,
            server_args: Vec::new(),
            agent_args: Vec::new(),
            registries: None,
            env: Vec::new(),
            host_env: BTreeMap::new(),
            own_disks: false,
            restart: false,
            deadline: Duration::from_secs(120),
        }
    }

    fn has_nodes(&self) -> bool {
        self.workers > 0 || self.server_workers
    }
}

/// A host state to wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Serving,
    VipServing,
    NodeRegistered,
    NodeReady,
    NodeNotReady,
}

impl Condition {
    /// Whether the condition needs the host's main process to be running.
    fn needs_host(self) -> bool {
        self != Self::NodeNotReady
    }

    /// What is being waited for.
    fn describe(self, host: &str) -> String {
        match self {
            Self::Serving => format!("{host} to be ready"),
            Self::VipServing => "the virtual IP to answer".to_owned(),
            Self::NodeRegistered => format!("node {host} to register"),
            Self::NodeReady => format!("node {host} to be Ready"),
            Self::NodeNotReady => format!("node {host} to be NotReady"),
        }
    }
}

/// The host of [`Cluster::power_on_client`].
#[derive(Debug)]
pub struct BareHost {
    /// The running host.
    pub host: Host,
    /// Its address.
    pub address: IpAddr,
    /// A parent cgroup for its pods, which is removed with the cluster.
    pub cgroup_root: String,
}

/// A cluster that this process supervises. Dropping it kills the hosts; [`Cluster::down`] stops them gracefully.
#[derive(Debug)]
pub struct Cluster {
    config: ClusterConfig,
    hosts: Hosts,
    forwarder: Option<Forwarder>,
}

impl Cluster {
    /// Starts a cluster and waits until every server and worker is ready; without the built-in `network` or `controllers`, until the
    /// workers have registered. On failure only its data and logs remain.
    pub fn start(config: ClusterConfig, progress: &dyn Progress) -> BoxFuture<'_, Result<Self>> {
        Box::pin(Self::start_inner(config, progress))
    }

    async fn start_inner(config: ClusterConfig, progress: &dyn Progress) -> Result<Self> {
        let (file, lock) = open(&config)?;
        preflight(&config)?;
        progress.step("Cleaning up after any earlier run");
        clean(&file).await?;
        let mut cluster = match Self::prepare(config, &file, lock, progress).await {
            Ok(cluster) => cluster,
            Err(error) => {
                let _ = clean(&file).await;
                return Err(error);
            }
        };
        match cluster.bring_up(progress).await {
            Ok(()) => Ok(cluster),
            Err(error) => {
                if let Err(cleanup_error) = cluster.down().await {
                    tracing::warn!(error = %cleanup_error, "failed to clean up after a failed start");
                }
                Err(error)
            }
        }
    }

    async fn prepare(mut config: ClusterConfig, file: &StateFile, lock: Flock<std::fs::File>, progress: &dyn Progress) -> Result<Self> {
        config.data_dir = file.dir().to_owned();
        config.binary = config.binary.canonicalize().map_err(|e| Error::io(format!("find {}", config.binary.display()), e))?;
        let (dir, id) = (file.dir(), file.id());
        let network = Network::new(&id, config.subnet, config.layout);
        let hosts = launch::plan(&config, dir, &id, &network);
        if config.has_nodes() {
            write_registries(&launch::registries_file(dir), config.registries.as_deref())?;
            progress.step("Building the test images");
            let images = launch::images_dir(dir);
            tokio::task::spawn_blocking(move || build_images(&images)).await.map_err(|e| Error::io("build images", e.into()))??;
        }
        progress.step("Creating the network");
        let servers = hosts.iter().take(config.servers.into()).map(|h| h.address).collect();
        let hosts_config = HostsConfig { mode: config.mode, subnet: config.subnet, layout: config.layout, restart: config.restart };
        let mut forwarder = None;
        let hosts = Hosts::create_locked(file, lock, &hosts_config, hosts, async |dialer| {
            let api = match hosts_config.mode {
                Mode::Namespaces => {
                    let forwarder = forwarder.insert(Forwarder::start(config.api_port, servers, dialer).await?);
                    // The same kubeconfig then works on the machine and on the client.
                    forwarder.also_listen_in(Network::netns_path(&network.netns(CLIENT)))?;
                    forwarder.address()
                }
                Mode::Loopback => SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT)),
            };
            Ok(format!("https://{api}"))
        });
        let hosts = hosts.await?;
        Ok(Self { config, hosts, forwarder })
    }

    async fn bring_up(&mut self, progress: &dyn Progress) -> Result<()> {
        let state = self.file().read()?;
        let servers: Vec<HostRecord> = state.servers().cloned().collect();
        // Existing members need each other for a quorum, so they start together. New ones join one at a time.
        let known: Vec<_> = servers.iter().filter(|s| launch::known_server(self.dir(), &s.name)).collect();
        if !known.is_empty() {
            progress.step("Restarting the servers");
            for server in &known {
                control::start(self.file(), &server.name).await?;
            }
        }
        for server in &servers {
            progress.step(&format!("Starting server {} ({})", server.name, server.address));
            control::start(self.file(), &server.name).await?;
            self.server_ready(&server.name).await?;
        }
        self.publish()?;
        let workers: Vec<HostRecord> = state.workers().cloned().collect();
        for worker in &workers {
            progress.step(&format!("Starting worker {} ({})", worker.name, worker.address));
            control::start(self.file(), &worker.name).await?;
        }
        // A node is NotReady until the user installs a CNI plugin, or starts the controller manager that gives it a pod CIDR.
        let has_network = !self.config.disabled.iter().any(|component| ["network", "controllers"].contains(&component.as_str()));
        let condition = if has_network { Condition::NodeReady } else { Condition::NodeRegistered };
        for node in state.nodes() {
            progress.step(&format!("Waiting for {}", condition.describe(&node.name)));
            self.wait(&node.name, condition).await?;
        }
        if self.config.vip {
            progress.step("Waiting for the virtual IP");
            self.wait("s1", Condition::VipServing).await?;
        }
        Ok(())
    }

    /// The configuration. Passing it to [`Cluster::start`] after [`Cluster::down`] restarts the cluster with its data.
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// The network of its hosts.
    pub fn network(&self) -> Network {
        Network::new(&self.file().id(), self.config.subnet, self.config.layout)
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        self.file().dir()
    }

    /// The state file, which [`control::kill`] and the other fault functions take.
    pub fn file(&self) -> &StateFile {
        self.hosts.file()
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir().join("kubeconfig")
    }

    /// The API's virtual IP, if the servers have one. `client-kubeconfig` in the data directory names it, and works on [`CLIENT`].
    pub fn vip(&self) -> Option<IpAddr> {
        self.config.vip.then(|| launch::vip(&self.network()))
    }

    /// The local address of the API.
    pub fn api(&self) -> SocketAddr {
        self.forwarder.as_ref().map_or(SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT)), Forwarder::address)
    }

    /// Opens connections from inside the cluster's network.
    pub fn dialer(&self) -> &Dialer {
        self.hosts.dialer()
    }

    /// An administrator's client for the individual servers.
    pub fn access(&self) -> Result<ApiAccess> {
        let state = self.file().read()?;
        let path = state.servers().map(|s| launch::server_kubeconfig(self.dir(), &s.name)).find(|p| p.is_file());
        let path = path.unwrap_or_else(|| launch::server_kubeconfig(self.dir(), "s1"));
        ApiAccess::new(&path, self.dialer().clone())
    }

    /// Powers on a host that runs nothing, at the address of [`CLIENT`], for a node that is not Tricorn's.
    pub async fn power_on_client(&self) -> Result<BareHost> {
        let network = self.network();
        let address = network.addresses(0, client::NUMBER).0;
        let record = HostRecord::new(CLIENT, Role::Worker, address, network.netns(CLIENT), Vec::new(), Vec::new());
        let host = Host::power_on(&record, &self.dir().join(CLIENT)).await?;
        Ok(BareHost { host, address, cgroup_root: cgroup::host_root(&self.file().id(), CLIENT) })
    }

    /// Waits until a server's `/readyz` succeeds. Fails at once if its process has exited.
    pub async fn server_ready(&self, name: &str) -> Result<()> {
        self.wait(name, Condition::Serving).await
    }

    /// Waits until the Ready condition of node `name` is True, or with `ready` false, until it is not.
    pub async fn node_ready(&self, name: &str, ready: bool) -> Result<()> {
        self.wait(name, if ready { Condition::NodeReady } else { Condition::NodeNotReady }).await
    }

    /// Waits until `condition` holds for host `name`. Fails on timeout, or if the host's main process exits.
    async fn wait(&self, name: &str, condition: Condition) -> Result<()> {
        let started = Instant::now();
        loop {
            let state = self.file().read()?;
            let host = state.host(name)?;
            if let (true, Some(status)) = (condition.needs_host(), &host.last_exit) {
                return Err(host::exited_error(name, status, &host::log_file(self.dir(), host)));
            }
            self.export_files(host)?;
            let Err(problem) = self.check(condition, &state, host).await else { return self.export_files(host) };
            if started.elapsed() > self.config.deadline {
                let what = condition.describe(name);
                let hint_text = format!("{problem}; see {}/logs", self.dir().display());
                return Err(Error::Timeout { what, after: self.config.deadline, hint_text });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies a server's tokens and credentials from its own disk, which only its host has mounted, to the same paths on the machine.
    fn export_files(&self, host: &HostRecord) -> Result<()> {
        let (Some(disk), Some(init)) = (&host.disk, host.init) else { return Ok(()) };
        for name in launch::EXPORTED_FILES {
            let Ok(bytes) = std::fs::read(disk.path_in(init.pid).join(name)) else { continue };
            write_private(&self.dir().join(&host.name).join(name), &bytes)?;
        }
        Ok(())
    }

    /// Checks `condition`. The error describes the actual state.
    async fn check(&self, condition: Condition, state: &ClusterState, host: &HostRecord) -> std::result::Result<(), String> {
        let access = self.access().map_err(|e| e.to_string())?;
        if matches!(condition, Condition::Serving | Condition::VipServing) {
            let address = self.vip().filter(|_| condition == Condition::VipServing).unwrap_or(host.address);
            return match access.get(address, "/readyz", REQUEST_TIMEOUT).await {
                Ok((200, _)) => Ok(()),
                Ok((code, body)) => {
                    let excerpt: String = String::from_utf8_lossy(&body).chars().take(200).collect();
                    Err(format!("/readyz returned {code}: {excerpt}"))
                }
                Err(e) => Err(e.to_string()),
            };
        }
        let mut last = "no server responds".to_owned();
        for server in state.servers() {
            match access.json(server.address, &format!("/api/v1/nodes/{}", host.name), REQUEST_TIMEOUT).await {
                Ok(_) if condition == Condition::NodeRegistered => return Ok(()),
                Ok(node) if is_ready(&node) == (condition == Condition::NodeReady) => return Ok(()),
                Ok(node) => return Err(describe_readiness(&node)),
                Err(e) => last = e.to_string(),
            }
        }
        Err(last)
    }

    /// Writes the kubeconfig and the etcd client certificate to their documented paths, and switches the forwarder to `/readyz` checks.
    fn publish(&self) -> Result<()> {
        let dir = self.dir();
        let path = launch::server_kubeconfig(dir, "s1");
        let text = std::fs::read_to_string(&path).map_err(|e| Error::io(format!("read {}", path.display()), e))?;
        write_private(&self.kubeconfig(), with_server(&text, &format!("https://{}", self.api())).as_bytes())?;
        let from_client = self.vip().map_or(self.api(), |vip| SocketAddr::new(vip, API_PORT));
        write_private(&client::kubeconfig(dir), with_server(&text, &format!("https://{from_client}")).as_bytes())?;
        let pki = dir.join("pki");
        for name in ["ca.crt", "etcd-client.crt", "etcd-client.key"] {
            let from = dir.join("s1").join("pki").join(name);
            let bytes = std::fs::read(&from).map_err(|e| Error::io(format!("read {}", from.display()), e))?;
            write_private(&pki.join(name), &bytes)?;
        }
        // Exists only if the store has its own CA.
        if let Ok(bytes) = std::fs::read(dir.join("s1").join("pki").join("etcd-ca.crt")) {
            write_private(&pki.join("etcd-ca.crt"), &bytes)?;
        }
        if let Some(forwarder) = &self.forwarder {
            forwarder.check_with(self.access()?);
        }
        Ok(())
    }

    /// Stops the workers, then the servers, then removes the network. Data and logs stay.
    pub async fn down(self) -> Result<()> {
        self.hosts.down().await
    }
}

fn open(config: &ClusterConfig) -> Result<(StateFile, Flock<std::fs::File>)> {
    std::fs::create_dir_all(&config.data_dir).map_err(|e| Error::io(format!("create {}", config.data_dir.display()), e))?;
    let file = StateFile::new(&config.data_dir)?;
    let lock = file.supervise()?;
    match file.read() {
        Err(Error::NoCluster { .. }) => {}
        Err(error) => return Err(error),
        Ok(old) => check_topology(&file, &old, config)?,
    }
    Ok((file, lock))
}

/// Refuses a data directory whose cluster has a different server count, mode or addresses.
fn check_topology(file: &StateFile, old: &ClusterState, config: &ClusterConfig) -> Result<()> {
    let servers = old.servers().count();
    let data = old.servers().any(|s| launch::known_server(file.dir(), &s.name));
    let same_addresses =
        (old.subnet, old.layout.subnets, old.layout.families) == (config.subnet, config.layout.subnets, config.layout.families);
    if !data || (servers == usize::from(config.servers) && old.mode == config.mode && same_addresses) {
        return Ok(());
    }
    let problem = format!(
        "holds a cluster of {servers} servers on {} ({} mode, --subnets {}, --ip-families {}): use the same options, or choose another --data-dir",
        old.subnet, old.mode, old.layout.subnets, old.layout.families
    );
    Err(Error::DataDir { dir: file.dir().to_owned(), problem })
}

/// Workers always get the cluster's own file, so that they never use the machine's mirrors and credentials.
fn write_registries(path: &Path, text: Option<&str>) -> Result<()> {
    match text {
        Some(text) => write_private(path, text.as_bytes()),
        None if path.exists() => Ok(()),
        None => write_private(path, b"# Registry mirrors and credentials of this cluster's workers. See docs/images.md.\n"),
    }
}

fn ready_condition(node: &serde_json::Value) -> Option<&serde_json::Value> {
    node.pointer("/status/conditions")?.as_array()?.iter().find(|condition| condition["type"] == "Ready")
}

fn is_ready(node: &serde_json::Value) -> bool {
    ready_condition(node).is_some_and(|condition| condition["status"] == "True")
}

fn describe_readiness(node: &serde_json::Value) -> String {
    let why = ready_condition(node).and_then(|condition| condition["message"].as_str()).unwrap_or("no reason is given");
    if is_ready(node) { "it is Ready".to_owned() } else { format!("it is NotReady: {why}") }
}

/// The kubeconfig with every cluster's server set to `url`.
fn with_server(kubeconfig: &str, url: &str) -> String {
    let lines = kubeconfig.lines().map(|line| match line.split_once("server:") {
        Some((before, _)) if before.chars().all(|c| c == ' ' || c == '-') => format!("{before}server: {url}"),
        _ => line.to_owned(),
    });
    lines.collect::<Vec<_>>().join("\n") + "\n"
}

fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let io = |e| Error::io(format!("write {}", path.display()), e);
    path.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(io)?;
    let temporary = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&temporary).map_err(io)?;
    file.write_all(bytes).map_err(io)?;
    std::fs::rename(&temporary, path).map_err(io)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::state::FORMAT;

    #[test]
    fn the_kubeconfig_points_at_the_local_port() {
        let text = "clusters:\n- cluster:\n    server: https://172.30.0.11:6443\n  name: tricorn\n";
        let rewritten = with_server(text, "https://127.0.0.1:6443");
        assert_eq!(rewritten, "clusters:\n- cluster:\n    server: https://127.0.0.1:6443\n  name: tricorn\n");
    }

    #[test]
    fn an_edited_registries_file_survives_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = launch::registries_file(dir.path());
        write_registries(&path, None).unwrap();
        assert!(path.is_file());
        std::fs::write(&path, "mirrors: {}").unwrap();
        write_registries(&path, None).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "mirrors: {}");
    }

    #[test]
    fn data_of_a_different_topology_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(dir.path()).unwrap();
        let mut config = ClusterConfig::new(dir.path(), "/bin/true");
        let network = Network::new(&file.id(), config.subnet, config.layout);
        let state = ClusterState {
            format: FORMAT,
            version: "0".into(),
            id: file.id(),
            mode: config.mode,
            subnet: config.subnet,
            layout: config.layout,
            api: String::new(),
            supervisor: None,
            hosts: launch::plan(&config, dir.path(), &file.id(), &network),
            cuts: Vec::new(),
        };
        config.servers = 1;
        assert!(check_topology(&file, &state, &config).is_ok());
        std::fs::create_dir(dir.path().join("s1")).unwrap();
        std::fs::write(dir.path().join("s1/server.json"), "").unwrap();
        assert!(check_topology(&file, &state, &config).is_err());
        (config.servers, config.layout.mtu) = (3, 1400);
        assert!(check_topology(&file, &state, &config).is_ok());
        config.layout.subnets = 2;
        assert!(check_topology(&file, &state, &config).is_err());
    }
}
