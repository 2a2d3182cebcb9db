//! The checker receives every event, updates the model, evaluates all invariants, and stops the run at the first violation.

use crate::event::Event;
use crate::invariants::{self, Invariant};
use crate::model::Model;
use crate::trace::Trace;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name.
    pub invariant: String,
    /// What was observed.
    pub detail: String,
}

/// Checks the invariants of one run.
pub struct Checker {
    /// The trace of the run.
    pub trace: Arc<Trace>,
    /// The reference model.
    pub model: Mutex<Model>,
    invariants: Mutex<Vec<Box<dyn Invariant>>>,
    violation: Mutex<Option<Violation>>,
    failed: Notify,
}

impl Checker {
    /// A checker with an empty model.
    pub fn new(trace: Arc<Trace>) -> Result<Self, String> {
        Ok(Self {
            trace,
            model: Mutex::new(Model::new()?),
            invariants: Mutex::new(invariants::all()),
            violation: Mutex::default(),
            failed: Notify::new(),
        })
    }

    /// Traces an event, applies it to the model and checks the invariants.
    pub fn observe(&self, event: &Event) {
        if self.violation.lock().is_some() {
            return;
        }
        let now_ms = self.trace.now_ms();
        let mut model = self.model.lock();
        self.note(event);
        let mut found = None;
        for invariant in self.invariants.lock().iter_mut() {
            if let Err(detail) = invariant.before(event, &model, now_ms) {
                found.get_or_insert(Violation { invariant: invariant.name().into(), detail });
            }
        }
        let committed = match event {
            Event::Logged { rows, .. } => {
                for row in rows {
                    model.record_entry(row);
                }
                Ok(())
            }
            Event::Applied { meta, .. } => meta.last.map_or(Ok(()), |last| model.commit(last.index, last.term, now_ms)),
            // The sender of a snapshot has already applied its entries.
            _ => Ok(()),
        };
        for trace_lines in std::mem::take(&mut model.trace_lines) {
            self.trace.note(&trace_lines);
        }
        if let Err(detail) = committed {
            found.get_or_insert(Violation { invariant: "state machine safety".into(), detail });
        }
        for invariant in self.invariants.lock().iter_mut() {
            if let Err(detail) = invariant.after(event, &model, now_ms) {
                found.get_or_insert(Violation { invariant: invariant.name().into(), detail });
            }
        }
        drop(model);
        if let Some(violation) = found {
            self.fail(violation);
        }
    }

    /// Runs the invariants' final checks.
    pub fn finish(&self) {
        let model = self.model.lock();
        let mut found = None;
        for invariant in self.invariants.lock().iter_mut() {
            if let Err(detail) = invariant.at_end(&model) {
                found.get_or_insert(Violation { invariant: invariant.name().into(), detail });
            }
        }
        drop(model);
        if let Some(violation) = found {
            self.fail(violation);
        }
    }

    /// Stops the run.
    pub fn fail(&self, violation: Violation) {
        self.trace.note(&format!("VIOLATED {}: {}", violation.invariant, violation.detail));
        self.violation.lock().get_or_insert(violation);
        self.failed.notify_waiters();
    }

    /// Stops the run unless the condition `holds`.
    pub fn check(&self, holds: bool, invariant: &str, detail: impl FnOnce() -> String) {
        if !holds {
            self.fail(Violation { invariant: invariant.into(), detail: detail() });
        }
    }

    /// Waits for a violation.
    pub async fn failed(&self) {
        loop {
            let failed = self.failed.notified();
            if self.violation.lock().is_some() {
                return;
            }
            failed.await;
        }
    }

    /// The first violation, if any.
    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.violation.lock().clone()
    }

    fn note(&self, event: &Event) {
        let line = match event {
            Event::Voted { member, vote } => format!("s{member} vote {}", short(vote)),
            Event::Logged { member, rows } => {
                let ends = rows.first().zip(rows.last());
                ends.map_or_else(String::new, |(first, last)| format!("s{member} log {}..{} term {}", first.index, last.index, last.term))
            }
            Event::Applied { member, meta, revision } => {
                let last = meta.last.unwrap_or_default();
                format!("s{member} applied {} term {} revision {}", last.index, last.term, revision.unwrap_or(0))
            }
            Event::Installed { member, meta } => format!("s{member} snapshot up to {}", meta.last.unwrap_or_default().index),
            Event::LogRemoved { member } => format!("s{member} removed its log"),
            Event::Started { member, log } => format!("s{member} started, its log ends at {}", log.last().map_or(0, |last| last.0)),
            Event::Wrote { value, outcome, revision, .. } => {
                format!("wrote {} {outcome:?} revision {revision}", String::from_utf8_lossy(value))
            }
            Event::Read { min_revision, revision, kvs, .. } => {
                format!("read {} keys at {revision}, no less than {min_revision}", kvs.len())
            }
            Event::Renewed { lease, requested_ms, ttl_ms } => format!("lease {lease:x} renewed for {ttl_ms} ms from {requested_ms}"),
            Event::Watched { watch, revision, .. } => format!("watch {watch} saw {revision}"),
            Event::Progressed { watch, revision } => format!("watch {watch} is at {revision}"),
            Event::WatchBegan { watch, seen, .. } => format!("watch {watch} starts after {seen}"),
            Event::WatchCompacted { watch, compacted } => format!("watch {watch} is compacted up to {compacted}"),
        };
        self.trace.note(&line);
    }
}

fn short(vote: &tricorn_proto::peer::Vote) -> String {
    format!("term {} for {:x}{}", vote.term, vote.candidate, if vote.committed { ", leads" } else { "" })
}
