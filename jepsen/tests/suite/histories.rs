//! Checker tests on histories that are known to be valid or invalid.

mod append;
mod auth;
mod contents;
mod control_plane;
mod controllers;
mod coordination;
mod election;
mod etcd_bugs;
mod finalizers;
mod generated;
mod kv;
mod leader_election;
mod lease;
mod objects;
mod quota;
mod register;
mod resource_quota;
mod vip;
mod watch;
mod wgl;

use serde::Serialize;
use serde_json::Value;
use tricorn_jepsen::check::{Validity, Verdict};
use tricorn_jepsen::history::{Entry, History, Phase, Process};

/// Builds a history. Its clock advances by a millisecond per entry.
#[derive(Default)]
pub(super) struct HistoryBuilder {
    entries: Vec<Entry>,
    now: u64,
    node: Option<String>,
}

impl HistoryBuilder {
    pub(super) fn new() -> Self {
        Self::default()
    }

    fn record(&mut self, process: Process, phase: Phase, f: &str, value: Value, error: Option<&str>) -> &mut Self {
        self.now += 1_000_000;
        let (index, node) = (self.entries.len(), self.node.clone().filter(|_| process != Process::Nemesis));
        self.entries.push(Entry { index, time: self.now, process, node, phase, f: f.into(), value, error: error.map(str::to_owned) });
        self
    }

    /// Sends the following operations to this member.
    pub(super) fn on(&mut self, node: &str) -> &mut Self {
        self.node = Some(node.into());
        self
    }

    pub(super) fn wait(&mut self, seconds: f64) -> &mut Self {
        self.now += (seconds * 1e9) as u64;
        self
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn invoke(&mut self, process: u64, f: &str, request: impl Serialize) -> &mut Self {
        self.record(Process::Client(process), Phase::Invoke, f, serde_json::to_value(request).unwrap(), None)
    }

    pub(super) fn ok(&mut self, process: u64, f: &str, response: impl Serialize) -> &mut Self {
        self.record(Process::Client(process), Phase::Ok, f, serde_json::to_value(response).unwrap(), None)
    }

    pub(super) fn fail(&mut self, process: u64, f: &str) -> &mut Self {
        self.failed(process, f, "refused")
    }

    pub(super) fn failed(&mut self, process: u64, f: &str, why: &str) -> &mut Self {
        self.record(Process::Client(process), Phase::Fail, f, Value::Null, Some(why))
    }

    pub(super) fn info(&mut self, process: u64, f: &str) -> &mut Self {
        self.record(Process::Client(process), Phase::Info, f, Value::Null, Some("timed out"))
    }

    /// Adds an invocation and its `ok`.
    pub(super) fn call(&mut self, process: u64, f: &str, request: impl Serialize, response: impl Serialize) -> &mut Self {
        self.invoke(process, f, request).ok(process, f, response)
    }

    pub(super) fn nemesis(&mut self, f: &str, value: Value) -> &mut Self {
        self.record(Process::Nemesis, Phase::Info, f, value, None)
    }

    pub(super) fn history(&self) -> History {
        History { entries: self.entries.clone() }
    }
}

#[track_caller]
pub(super) fn valid(verdict: &Verdict) {
    assert_eq!(verdict.valid, Validity::Valid, "{verdict}");
}

/// Asserts that the verdict is invalid, with a finding that contains `why`.
#[track_caller]
pub(super) fn invalid(verdict: &Verdict, why: &str) {
    assert_eq!(verdict.valid, Validity::Invalid, "{verdict}");
    assert!(verdict.findings.iter().any(|finding| finding.what.contains(why)), "no finding contains “{why}”: {verdict}");
}
