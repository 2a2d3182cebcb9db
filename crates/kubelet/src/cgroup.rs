//! The parent cgroups of containers: one tree for the node, with a cgroup for each QoS class and each pod. The runtime creates the
//! containers' own cgroups.
//!
//! A *group* is the name of a cgroup, such as `/tricorn/w1/kubepods`. The [`Driver`] turns it into a *path* below a mount point.

mod driver;
mod hierarchy;
mod removal;
mod systemd;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub use driver::Driver;
pub(crate) use hierarchy::Hierarchy;
#[cfg(test)]
pub(crate) use removal::remove;
use systemd::Systemd;
use tricorn_net::Backoff;

use crate::error::{Error, Result};
use crate::metrics::{self, Event};

/// The CFS period.
pub(crate) const CPU_PERIOD_MICROSECONDS: i64 = 100_000;
/// The value of a limit that does not restrict.
pub(crate) const UNLIMITED: i64 = i64::MAX;
const MIN_SHARES: u64 = 2;
const MAX_SHARES: u64 = 262_144;
/// How long killed processes get to leave their cgroup.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
const REMOVAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));

/// The limits of one cgroup. A limit that is `None` is left as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The relative CPU weight, in cgroup v1 shares.
    pub cpu_shares: Option<u64>,
    /// The CFS quota in microseconds per period.
    pub cpu_quota: Option<i64>,
    /// The memory limit.
    pub memory_bytes: Option<i64>,
    /// The most processes and threads.
    pub pids: Option<i64>,
    /// Bytes of huge pages, by the kernel's name of the page size, such as `2MB`.
    pub huge_pages: Vec<(String, i64)>,
}

/// CPU shares for a request in millicores.
pub(crate) fn shares(milli_cpu: i64) -> u64 {
    ((milli_cpu.max(0).saturating_mul(1024) / 1000) as u64).clamp(MIN_SHARES, MAX_SHARES)
}

/// CPU quota in a period for a limit in millicores; zero is no limit.
pub(crate) fn quota(milli_cpu: i64) -> i64 {
    // The kernel's minimum and maximum.
    if milli_cpu <= 0 { 0 } else { milli_cpu.saturating_mul(CPU_PERIOD_MICROSECONDS / 1000).clamp(1000, (1 << 44) - 1) }
}

/// The cgroup v2 weight for CPU shares. It is linear, as in upstream's kubelet. Newer runtimes use a curve, but only for containers, whose
/// weights count within their pod.
fn weight(shares: u64) -> u64 {
    1 + (shares.clamp(MIN_SHARES, MAX_SHARES) - MIN_SHARES) * 9999 / (MAX_SHARES - MIN_SHARES)
}

/// Creates, changes and removes cgroups with one driver.
#[derive(Debug)]
pub(crate) struct Cgroups {
    pub(crate) driver: Driver,
    pub(crate) hierarchy: Hierarchy,
    systemd: Systemd,
}

impl Cgroups {
    pub(crate) fn new(driver: Driver) -> Self {
        Self { driver, hierarchy: Hierarchy::detect(), systemd: Systemd::default() }
    }

    /// Creates the group and its parents, and sets its limits.
    pub(crate) async fn ensure(&self, group: &str, mut limits: Limits) -> Result<()> {
        let (started, path) = (Instant::now(), self.driver.path(group));
        let operation = if self.hierarchy.exists(&path) { "update" } else { "create" };
        if self.driver == Driver::Systemd {
            limits.cpu_quota = limits.cpu_quota.map(systemd::round_quota);
            self.systemd.ensure_slice(&path, &limits, self.hierarchy.is_unified).await?;
        }
        // Also with systemd, which knows no huge pages, and does not report a limit that the kernel refuses.
        self.blocking(move |hierarchy| hierarchy.create(&path).and_then(|()| hierarchy.set_limits(&path, &limits))).await??;
        metrics::record(Event::CgroupOperation(operation, started.elapsed()));
        Ok(())
    }

    /// Raises the group's CPU quota and memory limit to those of `limits`, where they are lower.
    pub(crate) async fn grow(&self, group: &str, limits: Limits) -> Result<()> {
        let (quota, memory) = self.hierarchy.quota_and_memory(&self.driver.path(group));
        let cpu_quota = limits.cpu_quota.filter(|wanted| *wanted > quota);
        let memory_bytes = limits.memory_bytes.filter(|wanted| *wanted > memory);
        if cpu_quota.is_none() && memory_bytes.is_none() {
            return Ok(());
        }
        self.ensure(group, Limits { cpu_quota, memory_bytes, ..Limits::default() }).await
    }

    /// Kills the processes of the group and its descendants, and removes them in every hierarchy.
    pub(crate) async fn destroy(&self, group: &str) -> Result<()> {
        let (started, path) = (Instant::now(), self.driver.path(group));
        if !self.hierarchy.exists(&path) {
            return Ok(());
        }
        if self.driver == Driver::Systemd {
            self.systemd.stop_slice(&path).await?;
        }
        for delay in REMOVAL_BACKOFF.delays().take_while(|_| started.elapsed() < REMOVAL_TIMEOUT) {
            let path = path.clone();
            if self.blocking(move |hierarchy| removal::kill_and_remove(hierarchy, &path)).await? {
                metrics::record(Event::CgroupOperation("destroy", started.elapsed()));
                return Ok(());
            }
            tokio::time::sleep(delay).await;
        }
        Err(Error::Timeout { operation: "end the processes of cgroup", object: path, timeout: REMOVAL_TIMEOUT })
    }

    /// The groups directly below `parent`, in any hierarchy. Their names are as [`Driver::escape`] returns them.
    pub(crate) async fn children(&self, parent: &str) -> Result<BTreeSet<String>> {
        let (driver, path) = (self.driver, self.driver.path(parent));
        self.blocking(move |hierarchy| {
            let directories = hierarchy.directories(&path).flat_map(|directory| removal::subdirectories(&directory));
            directories.filter_map(|directory| driver.child_name(&path, directory.file_name()?.to_str()?)).collect()
        })
        .await
    }

    /// Changes to cgroups wait for a lock of the whole kernel, which can be held for long.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Hierarchy) -> T + Send + 'static) -> Result<T> {
        let hierarchy = self.hierarchy.clone();
        let done = tokio::task::spawn_blocking(move || work(&hierarchy)).await;
        done.map_err(|error| Error::Invalid(format!("a cgroup operation did not finish: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_amounts_convert_as_upstream() {
        assert_eq!([0, 1, 100, 1000, i64::MAX].map(shares), [2, 2, 102, 1024, 262_144]);
        assert_eq!([2, 1024, 2048, 262_144].map(weight), [1, 39, 79, 10_000]);
        assert_eq!([0, 1, 250].map(quota), [0, 1000, 25_000]);
    }
}
