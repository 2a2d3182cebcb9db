//! Resolves the rules that apply to a user, for SelfSubjectRulesReview.

use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::UserInfo;

use crate::rbac::not_found;
use crate::{PolicyRule, Rbac};

/// All rules of one user in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedRules {
    /// Rules about resources.
    pub resources: Vec<PolicyRule>,
    /// Rules about paths.
    pub paths: Vec<PolicyRule>,
    /// An error for each bound role that does not exist.
    pub errors: Vec<String>,
}

impl Rbac {
    /// The rules that apply to a user in a namespace. With an empty namespace, only ClusterRoleBindings count.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> ResolvedRules {
        let (mut all, mut seen) = (ResolvedRules::default(), HashSet::new());
        for binding in self.bindings_of(user, namespace) {
            let Some(rules) = self.rules_of_role(&binding.role, &binding.namespace) else {
                all.errors.push(not_found(&binding.role));
                continue;
            };
            for rule in rules.iter().filter(|rule| seen.insert(*rule)) {
                let to = if rule.non_resource_urls.is_empty() { &mut all.resources } else { &mut all.paths };
                to.push(rule.clone());
            }
        }
        all
    }
}

impl ResolvedRules {
    /// The `status` of the review.
    pub fn to_status(&self) -> Value {
        let list = |rules: &[PolicyRule]| rules.iter().map(|r| serde_json::to_value(r).unwrap_or_default()).collect::<Vec<_>>();
        let mut status = json!({
            "resourceRules": list(&self.resources),
            "nonResourceRules": list(&self.paths),
            "incomplete": !self.errors.is_empty(),
        });
        if !self.errors.is_empty() {
            status["evaluationError"] = Value::from(self.errors.join(", "));
        }
        status
    }
}
