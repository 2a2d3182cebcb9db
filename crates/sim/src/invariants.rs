//! The safety properties that must hold under any fault. Each has its own file, which names its source.

mod applied_once;
mod commit_monotonic;
mod election_safety;
mod fences;
mod leader_completeness;
mod leases;
mod log_matching;
mod membership;
mod reads;
mod state_machine_safety;
mod vote_kept;
mod watches;
mod writes;

use crate::event::Event;
use crate::model::Model;

/// A property that is checked on every event.
pub trait Invariant: Send {
    /// The name in failure reports.
    fn name(&self) -> &'static str;

    /// Checks an event before the model is updated with it.
    fn before(&mut self, _event: &Event, _ledger: &Model, _now_ms: u64) -> Result<(), String> {
        Ok(())
    }

    /// Checks an event after the model is updated with it.
    fn after(&mut self, _event: &Event, _ledger: &Model, _now_ms: u64) -> Result<(), String> {
        Ok(())
    }

    /// Checks the model at the end of the run.
    fn at_end(&mut self, _ledger: &Model) -> Result<(), String> {
        Ok(())
    }
}

/// All invariants.
#[must_use]
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<election_safety::ElectionSafety>::default(),
        Box::<vote_kept::VoteKept>::default(),
        Box::new(log_matching::LogMatching),
        Box::<leader_completeness::LeaderCompleteness>::default(),
        Box::new(state_machine_safety::StateMachineSafety),
        Box::<commit_monotonic::CommitMonotonic>::default(),
        Box::<membership::MembershipSound>::default(),
        Box::new(applied_once::AppliedOnce),
        Box::<writes::Writes>::default(),
        Box::new(reads::Reads),
        Box::<fences::Fences>::default(),
        Box::<leases::Leases>::default(),
        Box::<watches::Watches>::default(),
    ]
}
