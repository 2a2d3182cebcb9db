//! What breaks things. A fault is begun, lasts, and is ended; what was done is noted in the history, for the reports to shade and for the
//! checkers that want to know when all was well.

mod damage;
mod deck;
mod disk;
mod links;
mod members;
mod membership;
mod play;
mod processes;
mod rolling;

pub use deck::Deck;
pub use play::{Pace, run};
pub use rolling::{UPGRADE, copy_of_build};

use crate::target::{GroupOptions, System};
use crate::workload::{Needs, Workload};
use anyhow::Result;
use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;
use std::sync::Arc;

/// What a fault asks of those that strike at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Company {
    /// It leaves processes and their membership alone, and may stay while another strikes.
    Stays,
    /// It may strike while another stays.
    Strikes,
    /// It waits until all members are well, so nothing else may be broken.
    Alone,
}

/// A way to break things.
#[async_trait]
pub trait Fault: Send + Sync {
    /// Its name on the command line, in histories and in reports.
    fn name(&self) -> &'static str;

    /// Why it cannot be done to such a group, which serves what is needed, if so.
    fn unfit(&self, _group: &GroupOptions, _serves: Needs) -> Option<String> {
        None
    }

    /// Whether members must have [disks of their own](GroupOptions::own_disks) for it.
    fn needs_own_disks(&self) -> bool {
        false
    }

    /// With what others it may be mixed.
    fn company(&self) -> Company {
        Company::Strikes
    }

    /// Does it; what was done.
    async fn begin(&self, group: &dyn System, rng: &mut StdRng) -> Result<Value>;

    /// Ends it, and nothing that another has begun. Ending what was not begun does nothing.
    async fn end(&self, group: &dyn System) -> Result<()>;
}

/// All faults.
pub fn all() -> Vec<Arc<dyn Fault>> {
    let mut all: Vec<Arc<dyn Fault>> = Vec::new();
    all.extend(links::all());
    all.extend(processes::all());
    all.extend(disk::all());
    all.extend(members::all());
    all.extend(membership::all());
    all.extend(rolling::all());
    all.extend(damage::all());
    all
}

/// Why a fault cannot be done to such a group while a workload runs, if so.
pub fn unfit(fault: &dyn Fault, group: &GroupOptions, workload: &dyn Workload) -> Option<String> {
    fault.unfit(group, workload.needs()).or_else(|| workload.unfit(fault.name()))
}

/// Whether a fault can be done to such a group while a workload runs.
pub fn suits(fault: &dyn Fault, group: &GroupOptions, workload: &dyn Workload) -> bool {
    unfit(fault, group, workload).is_none()
}

/// Some of the members, drawn.
fn some(group: &dyn System, rng: &mut StdRng, count: usize) -> Vec<String> {
    let mut names = group.names();
    names.shuffle(rng);
    names.truncate(count);
    names
}

/// The leader, or anybody if nobody leads.
async fn leader(group: &dyn System, rng: &mut StdRng) -> String {
    match group.leader().await {
        Some(name) => name,
        None => some(group, rng, 1).remove(0),
    }
}

/// More than half of them.
fn majority(group: &dyn System) -> usize {
    group.names().len() / 2 + 1
}
