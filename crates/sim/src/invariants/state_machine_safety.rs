//! State Machine Safety: all members apply the same entry at each index (Raft, figure 3 and section 5.4.3). The model checks this for
//! applied entries. This invariant covers snapshots, which must end at a committed entry.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;

/// Checks installed snapshots against the model.
pub struct StateMachineSafety;

impl Invariant for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state machine safety"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Installed { member, meta } = event else { return Ok(()) };
        let last = meta.last.unwrap_or_default();
        match model.term_at(last.index) {
            Some(term) if term == last.term => Ok(()),
            known => Err(format!(
                "s{member} has a snapshot up to entry {} of term {}, but the committed term is {known:?}",
                last.index, last.term
            )),
        }
    }
}
