//! `tricorn bench`.

mod apis;
mod calm;
mod crowds;
mod dns;
mod handicaps;
mod report;
mod stores;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Subcommand;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use serde::Serialize;
use tricorn_bench::{api, compare, kv};

use self::handicaps::{Handicaps, LOSSES_PERCENT, ROUND_TRIPS_MS, SYNCS_MS};

/// Loads with figures: how much is done in a second, how long one request takes, what it costs.
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn bench kv --endpoints http://127.0.0.1:2379 --workloads put\n  tricorn bench api --kubeconfig tricorn-data/kubeconfig"
)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// Print as JSON
    #[arg(short, long, value_parser = ["json"], global = true)]
    output: Option<String>,
}

#[derive(Subcommand)]
enum Verb {
    /// Loads on any servers that speak etcd v3
    ///
    /// Keys that begin with `bench` are written, and stay, as does their history: with large values that is gigabytes, and may use up a
    /// quota. Afterwards: `etcdctl del --prefix bench`, compact and defragment
    Kv(kv::KvArgs),
    /// Loads on any Kubernetes API server
    Api(api::ApiArgs),
    /// The same loads against our servers and the machine's etcd, in turns
    Compare(compare::CompareArgs),
    /// The store beside etcd: all loads, the leader's death, housekeeping, distance, lost packets, slow disks
    Stores(report::Args),
    /// The p99 of even writes during compaction, snapshots, defragmentation and catching up
    Calm(calm::Args),
    /// The memory of a member with thousands of clients that rest or stall, beside etcd's
    Crowds(crowds::Args),
    /// Writes and reads of members that are far from each other, beside etcd's
    Distance {
        /// Milliseconds of a round trip between any two members
        #[arg(long, value_delimiter = ',', default_values_t = ROUND_TRIPS_MS, value_parser = clap::value_parser!(u64).range(1..=200))]
        round_trips: Vec<u64>,
        #[command(flatten)]
        args: handicaps::Args,
    },
    /// Writes and reads of members that lose some of each other's packets, beside etcd's
    Losses {
        /// Packets of a hundred that are lost
        #[arg(long, value_delimiter = ',', default_values_t = LOSSES_PERCENT, value_parser = clap::value_parser!(u8).range(1..=20))]
        percent: Vec<u8>,
        #[command(flatten)]
        args: handicaps::Args,
    },
    /// Writes and reads of members whose disks are slow, beside etcd's: needs strace
    Disks {
        /// Milliseconds that are added to every sync
        #[arg(long, value_delimiter = ',', default_values_t = SYNCS_MS, value_parser = clap::value_parser!(u64).range(1..=100))]
        syncs: Vec<u64>,
        #[command(flatten)]
        args: handicaps::Args,
    },
    /// The Kubernetes API beside kube-apiserver over etcd: all loads, in turns
    Apis(report::Args),
    /// Cluster DNS beside CoreDNS, with few and with many Services
    Dns(dns::Args),
    /// The DNS server that `bench dns` measures
    #[command(hide = true)]
    DnsServer(dns::ServerArgs),
    /// Every figure of docs/performance.md, in one run: needs root, strace and Debian's etcd
    Report(report::Args),
}

impl Args {
    /// Runs the loads and prints. A signal ends them; the servers that were started for them go too, with their gigabytes.
    pub async fn run(self) -> Result<()> {
        crate::signals::shutdown()?.run_until_cancelled(self.measure()).await.context("interrupted before all was measured")?
    }

    #[allow(clippy::print_stdout)]
    async fn measure(self) -> Result<()> {
        let shown = crate::progress::shown();
        let progress = |what: &str| shown.step(what);
        let (json, text) = match self.verb {
            Verb::Kv(args) => forms(&kv::run(&args, &progress).await?, kv::KvReport::to_text),
            Verb::Api(args) => forms(&api::run(&args, &progress).await?, api::ApiReport::to_text),
            Verb::Compare(args) => forms(&compare::run(&args, &progress).await?, compare::Comparison::to_text),
            Verb::Stores(args) => forms(&Box::pin(stores::run(&args, scratch()?.path(), &progress)).await?, stores::Stores::to_text),
            Verb::Calm(args) => forms(&Box::pin(calm::run(&args, scratch()?.path(), &progress)).await?, calm::Runs::to_text),
            Verb::Crowds(args) => forms(&Box::pin(crowds::run(&args, scratch()?.path(), &progress)).await?, crowds::Crowds::to_text),
            Verb::Distance { round_trips, args } => {
                forms(&handicaps::distance(&round_trips, &args, scratch()?.path(), &progress).await?, Handicaps::to_text)
            }
            Verb::Losses { percent, args } => {
                forms(&handicaps::losses(&percent, &args, scratch()?.path(), &progress).await?, Handicaps::to_text)
            }
            Verb::Disks { syncs, args } => forms(&handicaps::disks(&syncs, &args, scratch()?.path(), &progress).await?, Handicaps::to_text),
            Verb::Apis(args) => forms(&Box::pin(apis::run(&args, scratch()?.path(), &progress)).await?, apis::Apis::to_text),
            Verb::Dns(args) => forms(&Box::pin(dns::run(&args, scratch()?.path(), &progress)).await?, dns::Dns::to_text),
            Verb::DnsServer(args) => return Box::pin(dns::serve(args)).await,
            Verb::Report(args) => forms(&Box::pin(report::run(&args, scratch()?.path(), &progress)).await?, report::Report::to_text),
        }?;
        shown.finish();
        print!("{}", if self.output.is_some() { json } else { text });
        Ok(())
    }
}

/// A directory for the servers.
fn scratch() -> Result<tempfile::TempDir> {
    let place = on_disk([std::env::temp_dir(), "/var/tmp".into()]);
    let place = place.context("temporary files are in memory here: name a directory on a disk in TMPDIR")?;
    let made = tempfile::Builder::new().prefix("tricorn-bench-").tempdir_in(&place);
    made.with_context(|| format!("make a directory for the servers in {}", place.display()))
}

/// The first that is not in memory, as `/tmp` often is. There a sync costs nothing, and no figure would mean what it says.
fn on_disk(places: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    places.into_iter().find(|place| !statfs(place).is_ok_and(|system| system.filesystem_type() == TMPFS_MAGIC))
}

/// A report as a line of JSON, and for people.
fn forms<R: Serialize>(report: &R, to_text: fn(&R) -> String) -> Result<(String, String)> {
    Ok((serde_json::to_string(report)? + "\n", to_text(report)))
}

/// The servers that are measured are of this very program.
fn own_file() -> Result<PathBuf> {
    std::env::current_exe().context("find this program's own file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_not_measured_in_memory() {
        let [memory, disk] = ["/dev/shm", "/usr"].map(PathBuf::from);
        assert_eq!(on_disk([memory.clone(), disk.clone()]), Some(disk));
        assert_eq!(on_disk([memory]), None);
    }
}
