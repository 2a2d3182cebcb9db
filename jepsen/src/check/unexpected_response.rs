//! Reports responses that do not match their request. Workloads record them as indeterminate, so no other checker sees them.

use super::{Checker, Verdict};
use crate::history::History;

/// The prefix of such an operation's error.
pub const UNEXPECTED_RESPONSE: &str = "unexpected response";
/// The same prefix in histories saved by 2bc5a2b.
const OLD_PREFIX: &str = "not an answer to what was asked";
/// A rejection is a legal response to any request, even if the workload does not expect it.
const REFUSAL: &str = "Refused(";

/// Finds unexpected responses.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("sense");
    for entry in &history.entries {
        if let Some(error) = entry
            .error
            .as_ref()
            .filter(|error| (error.contains(UNEXPECTED_RESPONSE) || error.contains(OLD_PREFIX)) && !error.contains(REFUSAL))
        {
            checker.anomaly(format!("{}: {error}", entry.f), [entry.index]);
        }
    }
    checker.verdict()
}
