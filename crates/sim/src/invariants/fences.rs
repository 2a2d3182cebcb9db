//! A fenced write is applied in the term that it was fenced to, or not at all (`Store::txn`). So the controllers of two leaders can never
//! both act.

use super::Invariant;
use crate::event::{Event, WriteOutcome};
use crate::model::Model;
use bytes::Bytes;

/// Fenced writes with an unknown outcome, each with its term.
#[derive(Default)]
pub struct Fences {
    undecided: Vec<(Bytes, u64)>,
}

impl Invariant for Fences {
    fn name(&self) -> &'static str {
        "fences hold"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        let Event::Wrote { value, outcome, fence: Some(fence), .. } = event else { return Ok(()) };
        if *outcome == WriteOutcome::Unknown {
            // The client gave up, but the write may still reach the leader of another term.
            self.undecided.push((value.clone(), *fence));
        }
        holds(model, value, *fence)
    }

    fn at_end(&mut self, model: &Model) -> Result<(), String> {
        self.undecided.iter().try_for_each(|(value, fence)| holds(model, value, *fence))
    }
}

fn holds(model: &Model, value: &Bytes, fence: u64) -> Result<(), String> {
    let done = model.written.get(value).into_iter().flatten().find(|write| write.revision > 0);
    match done {
        Some(write) if write.term != fence => {
            Err(format!("{} was fenced to term {fence} but written in term {}", String::from_utf8_lossy(value), write.term))
        }
        _ => Ok(()),
    }
}
