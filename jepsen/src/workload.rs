//! Workloads: the generators and clients of a run. Each process performs one operation at a time and records it in the history.

mod append;
mod apply;
mod auth;
mod control_plane;
mod controllers;
mod election;
mod finalizers;
mod ids;
mod kv;
mod leader_election;
mod lease;
mod lock;
mod objects;
mod quota;
mod register;
mod resource_quota;
mod set;
mod stream;
mod vip;
mod watcher;

pub use control_plane::{ControlPlane, ControlPlaneOptions};

use crate::history::{Pending, Process, Recorder};
use crate::kv::{Request, Response};
use crate::target::{ApiClient, Client, Failure, System};
use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The API that a workload needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredApi {
    /// Members that speak etcd's API.
    Store,
    /// Servers that speak the Kubernetes API.
    Api,
}

/// Generates and performs client operations.
#[async_trait]
pub trait Workload: Send + Sync {
    /// Its name on the command line and in reports.
    fn name(&self) -> &'static str;

    /// The API that it needs.
    fn needs(&self) -> RequiredApi {
        RequiredApi::Store
    }

    /// Whether its servers need a virtual IP.
    fn needs_vip(&self) -> bool {
        false
    }

    /// Flags that its members are started with.
    fn flags(&self) -> Vec<String> {
        Vec::new()
    }

    /// Why a fault cannot be combined with this workload, if it cannot.
    fn unsupported(&self, _fault: &str) -> Option<String> {
        None
    }

    /// The stored form of a value that the history abbreviates.
    fn stored(&self, value: &str) -> String {
        value.to_owned()
    }

    /// Sets up the workload before any fault.
    async fn prepare(&self, _actor: &mut Worker) -> anyhow::Result<()> {
        Ok(())
    }

    /// Performs one process's next operation, or short sequence of operations.
    async fn step(&self, worker: &mut Worker);

    /// Runs background clients, such as watchers, until `stop`.
    async fn background(&self, _system: Arc<dyn System>, _recorder: Recorder, _stop: CancellationToken) {}

    /// Performs the final reads after all faults are healed.
    async fn finish(&self, _actor: &mut Worker) {}
}

/// All workloads.
pub fn all(control_plane: &ControlPlaneOptions) -> Vec<Arc<dyn Workload>> {
    vec![
        Arc::new(kv::Kv),
        Arc::new(register::Registers),
        Arc::new(append::Append),
        Arc::new(set::Set),
        Arc::new(ids::Ids),
        Arc::new(lock::Locks),
        Arc::new(election::Elections),
        Arc::new(lease::Leases),
        Arc::new(stream::Streams),
        Arc::new(quota::Quota),
        Arc::new(auth::Auth::default()),
        Arc::new(objects::Objects),
        Arc::new(apply::Apply),
        Arc::new(finalizers::Finalizers),
        Arc::new(leader_election::LeaderElection::default()),
        Arc::new(controllers::Controllers),
        Arc::new(resource_quota::ResourceQuotas::default()),
        Arc::new(vip::Vip),
        Arc::new(ControlPlane::new(control_plane.clone())),
    ]
}

/// The state of one client process.
pub struct Worker {
    /// The system under test.
    pub system: Arc<dyn System>,
    /// The history's recorder.
    pub recorder: Recorder,
    /// The process's seeded random generator.
    pub rng: StdRng,
    /// Which of the processes it is, from 0.
    pub number: u64,
    generation: u64,
    processes: u64,
    node: String,
    client: Option<Client>,
    api: Option<ApiClient>,
}

/// The probability of switching to a random member before an operation.
const SWITCH_PROBABILITY: f64 = 0.1;
/// The pause after a failure, before trying another member.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Worker {
    /// Creates worker `number` out of `processes`.
    pub fn new(system: Arc<dyn System>, recorder: Recorder, seed: u64, number: u64, processes: u64) -> Self {
        let names = system.names();
        let node = names[usize::try_from(number).unwrap_or(0) % names.len()].clone();
        let rng = StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(number));
        Self { system, recorder, rng, number, generation: 0, processes, node, client: None, api: None }
    }

    /// The process id in the history. It changes after each indeterminate operation, because a process has only one operation in flight.
    pub fn process(&self) -> Process {
        Process::Client(self.number + self.generation * self.processes)
    }

    /// Sends the following requests to `node`.
    pub fn switch_to(&mut self, node: &str) {
        if self.node != node {
            (self.node, self.client, self.api) = (node.to_owned(), None, None);
        }
    }

    fn switch_to_random_member(&mut self) {
        let names = self.system.names();
        let next = names[self.rng.random_range(0..names.len())].clone();
        self.switch_to(&next);
    }

    fn begin(&mut self, f: &str, request: &impl Serialize) -> Pending {
        if self.rng.random_bool(SWITCH_PROBABILITY) || !self.system.names().contains(&self.node) {
            self.switch_to_random_member();
        }
        self.recorder.invoke(self.process(), Some(&self.node), f, request)
    }

    async fn end<A: Serialize>(&mut self, pending: Pending, result: Result<A, Failure>) -> Option<A> {
        match result {
            Ok(response) => {
                pending.ok(&response);
                return Some(response);
            }
            Err(Failure::Definite(why)) => pending.fail(why),
            Err(Failure::Unknown(why)) => {
                pending.info(why);
                self.generation += 1;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
        self.switch_to_random_member();
        None
    }

    /// Performs and records an operation on the etcd API.
    pub async fn perform<Q: Serialize, A: Serialize>(
        &mut self,
        f: &str,
        request: &Q,
        work: impl AsyncFnOnce(&Client) -> Result<A, Failure>,
    ) -> Option<A> {
        let pending = self.begin(f, request);
        if self.client.is_none() {
            self.client = self.system.member(&self.node);
        }
        let result = match &self.client {
            Some(client) => work(client).await,
            None => Err(Failure::Definite("the target does not serve the etcd API".into())),
        };
        self.end(pending, result).await
    }

    /// Performs and records an operation on the Kubernetes API.
    pub async fn perform_api<Q: Serialize, A: Serialize>(
        &mut self,
        f: &str,
        request: &Q,
        work: impl AsyncFnOnce(&ApiClient) -> Result<A, Failure>,
    ) -> Option<A> {
        let pending = self.begin(f, request);
        if self.api.is_none()
            && let Some(cluster) = self.system.api()
        {
            self.api = cluster.client(&self.node).await.ok();
        }
        let result = match &self.api {
            Some(api) => work(api).await,
            None => Err(Failure::Definite("failed to create a Kubernetes client".into())),
        };
        self.end(pending, result).await
    }

    /// Performs and records a `kv` operation.
    pub async fn kv(&mut self, request: Request) -> Option<Response> {
        self.perform("kv", &request, async |client| client.execute(&request).await).await
    }
}

/// The indeterminate failure for a response that does not match its request.
pub(crate) fn unexpected_response(what: &impl std::fmt::Debug) -> Failure {
    Failure::Unknown(format!("{}: {what:?}", crate::check::unexpected_response::UNEXPECTED_RESPONSE))
}
