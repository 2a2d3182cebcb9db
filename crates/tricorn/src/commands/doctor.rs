//! `tricorn doctor`.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use tricorn_cluster::protocol::Addon;
use tricorn_host::doctor::{self, Finding, Outcome, Plan, Server, Worker};

/// Check that this host can run Tricorn
///
/// It checks the kernel, cgroups, programs, ports, the clock and the disk, and says what to do about each problem. It exits with 1 if a
/// check fails; warnings do not count.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  tricorn doctor                                     for a server with a worker, or for what is installed
  tricorn doctor server --data-dir /srv/tricorn      for a server without a worker
  tricorn doctor agent -o json")]
pub struct Args {
    /// Check only for this role
    #[arg(value_parser = ["server", "agent"], value_name = "ROLE")]
    only: Option<String>,
    /// Print as JSON
    #[arg(short, long, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
    #[command(flatten)]
    host: HostFlags,
}

/// The flags of a server or agent that decide what it needs of the host.
#[derive(clap::Args)]
pub(super) struct HostFlags {
    /// Data directory
    #[arg(long, env = "TRICORN_DATA_DIR", value_name = "DIR", default_value = "/var/lib/tricorn")]
    data_dir: PathBuf,
    /// IP address that the server listens on [default: all addresses]
    #[arg(long, env = "TRICORN_BIND_ADDRESS", value_name = "ADDRESS")]
    bind_address: Option<IpAddr>,
    /// Port of the Kubernetes API
    #[arg(long, env = "TRICORN_API_PORT", value_name = "PORT", default_value_t = 6443)]
    api_port: u16,
    /// Port of the etcd v3 API
    #[arg(long, env = "TRICORN_ETCD_PORT", value_name = "PORT", default_value_t = 2379)]
    etcd_port: u16,
    /// Port for Raft traffic between servers
    #[arg(long, env = "TRICORN_PEER_PORT", value_name = "PORT", default_value_t = 2380)]
    peer_port: u16,
    /// Built-in components that the servers have disabled
    #[arg(long, env = "TRICORN_DISABLE", value_delimiter = ',', value_name = "COMPONENT")]
    disable: Vec<Addon>,
    /// Socket of a CRI runtime to use instead of containerd
    #[arg(long, env = "TRICORN_CONTAINER_RUNTIME_ENDPOINT", value_name = "SOCKET")]
    container_runtime_endpoint: Option<String>,
    #[command(flatten)]
    runtime: RuntimeFlags,
}

/// Where a worker's programs are.
#[derive(clap::Args)]
pub(super) struct RuntimeFlags {
    /// Name or path of containerd
    #[arg(long, env = "TRICORN_CONTAINERD", value_name = "FILE", default_value = "containerd")]
    pub containerd: PathBuf,
    /// Name or path of runc
    #[arg(long, env = "TRICORN_RUNC", value_name = "FILE", default_value = "runc")]
    pub runc: PathBuf,
    /// Directory of the CNI plugins
    #[arg(long, env = "TRICORN_CNI_BIN_DIR", value_name = "DIR", default_value = "/usr/lib/cni")]
    pub cni_bin_dir: PathBuf,
}

impl Args {
    /// Runs the command.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let [was_server, was_worker] = ["server.json", "agent"].map(|name| self.host.data_dir.join(name).exists());
        let (has_server, has_worker) = match self.only.as_deref() {
            Some(role) => (role == "server", role == "agent"),
            None if was_server || was_worker => (was_server, was_worker),
            None => (true, true),
        };
        let findings = examine(self.host.plan(has_server, has_worker)).await?;
        match self.output {
            Some(_) => println!("{}", serde_json::to_string(&findings)?),
            None => print!("{}", describe(&findings)),
        }
        let failed = findings.iter().filter(|finding| finding.outcome == Outcome::Failed).count();
        ensure!(failed == 0, "{failed} of {} checks failed", findings.len());
        Ok(())
    }
}

impl HostFlags {
    pub(super) fn plan(self, has_server: bool, has_worker: bool) -> Plan {
        let ports = vec![(self.api_port, "--api-port"), (self.etcd_port, "--etcd-port"), (self.peer_port, "--peer-port")];
        let runtime_endpoint = self.container_runtime_endpoint.map(|socket| socket.trim_start_matches("unix://").into());
        let worker = Worker {
            programs: if runtime_endpoint.is_some() { Vec::new() } else { vec![self.runtime.containerd, self.runtime.runc] },
            runtime_endpoint,
            cni_bin_dir: (!self.disable.contains(&Addon::Network)).then_some(self.runtime.cni_bin_dir),
        };
        let server = Server { bind_address: self.bind_address, ports };
        Plan { data_dir: self.data_dir, server: has_server.then_some(server), worker: has_worker.then_some(worker) }
    }
}

/// Runs the checks.
pub(super) async fn examine(plan: Plan) -> Result<Vec<Finding>> {
    tokio::task::spawn_blocking(move || doctor::examine(&plan)).await.context("check the host")
}

/// One line for each finding, and one for its remedy.
pub(super) fn describe(findings: &[Finding]) -> String {
    let line = |Finding { check, outcome, detail, remedy }: &Finding| {
        let outcome = match outcome {
            Outcome::Ok => "ok",
            Outcome::Warning => "WARNING",
            Outcome::Failed => "FAILED",
        };
        let remedy = remedy.as_ref().map(|remedy| format!("{:25}{remedy}\n", "")).unwrap_or_default();
        format!("{outcome:8} {check:15} {detail}\n{remedy}")
    };
    findings.iter().map(line).collect()
}
