//! Disks that are slow, full or broken, or that hang.

use super::processes::{no_shim, well, with_shims};
use super::{Company, Fault, leader, majority, some};
use crate::shim::DiskError;
use crate::target::{GroupOptions, System};
use crate::workload::Needs;
use anyhow::Result;
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

enum Disk {
    /// Each sync takes long, on a majority of the members.
    Slow,
    /// No byte can be written on one member.
    Full,
    /// Syncs fail on one member. What was written is there all the same: the kernel loses nothing, as it would when the power goes.
    BrokenSync,
    /// No write or sync returns on one member, whose process lives on. The others must do without it.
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

    fn unfit(&self, group: &GroupOptions, _serves: Needs) -> Option<String> {
        no_shim(group)
    }

    fn company(&self) -> Company {
        if matches!(self, Self::Slow) { Company::Stays } else { Company::Strikes }
    }

    async fn begin(&self, group: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let one = if rng.random_bool(0.5) { leader(group, rng).await } else { some(group, rng, 1).remove(0) };
        match self {
            Self::Slow => {
                let (names, millis) = (some(group, rng, majority(group)), rng.random_range(50..500));
                with_shims(group, &names, |shim| shim.slow_sync(Duration::from_millis(millis)))?;
                Ok(json!({ "members": names, "milliseconds": millis }))
            }
            Self::Full => {
                with_shims(group, std::slice::from_ref(&one), |shim| shim.fail_write(Some(DiskError::Full)))?;
                Ok(json!({ "members": [one] }))
            }
            Self::BrokenSync => {
                with_shims(group, std::slice::from_ref(&one), |shim| shim.fail_sync(Some(DiskError::Broken)))?;
                Ok(json!({ "members": [one] }))
            }
            Self::Hung => {
                with_shims(group, std::slice::from_ref(&one), |shim| shim.hang(true))?;
                let others: Vec<String> = group.names().into_iter().filter(|name| *name != one).collect();
                Ok(json!({ "members": [one], "majority": (others.len() >= majority(group)).then_some(others) }))
            }
        }
    }

    async fn end(&self, group: &dyn System) -> Result<()> {
        match self {
            Self::Slow => return with_shims(group, &group.hosts(), |shim| shim.slow_sync(Duration::ZERO)),
            Self::Hung => return with_shims(group, &group.hosts(), |shim| shim.hang(false)),
            Self::Full => with_shims(group, &group.hosts(), |shim| shim.fail_write(None))?,
            Self::BrokenSync => with_shims(group, &group.hosts(), |shim| shim.fail_sync(None))?,
        }
        // A member whose disk failed says so and ends, perhaps only now: a person would start it again. Whether it comes back in time is for
        // the judges to say.
        if let Err(late) = well(group).await {
            tracing::info!(%late, "a member whose disk failed");
        }
        Ok(())
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    vec![Arc::new(Disk::Slow), Arc::new(Disk::Full), Arc::new(Disk::BrokenSync), Arc::new(Disk::Hung)]
}
