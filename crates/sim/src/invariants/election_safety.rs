//! Election Safety: no term has two leaders (Raft, figure 3 and section 5.2).

use super::Invariant;
use crate::event::Event;
use crate::model::Model;
use std::collections::BTreeMap;

/// The leader of each term, as seen in committed votes.
#[derive(Default)]
pub struct ElectionSafety {
    leaders: BTreeMap<u64, u64>,
}

impl Invariant for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn before(&mut self, event: &Event, _ledger: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Voted { member, vote } = event else { return Ok(()) };
        if !vote.committed {
            return Ok(());
        }
        let known = *self.leaders.entry(vote.term).or_insert(vote.candidate);
        if known == vote.candidate {
            return Ok(());
        }
        Err(format!("s{member} follows {:x} in term {}, which {known:x} leads", vote.candidate, vote.term))
    }
}
