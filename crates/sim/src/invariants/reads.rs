//! Reads are linearizable (etcd's KV API guarantees; Raft, section 8): a read returns the state at one revision, which is at least the
//! newest revision applied anywhere when the read started. A serializable read may be older, but is still the state at one revision.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;

/// Checks read responses against the model.
pub struct Reads;

impl Invariant for Reads {
    fn name(&self) -> &'static str {
        "reads are linearizable"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Read { request, min_revision, revision, kvs } = event else { return Ok(()) };
        if !request.serializable && revision < min_revision {
            return Err(format!("a read returned revision {revision}, but {min_revision} was applied before it started"));
        }
        if *revision > model.revision() {
            return Err(format!("a read returned revision {revision}, but the newest is {}", model.revision()));
        }
        let expected = model.range_at(&request.key, &request.range_end, *revision);
        if *kvs == expected { Ok(()) } else { Err(format!("a read at revision {revision} returned {kvs:?}, expected {expected:?}")) }
    }
}
