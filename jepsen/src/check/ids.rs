//! Unique-id checker: no id is handed out twice.

use super::{Checker, Verdict};
use crate::history::History;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashMap;

/// Allocates an id. The request is ignored. Response: [`Allocated`].
pub const ID: &str = "id";

/// `{"id": 7}` or `{"id": "10.43.0.7"}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Allocated {
    /// The id: a number or a string.
    pub id: Value,
}

/// Checks the ids of a history.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("ids");
    let calls = match history.calls::<Value, Allocated>(ID) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("ids", &error),
    };
    let mut given: HashMap<String, usize> = HashMap::new();
    for call in &calls {
        let (Some(made), Some(returned)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        if let Some(before) = given.insert(made.id.to_string(), returned) {
            checker.anomaly(format!("the id {} was given twice", made.id), [before, returned]);
        }
    }
    checker.verdict()
}
