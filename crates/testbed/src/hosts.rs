//! A set of hosts on a private network, each running one arbitrary main process.

pub(crate) mod clean;
pub(crate) mod control;
pub(crate) mod host;
mod supervisor;

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::Flock;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinHandle, block_in_place};
use tokio_util::sync::CancellationToken;

use self::clean::clean;
use crate::error::{Error, Result};
use crate::network::Network;
use crate::network::client::{self, CLIENT};
use crate::network::dialer::Dialer;
use crate::network::layout::{self, Layout};
use crate::network::resolver::Resolver;
use crate::state::{ClusterState, FORMAT, HostRecord, Mode, StateFile};
use crate::system::process::ProcessId;

const STOP_GRACE: Duration = Duration::from_secs(15);

/// Hosts that this process supervises. Dropping the value kills them; [`Hosts::down`] stops them gracefully.
#[derive(Debug)]
pub struct Hosts {
    file: StateFile,
    dialer: Dialer,
    supervisor: Option<JoinHandle<()>>,
    stop: CancellationToken,
    _resolver: Option<Resolver>,
    _lock: Flock<std::fs::File>,
}

/// The settings that all hosts share.
#[derive(Clone, Debug)]
pub struct HostsConfig {
    /// Whether hosts are namespaces or processes on loopback.
    pub mode: Mode,
    /// The hosts' first /24 subnet.
    pub subnet: Ipv4Addr,
    /// The shape of the hosts' network.
    pub layout: Layout,
    /// Whether to restart a main process that exits by itself.
    pub restart: bool,
}

impl Hosts {
    /// Creates the network for `hosts` (see [`HostRecord::new`]) with `dir` as data directory, after cleaning up any earlier run. The hosts
    /// are off until [`control::start`].
    pub async fn create(dir: &Path, config: HostsConfig, hosts: impl FnOnce(&Network) -> Vec<HostRecord>) -> Result<Self> {
        std::fs::create_dir_all(dir).map_err(|e| Error::io(format!("create {}", dir.display()), e))?;
        let file = StateFile::new(dir)?;
        let lock = file.supervise()?;
        clean(&file).await?;
        let hosts = hosts(&Network::new(&file.id(), config.subnet, config.layout));
        let created = Self::create_locked(&file, lock, &config, hosts, |_| async { Ok(String::new()) }).await;
        if created.is_err() {
            let _ = clean(&file).await;
        }
        created
    }

    /// Like [`Hosts::create`], for a caller that has locked and cleaned the directory. `open_api` starts the API's local port and returns its
    /// URL.
    pub(crate) async fn create_locked<D: Future<Output = Result<String>>>(
        file: &StateFile,
        lock: Flock<std::fs::File>,
        config: &HostsConfig,
        hosts: Vec<HostRecord>,
        open_api: impl FnOnce(Dialer) -> D,
    ) -> Result<Self> {
        let dir = file.dir();
        for host in &hosts {
            for folder in [dir.join("logs").join(&host.name), dir.join(&host.name)] {
                std::fs::create_dir_all(&folder).map_err(|e| Error::io(format!("create {}", folder.display()), e))?;
            }
        }
        let id = file.id();
        let network = Network::new(&id, config.subnet, config.layout);
        let mut resolver = None;
        let hub = match config.mode {
            Mode::Namespaces => {
                config.layout.validate(config.subnet)?;
                network.create().await?;
                client::create(&network, dir).await?;
                let mut addresses = HashMap::from([(CLIENT.to_owned(), layout::list(network.addresses(0, client::NUMBER)))]);
                for host in &hosts {
                    network.attach(&host.name, host.link, &host.addresses()).await?;
                    addresses.insert(host.name.clone(), host.addresses());
                }
                resolver = Some(Resolver::start(&network, &addresses)?);
                Some(Network::netns_path(&network.hub()))
            }
            Mode::Loopback => None,
        };
        let dialer = Dialer::start(hub)?;
        file.write(&ClusterState {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            id,
            mode: config.mode,
            subnet: config.subnet,
            layout: config.layout,
            api: open_api(dialer.clone()).await?,
            supervisor: ProcessId::of(std::process::id() as i32),
            hosts,
            cuts: Vec::new(),
        })?;
        let stop = CancellationToken::new();
        let supervisor = tokio::spawn(supervisor::Supervisor::new(file.clone(), config.restart).run(stop.clone()));
        Ok(Self { file: file.clone(), dialer, supervisor: Some(supervisor), stop, _resolver: resolver, _lock: lock })
    }

    /// The state file, which [`control::kill`] and the other fault functions take.
    pub fn file(&self) -> &StateFile {
        &self.file
    }

    /// Opens connections from inside the hosts' network.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Stops the workers, then the servers, then removes the network. Data and logs stay.
    pub async fn down(mut self) -> Result<()> {
        let state = self.file.read()?;
        for group in [state.workers().collect::<Vec<_>>(), state.servers().collect()] {
            let mut stops = tokio::task::JoinSet::new();
            for host in group {
                let (file, name) = (self.file.clone(), host.name.clone());
                stops.spawn(async move { control::stop(&file, &name, STOP_GRACE).await });
            }
            while let Some(stopped) = stops.join_next().await {
                stopped.map_err(|e| Error::io("stop a host", e.into()))??;
            }
        }
        self.stop.cancel();
        if let Some(task) = self.supervisor.take() {
            let _ = task.await;
        }
        clean(&self.file).await
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(task) = self.supervisor.take() {
            // The task owns the hosts. Without it their init processes see their input close, and exit.
            task.abort();
            let file = self.file.clone();
            // A failing test drops its hosts, and they must still be cleaned up. `drop` cannot await, so a thread with its own runtime does
            // it.
            let worker = std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                match runtime.map(|runtime| runtime.block_on(clean(&file))) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::warn!(%error, "failed to clean up dropped hosts"),
                    Err(error) => tracing::warn!(%error, "failed to clean up dropped hosts"),
                }
            });
            // The cleanup may wait for a lock that another task of this runtime holds, so that task must keep running.
            let is_threaded = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
            let _ = if is_threaded { block_in_place(|| worker.join()) } else { worker.join() };
        }
    }
}
