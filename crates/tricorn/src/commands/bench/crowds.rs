//! The memory of one member with many clients that rest or stall, beside etcd's.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use tricorn_bench::{Crowd, EtcdCluster, Steps};

/// Beside whom, and with how many.
#[derive(clap::Args)]
pub struct Args {
    /// The etcd to compare with; it may take 2 GB
    #[arg(long, default_value = "/usr/bin/etcd")]
    pub etcd: PathBuf,
    /// Of the usual numbers of clients
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub percent: u16,
}

/// One row for each sort of clients.
#[derive(Serialize)]
pub struct Crowds(Vec<Row>);

#[derive(Serialize)]
struct Row {
    crowd: &'static str,
    count: usize,
    /// Ours and etcd's.
    rss_bytes: [u64; 2],
}

/// Measures each on a new member.
pub async fn run(args: &Args, dir: &Path, progress: Steps<'_>) -> Result<Crowds> {
    crate::open_files::take_all();
    let binary = super::own_file()?;
    let mut rows = Vec::new();
    for (crowd, usual, name) in Crowd::ALL {
        let mut row = Row { crowd: name, count: usual * usize::from(args.percent) / 100, rss_bytes: [0; 2] };
        for ((side, program, verb), bytes) in
            [("ours", &binary, &["etcd"][..]), ("etcd", &args.etcd, &[])].into_iter().zip(&mut row.rss_bytes)
        {
            let step = format!("{side}: {} {name}", row.count);
            progress(&step);
            let data = tempfile::tempdir_in(dir).context("make a directory for the member")?;
            let member = EtcdCluster::start(program, verb, data.path(), 1).await.context(side)?;
            *bytes = crowd.resident_bytes(&member.target(), row.count).await.context(step)?;
        }
        rows.push(row);
    }
    Ok(Crowds(rows))
}

impl Crowds {
    /// As a table for people.
    pub fn to_text(&self) -> String {
        let mut text = format!("{:<40} {:>6} {:>6} {:>6}\n", "resident MiB of one member with", "ours", "etcd", "ratio");
        for Row { crowd, count, rss_bytes } in &self.0 {
            #[allow(clippy::cast_precision_loss)] // bytes of memory fit
            let [ours, etcd] = rss_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20));
            let _ = writeln!(text, "{count:>7} {crowd:<32} {ours:>6.0} {etcd:>6.0} {:>6.2}", ours / etcd);
        }
        text
    }
}
