//! What the members' logs give away: nobody may ever panic, find damage that the nemesis has not done, or end for anything that it has not caused.
//! One that ends is started again with the next fault, and clients go to the others, so nothing else would show it.

use crate::check::available::Interval;
use crate::check::damage::CORRUPT;
use crate::check::{Finding, Validity, Verdict};
use crate::nemesis::UPGRADE;
use std::path::PathBuf;
use tricorn_testbed::ENDED;

/// What a program says when it panics: Rust's words, and Go's.
const PANICS: [&str; 3] = ["panicked at", "panic: ", "fatal error: "];
/// Signals by which a program ends itself, or is ended for what it did; the nemesis sends none of these.
const SIGNALS: [&str; 5] = ["SIGABRT", "SIGSEGV", "SIGBUS", "SIGILL", "SIGFPE"];
/// How a member says that it has found damage.
const DAMAGE: [&str; 2] = ["the state is damaged", "the log is damaged"];
/// What the errors of the shim's disks are called. A member may end for them.
const DISK_ERRORS: [&str; 2] = ["No space left on device", "Input/output error"];
/// What a member says, as etcd does, before it ends because it has been removed.
const REMOVED: &str = "data-dir used by this member must be removed";

/// What has been done to a member in a run.
#[derive(Clone, Copy)]
struct Done {
    damaged: bool,
    /// It was started with a build that cannot read its data.
    taken_back: bool,
    /// Members have changed: it is not always noted who has gone.
    removed: bool,
}

impl Done {
    fn to(name: &str, faults: &[Interval]) -> Self {
        let names_it = |f: &str, field: &str| faults.iter().any(|fault| fault.f == f && fault.value[field] == name);
        let removed = faults.iter().any(|fault| fault.f.starts_with("member-"));
        Self { damaged: names_it(CORRUPT, "member"), taken_back: names_it(UPGRADE, "refused-by"), removed }
    }
}

/// What is wrong in one member's log.
fn wrong(name: &str, log: &str, done: Done) -> Vec<String> {
    let (mut found, mut has_disk_failed, mut last_words) = (Vec::new(), false, "");
    for line in log.lines().filter(|line| !line.is_empty()) {
        let says = |any: &[&str]| any.iter().any(|words| line.contains(words));
        if let Some(end) = line.strip_prefix(ENDED) {
            let may_fail = std::mem::take(&mut has_disk_failed) || done.damaged || done.taken_back;
            if says(&SIGNALS) {
                found.push(format!("{name} was ended by a signal{end}"));
            } else if end == ": exit status: 1" && !may_fail {
                found.push(format!("{name} has ended with an error that nobody has caused: {last_words}"));
            }
        } else if says(&PANICS) {
            found.push(format!("{name} panicked: {line}"));
        } else if says(&DAMAGE) && !done.damaged {
            found.push(format!("{name} has found damage that nobody has done: {line}"));
        } else if says(&[REMOVED]) && !done.removed {
            found.push(format!("{name} takes itself for removed, and nobody was: {line}"));
        }
        has_disk_failed |= says(&DISK_ERRORS);
        last_words = line;
    }
    found
}

/// Judges the logs of members, by their names, after a run with these faults.
pub fn check(logs: &[(String, PathBuf)], faults: &[Interval]) -> Verdict {
    let mut findings = Vec::new();
    for (name, log) in logs {
        let text = std::fs::read(log).unwrap_or_default();
        let found = wrong(name, &String::from_utf8_lossy(&text), Done::to(name, faults));
        findings.extend(found.into_iter().map(|what| Finding { what, indexes: Vec::new() }));
    }
    let valid = if findings.is_empty() { Validity::Valid } else { Validity::Invalid };
    Verdict { checker: "no-panic".into(), valid, findings, stats: Default::default() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::{Value, json};

    /// Whether this log of `n1` passes after a run with one fault.
    fn passes(log: &str, (f, value): (&str, Value)) -> bool {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), log.replace("ENDED", ENDED)).unwrap();
        let fault = Interval { f: f.into(), begin: 0, done: 0, end: None, value, index: 0 };
        check(&[("n1".to_owned(), file.path().to_owned())], &[fault]).valid == Validity::Valid
    }

    #[test]
    fn panics_signals_and_errors_are_found_and_nothing_else_is() {
        for (log, is_good) in [
            ("INFO starts\nERROR the disk failed: SIGABRT is only mentioned\n", true),
            ("ENDED: signal: 9 (SIGKILL)\n", true),
            ("ENDED: signal: 6 (SIGABRT) (core dumped)\n", false),
            ("ENDED: signal: 11 (SIGSEGV)\n", false),
            ("thread 'raft-log' panicked at src/log.rs:1:1:\n", false),
            ("panic: runtime error\n", false),
            ("error: no leader\nENDED: exit status: 1\n", false),
            ("error: No space left on device\nENDED: exit status: 1\n", true),
            ("error: No space left on device\nENDED: exit status: 1\nerror: no leader\nENDED: exit status: 1\n", false),
        ] {
            assert_eq!(passes(log, ("kill-one", json!({ "members": ["n1"] }))), is_good, "{log}");
        }
    }

    #[test]
    fn what_was_done_to_a_member_excuses_that_one() {
        let (damage, error) = ("ERROR the log is damaged: asking the other members for their state\n", "ENDED: exit status: 1\n");
        for (log, f, field) in [(damage, CORRUPT, "member"), (error, CORRUPT, "member"), (error, UPGRADE, "refused-by")] {
            assert_eq!(["n1", "n2"].map(|name| passes(log, (f, json!({ field: name })))), [true, false], "{log} after {f}");
        }
        assert_eq!(["member-add", "kill-all"].map(|f| passes(REMOVED, (f, Value::Null))), [true, false]);
    }
}
