//! Watches are ordered, atomic, reliable and resumable (etcd's watch API guarantees): every matching change, once, in the order of
//! revisions, all changes of one revision together; progress is reported only after all earlier changes; history may be refused
//! only if it has been compacted.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Each watch's key range, and the last revision that it has seen.
#[derive(Default)]
pub struct Watches {
    watches: BTreeMap<usize, ((Bytes, Bytes), i64)>,
}

impl Invariant for Watches {
    fn name(&self) -> &'static str {
        "watches are ordered and complete"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        match event {
            Event::WatchBegan { watch, range, seen } => {
                self.watches.insert(*watch, (range.clone(), *seen));
                Ok(())
            }
            Event::Watched { watch, revision, changes } => {
                let Some((range, seen)) = self.watches.get_mut(watch) else { return Ok(()) };
                let mut committed = model.changes(range, *seen, *revision);
                match (committed.next(), committed.next()) {
                    (Some((at, expected)), None) if at == *revision && expected == *changes => {}
                    (Some((at, _)), _) if at < *revision => {
                        return Err(format!("watch {watch} went from revision {seen} to {revision} and missed {at}"));
                    }
                    (expected, _) => return Err(format!("watch {watch} got {changes:?} at revision {revision}, expected {expected:?}")),
                }
                drop(committed);
                *seen = *revision;
                Ok(())
            }
            Event::Progressed { watch, revision } => {
                let Some((range, seen)) = self.watches.get_mut(watch) else { return Ok(()) };
                if let Some((at, _)) = model.changes(range, *seen, *revision).next() {
                    return Err(format!("watch {watch} reported progress from revision {seen} to {revision} and missed {at}"));
                }
                *seen = (*seen).max(*revision);
                Ok(())
            }
            Event::WatchCompacted { watch, compacted } => {
                let Some((_, seen)) = self.watches.get(watch) else { return Ok(()) };
                if *compacted > model.compacted || seen + 1 >= *compacted {
                    return Err(format!(
                        "watch {watch} at revision {seen} was canceled with compacted revision {compacted}; the model's is {}",
                        model.compacted
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
