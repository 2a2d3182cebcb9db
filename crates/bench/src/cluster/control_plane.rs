//! The control planes that the loads run on.

mod tricorn;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use tokio::process::{Child, Command};

pub(super) use self::tricorn::TricornServers;
use crate::{EtcdCluster, KubeApiserver};

/// The programs that `--upstream` must hold.
pub(super) const UPSTREAM_PROGRAMS: [&str; 3] = ["kube-apiserver", "kube-scheduler", "kube-controller-manager"];
/// Pod ranges for 65,536 nodes. The default has 256.
const CLUSTER_CIDR: &str = "--cluster-cidr=100.0.0.0/8";
/// Lifts the client-side rate limits of the scheduler and the controllers, and turns off their listeners.
const COMPONENT_FLAGS: [&str; 4] = ["--kube-api-qps=100000", "--kube-api-burst=100000", "--leader-elect=false", "--secure-port=0"];

/// A control plane. One that was started here is killed on drop.
pub(super) enum ControlPlane {
    Existing { kubeconfig: PathBuf, pids: Vec<u32> },
    Tricorn(TricornServers),
    Upstream { components: Vec<Process>, api_servers: Vec<KubeApiserver>, etcd: EtcdCluster },
}

impl ControlPlane {
    pub async fn start_tricorn(binary: &Path, servers: u8, dir: &Path) -> Result<Self> {
        TricornServers::start(binary, servers, &dir.join("cluster-tricorn")).await.map(Self::Tricorn)
    }

    /// Starts `servers` etcd members and kube-apiservers, one scheduler and one controller manager.
    pub async fn start_upstream(programs: &Path, etcd: &Path, servers: u8, dir: &Path) -> Result<Self> {
        let dir = dir.join("cluster-upstream");
        let [api_server, scheduler, controller_manager] = UPSTREAM_PROGRAMS.map(|name| programs.join(name));
        let etcd = EtcdCluster::start(etcd, &[], &dir.join("etcd"), servers.into()).await?;
        let mut api_servers = Vec::new();
        for number in 0..servers {
            api_servers.push(KubeApiserver::start(&api_server, &etcd.target().endpoints, &[], &dir.join(format!("api-{number}"))).await?);
        }
        let kubeconfig = api_servers.first().context("there is no kube-apiserver")?.kubeconfig();
        let component = |program: &Path| {
            let mut command = Command::new(program);
            command.args(COMPONENT_FLAGS).arg("--kubeconfig").arg(&kubeconfig);
            command
        };
        let mut controllers = component(&controller_manager);
        controllers.args(["--allocate-node-cidrs", CLUSTER_CIDR, "--flex-volume-plugin-dir"]).arg(dir.join("volume-plugins"));
        let components = vec![
            Process::spawn(&mut component(&scheduler), dir.join("kube-scheduler.log"))?,
            Process::spawn(&mut controllers, dir.join("kube-controller-manager.log"))?,
        ];
        Ok(Self::Upstream { components, api_servers, etcd })
    }

    /// The name in reports.
    pub fn side(&self) -> &'static str {
        match self {
            Self::Existing { .. } => "cluster",
            Self::Tricorn(_) => "Tricorn",
            Self::Upstream { .. } => "upstream",
        }
    }

    /// The context of an error: which control plane it is, and which of its processes have exited.
    pub fn describe(&mut self) -> String {
        let side = self.side();
        let processes = match self {
            Self::Existing { kubeconfig, .. } => return format!("measure the cluster of {}", kubeconfig.display()),
            Self::Tricorn(servers) => &mut servers.processes,
            Self::Upstream { components, .. } => components,
        };
        let exits: String = processes.iter_mut().filter_map(Process::exit).map(|exit| format!(" ({exit})")).collect();
        format!("measure {side}{exits}")
    }

    /// One kubeconfig for each API server.
    pub fn kubeconfigs(&self) -> Vec<PathBuf> {
        match self {
            Self::Existing { kubeconfig, .. } => vec![kubeconfig.clone()],
            Self::Tricorn(servers) => servers.kubeconfigs(),
            Self::Upstream { api_servers, .. } => api_servers.iter().map(KubeApiserver::kubeconfig).collect(),
        }
    }

    /// The processes that have not been stopped on purpose.
    pub fn pids(&self) -> Vec<u32> {
        let of = |processes: &[Process]| Vec::from_iter(processes.iter().filter_map(|process| process.child.id()));
        match self {
            Self::Existing { pids, .. } => pids.clone(),
            Self::Tricorn(servers) => of(&servers.processes),
            Self::Upstream { components, api_servers, etcd } => {
                [of(components), api_servers.iter().filter_map(KubeApiserver::pid).collect(), etcd.target().pids].concat()
            }
        }
    }
}

/// A process with a log file, killed on drop.
pub(super) struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    fn spawn(command: &mut Command, log: PathBuf) -> Result<Self> {
        let file = File::options().create(true).append(true).open(&log).with_context(|| format!("create {}", log.display()))?;
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).kill_on_drop(true).spawn();
        Ok(Self { child: spawned.with_context(|| format!("start {}", command.as_std().get_program().display()))?, log })
    }

    /// How the process has exited, if it has.
    fn exit(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let (name, last_line) = (self.log.file_stem()?.display(), log.lines().last().unwrap_or_default());
        Some(format!("{name} has ended with {status}; its log ends with: {last_line}"))
    }
}
