//! Process faults: kills, power failures, pauses and clock skew.

use super::{Fault, Overlap, leader, majority, random_members};
use crate::shim::Shim;
use crate::target::{ClusterOptions, System};
use crate::workload::RequiredApi;
use anyhow::Result;
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_testbed::{Disk, Survives};

#[derive(Clone, Copy)]
enum Victims {
    One,
    Leader,
    Majority,
    All,
}

impl Victims {
    async fn chosen(self, cluster: &dyn System, rng: &mut StdRng) -> Vec<String> {
        match self {
            Self::One => random_members(cluster, rng, 1),
            Self::Leader => vec![leader(cluster, rng).await],
            Self::Majority => random_members(cluster, rng, majority(cluster)),
            Self::All => cluster.names(),
        }
    }
}

/// SIGKILL. Unlike in a power failure, the kernel still writes back the page cache.
struct Kill(Victims);

#[async_trait]
impl Fault for Kill {
    fn name(&self) -> &'static str {
        match self.0 {
            Victims::One => "kill-one",
            Victims::Leader => "kill-leader",
            Victims::Majority => "kill-majority",
            Victims::All => "kill-all",
        }
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let names = self.0.chosen(cluster, rng).await;
        cluster.kill(&names).await?;
        Ok(json!({ "members": names }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        restart_stopped(cluster).await
    }
}

/// Kills members and discards their unsynced writes. It must hit a majority to expose a write that was acknowledged before fsync.
struct PowerCut {
    of_all: bool,
}

#[async_trait]
impl Fault for PowerCut {
    fn name(&self) -> &'static str {
        if self.of_all { "power-cut-all" } else { "power-cut-majority" }
    }

    fn unsupported(&self, _group: &ClusterOptions, _serves: RequiredApi) -> Option<String> {
        Disk::unavailable().map(Into::into)
    }

    fn needs_own_disks(&self) -> bool {
        true
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let names = if self.of_all { Victims::All } else { Victims::Majority }.chosen(cluster, rng).await;
        let leaves = if rng.random_bool(0.5) { Survives::Names } else { Survives::Nothing };
        tricorn_testbed::cut_power(cluster.file(), &names, leaves).await?;
        Ok(json!({ "members": names, "leaves": leaves }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        restart_stopped(cluster).await
    }
}

/// How long to wait for a healthy cluster, which may still be recovering from the previous fault.
const READY_TIMEOUT: Duration = Duration::from_secs(45);

/// Waits until all members are healthy. Restarts any that exit meanwhile because of an earlier disk fault.
pub(super) async fn wait_until_healthy(cluster: &dyn System) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        restart_stopped(cluster).await?;
        match cluster.ready(READY_TIMEOUT).await {
            Err(_) if Instant::now() < deadline => {}
            done => return done,
        }
    }
}

/// Starts every member that does not run.
pub(super) async fn restart_stopped(cluster: &dyn System) -> Result<()> {
    for name in cluster.names() {
        let state = cluster.file().read()?.host(&name)?.state();
        if state == "off" || state == "failed" {
            cluster.restart(std::slice::from_ref(&name)).await?;
        }
    }
    Ok(())
}

/// Freezes members. A paused leader resumes without knowing that it was replaced.
struct Pause(Victims);

#[async_trait]
impl Fault for Pause {
    fn name(&self) -> &'static str {
        match self.0 {
            Victims::One => "pause-one",
            Victims::Leader => "pause-leader",
            Victims::Majority => "pause-majority",
            Victims::All => "pause-all",
        }
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let names = self.0.chosen(cluster, rng).await;
        for name in &names {
            tricorn_testbed::pause(cluster.file(), name)?;
        }
        Ok(json!({ "members": names }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        for name in cluster.names() {
            if cluster.file().read()?.host(&name)?.paused {
                tricorn_testbed::resume(cluster.file(), &name)?;
            }
        }
        Ok(())
    }
}

/// Skews each member's wall clock by a random offset.
struct Clock;

/// The largest clock offset.
const MAX_SKEW_MILLIS: i64 = 600_000;

#[async_trait]
impl Fault for Clock {
    fn name(&self) -> &'static str {
        "clock-skew"
    }

    fn unsupported(&self, cluster: &ClusterOptions, _serves: RequiredApi) -> Option<String> {
        needs_shim(cluster)
    }

    fn overlap(&self) -> Overlap {
        Overlap::Background
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let mut skews = serde_json::Map::new();
        for name in cluster.names() {
            let millis = rng.random_range(-MAX_SKEW_MILLIS..=MAX_SKEW_MILLIS);
            if let Some(shim) = cluster.shim(&name) {
                shim.skew_clock(millis)?;
            }
            skews.insert(name, json!(millis));
        }
        Ok(json!({ "milliseconds": skews }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        with_shims(cluster, &cluster.hosts(), |shim| shim.skew_clock(0))
    }
}

pub(super) fn needs_shim(cluster: &ClusterOptions) -> Option<String> {
    let tampered = cluster.program.shimmed;
    (!tampered).then(|| format!("{} does not use libc, so the shim cannot inject faults", cluster.program.name))
}

/// Applies a setting to the shims of some hosts.
pub(super) fn with_shims(cluster: &dyn System, names: &[String], does: impl Fn(&Shim) -> Result<()>) -> Result<()> {
    names.iter().filter_map(|name| cluster.shim(name)).try_for_each(does)
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    let mut all: Vec<Arc<dyn Fault>> = Vec::new();
    for victims in [Victims::One, Victims::Leader, Victims::Majority, Victims::All] {
        all.push(Arc::new(Kill(victims)));
        all.push(Arc::new(Pause(victims)));
    }
    for of_all in [false, true] {
        all.push(Arc::new(PowerCut { of_all }));
    }
    all.push(Arc::new(Clock));
    all
}
