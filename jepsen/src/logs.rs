//! Checks the members' logs for panics, and for corruption reports and exits that no fault explains. The nemesis restarts exited members
//! and clients fail over, so no other checker would notice.

use crate::check::availability::Interval;
use crate::check::corruption::CORRUPT;
use crate::check::{Finding, Validity, Verdict};
use crate::nemesis::UPGRADE;
use std::path::PathBuf;
use tricorn_testbed::EXIT_LOG_PREFIX;

/// Panic messages of Rust and Go.
const PANICS: [&str; 3] = ["panicked at", "panic: ", "fatal error: "];
/// Signals that indicate a crash. The nemesis sends none of these.
const SIGNALS: [&str; 5] = ["SIGABRT", "SIGSEGV", "SIGBUS", "SIGILL", "SIGFPE"];
/// Log messages that report corruption.
const CORRUPTION_MESSAGES: [&str; 2] = ["the state is damaged", "the log is damaged"];
/// The disk errors that the shim injects. A member may exit because of them.
const DISK_ERRORS: [&str; 2] = ["No space left on device", "Input/output error"];
/// etcd's message when a removed member exits.
const REMOVED: &str = "data-dir used by this member must be removed";

/// The faults of a run that excuse messages in one member's log.
#[derive(Clone, Copy)]
struct Excuses {
    corrupted: bool,
    /// It was downgraded to a build that cannot read its data.
    downgraded: bool,
    /// The membership changed. The history does not always say which member was removed.
    removed: bool,
}

impl Excuses {
    fn to(name: &str, faults: &[Interval]) -> Self {
        let names_it = |f: &str, field: &str| faults.iter().any(|fault| fault.f == f && fault.value[field] == name);
        let removed = faults.iter().any(|fault| fault.f.starts_with("member-"));
        Self { corrupted: names_it(CORRUPT, "member"), downgraded: names_it(UPGRADE, "refused-by"), removed }
    }
}

/// The problems in one member's log.
fn problems(name: &str, log: &str, excuses: Excuses) -> Vec<String> {
    let (mut found, mut has_disk_failed, mut last_line) = (Vec::new(), false, "");
    for line in log.lines().filter(|line| !line.is_empty()) {
        let mentions = |any: &[&str]| any.iter().any(|words| line.contains(words));
        if let Some(end) = line.strip_prefix(EXIT_LOG_PREFIX) {
            let may_fail = std::mem::take(&mut has_disk_failed) || excuses.corrupted || excuses.downgraded;
            if mentions(&SIGNALS) {
                found.push(format!("{name} crashed{end}"));
            } else if end == ": exit status: 1" && !may_fail {
                found.push(format!("{name} exited with an error that no fault explains: {last_line}"));
            }
        } else if mentions(&PANICS) {
            found.push(format!("{name} panicked: {line}"));
        } else if mentions(&CORRUPTION_MESSAGES) && !excuses.corrupted {
            found.push(format!("{name} reported corruption that no fault caused: {line}"));
        } else if mentions(&[REMOVED]) && !excuses.removed {
            found.push(format!("{name} reported its removal, but no member was removed: {line}"));
        }
        has_disk_failed |= mentions(&DISK_ERRORS);
        last_line = line;
    }
    found
}

/// Checks each member's log against the faults of the run.
pub fn check(logs: &[(String, PathBuf)], faults: &[Interval]) -> Verdict {
    let mut findings = Vec::new();
    for (name, log) in logs {
        let text = std::fs::read(log).unwrap_or_default();
        let found = problems(name, &String::from_utf8_lossy(&text), Excuses::to(name, faults));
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
        std::fs::write(file.path(), log.replace("ENDED", EXIT_LOG_PREFIX)).unwrap();
        let fault = Interval { f: f.into(), begin: 0, done: 0, healing: None, end: None, value, index: 0 };
        check(&[("n1".to_owned(), file.path().to_owned())], &[fault]).valid == Validity::Valid
    }

    #[test]
    fn only_panics_crashes_and_unexplained_exits_are_reported() {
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
    fn fault_excuses_only_the_member_it_hit() {
        let (damage, error) = ("ERROR the log is damaged: asking the other members for their state\n", "ENDED: exit status: 1\n");
        for (log, f, field) in [(damage, CORRUPT, "member"), (error, CORRUPT, "member"), (error, UPGRADE, "refused-by")] {
            assert_eq!(["n1", "n2"].map(|name| passes(log, (f, json!({ field: name })))), [true, false], "{log} after {f}");
        }
        assert_eq!(["member-add", "kill-all"].map(|f| passes(REMOVED, (f, Value::Null))), [true, false]);
    }
}
