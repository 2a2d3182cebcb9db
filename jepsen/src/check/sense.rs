//! Every answer is one to what was asked. Other checkers never see those that are not: a workload notes them as operations that nobody knows the end of.

use super::{Judge, Verdict};
use crate::history::History;

/// How the error of such an operation begins.
pub const STRANGE: &str = "not an answer to what was asked";
/// A refusal is an answer to anything, though a workload may not reckon with it.
const REFUSAL: &str = "Refused(";

/// Finds answers that made no sense.
pub fn check(history: &History) -> Verdict {
    let mut judge = Judge::new("sense");
    for entry in &history.entries {
        if let Some(error) = entry.error.as_ref().filter(|error| error.contains(STRANGE) && !error.contains(REFUSAL)) {
            judge.wrong(format!("{}: {error}", entry.f), [entry.index]);
        }
    }
    judge.verdict()
}
