//! `tricorn bench kv`: workloads for any server with the etcd v3 API.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use crate::connect::Target;
use crate::measure::Measurement;
use crate::workload::{self, Params, Until, Workload};
use crate::{ProgressFn, report, watch};

/// The workloads to run, and their size.
#[derive(Clone, Debug, clap::Args)]
pub struct Load {
    /// Workloads to run, in order
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Workload::ALL)]
    pub workloads: Vec<Workload>,
    /// Concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Connections that the clients share
    #[arg(long, default_value_t = 16)]
    pub connections: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    pub value_size: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Number of watches in the watch workload
    #[arg(long, default_value_t = 100)]
    pub watchers: usize,
    /// Duration of each workload in seconds
    #[arg(long, default_value_t = 5)]
    pub duration: u64,
    /// Number of operations (for watch: writes) in each workload, instead of a duration
    #[arg(long)]
    pub total: Option<u64>,
    /// Total operations per second, instead of as many as possible. Latency then counts from each operation's scheduled time, so it
    /// includes queueing
    #[arg(long)]
    pub rate: Option<u64>,
}

impl Load {
    /// A workload's label in reports, with the parameters that differ from the defaults.
    pub fn title(&self, workload: Workload) -> String {
        let mut title = workload.name().to_owned();
        if workload != Workload::Watch && self.clients != 64 {
            title += &format!(" c{}", self.clients);
        }
        if workload == Workload::Watch && self.watchers != 100 {
            title += &format!(" w{}", self.watchers);
        }
        if self.value_size != 256 {
            title += &format!(" {}B", self.value_size);
        }
        if let Some(rate) = self.rate {
            title += &format!(" {rate}/s");
        }
        if let Some(total) = self.total {
            title += &format!(" n{total}");
        }
        title
    }

    fn params(&self) -> Params {
        let until = self.total.map_or(Until::Elapsed(Duration::from_secs(self.duration)), Until::Total);
        Params { clients: self.clients.max(1), keys: self.keys.max(1), value_bytes: self.value_size, until, rate: self.rate }
    }

    /// Runs one workload against `target`.
    pub async fn run(&self, workload: Workload, target: &Target) -> Result<Measurement> {
        let channels = target.connect(self.connections).await?;
        let measured = match workload {
            Workload::Watch => watch::run(&channels, &target.pids, self.watchers, self.params()).await,
            other => workload::run(other, &channels, &target.pids, self.params()).await,
        };
        Ok(Measurement { workload: self.title(workload), ..measured? })
    }
}

/// Arguments of `tricorn bench kv`.
#[derive(Clone, Debug, clap::Args)]
pub struct KvArgs {
    #[command(flatten)]
    /// The servers.
    pub target: Target,
    #[command(flatten)]
    /// The workloads.
    pub load: Load,
}

/// The results of all workloads.
#[derive(Clone, Debug, Serialize)]
pub struct KvReport {
    /// One entry for each workload.
    pub measurements: Vec<Measurement>,
}

impl KvReport {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        report::table(&self.measurements)
    }
}

/// Runs the workloads in order. The keys that they write start with `bench` and are not deleted.
pub async fn run(args: &KvArgs, progress: ProgressFn<'_>) -> Result<KvReport> {
    let mut measurements = Vec::new();
    for workload in &args.load.workloads {
        progress(workload.name());
        measurements.push(args.load.run(*workload, &args.target).await?);
    }
    Ok(KvReport { measurements })
}
