//! The history: what clients observed, as a list of entries in the order recorded.
//!
//! As in Jepsen, an operation has an `invoke` entry and usually a completion: `ok` (it took effect), `fail` (it certainly did not) or
//! `info` (indeterminate).

pub mod edn;
pub mod json;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

/// The type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The operation started.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation certainly did not take effect.
    Fail,
    /// The operation is indeterminate: it may have taken effect, or may later. Nemesis entries also use this type.
    Info,
}

/// The process that performs an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Process {
    /// A client, which has one operation in flight at a time.
    Client(u64),
    /// The fault injector.
    Nemesis,
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Client(number) => write!(f, "client {number}"),
            Self::Nemesis => f.write_str("the nemesis"),
        }
    }
}

/// One line of a history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The position in the history, from 0.
    pub index: usize,
    /// Nanoseconds since the run began.
    pub time: u64,
    /// The process that recorded it.
    pub process: Process,
    /// The member that received the request, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether this is an invocation or a completion.
    #[serde(rename = "type")]
    pub phase: Phase,
    /// The operation name that checkers select on, such as `kv` or `watch`.
    pub f: String,
    /// The request of an `invoke`, or the response of an `ok`.
    #[serde(default)]
    pub value: Value,
    /// The error of a `fail` or `info`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// How an operation ended.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome<A> {
    /// It took effect, with this response.
    Ok(A),
    /// It certainly did not take effect.
    Failed(String),
    /// It is indeterminate.
    Unknown(String),
}

/// An operation: an invocation paired with its completion.
#[derive(Debug, Clone, PartialEq)]
pub struct Call<Q, A> {
    /// The process that performed it.
    pub process: Process,
    /// The member that received the request.
    pub node: Option<String>,
    /// The index of its invocation.
    pub invoked: usize,
    /// The index of its completion, if any.
    pub returned: Option<usize>,
    /// When it was invoked, in nanoseconds since the run began.
    pub started: u64,
    /// When it completed.
    pub ended: Option<u64>,
    /// The request.
    pub request: Q,
    /// The result.
    pub outcome: Outcome<A>,
}

impl<Q, A> Call<Q, A> {
    /// The response of an `ok` operation.
    pub fn response(&self) -> Option<&A> {
        match &self.outcome {
            Outcome::Ok(response) => Some(response),
            Outcome::Failed(_) | Outcome::Unknown(_) => None,
        }
    }
}

/// All entries of a run.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct History {
    /// The entries, by index.
    pub entries: Vec<Entry>,
}

/// An entry whose value does not match its operation's types.
#[derive(Debug, thiserror::Error)]
#[error("history entry {index} is not a valid {f} operation: {reason}")]
pub struct Malformed {
    /// The entry's index.
    pub index: usize,
    /// The operation name.
    pub f: String,
    /// What is wrong.
    pub reason: String,
}

impl History {
    /// The operations named `f`, in invocation order.
    pub fn calls<Q: DeserializeOwned, A: DeserializeOwned>(&self, f: &str) -> Result<Vec<Call<Q, A>>, Malformed> {
        let mut calls: Vec<Call<Q, A>> = Vec::new();
        let mut open: HashMap<Process, usize> = HashMap::new();
        for entry in self.entries.iter().filter(|entry| entry.f == f) {
            let malformed = |reason: String| Malformed { index: entry.index, f: f.to_owned(), reason };
            if entry.phase == Phase::Invoke {
                let request = serde_json::from_value(entry.value.clone()).map_err(|error| malformed(error.to_string()))?;
                open.insert(entry.process, calls.len());
                calls.push(Call {
                    process: entry.process,
                    node: entry.node.clone(),
                    invoked: entry.index,
                    returned: None,
                    started: entry.time,
                    ended: None,
                    request,
                    outcome: Outcome::Unknown("never completed".into()),
                });
                continue;
            }
            let call = open.remove(&entry.process).and_then(|position| calls.get_mut(position));
            let call = call.ok_or_else(|| malformed("a completion without an invocation".into()))?;
            let error = || entry.error.clone().unwrap_or_default();
            call.outcome = match entry.phase {
                Phase::Ok => Outcome::Ok(serde_json::from_value(entry.value.clone()).map_err(|error| malformed(error.to_string()))?),
                Phase::Fail => Outcome::Failed(error()),
                Phase::Info | Phase::Invoke => Outcome::Unknown(error()),
            };
            (call.returned, call.ended) = (Some(entry.index), Some(entry.time));
        }
        Ok(calls)
    }
}

struct RecorderState {
    started: Instant,
    history: Mutex<History>,
}

/// Records the history for all processes of a run. Clones share it.
#[derive(Clone)]
pub struct Recorder {
    state: Arc<RecorderState>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self { state: Arc::new(RecorderState { started: Instant::now(), history: Mutex::default() }) }
    }
}

/// An invoked operation that awaits its completion. Dropping it leaves the operation indeterminate.
#[must_use]
pub struct Pending {
    recorder: Recorder,
    process: Process,
    node: Option<String>,
    f: String,
}

impl Recorder {
    /// Records an invocation by `process`.
    pub fn invoke(&self, process: Process, node: Option<&str>, f: &str, request: &impl Serialize) -> Pending {
        let pending = Pending { recorder: self.clone(), process, node: node.map(str::to_owned), f: f.to_owned() };
        pending.record(Phase::Invoke, value(request), None);
        pending
    }

    /// Records a nemesis operation.
    pub fn nemesis(&self, f: &str, what: &impl Serialize) {
        Pending { recorder: self.clone(), process: Process::Nemesis, node: None, f: f.to_owned() }.record(Phase::Info, value(what), None);
    }

    /// Nanoseconds since the run began.
    pub fn now(&self) -> u64 {
        u64::try_from(self.state.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// A copy of the history so far.
    pub fn history(&self) -> History {
        self.state.history.lock().clone()
    }
}

fn value(of: &impl Serialize) -> Value {
    // Requests and responses are plain data. If one fails to serialize, the checker reports the entry as malformed.
    serde_json::to_value(of).unwrap_or_else(|error| Value::String(format!("not serializable: {error}")))
}

impl Pending {
    fn record(&self, phase: Phase, value: Value, error: Option<String>) {
        let mut history = self.recorder.state.history.lock();
        // The clock is read under the lock, so that times rise with the index.
        let (index, time) = (history.entries.len(), self.recorder.now());
        let (node, f) = (self.node.clone(), self.f.clone());
        history.entries.push(Entry { index, time, process: self.process, node, phase, f, value, error });
    }

    /// Records that the operation took effect.
    pub fn ok(self, response: &impl Serialize) {
        self.record(Phase::Ok, value(response), None);
    }

    /// Records that the operation certainly did not take effect.
    pub fn fail(self, why: impl Into<String>) {
        self.record(Phase::Fail, Value::Null, Some(why.into()));
    }

    /// Records that the operation is indeterminate.
    pub fn info(self, why: impl Into<String>) {
        self.record(Phase::Info, Value::Null, Some(why.into()));
    }
}
