//! Election checker: observers must see leaders in order, and each leader's own proclamations in order.
//!
//! The lock checker verifies mutual exclusion, since an election is a lock.

use super::lock::{ACQUIRE, Acquire, Acquired, Guarded};
use super::{Checker, Verdict};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// Proclaims a new value as the leader. Request: [`Proclaim`]. Response: [`Guarded`].
pub const PROCLAIM: &str = "proclaim";
/// Observes an election for a while. Request: [`Acquire`]. Response: [`Followed`].
pub const FOLLOW: &str = "follow";

/// `{"lock": "a", "token": 12, "value": "7-2"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Proclaim {
    /// The election's name.
    pub lock: String,
    /// The create revision of the leader's key.
    pub token: i64,
    /// The proclaimed value, unique in the history.
    pub value: String,
}

/// `{"seen": [{"token": 12, "revision": 14, "value": "7-2"}]}`, in the order received.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    /// The announcements received.
    pub seen: Vec<Seen>,
}

/// One announcement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The create revision of the leader's key.
    pub token: i64,
    /// The revision at which it was announced.
    pub revision: i64,
    /// What was announced.
    pub value: String,
}

/// Checks what election observers received.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("election", &error))
}

/// The token that announced a value, if known.
enum Announced {
    By(i64),
    /// It was refused.
    Never,
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("election");
    let campaigns: Vec<Call<Acquire, Acquired>> = history.calls(ACQUIRE)?;
    let proclaims: Vec<Call<Proclaim, Guarded>> = history.calls(PROCLAIM)?;
    let follows: Vec<Call<Acquire, Followed>> = history.calls(FOLLOW)?;
    let mut announced: HashMap<(&str, &str), (Announced, usize)> = HashMap::new();
    for call in campaigns.iter().filter(|call| !call.request.value.is_empty()) {
        // A failed campaign may still have led before its client got the error, so only successful ones are recorded.
        if let (Some(won), Some(index)) = (call.response(), call.returned) {
            announced.insert((&call.request.lock, &call.request.value), (Announced::By(won.token), index));
        }
    }
    for call in &proclaims {
        let by = match &call.outcome {
            Outcome::Ok(response) if !response.succeeded => Announced::Never,
            Outcome::Failed(_) => Announced::Never,
            _ => Announced::By(call.request.token),
        };
        announced.insert((&call.request.lock, &call.request.value), (by, call.returned.unwrap_or(call.invoked)));
    }
    for call in &follows {
        let (Some(followed), Some(index)) = (call.response(), call.returned) else { continue };
        let lock = call.request.lock.as_str();
        checker.checked(followed.seen.len());
        check_order(&mut checker, lock, &followed.seen, index);
        for seen in &followed.seen {
            match announced.get(&(lock, seen.value.as_str())) {
                Some((Announced::By(token), _)) if *token == seen.token => {}
                Some((Announced::By(token), evidence)) => {
                    checker.anomaly(
                        format!("{lock}: {} was observed from token {}, but {token} announced it", seen.value, seen.token),
                        [*evidence, index],
                    );
                }
                Some((Announced::Never, evidence)) => {
                    checker.anomaly(format!("{lock}: {} was rejected but observed", seen.value), [*evidence, index]);
                }
                None => {}
            }
        }
    }
    checker.stat("campaigns-won", campaigns.iter().filter(|call| call.response().is_some()).count());
    Ok(checker.verdict())
}

/// Tokens must increase, and so must the revisions of each leader's announcements.
fn check_order(checker: &mut Checker, lock: &str, seen: &[Seen], index: usize) {
    for [before, after] in seen.array_windows() {
        if after.token < before.token {
            checker.anomaly(format!("{lock}: leader {} was observed after {}", after.token, before.token), [index]);
        } else if after.token == before.token && after.revision <= before.revision {
            let what = format!(
                "{lock}: the announcement of {} at revision {} was observed after the one at {}",
                after.token, after.revision, before.revision
            );
            checker.anomaly(what, [index]);
        }
    }
}
