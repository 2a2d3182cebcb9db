//! Leader Completeness: every new leader has all entries that were committed in earlier terms (Raft, figure 3 and section 5.4). This is
//! checked when the first entry of a term is written: it must come after all entries committed so far.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;

/// The newest term that has entries.
#[derive(Default)]
pub struct LeaderCompleteness {
    term: u64,
}

impl Invariant for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader completeness"
    }

    fn before(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Logged { member, rows } = event else { return Ok(()) };
        for row in rows {
            if row.term <= self.term {
                continue;
            }
            self.term = row.term;
            if row.index < model.length() {
                return Err(format!(
                    "term {} starts at entry {} in the log of s{member}, but {} entries were already committed",
                    row.term,
                    row.index,
                    model.length()
                ));
            }
        }
        Ok(())
    }
}
