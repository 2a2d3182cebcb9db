//! Controller checker. At most one ReplicaSet controller may be active, since two would both replace the same missing pod. Every ReplicaSet
//! must converge in the end.

use crate::check::availability::HEAL;
use crate::check::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome, Process};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Scales a ReplicaSet up. Request: [`Scale`]. The response is ignored.
pub const SCALE: &str = "scale";
/// Deletes a pod. The request and the response are ignored.
pub const DELETE_POD: &str = "take-away";
/// A linearizable count of a ReplicaSet's pods. Request: [`SetName`]. Response: [`Count`].
pub const COUNT: &str = "count";
/// A final read of a ReplicaSet, repeated until it has converged or time is up. Request: [`SetName`]. Response: [`ReplicaCounts`].
pub const FINAL_COUNT: &str = "settled";
/// Seconds allowed for convergence after the last fault and the last client write.
pub const CONVERGENCE_TIMEOUT_SECONDS: f64 = 20.0;

/// `{"set": "a", "replicas": 3}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scale {
    /// The set.
    pub set: String,
    /// How many pods it should have.
    pub replicas: i64,
}

/// `{"set": "a"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SetName {
    /// The set.
    pub set: String,
}

/// `{"pods": 3}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// Pods of the set that are not being deleted.
    pub pods: i64,
}

/// `{"replicas": 3, "pods": 2}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCounts {
    /// The desired number of replicas.
    pub replicas: i64,
    /// Pods of the set that are not being deleted.
    pub pods: i64,
}

/// Checks the pod counts of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("controllers", &error))
}

type Scales<'a> = BTreeMap<&'a str, Vec<&'a Call<Scale, Value>>>;

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("controllers");
    let scales: Vec<Call<Scale, Value>> = history.calls(SCALE)?;
    let counts: Vec<Call<SetName, Count>> = history.calls(COUNT)?;
    let final_counts: Vec<Call<SetName, ReplicaCounts>> = history.calls(FINAL_COUNT)?;
    let mut sets = Scales::new();
    for scale in scales.iter().filter(|scale| !matches!(scale.outcome, Outcome::Failed(_))) {
        sets.entry(&scale.request.set).or_default().push(scale);
    }
    let counted = counts.iter().filter_map(|call| Some((&call.request.set, call.response()?.pods, call.ended?, call.returned?)));
    let last_counted = final_counts.iter().filter_map(|call| Some((&call.request.set, call.response()?.pods, call.ended?, call.returned?)));
    let mut most = 0;
    for (set, pods, ended, index) in counted.chain(last_counted) {
        checker.checked(1);
        most = most.max(pods);
        let asked = sets.get(set.as_str()).into_iter().flatten().filter(|scale| scale.started < ended);
        let wanted = asked.map(|scale| (scale.request.replicas, scale.invoked)).max().unwrap_or((0, index));
        if pods > wanted.0 {
            checker.anomaly(format!("{set} has {pods} pods, and never should have had more than {}", wanted.0), [wanted.1, index]);
        }
    }
    checker.stat("most-pods", most);
    check_convergence(&mut checker, &sets, &final_counts, last_change(history)?);
    Ok(checker.verdict())
}

/// The time of the final heal or the last client write, whichever is later.
fn last_change(history: &History) -> Result<u64, Malformed> {
    let heals = history.entries.iter().filter(|entry| entry.process == Process::Nemesis && entry.f == HEAL);
    let taken: Vec<Call<Value, Value>> = history.calls(DELETE_POD)?;
    let scaled: Vec<Call<Value, Value>> = history.calls(SCALE)?;
    let changed = taken.iter().chain(&scaled).filter_map(|call| call.ended);
    Ok(heals.map(|entry| entry.time).chain(changed).max().unwrap_or(0))
}

/// Each ReplicaSet must keep its acknowledged scale and reach exactly that many pods in time.
fn check_convergence(checker: &mut Checker, sets: &Scales<'_>, final_counts: &[Call<SetName, ReplicaCounts>], changed: u64) {
    let mut reads: BTreeMap<&str, Vec<&Call<SetName, ReplicaCounts>>> = BTreeMap::new();
    for read in final_counts {
        reads.entry(&read.request.set).or_default().push(read);
    }
    let mut longest = 0.0f64;
    for (set, reads) in reads {
        let mut answers = reads.iter().filter_map(|read| Some((read.response()?, read.ended?, read.returned?)));
        let Some((last, ended, index)) = answers.next_back() else {
            checker.inconclusive(format!("failed to read the final pod count of {set}"), reads.iter().map(|read| read.invoked));
            continue;
        };
        let certain = sets.get(set).into_iter().flatten().filter(|scale| scale.response().is_some());
        let certain = certain.map(|scale| (scale.request.replicas, scale.invoked)).max().unwrap_or((0, index));
        if last.replicas < certain.0 {
            checker.anomaly(format!("{set} ends asking for {} pods, and was scaled to {}", last.replicas, certain.0), [certain.1, index]);
        }
        if last.pods != last.replicas {
            checker.anomaly(format!("{set} ends with {} pods, and should have {}", last.pods, last.replicas), [index]);
            continue;
        }
        let took = ended.saturating_sub(changed) as f64 / 1e9;
        longest = longest.max(took);
        if took > CONVERGENCE_TIMEOUT_SECONDS {
            checker.anomaly(format!("{set} had its {} pods only {took:.1} s after the last change", last.pods), [index]);
        }
    }
    checker.stat("seconds-to-settle", (longest * 1000.0).round() / 1000.0);
}
