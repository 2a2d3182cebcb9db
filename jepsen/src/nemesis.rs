//! The nemesis: fault injection. Each fault's start and end is recorded in the history, so that reports can shade it and checkers know when
//! the cluster was healthy.

mod admin;
mod corruption;
mod disk;
mod generator;
mod membership;
mod network;
mod processes;
mod rolling;
mod shuffle_bag;

pub use generator::{Schedule, run};
pub use rolling::{UPGRADE, copy_of_build};
pub use shuffle_bag::ShuffleBag;

use crate::target::{ClusterOptions, System};
use crate::workload::{RequiredApi, Workload};
use anyhow::Result;
use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;
use std::sync::Arc;

/// How a fault may overlap with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// It leaves processes and membership alone, and may stay active during the next fault.
    Background,
    /// It may run while a background fault is active.
    Foreground,
    /// It waits for a healthy cluster, so no other fault may be active.
    Exclusive,
}

/// A fault that the nemesis can inject.
#[async_trait]
pub trait Fault: Send + Sync {
    /// Its name on the command line, in histories and in reports.
    fn name(&self) -> &'static str;

    /// Why this cluster and API do not support the fault, if they do not.
    fn unsupported(&self, _group: &ClusterOptions, _serves: RequiredApi) -> Option<String> {
        None
    }

    /// Whether members must have [disks of their own](GroupOptions::own_disks) for it.
    fn needs_own_disks(&self) -> bool {
        false
    }

    /// How it may overlap with other faults.
    fn overlap(&self) -> Overlap {
        Overlap::Foreground
    }

    /// Injects the fault and returns a description for the history.
    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value>;

    /// Heals this fault and no other. Does nothing if it is not active.
    async fn end(&self, cluster: &dyn System) -> Result<()>;
}

/// All faults.
pub fn all() -> Vec<Arc<dyn Fault>> {
    let mut all: Vec<Arc<dyn Fault>> = Vec::new();
    all.extend(network::all());
    all.extend(processes::all());
    all.extend(disk::all());
    all.extend(admin::all());
    all.extend(membership::all());
    all.extend(rolling::all());
    all.extend(corruption::all());
    all
}

/// Why a fault cannot be combined with this cluster and workload, if it cannot.
pub fn unsupported(fault: &dyn Fault, cluster: &ClusterOptions, workload: &dyn Workload) -> Option<String> {
    fault.unsupported(cluster, workload.needs()).or_else(|| workload.unsupported(fault.name()))
}

/// Whether a fault can be combined with this cluster and workload.
pub fn is_supported(fault: &dyn Fault, cluster: &ClusterOptions, workload: &dyn Workload) -> bool {
    unsupported(fault, cluster, workload).is_none()
}

/// A random sample of the members.
fn random_members(cluster: &dyn System, rng: &mut StdRng, count: usize) -> Vec<String> {
    let mut names = cluster.names();
    names.shuffle(rng);
    names.truncate(count);
    names
}

/// The leader, or a random member if there is none.
async fn leader(cluster: &dyn System, rng: &mut StdRng) -> String {
    match cluster.leader().await {
        Some(name) => name,
        None => random_members(cluster, rng, 1).remove(0),
    }
}

/// The size of a quorum.
fn majority(cluster: &dyn System) -> usize {
    cluster.names().len() / 2 + 1
}
