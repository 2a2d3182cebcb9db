//! The `InvalidValidationRules` condition. Earlier releases stored CEL rules without compiling them, so a stored CRD can have wrong ones.

use crate::blocking;
use crate::handlers::custom::crd::{condition, holds};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use tricorn_meta::field::{aggregate, truncate_to_bytes};
use tricorn_meta::json::{int, list};
use tricorn_registry::Object;
use tricorn_schema::{custom, kinds};

pub(super) const INVALID_RULES: &str = "InvalidValidationRules";
const MAX_MESSAGE_BYTES: usize = 8 << 10;

/// Remembers what is wrong with the rules of each CRD, so that a generation is checked once.
#[derive(Default)]
pub(super) struct RulesCondition {
    /// By UID and generation.
    problems: HashMap<(String, Option<i64>), Option<String>>,
}

impl RulesCondition {
    /// Returns the CRDs whose condition is out of date, each with its new status. Forgets the CRDs that are not among `crds`.
    pub async fn changed_statuses<'a>(&mut self, crds: Vec<&'a Arc<Object>>) -> Vec<(&'a Arc<Object>, Value)> {
        let (mut known, mut changed) = (std::mem::take(&mut self.problems), Vec::new());
        for crd in crds {
            let key = (crd.uid().to_owned(), int(crd.value(), "metadata.generation"));
            let problem = match known.remove(&key) {
                Some(problem) => problem,
                None if has_rules(crd.value()) => blocking::run_exclusive(|| describe_problems(crd.value())).await,
                None => None,
            };
            changed.extend(changed_status(crd.value(), problem.as_deref()).map(|status| (crd, status)));
            self.problems.insert(key, problem);
        }
        changed
    }
}

fn has_rules(crd: &Value) -> bool {
    list(crd, "spec.versions").iter().any(|version| custom::has_rules(&version["schema"]["openAPIV3Schema"]))
}

fn describe_problems(crd: &Value) -> Option<String> {
    let errors = kinds::crd_rule_errors(crd);
    (!errors.is_empty()).then(|| truncate_to_bytes(&aggregate(&errors), MAX_MESSAGE_BYTES).to_owned())
}

/// The CRD's status with the condition set or removed, if that changes it.
fn changed_status(crd: &Value, problem: Option<&str>) -> Option<Value> {
    if problem.is_none() && !holds(crd, INVALID_RULES) {
        return None;
    }
    let mut status = crd["status"].clone();
    match problem {
        Some(message) => condition(&mut status, INVALID_RULES, true, "Violations", message),
        None => status["conditions"].as_array_mut()?.retain(|condition| condition["type"] != INVALID_RULES),
    }
    (status != crd["status"]).then_some(status)
}
