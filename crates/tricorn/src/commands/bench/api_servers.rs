//! `tricorn bench apis`: three Tricorn servers against one kube-apiserver on three etcd members. One server takes the load on each side
//! (for Tricorn a different one in each round), and the CPU time of all processes is counted.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::api::{self, ApiArgs, ApiLoad, ApiReport};
use tricorn_bench::compare::{self, Comparison};
use tricorn_bench::{EtcdCluster, KubeApiserver, ProgressFn, peak_rss_bytes};
use tricorn_testbed::{Cluster, ClusterConfig, Mode, Silent, status};

use super::current_exe;
use super::report::Args;
use super::stores::MEMBERS;

/// The results.
#[derive(Serialize)]
#[serde(untagged)]
pub enum ApiResults {
    /// No kube-apiserver was given.
    Alone(ApiReport),
    /// The results of both sides.
    Compared {
        loads: Comparison,
        /// Peak resident memory: of a Tricorn server with its store, scheduler and controllers, and of kube-apiserver alone.
        peak_bytes: [u64; 2],
    },
}

/// Measures Tricorn, and kube-apiserver if one is given.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<ApiResults> {
    progress("starting the API servers");
    let config = ClusterConfig { mode: Mode::Loopback, workers: 0, api_port: 0, ..ClusterConfig::new(dir.join("api"), current_exe()?) };
    let cluster = Cluster::start(config, &Silent).await?;
    let measured = measure(args, &cluster, dir, progress).await;
    cluster.down().await?;
    measured
}

async fn measure(args: &Args, cluster: &Cluster, dir: &Path, progress: ProgressFn<'_>) -> Result<ApiResults> {
    let hosts = status(cluster.file()).await?.hosts;
    let pids: Vec<u32> = hosts.iter().filter_map(|host| u32::try_from(host.pid?).ok()).collect();
    let at =
        |address| ApiArgs { server: Some(format!("https://{address}:6443")), ..loads(args.objects, cluster.kubeconfig(), pids.clone()) };
    let ours: Vec<ApiArgs> = hosts.iter().map(|host| at(&host.address)).collect();
    let Some(program) = &args.kube_apiserver else {
        return api::run(ours.first().context("there is no server")?, progress).await.map(ApiResults::Alone);
    };
    let etcd = EtcdCluster::start(&args.etcd, &[], &dir.join("upstream-etcd"), MEMBERS).await?;
    let store = etcd.target();
    let upstream = KubeApiserver::start(program, &store.endpoints, &[], &dir.join("upstream")).await?;
    let theirs = loads(args.objects, upstream.kubeconfig(), upstream.pid().into_iter().chain(store.pids).collect());
    let loads = compare::between_apis(&ours, &theirs, args.rounds, progress).await?;
    let peak = |pids: &[u32]| {
        let peaks: Option<Vec<u64>> = pids.iter().copied().map(peak_rss_bytes).collect();
        peaks.and_then(|peaks| peaks.into_iter().max()).context("a server has exited")
    };
    Ok(ApiResults::Compared { loads, peak_bytes: [peak(&pids)?, peak(upstream.pid().as_slice())?] })
}

/// The workloads on ConfigMaps and on extension points, on `objects` objects.
fn loads(objects: u64, kubeconfig: PathBuf, pids: Vec<u32>) -> ApiArgs {
    ApiArgs {
        kubeconfig,
        server: None,
        namespace: "default".into(),
        workloads: [&ApiLoad::ON_CONFIG_MAPS[..], &ApiLoad::ON_EXTENSIONS].concat(),
        clients: 32,
        total: objects,
        value_size: 1 << 10,
        lists: 40,
        watchers: 200,
        watched_writes: 500,
        pids,
    }
}

impl ApiResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        match self {
            Self::Alone(report) => format!("{}kube-apiserver was not measured: pass its path as --kube-apiserver\n", report.to_text()),
            Self::Compared { loads, peak_bytes } => {
                let [ours, theirs] = peak_bytes.map(|bytes| bytes >> 20);
                format!(
                    "{}peak resident memory: our server with its store {ours} MiB, kube-apiserver alone {theirs} MiB\n",
                    loads.to_text()
                )
            }
        }
    }
}
