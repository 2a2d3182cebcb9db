//! Server-side apply checker: a field manager's value stays until that manager applies another.

use crate::check::{Checker, Verdict, as_json};
use crate::history::{Call, History, Malformed, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Applies one manager's field. Request: [`Apply`]. The response is ignored.
pub const APPLY: &str = "apply";
/// A linearizable read of an object. Request: [`ReadRequest`]. Response: [`Applied`].
pub const APPLIED: &str = "applied";

/// `{"name": "a", "manager": "m1", "value": 7}`. A manager's values increase, and it stops after an indeterminate apply.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Apply {
    /// The object.
    pub name: String,
    /// The field manager.
    pub manager: String,
    /// The applied value.
    pub value: i64,
}

/// `{"name": "a"}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The object.
    pub name: String,
}

/// `{"values": {"m1": 7}}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The value of each field manager.
    pub values: BTreeMap<String, i64>,
}

/// Checks the applies of a history.
pub fn check(history: &History) -> Verdict {
    analyze(history).unwrap_or_else(|error| Verdict::malformed("apply", &error))
}

fn analyze(history: &History) -> Result<Verdict, Malformed> {
    let mut checker = Checker::new("apply");
    let applies: Vec<Call<Apply, Value>> = history.calls(APPLY)?;
    let reads: Vec<Call<ReadRequest, Applied>> = history.calls(APPLIED)?;
    let mut owners: BTreeMap<(&str, &str), Vec<&Call<Apply, Value>>> = BTreeMap::new();
    for apply in applies.iter().filter(|apply| !matches!(apply.outcome, Outcome::Failed(_))) {
        owners.entry((&apply.request.name, &apply.request.manager)).or_default().push(apply);
    }
    for read in &reads {
        let (Some(found), Some(returned)) = (read.response(), read.returned) else { continue };
        checker.checked(1);
        for ((_, manager), calls) in owners.iter().filter(|((name, _), _)| *name == read.request.name) {
            let value = found.values.get(*manager).copied();
            // The read must see the last apply that completed before it, or a later one.
            let certain = calls.iter().rposition(|call| call.response().is_some() && call.returned.is_some_and(|end| end < read.invoked));
            let may_be = calls
                .iter()
                .skip(certain.unwrap_or(0))
                .filter(|call| call.invoked < returned)
                .any(|call| value == Some(call.request.value));
            let not_yet = certain.is_none() && value.is_none();
            if !may_be && !not_yet {
                let what = format!("{} has {} for {manager}, which is not what {manager} last applied", read.request.name, as_json(&value));
                checker.anomaly(what, certain.and_then(|at| calls.get(at)).map(|call| call.invoked).into_iter().chain([read.invoked]));
            }
        }
        for manager in found.values.keys().filter(|manager| !owners.contains_key(&(read.request.name.as_str(), manager.as_str()))) {
            checker.anomaly(format!("{} has a value for {manager}, which never applied one", read.request.name), [read.invoked]);
        }
    }
    Ok(checker.verdict())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::check::Validity;
    use crate::history::{Process, Recorder};

    fn read(recorder: &Recorder, values: &[(&str, i64)]) {
        let values = values.iter().map(|(manager, value)| ((*manager).to_owned(), *value)).collect();
        recorder.invoke(Process::Client(9), None, APPLIED, &ReadRequest { name: "a".into() }).ok(&Applied { values });
    }

    fn apply(manager: &str, value: i64) -> Apply {
        Apply { name: "a".into(), manager: manager.into(), value }
    }

    fn validity(last: &[(&str, i64)]) -> Validity {
        let recorder = Recorder::default();
        read(&recorder, &[]);
        recorder.invoke(Process::Client(1), None, APPLY, &apply("m1", 1)).ok(&());
        recorder.invoke(Process::Client(2), None, APPLY, &apply("m2", 2)).ok(&());
        recorder.invoke(Process::Client(1), None, APPLY, &apply("m1", 3)).info("timed out");
        read(&recorder, last);
        check(&recorder.history()).valid
    }

    #[test]
    fn acknowledged_and_indeterminate_applies_may_be_read() {
        assert_eq!(validity(&[("m1", 1), ("m2", 2)]), Validity::Valid);
        assert_eq!(validity(&[("m1", 3), ("m2", 2)]), Validity::Valid);
    }

    #[test]
    fn lost_stale_and_unowned_fields_are_invalid() {
        assert_eq!(validity(&[("m1", 3)]), Validity::Invalid);
        assert_eq!(validity(&[("m1", 3), ("m2", 1)]), Validity::Invalid);
        assert_eq!(validity(&[("m1", 3), ("m2", 2), ("m3", 4)]), Validity::Invalid);
    }
}
