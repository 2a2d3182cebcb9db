//! `tricorn bench api`: throughput, latency and cost of a Kubernetes API server, for single-object reads and writes, three kinds of list,
//! watch fan-out, and extension points.

mod events;
mod extensions;
mod load;
mod manifests;
mod objects;
mod pods;
mod watch;
mod webhook;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde::Serialize;
use tokio::task::JoinSet;

pub use self::load::ApiLoad;
use self::objects::{Objects, OperationCounter};
pub use self::webhook::{ADMITTED_LABEL, Webhook};
use crate::ProgressFn;
use crate::measure::{Measurement, Run, Tally};
use crate::report;

/// Arguments of `tricorn bench api`.
#[derive(Clone, Debug, clap::Args)]
pub struct ApiArgs {
    /// Kubeconfig of the cluster
    #[arg(long, env = "KUBECONFIG")]
    pub kubeconfig: PathBuf,
    /// URL of the API server, overriding the kubeconfig's
    #[arg(long)]
    pub server: Option<String>,
    /// Namespace to create the objects in
    #[arg(long, default_value = "default")]
    pub namespace: String,
    /// Workloads to run; they run in the order of the possible values
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = ApiLoad::ON_CONFIG_MAPS)]
    pub workloads: Vec<ApiLoad>,
    /// Concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 32)]
    pub clients: usize,
    /// Number of ConfigMaps, and of operations in each single-object workload; all are deleted at the end. The pods workload creates a
    /// fifth as many pods
    #[arg(long, default_value_t = 2_000)]
    pub total: u64,
    /// Bytes of data in each ConfigMap
    #[arg(long, default_value_t = 256)]
    pub value_size: usize,
    /// Number of operations in each list workload
    #[arg(long, default_value_t = 40)]
    pub lists: u64,
    /// Number of watches in the watch workload
    #[arg(long, default_value_t = 200)]
    pub watchers: usize,
    /// Number of writes in the watch workload
    #[arg(long, default_value_t = 500)]
    pub watched_writes: u64,
    /// Process IDs of the servers, to report their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pub pids: Vec<u32>,
}

/// The results of all workloads.
#[derive(Clone, Debug, Serialize)]
pub struct ApiReport {
    /// One entry for each workload.
    pub measurements: Vec<Measurement>,
}

impl ApiReport {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        report::table(&self.measurements)
    }
}

/// A request that takes longer counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Concurrent lists, as when several controllers start together.
const CONCURRENT_LISTS: usize = 4;

/// Runs the chosen workloads. The ConfigMaps are created first and deleted last, even if those workloads are not measured. The other
/// workloads run after that.
pub async fn run(args: &ApiArgs, progress: ProgressFn<'_>) -> Result<ApiReport> {
    let (config, connections) = connect(args).await?;
    let run = format!("bench-{:08x}", rand::random::<u32>());
    let clients = Vec::from_iter(connections.iter().map(|client| Objects::new(client.clone(), &run, args)));
    let mut measurements = Vec::new();
    let needs_config_maps = args.workloads.iter().any(|load| ApiLoad::ON_CONFIG_MAPS.contains(load));
    for load in ApiLoad::ON_CONFIG_MAPS.into_iter().filter(|_| needs_config_maps) {
        let chosen = args.workloads.contains(&load);
        if !chosen && !matches!(load, ApiLoad::Create | ApiLoad::Delete) {
            continue;
        }
        progress(load.name());
        let measured = measure(load, &clients, args).await?;
        // The other workloads cannot run without the ConfigMaps.
        if let Some(error) = measured.first_error.as_ref().filter(|_| !chosen || load == ApiLoad::Create) {
            bail!("{}: {error}", load.name());
        }
        if chosen {
            measurements.push(measured);
        }
    }
    if let Some(pods) = clients.first().map(Objects::pods).filter(|_| args.workloads.contains(&ApiLoad::Pods)) {
        progress(ApiLoad::Pods.name());
        pods.set_up().await?;
        let measured = measure(ApiLoad::Pods, &clients, args).await;
        pods.tear_down().await?;
        measurements.push(measured?);
    }
    for load in ApiLoad::ON_EXTENSIONS.into_iter().filter(|load| args.workloads.contains(load)) {
        progress(load.name());
        measurements.extend(extensions::run(load, &config, connections.clone(), args).await.context(load.name())?);
    }
    Ok(ApiReport { measurements })
}

/// Loads the client configuration from a kubeconfig.
pub(crate) async fn config(path: &Path) -> Result<Config> {
    let kubeconfig = Kubeconfig::read_from(path).with_context(|| format!("read {}", path.display()))?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.context("load the kubeconfig")?;
    // Count rejected requests instead of retrying them.
    config.default_retry = false;
    Ok(config)
}

/// Returns one client for each connection, and their configuration.
async fn connect(args: &ApiArgs) -> Result<(Config, Vec<Client>)> {
    let mut config = config(&args.kubeconfig).await?;
    if let Some(server) = &args.server {
        config.cluster_url = server.parse().with_context(|| format!("--server {server}"))?;
    }
    // Four clients share a connection, to resemble separate programs.
    let connections = args.clients.div_ceil(4).max(1);
    let clients = (0..connections).map(|_| Client::try_from(config.clone()).context("create a client")).collect::<Result<_>>()?;
    Ok((config, clients))
}

async fn measure(load: ApiLoad, clients: &[Objects], args: &ApiArgs) -> Result<Measurement> {
    if load == ApiLoad::Watch {
        return watch::run(clients, args).await;
    }
    // Updates need the current objects. Fetching them is not measured.
    let known = match clients.first() {
        Some(client) if load == ApiLoad::Update => client.fetch_all().await?,
        _ => Arc::default(),
    };
    let (operations, concurrency) = match load {
        ApiLoad::Pods => (args.total.div_ceil(pods::REQUESTS), args.clients),
        _ if load.is_list() => (args.lists, CONCURRENT_LISTS.min(args.clients)),
        _ => (args.total, args.clients),
    };
    let clients = Vec::from_iter(clients.iter().map(|objects| objects.with_known(known.clone())));
    let operation = move |objects: Objects, number| async move { objects.operation(load, number).await };
    drive(load.name(), &clients, concurrency, operations, &args.pids, operation).await
}

/// Measures `operations` calls of `operation`, `concurrency` at a time, spread over the clients.
async fn drive<C: Clone + Send + 'static, F: Future<Output = Result<()>> + Send>(
    name: &str,
    clients: &[C],
    concurrency: usize,
    operations: u64,
    pids: &[u32],
    operation: impl Fn(C, u64) -> F + Copy + Send + 'static,
) -> Result<Measurement> {
    let numbers = Arc::new(OperationCounter::up_to(operations));
    let run = Run::begin(pids);
    let mut tasks = JoinSet::new();
    for client in clients.iter().cycle().take(concurrency.max(1)) {
        let (client, numbers) = (client.clone(), numbers.clone());
        tasks.spawn(async move {
            let mut tally = Tally::default();
            while let Some(number) = numbers.next() {
                let start = Instant::now();
                match tokio::time::timeout(REQUEST_TIMEOUT, operation(client.clone(), number)).await {
                    Ok(Ok(())) => tally.success(start.elapsed()),
                    Ok(Err(error)) => tally.failure(format!("{error:#}")),
                    Err(_) => tally.failure("timed out after 30 s"),
                }
            }
            tally
        });
    }
    let mut tally = Tally::default();
    while let Some(done) = tasks.join_next().await {
        tally.merge(done.context("a client task failed")?);
    }
    Ok(run.end(name, tally).await)
}
