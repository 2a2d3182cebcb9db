//! Tricorn servers on 127.0.0.1, 127.0.0.2 and so on. They use free ports, so they can run beside another cluster.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::{CLUSTER_CIDR, Process};
use crate::ReservedPort;

/// How long a server may take to become ready, which includes loading a large cluster after a restart.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The same quota as that of the etcd members that it is compared with.
const QUOTA: &str = "--quota-backend-bytes=8589934592";

pub(in crate::cluster) struct TricornServers {
    binary: PathBuf,
    dir: PathBuf,
    /// The API, etcd and peer ports, which are the same on all servers.
    ports: [ReservedPort; 3],
    pub(super) processes: Vec<Process>,
}

impl TricornServers {
    pub async fn start(binary: &Path, count: u8, dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let port = || ReservedPort::reserve().context("find a free port");
        let mut servers =
            Self { binary: binary.to_owned(), dir: dir.to_owned(), ports: [port()?, port()?, port()?], processes: Vec::new() };
        for number in 0..count.into() {
            servers.processes.push(servers.spawn(number)?);
            servers.wait_until_ready(number).await?;
        }
        Ok(servers)
    }

    pub fn kubeconfigs(&self) -> Vec<PathBuf> {
        (0..self.processes.len()).map(|number| self.kubeconfig(number)).collect()
    }

    /// The number of the leader.
    pub async fn leader(&self) -> Result<usize> {
        let mut command = Command::new(&self.binary);
        command.args(["status", "--output", "json", "--data-dir"]).arg(self.dir.join(name(0))).kill_on_drop(true);
        let output = timeout(REQUEST_TIMEOUT, command.output()).await.context("`tricorn status` did not finish")??;
        let status: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("`tricorn status` failed: {}", String::from_utf8_lossy(&output.stderr)))?;
        (0..self.processes.len()).find(|number| status["leader"] == name(*number)).context("the servers have no leader")
    }

    /// Kills a server with SIGKILL.
    pub async fn kill(&mut self, number: usize) -> Result<()> {
        self.processes[number].child.kill().await.context("kill a server")
    }

    /// Starts a killed server on its data, and waits until it is ready.
    pub async fn restart(&mut self, number: usize) -> Result<()> {
        self.processes[number] = self.spawn(number)?;
        self.wait_until_ready(number).await
    }

    fn kubeconfig(&self, number: usize) -> PathBuf {
        self.dir.join(name(number)).join("kubeconfig")
    }

    fn spawn(&self, number: usize) -> Result<Process> {
        let (name, address) = (name(number), format!("127.0.0.{}", number + 1));
        let [api, etcd, peer] = self.ports.each_ref().map(|port| port.address().port().to_string());
        let mut command = Command::new(&self.binary);
        command.args(["server", "--name", &name, QUOTA, "--bind-address", &address, "--advertise-address", &address]);
        command.args(["--api-port", &api, "--etcd-port", &etcd, "--peer-port", &peer, "--data-dir"]).arg(self.dir.join(&name));
        match number {
            0 => command.args(["--cluster-init", CLUSTER_CIDR]),
            _ => command.args(["--join", &format!("https://127.0.0.1:{api}"), "--token-file"]).arg(self.dir.join("s1/token/server")),
        };
        Process::spawn(&mut command, self.dir.join(format!("{name}.log")))
    }

    async fn wait_until_ready(&mut self, number: usize) -> Result<()> {
        let (start, kubeconfig) = (Instant::now(), self.kubeconfig(number));
        loop {
            let probe = async {
                let client = kube::Client::try_from(crate::api::config(&kubeconfig).await?)?;
                anyhow::Ok(client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?)
            };
            let Err(error) = timeout(REQUEST_TIMEOUT, probe).await.context("no response").flatten() else { return Ok(()) };
            if let Some(exit) = self.processes[number].exit() {
                bail!("start Tricorn: {exit}");
            }
            if start.elapsed() > READY_TIMEOUT {
                return Err(error.context(format!("server {} is not ready after {READY_TIMEOUT:?}", name(number))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn name(number: usize) -> String {
    format!("s{}", number + 1)
}
