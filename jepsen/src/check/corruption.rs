//! Corruption checker: a member with corrupted files must serve correct data, or exit with a reason. If its state or WAL was hit, it must
//! serve after a restart.
//!
//! The other checkers verify what it serves. This one reads the nemesis's record of each corruption.

use super::availability::Fault;
use super::{Checker, Verdict};
use crate::history::{History, Process};
use serde::{Deserialize, Serialize};

/// The name of the fault.
pub const CORRUPT: &str = "corrupt";

/// `{"member": "n1", "file": "raft/0000000c.wal", "damage": "flipped 3 bits", "ended": true, "answers": false, "said": "open raft: Corruption: …"}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    /// The member whose file was corrupted.
    pub member: String,
    /// The file, relative to the data directory.
    pub file: String,
    /// How the file was corrupted.
    pub damage: String,
    /// Whether the member exited soon after it started.
    #[serde(rename = "ended")]
    pub exited: bool,
    /// Whether it was healthy by then.
    #[serde(rename = "answers")]
    pub healthy: bool,
    /// The log line that explains the exit; empty if there is none.
    #[serde(default, rename = "said")]
    pub reason: String,
    /// Whether it was healthy and could read all its data after a second start. `None` if that was not tried.
    #[serde(default, rename = "mended")]
    pub repaired: Option<bool>,
}

/// Log fragments that name a problem with a member's data.
const CORRUPTION_MESSAGES: [&str; 7] = ["orruption", "orrupt", "damage", "checksum", "data directory", "Invalid argument", "No such file"];

/// The last log line that names a data problem.
pub fn exit_reason(log: &str) -> String {
    log.lines().rev().take(50).find(|line| CORRUPTION_MESSAGES.iter().any(|word| line.contains(word))).unwrap_or_default().trim().to_owned()
}

/// Checks how members reacted to corruption.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("damage");
    let mut refused = 0;
    for entry in history.entries.iter().filter(|entry| entry.process == Process::Nemesis && entry.f == CORRUPT) {
        let Ok(Fault::Done(value)) = serde_json::from_value(entry.value.clone()) else { continue };
        let Ok(damage) = serde_json::from_value::<Corruption>(value) else { continue };
        checker.checked(1);
        refused += usize::from(damage.exited);
        let Corruption { member, file, damage, exited, healthy, reason, repaired } = damage;
        if exited && reason.is_empty() {
            checker.anomaly(format!("{member} exited without a reason after {damage} of {file}"), [entry.index]);
        } else if !exited && !healthy {
            checker.anomaly(format!("{member} neither served nor exited after {damage} of {file}"), [entry.index]);
        } else if repaired == Some(false) {
            checker.anomaly(format!("{member} was not repaired from its peers after {damage} of {file}"), [entry.index]);
        }
    }
    checker.stat("refused", refused);
    checker.verdict()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::check::Validity;
    use crate::history::Recorder;

    fn validity(exited: bool, healthy: bool, reason: &str) -> Validity {
        analyze(Corruption {
            member: "n1".into(),
            file: "raft/00000001.wal".into(),
            exited,
            healthy,
            reason: reason.into(),
            ..Corruption::default()
        })
    }

    fn analyze(damage: Corruption) -> Validity {
        let recorder = Recorder::default();
        recorder.nemesis(CORRUPT, &Fault::Begin(serde_json::json!({})));
        recorder.nemesis(CORRUPT, &Fault::Done(serde_json::to_value(damage).unwrap()));
        check(&recorder.history()).valid
    }

    #[test]
    fn member_must_serve_or_exit_with_a_reason() {
        assert_eq!(validity(false, true, ""), Validity::Valid);
        assert_eq!(validity(true, false, "open raft: Corruption: block checksum mismatch"), Validity::Valid);
        assert_eq!(validity(true, false, ""), Validity::Invalid);
        assert_eq!(validity(false, false, ""), Validity::Invalid);
        assert_eq!(check(&Recorder::default().history()).valid, Validity::NothingToCheck);
    }

    #[test]
    fn corrupt_state_must_be_repaired() {
        let with =
            |repaired| analyze(Corruption { exited: true, reason: "Corruption".into(), repaired: Some(repaired), ..Corruption::default() });
        assert_eq!([with(true), with(false)], [Validity::Valid, Validity::Invalid]);
    }

    #[test]
    fn the_reason_is_found_in_a_log() {
        assert_eq!(exit_reason("starts\nopen state-1: Corruption: bad block\nbye"), "open state-1: Corruption: bad block");
        assert_eq!(exit_reason("starts\nbye"), "");
    }
}
