//! The Kubernetes API beside upstream's: three of our servers, and one kube-apiserver over three members of etcd. On both sides one server takes
//! the load, of ours another in each round, and the processor time of all counts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::api::{self, ApiArgs, ApiLoad, ApiReport};
use tricorn_bench::compare::{self, Comparison};
use tricorn_bench::{EtcdCluster, KubeApiserver, Steps, peak_bytes};
use tricorn_testbed::{Cluster, ClusterConfig, Mode, Silent, status};

use super::own_file;
use super::report::Args;
use super::stores::MEMBERS;

/// The figures.
#[derive(Serialize)]
#[serde(untagged)]
pub enum Apis {
    /// There was no kube-apiserver.
    Alone(ApiReport),
    /// Of both.
    Beside {
        loads: Comparison,
        /// The most that any server had resident: ours with its store, scheduler and controllers, and kube-apiserver alone.
        peak_bytes: [u64; 2],
    },
}

/// Measures ours, and upstream's if it is named.
pub async fn run(args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Apis> {
    progress("starting the API servers");
    let config = ClusterConfig { mode: Mode::Loopback, workers: 0, api_port: 0, ..ClusterConfig::new(dir.join("api"), own_file()?) };
    let cluster = Cluster::start(config, &Silent).await?;
    let measured = measure(args, &cluster, dir, progress).await;
    cluster.down().await?;
    measured
}

async fn measure(args: &Args, cluster: &Cluster, dir: &Path, progress: Steps<'_>) -> Result<Apis> {
    let hosts = status(cluster.file()).await?.hosts;
    let pids: Vec<u32> = hosts.iter().filter_map(|host| u32::try_from(host.pid?).ok()).collect();
    let at =
        |address| ApiArgs { server: Some(format!("https://{address}:6443")), ..loads(args.objects, cluster.kubeconfig(), pids.clone()) };
    let ours: Vec<ApiArgs> = hosts.iter().map(|host| at(&host.address)).collect();
    let Some(program) = &args.kube_apiserver else {
        return api::run(ours.first().context("there is no server")?, progress).await.map(Apis::Alone);
    };
    let etcd = EtcdCluster::start(&args.etcd, &[], &dir.join("upstream-etcd"), MEMBERS).await?;
    let store = etcd.target();
    let upstream = KubeApiserver::start(program, &store.endpoints, &[], &dir.join("upstream")).await?;
    let theirs = loads(args.objects, upstream.kubeconfig(), upstream.pid().into_iter().chain(store.pids).collect());
    let loads = compare::between_apis(&ours, &theirs, args.rounds, progress).await?;
    let most = |pids: &[u32]| {
        let peaks: Option<Vec<u64>> = pids.iter().copied().map(peak_bytes).collect();
        peaks.and_then(|peaks| peaks.into_iter().max()).context("a server has ended")
    };
    Ok(Apis::Beside { loads, peak_bytes: [most(&pids)?, most(upstream.pid().as_slice())?] })
}

/// All loads on so many ConfigMaps.
fn loads(objects: u64, kubeconfig: PathBuf, pids: Vec<u32>) -> ApiArgs {
    ApiArgs {
        kubeconfig,
        server: None,
        namespace: "default".into(),
        workloads: ApiLoad::ON_CONFIG_MAPS.to_vec(),
        clients: 32,
        total: objects,
        value_size: 1 << 10,
        lists: 40,
        watchers: 200,
        watched_writes: 500,
        pids,
    }
}

impl Apis {
    /// As a table for people.
    pub fn to_text(&self) -> String {
        match self {
            Self::Alone(report) => format!("{}upstream was not measured: name its server with --kube-apiserver\n", report.to_text()),
            Self::Beside { loads, peak_bytes } => {
                let [ours, theirs] = peak_bytes.map(|bytes| bytes >> 20);
                format!("{}resident at most: our server with its store {ours} MiB, kube-apiserver alone {theirs} MiB\n", loads.to_text())
            }
        }
    }
}
