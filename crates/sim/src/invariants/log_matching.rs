//! Log Matching: two logs that agree on an entry's index and term also agree on everything up to that entry (Raft, figure 3 and section
//! 5.3). By induction it is enough that such entries are equal and follow entries of the same term. A log that is read back has no gaps and
//! its terms never decrease, because a follower deletes a conflicting entry and all that follow it (figure 2, AppendEntries).

use super::Invariant;
use crate::event::Event;
use crate::model::Model;

/// Checks log writes and restarts against the model.
pub struct LogMatching;

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "log matching"
    }

    fn before(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        if let Event::Started { member, log } = event {
            for [(before, older), (index, newer)] in log.array_windows() {
                if before + 1 != *index || older > newer {
                    return Err(format!("s{member} started with entry {index} of term {newer} after entry {before} of term {older}"));
                }
            }
        }
        let Event::Logged { member, rows } = event else { return Ok(()) };
        for row in rows {
            if let Some(stale) = row.next_term.filter(|term| *term < row.term) {
                return Err(format!("s{member} left an entry of term {stale} after entry {} of term {}", row.index, row.term));
            }
            let Some((before, entry)) = model.row(row.index, row.term) else { continue };
            if *entry != row.entry {
                return Err(format!("entry {} of term {} has different content in the log of s{member}", row.index, row.term));
            }
            if let (Some(here), Some(there)) = (row.previous_term, before)
                && here != *there
            {
                return Err(format!(
                    "entry {} of term {} follows term {here} in the log of s{member}, but term {there} in another",
                    row.index, row.term
                ));
            }
        }
        Ok(())
    }
}
