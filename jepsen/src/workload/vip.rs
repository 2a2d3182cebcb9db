//! Virtual IP workload: servers run with `--vip`, and the addresses of their hosts are read from outside, also while they are stopped.

use super::{RequiredApi, Worker, Workload};
use crate::check::vip::{HOLDERS, Holders};
use crate::history::{Process, Recorder};
use crate::target::{ApiCluster, System};
use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use tricorn_testbed::Network;

/// The process number of the reads.
const OBSERVER_PROCESS: u64 = 800_000;
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The `vip` workload.
pub struct Vip;

#[async_trait]
impl Workload for Vip {
    fn name(&self) -> &'static str {
        "vip"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    fn needs_vip(&self) -> bool {
        true
    }

    /// Keeps the servers busy, and gives the availability checker something to check.
    async fn step(&self, worker: &mut Worker) {
        worker.perform_api("vip-read", &Value::Null, async |api| api.list().await.map(|(revision, _)| revision)).await;
    }

    async fn background(&self, system: Arc<dyn System>, recorder: Recorder, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(READ_INTERVAL)).await.is_some() {
            let pending = recorder.invoke(Process::Client(OBSERVER_PROCESS), None, HOLDERS, &Value::Null);
            match holders(system.as_ref()).await {
                Ok(holders) => pending.ok(&holders),
                Err(error) => pending.fail(format!("{error:#}")),
            }
        }
    }
}

async fn holders(system: &dyn System) -> Result<Holders> {
    let (state, vip) = (system.file().read()?, system.api().and_then(ApiCluster::vip).context("the servers have no virtual IP")?);
    let mut seen = Holders { holders: Vec::new(), servers: system.hosts() };
    for name in &seen.servers {
        if has_address(&state.host(name)?.netns, vip).await? {
            seen.holders.push(name.clone());
        }
    }
    Ok(seen)
}

async fn has_address(netns: &str, address: IpAddr) -> Result<bool> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", Network::netns_path(netns).display())).args([
        "ip",
        "-o",
        "address",
        "show",
        "to",
        &address.to_string(),
    ]);
    let output = command.kill_on_drop(true).output().await.context("run nsenter")?;
    ensure!(output.status.success(), "list the addresses in {netns}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(!output.stdout.is_empty())
}
