//! The cost of an endpoint change: one Service gets a new endpoint each time, and connections show when that is in force.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, Patch, PatchParams};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::process::Child;
use tokio_util::task::AbortOnDropHandle;

use super::host::{Host, connect};
use super::{Cluster, OUTSIDE_NODE, Row, Total};
use crate::process::Stopped;
use crate::services;

/// kube-proxy syncs without delay, and leaves alone what is shared by the whole machine: the size of the conntrack table.
pub const KUBE_PROXY_FLAGS: [&str; 4] =
    ["--proxy-mode=iptables", "--iptables-min-sync-period=0s", "--conntrack-max-per-core=0", "--oom-score-adj=0"];

/// A running kube-proxy, which is killed with its iptables-restore when this is dropped.
pub(super) struct KubeProxy {
    process: Child,
    log: PathBuf,
}

impl KubeProxy {
    pub(super) fn start(program: &Path, cluster: &Cluster, dir: &Path) -> Result<Self> {
        let log = dir.join("kube-proxy.log");
        let output = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let mut command = cluster.outside.command(&std::path::absolute(program)?);
        command.args(KUBE_PROXY_FLAGS).args(["--hostname-override", OUTSIDE_NODE, "--kubeconfig"]).arg(&cluster.kubeconfig);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output).process_group(0);
        Ok(Self { process: command.spawn().with_context(|| format!("start {}", program.display()))?, log })
    }

    /// Returns once it has exited, which is an error.
    async fn exited(&mut self) -> anyhow::Error {
        let _ = self.process.wait().await;
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        anyhow!("kube-proxy exited; its log ends with: {}", log.lines().last().unwrap_or_default())
    }
}

impl Drop for KubeProxy {
    fn drop(&mut self) {
        if let Some(pid) = self.process.id() {
            let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// A server that sends its port number to each client.
struct Endpoint {
    port: u16,
    _task: AbortOnDropHandle<()>,
}

impl Endpoint {
    async fn start(host: &Host) -> Result<Self> {
        let address = host.address;
        let listener = host.spawn(move |_| std::net::TcpListener::bind((address, 0)).context("listen for the benchmark's clients")).await?;
        listener.set_nonblocking(true)?;
        let (port, listener) = (listener.local_addr()?.port(), TcpListener::from_std(listener)?);
        let serve = async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let _ = client.write_u16(port).await;
            }
        };
        Ok(Self { port, _task: AbortOnDropHandle::new(tokio::spawn(serve)) })
    }
}

/// The Service that changes.
struct ChangingService {
    name: String,
    address: SocketAddr,
    slices: Api<EndpointSlice>,
    backend: Host,
    endpoint: Endpoint,
}

impl ChangingService {
    async fn create(client: &kube::Client, number: usize, backend: &Host) -> Result<Self> {
        let endpoint = Endpoint::start(backend).await?;
        let name = services::name(number);
        let address = services::create_one(client, &name, &[backend.address], endpoint.port).await?;
        Ok(Self {
            name,
            address: SocketAddr::new(address, services::PORT),
            slices: Api::namespaced(client.clone(), "default"),
            backend: backend.clone(),
            endpoint,
        })
    }

    /// Starts to connect from `host`, and returns when a connection first reaches the current endpoint.
    fn reached_from(&self, host: &Host) -> impl Future<Output = Result<Instant>> + use<> {
        let (address, expected) = (self.address, self.endpoint.port.to_be_bytes());
        host.wait_for("a Service to lead to its new endpoint", move || {
            let mut answer = [0; 2];
            connect(None, address).and_then(|mut stream| stream.read_exact(&mut answer)).is_ok() && answer == expected
        })
    }

    /// Switches to a new endpoint, and returns how long that took to take effect on `host`.
    async fn switch(&mut self, host: &Host) -> Result<Duration> {
        let _previous = std::mem::replace(&mut self.endpoint, Endpoint::start(&self.backend).await?);
        let patch = Patch::Merge(json!({"ports": services::ports(self.endpoint.port)}));
        let (reached, started) = (self.reached_from(host), Instant::now());
        self.slices.patch(&self.name, &PatchParams::default(), &patch).await.context("change an EndpointSlice")?;
        Ok(reached.await?.saturating_duration_since(started))
    }
}

/// Creates the last of `count` Services, and changes it. The two sides take turns, and each is stopped during the other's turn.
pub(super) async fn measure(
    client: &kube::Client,
    cluster: &Cluster,
    mut peer: Option<KubeProxy>,
    count: usize,
    rounds: usize,
) -> Result<Row> {
    let mut service = ChangingService::create(client, count - 1, &cluster.backend).await?;
    service.reached_from(&cluster.worker).await.context("wait for the agent's rules")?;
    // With thousands of Services, kube-proxy's first write to the nft back end can take many minutes.
    let peer_timed_out = match &mut peer {
        Some(peer) => tokio::select! {
            reached = service.reached_from(&cluster.outside) => reached.is_err(),
            error = peer.exited() => return Err(error),
        },
        None => false,
    };
    peer.take_if(|_| peer_timed_out);
    let mut sides = vec![(cluster.agent_pid, &cluster.worker)];
    sides.extend(peer.as_ref().and_then(|peer| peer.process.id()).map(|pid| (pid, &cluster.outside)));
    let take_turns = async {
        let mut totals = [Total::default(), Total::default()];
        for round in 0..rounds {
            for turn in 0..sides.len() {
                let side = (round + turn) % sides.len();
                // Both first catch up, so that no rules are being written during the turn.
                for (_, host) in &sides {
                    service.reached_from(host).await?;
                }
                let (pid, host) = sides[side];
                let others = sides.iter().filter(|(other, _)| *other != pid);
                let _stopped = others.map(|(other, _)| Stopped::new(*other)).collect::<Result<Vec<_>>>()?;
                totals[side].add_round(pid, async || service.switch(host).await.map(Some)).await?;
            }
        }
        let [ours, peer] = totals.map(Total::cost);
        Ok(Row { objects: count, ours, peer: (sides.len() > 1).then_some(peer), peer_timed_out })
    };
    let Some(mut peer) = peer else { return take_turns.await };
    tokio::select! {
        row = take_turns => row,
        error = peer.exited() => Err(error),
    }
}
