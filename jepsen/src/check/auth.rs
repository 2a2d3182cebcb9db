//! Auth checker: grants and revocations take effect at once, a denied request reads and writes nothing, and the auth revision rises with
//! every change.

use super::{Checker, Verdict, as_json};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Changes a user's permissions on its key. Request: [`Permit`]. The response is ignored.
pub const PERMIT: &str = "permit";
/// A user's linearizable access to its key. Request: [`Access`]. Response: [`AccessResult`].
pub const ACCESS: &str = "access";
/// Reads the auth revision. The request is ignored. Response: [`Revision`].
pub const AUTH_REVISION: &str = "auth-revision";

/// Permissions that a user has, or that a request needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rights {
    /// Read.
    #[serde(default)]
    pub read: bool,
    /// Write.
    #[serde(default)]
    pub write: bool,
}

impl Rights {
    /// Whether these permissions include `needed`.
    pub fn cover(self, needed: Self) -> bool {
        (self.read || !needed.read) && (self.write || !needed.write)
    }
}

/// `{"user": "u1", "rights": {"read": true}}`. A user starts with no permissions. Its changes are sequential and stop after an
/// indeterminate one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Permit {
    /// The user.
    pub user: String,
    /// Its permissions after the change.
    pub rights: Rights,
    /// The kind of change, for reports.
    #[serde(default)]
    pub how: String,
}

/// `{"user": "u1", "what": "put", "needs": {"write": true}, "value": "7"}`; without `needs` it is never allowed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Access {
    /// The user.
    pub user: String,
    /// The kind of request, for reports.
    pub what: String,
    /// The permissions that the request needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs: Option<Rights>,
    /// The value written, unique in the history.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
}

/// `{"allowed": true, "seen": ["7"]}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessResult {
    /// Whether it was allowed.
    pub allowed: bool,
    /// The values in the response, even if the request was denied.
    #[serde(default)]
    pub seen: Vec<String>,
}

/// `{"revision": 7}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The auth revision.
    pub revision: u64,
}

/// Checks the auth operations of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("auth", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("auth");
    let permits: Vec<Call<Permit, Value>> = history.calls(PERMIT)?;
    let accesses: Vec<Call<Access, AccessResult>> = history.calls(ACCESS)?;
    let revisions: Vec<Call<Value, Revision>> = history.calls(AUTH_REVISION)?;
    let mut of_user: BTreeMap<&str, Vec<&Call<Permit, Value>>> = BTreeMap::new();
    for permit in permits.iter().filter(|permit| !matches!(permit.outcome, Outcome::Failed(_))) {
        of_user.entry(&permit.request.user).or_default().push(permit);
    }
    for call in &accesses {
        let changes = of_user.get(call.request.user.as_str()).map_or(&[][..], Vec::as_slice);
        check_access(&mut checker, call, changes);
    }
    check_refused(&mut checker, &accesses);
    check_revisions(&mut checker, &permits, &revisions);
    let of = |allowed| accesses.iter().filter(|call| call.response().is_some_and(|tried| tried.allowed == allowed)).count();
    checker.stat("allowed", of(true));
    checker.stat("denied", of(false));
    checker.stat("changes", permits.iter().filter(|permit| permit.response().is_some()).count());
    Ok(checker.verdict())
}

/// The result must match permissions that the user may have had while the request was in flight.
fn check_access(checker: &mut Checker, call: &Call<Access, AccessResult>, changes: &[&Call<Permit, Value>]) {
    let (Some(tried), Some(ended), Some(index)) = (call.response(), call.ended, call.returned) else { return };
    checker.checked(1);
    let Access { user, what, needs, .. } = &call.request;
    if !tried.allowed && !tried.seen.is_empty() {
        checker.anomaly(format!("{user} was denied {what} but received {:?}", tried.seen), [index]);
    }
    // The last change that completed before the request, and those that may have applied since.
    let certain = changes.iter().rposition(|change| change.response().is_some() && change.ended.is_some_and(|ended| ended < call.started));
    let before = certain.map_or(Rights::default(), |at| changes[at].request.rights);
    let since = changes.iter().skip(certain.map_or(0, |at| at + 1)).filter(|change| change.started < ended);
    let possible: Vec<Rights> = std::iter::once(before).chain(since.map(|change| change.request.rights)).collect();
    let may = |rights: &Rights| needs.is_some_and(|needs| rights.cover(needs));
    let fits = if tried.allowed { possible.iter().any(may) } else { !possible.iter().all(may) };
    if !fits {
        let was = if tried.allowed { "allowed" } else { "denied" };
        let evidence = certain.map(|at| changes[at].invoked);
        checker.anomaly(format!("{user} was {was} {what} with permissions {}", as_json(&possible)), evidence.into_iter().chain([index]));
    }
}

/// The value of a denied write must never be read.
fn check_refused(checker: &mut Checker, accesses: &[Call<Access, AccessResult>]) {
    let denied = |call: &&Call<Access, AccessResult>| {
        !call.request.value.is_empty()
            && (matches!(call.outcome, Outcome::Failed(_)) || call.response().is_some_and(|tried| !tried.allowed))
    };
    let refused: HashMap<&str, usize> = accesses.iter().filter(denied).map(|call| (call.request.value.as_str(), call.invoked)).collect();
    let mut reported = HashSet::new();
    for call in accesses {
        let (Some(tried), Some(index)) = (call.response(), call.returned) else { continue };
        for value in &tried.seen {
            if let Some(evidence) = refused.get(value.as_str())
                && reported.insert(value)
            {
                checker.anomaly(format!("the write of {value} was denied, but {} read it", call.request.user), [*evidence, index]);
            }
        }
    }
}

/// The auth revision must rise by at least one for each change.
fn check_revisions(checker: &mut Checker, permits: &[Call<Permit, Value>], revisions: &[Call<Value, Revision>]) {
    let mut last: Option<(&Call<Value, Revision>, u64, usize)> = None;
    for call in revisions {
        let (Some(Revision { revision }), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        if let Some((before, known, evidence)) = last
            && before.ended.is_some_and(|ended| ended < call.started)
        {
            let between = |permit: &&Call<Permit, Value>| {
                permit.response().is_some() && before.ended < Some(permit.started) && permit.ended.is_some_and(|ended| ended < call.started)
            };
            let changes = u64::try_from(permits.iter().filter(between).count()).unwrap_or(0);
            if *revision < known + changes {
                let what = format!("the auth revision was {known}, and {revision} after {changes} changes");
                checker.anomaly(what, [evidence, index]);
            }
        }
        last = Some((call, *revision, index));
    }
}
