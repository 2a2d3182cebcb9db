//! `tricorn bench dns`: compares the cluster DNS with CoreDNS. Both watch the same API server, listen on loopback and forward nothing.

mod load;

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};

use crate::compare::{Pair, alternate};
use crate::measure::{Measurement, Run};
use crate::{ProgressFn, ReservedPort, services};
use load::Question;

/// How long a server may take to list all Services.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// A running DNS server, which is killed when this is dropped.
pub struct DnsServer {
    port: ReservedPort,
    process: Child,
    log: std::path::PathBuf,
}

impl DnsServer {
    /// Starts the command that `command` makes for an address on loopback. Its output goes to the file `log`.
    pub fn start(log: &Path, command: impl FnOnce(SocketAddr) -> Result<Command>) -> Result<Self> {
        let port = ReservedPort::reserve().context("find a free port")?;
        let output = File::create(log).with_context(|| format!("create {}", log.display()))?;
        let mut command = command(port.address())?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).kill_on_drop(true);
        let process = command.spawn().with_context(|| format!("start {}", command.as_std().get_program().display()))?;
        Ok(Self { port, process, log: log.to_owned() })
    }

    /// Starts CoreDNS with the plugins that answer cluster names in a kubeadm cluster, where they are not cached.
    pub fn coredns(program: &Path, kubeconfig: &Path, dir: &Path) -> Result<Self> {
        Self::start(&dir.join("coredns.log"), |address| {
            let (ip, port, corefile) = (address.ip(), address.port(), dir.join("Corefile"));
            // By a relative path, so that nothing in the Corefile needs quoting.
            std::fs::copy(kubeconfig, dir.join("coredns.kubeconfig")).context("copy the kubeconfig")?;
            let kubernetes = "kubernetes cluster.local in-addr.arpa ip6.arpa {\nkubeconfig coredns.kubeconfig\npods insecure\n}";
            std::fs::write(&corefile, format!(".:{port} {{\nbind {ip}\nerrors\n{kubernetes}\nloadbalance\n}}\n"))?;
            let mut command = Command::new(std::path::absolute(program)?);
            command.arg("-conf").arg(corefile).current_dir(dir);
            Ok(command)
        })
    }

    async fn wait_for(&mut self, question: &Question) -> Result<()> {
        let started = Instant::now();
        while let Err(error) = load::ask(self.port.address(), question).await {
            if self.process.try_wait()?.is_some() || started.elapsed() > READY_TIMEOUT {
                let log = std::fs::read_to_string(&self.log).unwrap_or_default();
                bail!(
                    "the DNS server is not ready ({error}); {} ends with: {}",
                    self.log.display(),
                    log.lines().last().unwrap_or_default()
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    async fn measure(&self, loads: &[(String, Arc<[Question]>)], duration: Duration) -> Result<Vec<Measurement>> {
        let mut measured = Vec::new();
        for (name, questions) in loads {
            let (address, questions) = (self.port.address(), questions.clone());
            let run = Run::begin(self.process.id().as_slice());
            let tally = tokio::task::spawn_blocking(move || load::run(address, &questions, duration)).await??;
            measured.push(run.end(name, tally).await);
        }
        Ok(measured)
    }
}

/// The results for one number of Services.
pub enum Figures {
    /// Tricorn's results, when no CoreDNS was given.
    Alone(Vec<Measurement>),
    /// The results of both servers.
    Compared(Vec<Pair>),
}

/// Runs two workloads in alternating rounds: the names of the Services that have `addresses`, and the nonexistent names that search paths
/// produce.
pub async fn measure(
    mut servers: (DnsServer, Option<DnsServer>),
    addresses: &[IpAddr],
    duration: Duration,
    rounds: usize,
    progress: ProgressFn<'_>,
) -> Result<Figures> {
    let questions = |suffix: &str, exists: bool| -> Result<Arc<[Question]>> {
        let question = |(number, address): (usize, &IpAddr)| {
            Question::new(&format!("{}.{suffix}.svc.cluster.local.", services::name(number)), exists.then_some(*address))
        };
        addresses.iter().enumerate().map(question).collect()
    };
    let count = addresses.len();
    let loads =
        [(format!("A of {count}"), questions("default", true)?), (format!("NXDOMAIN of {count}"), questions("other.default", false)?)];
    let last = loads[0].1.last().context("the benchmark needs at least one Service")?;
    for server in std::iter::once(&mut servers.0).chain(&mut servers.1) {
        server.wait_for(last).await?;
    }
    progress(&format!("DNS queries with {count} Services"));
    let (ours, rounds) = (&servers.0, rounds.max(1));
    let Some(peer) = &servers.1 else { return ours.measure(&loads, duration).await.map(Figures::Alone) };
    alternate([&[ours], &[peer]], rounds, async |server| server.measure(&loads, duration).await).await.map(Figures::Compared)
}
