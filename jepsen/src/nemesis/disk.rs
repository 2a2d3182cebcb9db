//! Disk faults: slow, full, failing and hung disks.

use super::processes::{needs_shim, wait_until_healthy, with_shims};
use super::{Fault, Overlap, leader, majority, random_members};
use crate::shim::DiskError;
use crate::target::{ClusterOptions, System};
use crate::workload::RequiredApi;
use anyhow::Result;
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

enum Disk {
    /// fsync is slow on a majority of the members.
    Slow,
    /// Writes fail with ENOSPC on one member.
    Full,
    /// fsync fails with EIO on one member. Unlike in a power failure, the written data stays in the page cache.
    BrokenSync,
    /// Writes and fsyncs block on one member, whose process stays alive. The others must keep serving.
    Hung,
}

#[async_trait]
impl Fault for Disk {
    fn name(&self) -> &'static str {
        match self {
            Self::Slow => "slow-disk",
            Self::Full => "full-disk",
            Self::BrokenSync => "broken-sync",
            Self::Hung => "hung-disk",
        }
    }

    fn unsupported(&self, cluster: &ClusterOptions, _serves: RequiredApi) -> Option<String> {
        needs_shim(cluster)
    }

    fn overlap(&self) -> Overlap {
        if matches!(self, Self::Slow) { Overlap::Background } else { Overlap::Foreground }
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let one = if rng.random_bool(0.5) { leader(cluster, rng).await } else { random_members(cluster, rng, 1).remove(0) };
        match self {
            Self::Slow => {
                let (names, millis) = (random_members(cluster, rng, majority(cluster)), rng.random_range(50..500));
                with_shims(cluster, &names, |shim| shim.slow_sync(Duration::from_millis(millis)))?;
                Ok(json!({ "members": names, "milliseconds": millis }))
            }
            Self::Full => {
                with_shims(cluster, std::slice::from_ref(&one), |shim| shim.fail_write(Some(DiskError::Full)))?;
                Ok(json!({ "members": [one] }))
            }
            Self::BrokenSync => {
                with_shims(cluster, std::slice::from_ref(&one), |shim| shim.fail_sync(Some(DiskError::Broken)))?;
                Ok(json!({ "members": [one] }))
            }
            Self::Hung => {
                with_shims(cluster, std::slice::from_ref(&one), |shim| shim.hang(true))?;
                let others: Vec<String> = cluster.names().into_iter().filter(|name| *name != one).collect();
                Ok(json!({ "members": [one], "majority": (others.len() >= majority(cluster)).then_some(others) }))
            }
        }
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        match self {
            Self::Slow => return with_shims(cluster, &cluster.hosts(), |shim| shim.slow_sync(Duration::ZERO)),
            Self::Hung => return with_shims(cluster, &cluster.hosts(), |shim| shim.hang(false)),
            Self::Full => with_shims(cluster, &cluster.hosts(), |shim| shim.fail_write(None))?,
            Self::BrokenSync => with_shims(cluster, &cluster.hosts(), |shim| shim.fail_sync(None))?,
        }
        // A member whose disk failed exits, perhaps only now, and an operator would restart it. The checkers decide whether it recovers in
        // time.
        if let Err(late) = wait_until_healthy(cluster).await {
            tracing::info!(%late, "the cluster did not recover from a disk fault in time");
        }
        Ok(())
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Disk::Slow), Arc::new(Disk::Full), Arc::new(Disk::BrokenSync), Arc::new(Disk::Hung)]
}
