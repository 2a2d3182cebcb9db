//! `tricorn bench`.

mod api_servers;
mod client_memory;
mod cluster;
mod dns;
mod impairments;
mod node;
mod proxy;
mod report;
mod stores;
mod tail_latency;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Subcommand;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tricorn_bench::cluster::{ClusterArgs, ClusterResults};
use tricorn_bench::node::{NodeArgs, NodeResults};
use tricorn_bench::proxy::{ProxyArgs, ProxyResults};
use tricorn_bench::{api, compare, kv};

use self::impairments::{ImpairmentResults, LOSSES_PERCENT, ROUND_TRIPS_MS, SYNCS_MS};

/// Measure throughput, latency, CPU time and memory
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn bench kv --endpoints http://127.0.0.1:2379 --workloads put\n  tricorn bench api --kubeconfig tricorn-data/kubeconfig"
)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    /// Print as JSON
    #[arg(short, long, value_parser = ["json"], global = true)]
    output: Option<String>,
}

#[derive(Subcommand)]
enum Action {
    /// Run workloads against any etcd v3 endpoints
    ///
    /// It leaves keys with the prefix `bench` and their history behind. With large values that is gigabytes, and may exhaust the quota. To
    /// clean up, run `etcdctl del --prefix bench`, then compact and defragment.
    Kv(kv::KvArgs),
    /// Run workloads against any Kubernetes API server
    Api(api::ApiArgs),
    /// Run pods and workloads on simulated nodes, on any cluster or on Tricorn beside upstream's control plane
    ///
    /// The simulated nodes are tainted and the pods run only on them. With --kubeconfig, all that was created is deleted at the end.
    Cluster(Box<ClusterArgs>),
    /// Run the same workloads against Tricorn and etcd, in alternating rounds
    Compare(compare::CompareArgs),
    /// Compare the store with etcd: all workloads, failover, maintenance, network delay, packet loss and slow disks
    Stores(report::Args),
    /// Measure the p99 latency of steady writes during compaction, snapshots, defragmentation and catch-up
    #[command(name = "calm")]
    TailLatency(tail_latency::Args),
    /// Compare a member's memory with etcd's under thousands of idle or stalled clients
    #[command(name = "crowds")]
    ClientMemory(client_memory::Args),
    /// Compare latency with etcd when there is network delay between members
    Distance {
        /// Round-trip times between members, in milliseconds
        #[arg(long, value_delimiter = ',', default_values_t = ROUND_TRIPS_MS, value_parser = clap::value_parser!(u64).range(1..=200))]
        round_trips: Vec<u64>,
        #[command(flatten)]
        args: impairments::Args,
    },
    /// Compare latency with etcd when packets between members are lost
    Losses {
        /// Packet loss rates, in percent
        #[arg(long, value_delimiter = ',', default_values_t = LOSSES_PERCENT, value_parser = clap::value_parser!(u8).range(1..=20))]
        percent: Vec<u8>,
        #[command(flatten)]
        args: impairments::Args,
    },
    /// Compare latency with etcd on slow disks (needs strace)
    Disks {
        /// Delays to add to every fsync, in milliseconds
        #[arg(long, value_delimiter = ',', default_values_t = SYNCS_MS, value_parser = clap::value_parser!(u64).range(1..=100))]
        syncs: Vec<u64>,
        #[command(flatten)]
        args: impairments::Args,
    },
    /// Compare the Kubernetes API with kube-apiserver on etcd, in alternating rounds
    Apis(report::Args),
    /// Compare cluster DNS with CoreDNS, with few and with many Services
    Dns(dns::Args),
    /// Run the DNS server that `bench dns` measures
    #[command(hide = true)]
    DnsServer(dns::ServerArgs),
    /// Compare the cost of an endpoint change with kube-proxy, and measure that of a pod under NetworkPolicies (needs root)
    Proxy(ProxyArgs),
    /// Compare pod start times and the agent's idle cost with upstream's kubelet (needs root)
    Node(NodeArgs),
    /// Run all benchmarks and print one report (needs root, strace and etcd)
    Report(report::Args),
}

impl Args {
    /// Runs the benchmark and prints the results. A signal cancels it, which also stops its servers and deletes their data.
    pub async fn run(self) -> Result<()> {
        let cancel = crate::process::signals::shutdown()?;
        // This one handles the signal itself, because it may have to clean up in a cluster that stays.
        let handles_signal = matches!(self.action, Action::Cluster(_));
        let measuring = Box::pin(self.measure(&cancel));
        if handles_signal {
            return measuring.await;
        }
        cancel.run_until_cancelled(measuring).await.context("interrupted before the benchmark finished")?
    }

