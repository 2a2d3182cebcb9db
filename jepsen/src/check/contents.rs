//! Contents checker: members at the same revision hold the same keys, as does the reference etcd after the same writes. Unlike the hash
//! checker, it names the key that differs.

use super::{Checker, Verdict, as_json};
use crate::history::{Call, History, Malformed, Outcome};
use crate::kv::KeyValue;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Reads a store's whole keyspace at a revision. Request: [`ContentsOf`]. Response: [`Contents`].
pub const CONTENTS: &str = "contents";
/// Replays the run's writes on the reference etcd. The request is ignored. Response: [`Replayed`]. `fail` means that the replay was
/// skipped, and gives the reason; `info` means that it broke off.
pub const REPLAY: &str = "replay";

/// `{"member": "n1"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ContentsOf {
    /// The member to read.
    pub member: String,
}

/// `{"revision": 40, "kvs": […]}`. Long values are abbreviated in the same way for all stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The revision.
    pub revision: i64,
    /// The keys in order.
    pub kvs: Vec<KeyValue>,
}

/// `{"writes": 39}`, or `{"writes": 12, "came_to": 13, "expected": 14}` when a replayed write produced a different revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replayed {
    /// The number of writes replayed.
    pub writes: usize,
    /// The revision that the last write produced.
    #[serde(default)]
    pub came_to: i64,
    /// The revision that it produced in the run.
    #[serde(default)]
    pub expected: i64,
}

/// Compares the contents recorded in a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("contents", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("contents");
    let calls: Vec<Call<ContentsOf, Contents>> = history.calls(CONTENTS)?;
    let replays: Vec<Call<Value, Replayed>> = history.calls(REPLAY)?;
    let mut known: BTreeMap<i64, (&str, &[KeyValue], usize)> = BTreeMap::new();
    for call in &calls {
        let member = call.request.member.as_str();
        let (Some(found), Some(index)) = (call.response(), call.returned) else {
            checker.inconclusive(format!("failed to read the contents of {member}"), std::iter::once(call.invoked).chain(call.returned));
            continue;
        };
        checker.checked(1);
        let (other, kvs, before) = *known.entry(found.revision).or_insert((member, &found.kvs, index));
        if let Some(difference) = difference((other, kvs), (member, &found.kvs)) {
            checker.anomaly(format!("at revision {}, {difference}", found.revision), [before, index]);
        }
    }
    for call in &replays {
        match (&call.outcome, call.returned) {
            (Outcome::Ok(replayed), Some(index)) => {
                checker.checked(1);
                checker.stat("replayed", replayed.writes);
                if replayed.came_to != replayed.expected {
                    let Replayed { writes, came_to, expected } = replayed;
                    checker.anomaly(format!("after {writes} of the same writes etcd is at revision {came_to}, not {expected}"), [index]);
                }
            }
            (Outcome::Unknown(why), _) => checker.inconclusive(format!("failed to replay the writes on etcd: {why}"), [call.invoked]),
            _ => {}
        }
    }
    Ok(checker.verdict())
}

/// Why the replay on the reference etcd was skipped, if it was.
pub fn not_replayed(history: &History) -> Option<String> {
    let replays: Vec<Call<Value, Value>> = history.calls(REPLAY).ok()?;
    replays.into_iter().find_map(|call| if let Outcome::Failed(why) = call.outcome { Some(why) } else { None })
}

/// The first difference between the contents of two stores.
fn difference((one, ours): (&str, &[KeyValue]), (other, theirs): (&str, &[KeyValue])) -> Option<String> {
    if ours == theirs {
        return None;
    }
    let by_key = |kvs: &[KeyValue]| -> BTreeMap<String, KeyValue> { kvs.iter().map(|kv| (kv.key.clone(), kv.clone())).collect() };
    let (ours, theirs) = (by_key(ours), by_key(theirs));
    let mut keys: Vec<&String> = ours.keys().chain(theirs.keys()).collect();
    keys.sort_unstable();
    keys.dedup();
    let differs = keys.into_iter().find(|key| ours.get(*key) != theirs.get(*key));
    let has = |kv: Option<&KeyValue>| kv.map_or("nothing".into(), as_json);
    Some(match differs {
        Some(key) => format!("{key} is {} for {one} and {} for {other}", has(ours.get(key)), has(theirs.get(key))),
        None => format!("{one} and {other} have duplicate keys or a different order"),
    })
}
