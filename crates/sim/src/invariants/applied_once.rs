//! Each entry is applied exactly once, even across crashes, because the state records its applied index in the same atomic write. A
//! repeated or skipped entry would show in the revision, which counts changes.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;

/// Checks each member's revision against the model.
pub struct AppliedOnce;

impl Invariant for AppliedOnce {
    fn name(&self) -> &'static str {
        "applied once"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Applied { member, meta, revision: Some(revision) } = event else { return Ok(()) };
        let index = meta.last.unwrap_or_default().index;
        match model.revision_at(index) {
            Some(expected) if expected != *revision => {
                Err(format!("s{member} is at revision {revision} after entry {index}, and should be at {expected}"))
            }
            _ => Ok(()),
        }
    }
}
