//! HashKV: members that are at the same revision hold the same data.

use super::{Checker, Verdict};
use crate::history::History;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Requests a member's hash. Request: [`HashOf`]. Response: [`Hashed`].
pub const HASH: &str = "hash";

/// `{"member": "s1"}`. The reference etcd appears as a member with its own name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HashOf {
    /// The member's name.
    pub member: String,
}

/// `{"revision": 40, "compact_revision": 12, "hash": 3735928559}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hashed {
    /// The revision that was hashed.
    pub revision: i64,
    /// The compacted revision; -1 or 0 if there was no compaction.
    pub compact_revision: i64,
    /// The hash.
    pub hash: u32,
}

/// Checks that hashes of the same revision are equal, and that all members end at the same revision.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("hash");
    let calls = match history.calls::<HashOf, Hashed>(HASH) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("hash", &error),
    };
    let mut known: HashMap<(i64, i64), (u32, &str, usize)> = HashMap::new();
    let mut last: BTreeMap<&str, (Hashed, usize)> = BTreeMap::new();
    let members: BTreeSet<&str> = calls.iter().map(|call| call.request.member.as_str()).collect();
    for call in &calls {
        let (Some(&hashed), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        let member = call.request.member.as_str();
        // Members that never compacted report either -1 or 0.
        let at = (hashed.revision, hashed.compact_revision.max(0));
        let (hash, other, before) = *known.entry(at).or_insert((hashed.hash, member, index));
        if hash != hashed.hash {
            checker.anomaly(
                format!(
                    "at revision {}, compacted at {}, {other} has the hash {hash:08x} and {member} has {:08x}",
                    at.0, at.1, hashed.hash
                ),
                [before, index],
            );
        }
        last.insert(member, (hashed, index));
    }
    for member in members.iter().filter(|member| !last.contains_key(*member) && !last.is_empty()) {
        checker.inconclusive(format!("{member} never returned its hash"), []);
    }
    let ends: BTreeSet<(i64, i64)> = last.values().map(|(hashed, _)| (hashed.revision, hashed.compact_revision.max(0))).collect();
    if ends.len() > 1 {
        let output: Vec<String> = last
            .iter()
            .map(|(member, (hashed, _))| format!("{member} at {} compacted at {}", hashed.revision, hashed.compact_revision))
            .collect();
        checker.anomaly(
            format!("in the end the members are not at one revision: {}", output.join(", ")),
            last.values().map(|(_, index)| *index),
        );
    }
    checker.stat("members", members.len());
    checker.verdict()
}
