//! Known conformance gaps. An entry that matches no failure fails the suite, so a fixed gap must be removed.

/// The case, the start of its failure message, and the reason.
pub const KNOWN_FAILURES: &[(&str, &str, &str)] = &[];

/// The index of the gap that matches a failure.
pub fn of(failure: &str) -> Option<usize> {
    KNOWN_FAILURES.iter().position(|(case, words, _)| failure.starts_with(&format!("{case}: {words}")))
}