    #[allow(clippy::print_stdout)]
    async fn measure(self, cancel: &CancellationToken) -> Result<()> {
        let display = crate::progress::for_stderr();
        let progress = |what: &str| display.step(what);
        let (json, text) = match self.action {
            Action::Kv(args) => render(&kv::run(&args, &progress).await?, kv::KvReport::to_text),
            Action::Api(args) => render(&api::run(&args, &progress).await?, api::ApiReport::to_text),
            Action::Cluster(args) => {
                let print = |row: &str| display.note(row);
                render(&cluster::run(&args, scratch()?.path(), cancel, &progress, &print).await?, ClusterResults::to_text)
            }
            Action::Compare(args) => render(&compare::run(&args, &progress).await?, compare::Comparison::to_text),
            Action::Stores(args) => {
                render(&Box::pin(stores::run(&args, scratch()?.path(), &progress)).await?, stores::StoreResults::to_text)
            }
            Action::TailLatency(args) => {
                render(&Box::pin(tail_latency::run(&args, scratch()?.path(), &progress)).await?, tail_latency::TailLatencyResults::to_text)
            }
            Action::ClientMemory(args) => render(
                &Box::pin(client_memory::run(&args, scratch()?.path(), &progress)).await?,
                client_memory::ClientMemoryResults::to_text,
            ),
            Action::Distance { round_trips, args } => {
                render(&impairments::distance(&round_trips, &args, scratch()?.path(), &progress).await?, ImpairmentResults::to_text)
            }
            Action::Losses { percent, args } => {
                render(&impairments::losses(&percent, &args, scratch()?.path(), &progress).await?, ImpairmentResults::to_text)
            }
            Action::Disks { syncs, args } => {
                render(&impairments::disks(&syncs, &args, scratch()?.path(), &progress).await?, ImpairmentResults::to_text)
            }
            Action::Apis(args) => {
                render(&Box::pin(api_servers::run(&args, scratch()?.path(), &progress)).await?, api_servers::ApiResults::to_text)
            }
            Action::Dns(args) => render(&Box::pin(dns::run(&args, scratch()?.path(), &progress)).await?, dns::DnsResults::to_text),
            Action::DnsServer(args) => return Box::pin(dns::serve(args)).await,
            Action::Proxy(args) => render(&Box::pin(proxy::run(&args, scratch()?.path(), &progress)).await?, ProxyResults::to_text),
            Action::Node(args) => render(&Box::pin(node::run(&args, scratch()?.path(), &progress)).await?, NodeResults::to_text),
            Action::Report(args) => render(&Box::pin(report::run(&args, scratch()?.path(), &progress)).await?, report::Report::to_text),
        }?;
        display.finish();
        print!("{}", if self.output.is_some() { json } else { text });
        Ok(())
    }
}

/// A temporary directory for the servers' data.
fn scratch() -> Result<tempfile::TempDir> {
    let dir = on_disk([std::env::temp_dir(), "/var/tmp".into()]);
    let dir = dir.context("the temporary directory is on tmpfs: set TMPDIR to a directory on a disk")?;
    let created = tempfile::Builder::new().prefix("tricorn-bench-").tempdir_in(&dir);
    created.with_context(|| format!("create a directory for the servers in {}", dir.display()))
}

/// The first directory that is not on tmpfs, where fsync is free and the results would be meaningless.
fn on_disk(dirs: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    dirs.into_iter().find(|dir| !statfs(dir).is_ok_and(|system| system.filesystem_type() == TMPFS_MAGIC))
}

/// A report as a line of JSON and as text.
fn render<R: Serialize>(report: &R, to_text: fn(&R) -> String) -> Result<(String, String)> {
    Ok((serde_json::to_string(report)? + "\n", to_text(report)))
}

/// The servers under test run this same executable.
fn current_exe() -> Result<PathBuf> {
    std::env::current_exe().context("find the tricorn executable")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_not_measured_on_tmpfs() {
        let [memory, disk] = ["/dev/shm", "/usr"].map(PathBuf::from);
        assert_eq!(on_disk([memory.clone(), disk.clone()]), Some(disk));
        assert_eq!(on_disk([memory]), None);
    }
}
