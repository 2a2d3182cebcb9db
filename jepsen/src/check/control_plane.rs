//! Checkers for what the controllers, the scheduler and the allocators promise.
//!
//! An observer records every change of the kinds involved. A resourceVersion is the store's revision, so sorting the changes gives every
//! state that the cluster was in. Each checker replays them. A history with a gap, or in which too little happened, is unknown.

mod addresses;
mod budgets;
mod capacity;
mod cronjobs;
mod garbage;
mod jobs;
mod object;
mod replay;
mod statefulsets;
mod volumes;

pub use object::{Kind, Object, State};
pub use replay::{CHANGE, Change, END, End, GAP, PLANTED, REQUEST, Request, START};

use crate::check::{Checker, Verdict};
use crate::history::History;
use replay::{Invariant, Timeline};
use serde::{Deserialize, Serialize};

/// A guarantee of the control plane. Each has clients, a checker and a planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Promise {
    /// Nothing is collected while its owner lives, and garbage goes in the end.
    Garbage,
    /// No node is overcommitted.
    Capacity,
    /// A StatefulSet's ordinal has at most one pod.
    Statefulsets,
    /// A Job neither loses nor repeats a completion.
    Jobs,
    /// A CronJob makes one Job for a scheduled time.
    Cronjobs,
    /// A volume is bound to one claim.
    Volumes,
    /// A disruption budget is never overdrawn.
    Budgets,
    /// No two Services or nodes share an address, a port or a range.
    Addresses,
}

impl Promise {
    /// All promises.
    pub const ALL: [Self; 8] =
        [Self::Garbage, Self::Capacity, Self::Statefulsets, Self::Jobs, Self::Cronjobs, Self::Volumes, Self::Budgets, Self::Addresses];

    /// Its name on the command line, which is also that of its checker and of its clients' namespace.
    pub fn name(self) -> &'static str {
        match self {
            Self::Garbage => "garbage",
            Self::Capacity => "capacity",
            Self::Statefulsets => "statefulsets",
            Self::Jobs => "jobs",
            Self::Cronjobs => "cronjobs",
            Self::Volumes => "volumes",
            Self::Budgets => "budgets",
            Self::Addresses => "addresses",
        }
    }

    fn invariant(self) -> Box<dyn Invariant> {
        match self {
            Self::Garbage => Box::<garbage::Garbage>::default(),
            Self::Capacity => Box::new(capacity::Capacity),
            Self::Statefulsets => Box::<statefulsets::Ordinals>::default(),
            Self::Jobs => Box::<jobs::Completions>::default(),
            Self::Cronjobs => Box::<cronjobs::Slots>::default(),
            Self::Volumes => Box::<volumes::Bindings>::default(),
            Self::Budgets => Box::<budgets::Budgets>::default(),
            Self::Addresses => Box::<addresses::Addresses>::default(),
        }
    }

    /// What the control plane still has to do in `state` to keep this promise.
    pub fn unfinished(self, state: &State) -> Vec<String> {
        self.invariant().unfinished(state)
    }
}

/// Checks each promise that the history's [`START`] names.
pub fn check(history: &History) -> Vec<Verdict> {
    let timeline = match Timeline::read(history) {
        Ok(timeline) => timeline,
        Err(error) => return vec![Verdict::malformed("control-plane", &error)],
    };
    let gap = timeline.gap();
    let check_one = |promise: &Promise| {
        let mut checker = Checker::new(promise.name());
        match &gap {
            // Across a gap, an anomaly would be as doubtful as its absence.
            Some(gap) => checker.inconclusive(format!("the observed history is incomplete: {gap}"), []),
            None => drop(timeline.replay(promise.invariant().as_mut(), &mut checker)),
        }
        checker.verdict()
    };
    timeline.promises.iter().map(check_one).collect()
}

/// The promises for which too little has happened so far in a run that is still going.
pub fn unexercised(history: &History) -> Vec<Promise> {
    let Ok(timeline) = Timeline::read(history) else { return Vec::new() };
    let is_exercised = |promise: &Promise| timeline.replay(promise.invariant().as_mut(), &mut Checker::new(promise.name()));
    timeline.promises.iter().copied().filter(|promise| !is_exercised(promise)).collect()
}
