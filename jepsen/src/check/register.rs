//! Compare-and-swap register checker: each key's history must be linearizable.

use super::wgl::{self, Model, Search};
use super::{Checker, Verdict, as_json};
use crate::history::{Call, History, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};

/// The operation name. Request: [`Request`]. Response: [`Response`].
pub const REGISTER: &str = "register";

/// `{"read": "x"}`, `{"write": ["x", 1]}` or `{"cas": ["x", 1, 2]}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    /// Reads a key.
    Read(String),
    /// Writes a key.
    Write(String, i64),
    /// Writes the last value if the key holds the first.
    Cas(String, i64, i64),
}

/// `{"value": 1}`, or `{"value": null}` for an absent key. A write returns `{}` and a swap `{"swapped": true}`.
///
/// Record a swap whose comparison failed as `ok` with `{"swapped": false}`, which constrains the key's value. As `fail` it only says that
/// nothing was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Response {
    /// What a read found.
    #[serde(default)]
    pub value: Option<i64>,
    /// Whether the swap succeeded; `None` counts as success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swapped: Option<bool>,
}

/// The search budget for one key.
const MAX_STEPS: usize = 5_000_000;

type RegisterCall = Call<Request, Response>;

impl Request {
    fn key(&self) -> &str {
        match self {
            Self::Read(key) | Self::Write(key, _) | Self::Cas(key, ..) => key,
        }
    }

    /// The value that the request may write.
    fn writes(&self) -> Option<i64> {
        match self {
            Self::Read(_) => None,
            Self::Write(_, value) | Self::Cas(_, _, value) => Some(*value),
        }
    }
}

struct Register;

impl Model for Register {
    type State = Option<i64>;
    type Request = Request;
    type Response = Response;

    fn step(&self, state: &Option<i64>, request: &Request, response: Option<&Response>) -> Option<Option<i64>> {
        match request {
            Request::Read(_) => response.is_none_or(|response| response.value == *state).then_some(*state),
            Request::Write(_, value) => Some(Some(*value)),
            Request::Cas(_, old, new) => {
                let holds = *state == Some(*old);
                let swapped = response.map_or(holds, |response| response.swapped.unwrap_or(true));
                (swapped == holds).then_some(if holds { Some(*new) } else { *state })
            }
        }
    }
}

/// Drops the calls that cannot affect linearizability: failed calls, indeterminate reads, and indeterminate writes of a value that was
/// never observed.
fn relevant<'a>(calls: &[&'a RegisterCall]) -> Vec<&'a RegisterCall> {
    let mut seen: HashSet<i64> = HashSet::new();
    let mut refused = false;
    for call in calls {
        match (&call.request, call.response()) {
            (Request::Read(_), Some(response)) => seen.extend(response.value),
            (Request::Cas(..), Some(Response { swapped: Some(false), .. })) => refused = true,
            (Request::Cas(_, old, _), _) => _ = seen.insert(*old),
            _ => {}
        }
    }
    let matters = |call: &RegisterCall| match (&call.outcome, call.request.writes()) {
        (Outcome::Ok(_), _) => true,
        (Outcome::Failed(_), _) | (Outcome::Unknown(_), None) => false,
        (Outcome::Unknown(_), Some(value)) => refused || seen.contains(&value),
    };
    calls.iter().copied().filter(|call| matters(call)).collect()
}

/// Checks the registers of a history. Every key starts absent.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("register");
    let calls = match history.calls::<Request, Response>(REGISTER) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("register", &error),
    };
    let mut keys: BTreeMap<&str, Vec<&RegisterCall>> = BTreeMap::new();
    for call in &calls {
        keys.entry(call.request.key()).or_default().push(call);
    }
    checker.stat("keys", keys.len());
    for (key, calls) in keys {
        let calls = relevant(&calls);
        checker.checked(calls.len());
        match wgl::search(&Register, None, &calls, MAX_STEPS) {
            Search::Found(_) => {}
            Search::Impossible { stuck, reached } => {
                let call = calls[stuck];
                checker.anomaly(
                    format!(
                        "{key}: after {reached} linearized calls, {} cannot have returned {}",
                        as_json(&call.request),
                        as_json(&call.response().and_then(|response| response.value))
                    ),
                    std::iter::once(call.invoked).chain(call.returned),
                );
            }
            Search::GaveUp => checker.inconclusive(format!("{key}: no order was found within {MAX_STEPS} steps"), []),
        }
    }
    checker.verdict()
}
