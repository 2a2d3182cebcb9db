//! No acknowledged write is lost, no rejected write is applied, and no write is applied twice (etcd's KV API guarantees: atomicity and
//! durability). A compare-and-swap succeeds only if the key had the expected revision.

use super::Invariant;
use crate::event::{Event, WriteOutcome};
use crate::model::Model;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The values of writes that were definitely rejected.
#[derive(Default)]
pub struct Writes {
    refused: BTreeSet<Bytes>,
}

impl Invariant for Writes {
    fn name(&self) -> &'static str {
        "writes are kept"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Wrote { value, outcome, revision, expected, .. } = event else { return Ok(()) };
        let name = String::from_utf8_lossy(value);
        match outcome {
            WriteOutcome::Unknown => Ok(()),
            WriteOutcome::Rejected => {
                self.refused.insert(value.clone());
                Ok(())
            }
            WriteOutcome::Acknowledged => {
                let all = model.written.get(value).map(Vec::as_slice).unwrap_or_default();
                let Some(write) = all.iter().find(|write| write.revision == *revision) else {
                    return Err(format!("{name} was acknowledged at revision {revision} but is not committed there: {all:?}"));
                };
                match expected {
                    Some(expected) if *expected != write.found => {
                        Err(format!("{name} expected revision {expected} but replaced {}", write.found))
                    }
                    _ => Ok(()),
                }
            }
        }
    }

    fn at_end(&mut self, model: &Model) -> Result<(), String> {
        for (value, all) in &model.written {
            let done = all.iter().filter(|write| write.revision > 0).count();
            let name = String::from_utf8_lossy(value);
            if done > 1 {
                return Err(format!("{name} was written {done} times: {all:?}"));
            }
            if done > 0 && self.refused.contains(value) {
                return Err(format!("{name} was rejected but applied: {all:?}"));
            }
        }
        Ok(())
    }
}
