//! `tricorn bench crowds`: the memory of one member with many idle or stalled clients, compared with etcd.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::{EtcdCluster, IdleClients, ProgressFn};

#[derive(clap::Args)]
pub struct Args {
    /// Path of the etcd to compare with; it may use 2 GB of memory
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Percentage of the default number of clients
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub percent: u16,
}

/// One row for each kind of client.
#[derive(Serialize)]
pub struct ClientMemoryResults(Vec<Row>);

#[derive(Serialize)]
struct Row {
    #[serde(rename = "crowd")]
    clients: &'static str,
    count: usize,
    /// Ours and etcd's.
    rss_bytes: [u64; 2],
}

/// Measures each kind of client on a new member.
pub async fn run(args: &Args, dir: &Path, progress: ProgressFn<'_>) -> Result<ClientMemoryResults> {
    crate::process::open_files::raise_limit();
    let binary = super::current_exe()?;
    let mut rows = Vec::new();
    for (kind, default_count, name) in IdleClients::ALL {
        let mut row = Row { clients: name, count: default_count * usize::from(args.percent) / 100, rss_bytes: [0; 2] };
        for ((side, program, action), bytes) in
            [("ours", &binary, &["etcd"][..]), ("etcd", &args.etcd, &[])].into_iter().zip(&mut row.rss_bytes)
        {
            let step = format!("{side}: {} {name}", row.count);
            progress(&step);
            let data = tempfile::tempdir_in(dir).context("create a directory for the member")?;
            let member = EtcdCluster::start(program, action, data.path(), 1).await.context(side)?;
            *bytes = kind.resident_bytes(&member.target(), row.count).await.context(step)?;
        }
        rows.push(row);
    }
    Ok(ClientMemoryResults(rows))
}

impl ClientMemoryResults {
    /// Formats the results as a table.
    pub fn to_text(&self) -> String {
        let mut text = format!("{:<40} {:>6} {:>6} {:>6}\n", "resident MiB of one member with", "ours", "etcd", "ratio");
        for Row { clients, count, rss_bytes } in &self.0 {
            #[allow(clippy::cast_precision_loss)] // bytes of memory fit
            let [ours, etcd] = rss_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20));
            let _ = writeln!(text, "{count:>7} {clients:<32} {ours:>6.0} {etcd:>6.0} {:>6.2}", ours / etcd);
        }
        text
    }
}
