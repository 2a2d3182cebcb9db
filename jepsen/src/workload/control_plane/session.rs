//! What the clients of one run share: connections, simulated nodes and the observer.

use super::observer::Observer;
use crate::check::control_plane::{Promise, Request, START};
use crate::history::{Process, Recorder};
use crate::target::{ApiClient, Failure, System, within};
use anyhow::{Context, Result, bail};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tricorn_bench::cluster::nodes::{self, NodesConfig, SimulatedNodes};

pub(super) const NODES: usize = 3;
pub(super) const NODE_NAME: &str = "simulated";
/// Small nodes, which a few pods fill.
const NODE_CPUS: u32 = 4;
const NODE_MEMORY_GIB: u32 = 8;
/// How long a node waits for one server before it tries the next.
const NODE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// A read that shows a server to be available after the faults.
const PROBE: &str = "probe";
/// How long a request is repeated on a cluster without faults.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(40);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A step has several writes in flight, so each is a process of its own, numbered from here.
const FIRST_PROCESS: u64 = 2_000_000;

pub(super) struct Session {
    pub(super) observer: Arc<Observer>,
    servers: Vec<ApiClient>,
    recorder: Recorder,
    next_process: AtomicU64,
    _watches: JoinSet<()>,
    _nodes: SimulatedNodes,
}

async fn write(server: &ApiClient, request: &Request) -> Result<(), Failure> {
    let content_type = if request.method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let head = http::Request::builder().method(request.method.as_str()).uri(&request.path).header(http::header::CONTENT_TYPE, content_type);
    let built = head.body(request.body.to_string().into_bytes()).map_err(|error| Failure::Definite(format!("build a request: {error}")))?;
    within(server.client.request_text(built)).await.map(drop)
}

impl Session {
    /// Starts the observer, and then the nodes.
    pub(super) async fn start(system: &dyn System, recorder: &Recorder, promises: &[Promise]) -> Result<Self> {
        let cluster = system.api().context("this workload needs the Kubernetes API")?;
        let mut servers = Vec::new();
        for name in system.names() {
            servers.push(cluster.client(&name).await?);
        }
        recorder.invoke(Process::Client(FIRST_PROCESS), None, START, &promises).ok(&());
        let (observer, watches) = Observer::start(servers.clone(), recorder.clone()).await?;
        let client = nodes::ApiClient::new(servers.iter().map(|server| server.client.clone()))?.with_attempt_timeout(NODE_ATTEMPT_TIMEOUT);
        let config = NodesConfig { cpus: NODE_CPUS, memory_gib: NODE_MEMORY_GIB, ..NodesConfig::new(NODE_NAME, NODES) };
        let nodes = SimulatedNodes::start(client, config).await?;
        let next_process = AtomicU64::new(FIRST_PROCESS + 1);
        Ok(Self { observer, servers, recorder: recorder.clone(), next_process, _watches: watches, _nodes: nodes })
    }

    /// Creates an object, unless it exists.
    pub(super) async fn create(&self, request: &Request) -> Result<()> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match write(&self.servers[0], request).await {
                Ok(()) => return Ok(()),
                Err(Failure::Definite(why)) if why.contains("AlreadyExists") => return Ok(()),
                Err(failure) if Instant::now() > deadline => bail!("create an object in {}: {failure}", request.path),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Records `work` as the operation `f`. Returns whether it succeeded.
    async fn record(&self, f: &str, server: &ApiClient, request: &impl Serialize, work: impl Future<Output = Result<(), Failure>>) -> bool {
        let process = Process::Client(self.next_process.fetch_add(1, Ordering::Relaxed));
        let pending = self.recorder.invoke(process, Some(&server.node), f, request);
        let result = work.await;
        match &result {
            Ok(()) => pending.ok(&()),
            Err(Failure::Definite(why)) => pending.fail(why),
            Err(Failure::Unknown(why)) => pending.info(why),
        }
        result.is_ok()
    }

    /// Sends writes at the same time, each to a random server, and records them as the operation `f`.
    pub(super) async fn send(&self, f: &str, requests: Vec<Request>, rng: &mut StdRng) {
        let routed: Vec<_> = requests.iter().filter_map(|request| Some((self.servers.choose(rng)?, request))).collect();
        let mut writes = Vec::new();
        for (server, request) in routed {
            writes.push(self.record(f, server, request, write(server, request)));
        }
        join_all(writes).await;
    }

    /// Reads from each member until it serves, for the availability checker.
    pub(super) async fn probe_servers(&self, members: &[String]) {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        for server in self.servers.iter().filter(|server| members.contains(&server.node)) {
            while !self.record(PROBE, server, &(), async { server.list().await.map(drop) }).await && Instant::now() < deadline {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
