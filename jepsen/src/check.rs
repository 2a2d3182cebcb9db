//! Checkers: they decide whether a history is consistent with the system's guarantees.
//!
//! A checker is a pure function of a history, with no I/O, clock or randomness, so a saved history gives the same verdict as a fresh one.
//! Each module holds one property and the request and response types that it reads. Any workload that records those types is checked,
//! whatever server it uses.

pub mod append;
pub mod auth;
pub mod availability;
pub mod contents;
pub mod control_plane;
pub mod corruption;
pub mod election;
pub mod hash;
pub mod ids;
pub mod kubernetes;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod quota;
pub mod register;
pub mod revisions;
pub mod set;
pub mod unexpected_response;
pub mod vip;
pub mod watch;
pub mod wgl;

use crate::history::{History, Malformed};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The most findings kept per checker. A broken store causes a cascade, and the first ones show the cause.
const MAX_FINDINGS: usize = 100;

/// A checker's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Validity {
    /// No anomaly was found.
    Valid,
    /// The history contains an anomaly.
    Invalid,
    /// The checker could not decide, for example because a search hit its limit or an entry was malformed. The findings say why.
    Unknown,
    /// The history has no operations for this checker.
    NothingToCheck,
}

/// An anomaly, or a reason why a checker could not decide.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// A description for the report.
    pub what: String,
    /// The indexes of the entries involved.
    pub indexes: Vec<usize>,
}

/// One checker's result for one history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The checker's name.
    pub checker: String,
    /// The result.
    pub valid: Validity,
    /// The first hundred findings.
    pub findings: Vec<Finding>,
    /// Counters for the report.
    pub stats: BTreeMap<String, Value>,
}

impl Validity {
    /// Whether the result is neither invalid nor unknown.
    #[must_use]
    pub fn passes(self) -> bool {
        matches!(self, Self::Valid | Self::NothingToCheck)
    }
}

impl fmt::Display for Validity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Invalid => "INVALID",
            Self::Unknown => "unknown",
            Self::NothingToCheck => "nothing to check",
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.valid)?;
        for (name, value) in &self.stats {
            write!(f, ", {name} {value}")?;
        }
        for Finding { what, indexes } in &self.findings {
            write!(f, "\n  {what} (entries {indexes:?})")?;
        }
        Ok(())
    }
}

impl Verdict {
    /// The verdict for a history that could not be parsed.
    pub fn malformed(checker: &'static str, error: &Malformed) -> Self {
        let finding = Finding { what: error.to_string(), indexes: vec![error.index] };
        Self { checker: checker.to_owned(), valid: Validity::Unknown, findings: vec![finding], stats: BTreeMap::new() }
    }
}

/// The checkers' assumptions and bounds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// For keys and values.
    pub kv: kv::Options,
    /// For leases.
    pub lease: lease::Bounds,
    /// For availability.
    pub availability: availability::Bounds,
    /// Seconds within which a watch must deliver an event. `None` disables the check.
    pub watch_tail_seconds: Option<f64>,
}

/// Runs all checkers on a history, and omits those with nothing to check.
pub fn all(history: &History, options: &Options) -> Vec<Verdict> {
    let verdicts = [
        kv::check_with(history, options.kv),
        revisions::check(history),
        watch::check_with(history, options.watch_tail_seconds, options.kv),
        lease::check_with(history, options.lease),
        register::check(history),
        append::check(history),
        kubernetes::apply::check(history),
        set::check(history),
        ids::check(history),
        lock::check(history),
        election::check(history),
        kubernetes::informer::check(history),
        kubernetes::object::check(history),
        kubernetes::finalizers::check(history),
        kubernetes::leader_election::check(history),
        kubernetes::controllers::check(history),
        kubernetes::resource_quota::check(history),
        hash::check(history),
        contents::check(history),
        corruption::check(history),
        quota::check(history),
        auth::check(history),
        vip::check(history),
        unexpected_response::check(history),
        availability::check_with(history, options.availability),
    ];
    verdicts.into_iter().chain(control_plane::check(history)).filter(|verdict| verdict.valid != Validity::NothingToCheck).collect()
}

/// Collects a checker's findings and builds its [`Verdict`].
#[derive(Debug)]
pub(crate) struct Checker {
    name: &'static str,
    checked: usize,
    anomalies: usize,
    inconclusive: usize,
    findings: Vec<Finding>,
    stats: BTreeMap<String, Value>,
}

impl Checker {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, checked: 0, anomalies: 0, inconclusive: 0, findings: Vec::new(), stats: BTreeMap::new() }
    }

    /// Counts checked operations.
    pub(crate) fn checked(&mut self, count: usize) {
        self.checked += count;
    }

    /// Records an anomaly, which makes the verdict invalid.
    pub(crate) fn anomaly(&mut self, what: impl Into<String>, indexes: impl IntoIterator<Item = usize>) {
        self.anomalies += 1;
        self.keep(what.into(), indexes);
    }

    /// Records something that the checker could not decide, which makes the verdict unknown.
    pub(crate) fn inconclusive(&mut self, what: impl Into<String>, indexes: impl IntoIterator<Item = usize>) {
        self.inconclusive += 1;
        self.keep(what.into(), indexes);
    }

    fn keep(&mut self, what: String, indexes: impl IntoIterator<Item = usize>) {
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(Finding { what, indexes: indexes.into_iter().collect() });
        }
    }

    pub(crate) fn stat(&mut self, name: &str, value: impl Into<Value>) {
        self.stats.insert(name.to_owned(), value.into());
    }

    pub(crate) fn verdict(mut self) -> Verdict {
        let valid = match (self.anomalies, self.inconclusive, self.checked) {
            (1.., _, _) => Validity::Invalid,
            (_, 1.., _) => Validity::Unknown,
            (_, _, 0) => Validity::NothingToCheck,
            _ => Validity::Valid,
        };
        self.stat("checked", self.checked);
        if self.anomalies + self.inconclusive > 0 {
            self.stat("findings", self.anomalies + self.inconclusive);
        }
        Verdict { checker: self.name.to_owned(), valid, findings: self.findings, stats: self.stats }
    }
}

/// Formats a value for a finding as it appears in the history.
pub(crate) fn as_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|error| error.to_string())
}
