//! Evaluates a Job's `podFailurePolicy` and `successPolicy`.

use k8s_openapi::api::batch::v1::{PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy};
use k8s_openapi::api::core::v1::Pod;

use super::indexes::Indexes;
use crate::framework::pods;

/// The action that the pod failure policy takes for a failed pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// Count the failure towards the back-off limits.
    Count,
    /// Do not count the failure.
    Ignore,
    /// Count the failure, and do not retry the pod's index.
    FailIndex,
    /// Count the failure, and fail the Job with this message.
    FailJob(String),
}

/// Returns the action of the first rule that matches a failed pod.
pub(super) fn match_failure_policy(policy: Option<&PodFailurePolicy>, pod: &Pod) -> FailureAction {
    for (at, rule) in policy.into_iter().flat_map(|policy| &policy.rules).enumerate() {
        let Some(what) = describe_match(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!("{what} matching FailJob rule at index {at}")),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// Describes the exit code or condition by which the rule matches the pod; `None` if it does not match.
fn describe_match(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let (namespace, name) = (pod.metadata.namespace.as_deref().unwrap_or_default(), pods::name(pod));
    if let Some(wanted) = &rule.on_exit_codes {
        let mut containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        return containers.find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            matches_exit_code(wanted, &container.name, code)
                .then(|| format!("Container {} for pod {namespace}/{name} failed with exit code {code}", container.name))
        });
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let condition = status.conditions.iter().flatten().find(|condition| {
        patterns.iter().any(|wanted| wanted.type_ == condition.type_ && wanted.status.as_deref().unwrap_or("True") == condition.status)
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", condition.type_))
}

fn matches_exit_code(wanted: &PodFailurePolicyOnExitCodesRequirement, container: &str, code: i32) -> bool {
    let listed = wanted.values.contains(&code);
    let matches_operator = match wanted.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    };
    matches_operator && code != 0 && wanted.container_name.as_deref().is_none_or(|name| name == container)
}

/// The position of the first rule of the success policy that the succeeded indexes meet.
pub(super) fn match_success_policy(policy: Option<&SuccessPolicy>, succeeded: &Indexes, completions: i32) -> Option<usize> {
    if succeeded.count() == 0 {
        return None;
    }
    policy?.rules.iter().position(|rule| {
        let is_count = |count: i32| rule.succeeded_count.is_some_and(|wanted| count >= wanted);
        let Some(text) = &rule.succeeded_indexes else { return is_count(succeeded.count()) };
        let wanted = Indexes::parse(text, completions);
        let intersection_count = wanted.intersection_count(succeeded);
        wanted.count() > 0 && (intersection_count == wanted.count() || is_count(intersection_count))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_matching_failure_rule_applies() {
        let policy: PodFailurePolicy = serde_json::from_value(json!({"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [5, 6]}},
            {"action": "FailJob", "onPodConditions": [{"type": "ConfigIssue", "status": "True"}]},
            {"action": "Count", "onExitCodes": {"operator": "In", "values": [7]}},
            {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [1, 2]}},
        ]}))
        .unwrap();
        let failed = |container: &str, code: i32, condition: &str, list: &str| -> Pod {
            let containers = json!([{"name": container, "state": {"terminated": {"exitCode": code}}}]);
            let status = json!({(list): containers, "conditions": [{"type": condition, "status": "True"}]});
            serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "p"}, "status": status})).unwrap()
        };
        let job = |why: &str| FailureAction::FailJob(why.to_owned());
        for (container, code, condition, failure_action) in [
            ("main", 1, "Ready", FailureAction::Count),
            ("main", 42, "DisruptionTarget", FailureAction::Ignore),
            ("main", 42, "Ready", job("Container main for pod default/p failed with exit code 42 matching FailJob rule at index 1")),
            ("other", 42, "Ready", job("Container other for pod default/p failed with exit code 42 matching FailJob rule at index 5")),
            ("main", 6, "Ready", FailureAction::FailIndex),
            ("main", 1, "ConfigIssue", job("Pod default/p has condition ConfigIssue matching FailJob rule at index 3")),
            ("main", 7, "Ready", FailureAction::Count),
            // No rule matches a container that exited with 0.
            ("main", 0, "Ready", FailureAction::Count),
        ] {
            for list in ["containerStatuses", "initContainerStatuses"] {
                let pod = failed(container, code, condition, list);
                assert_eq!(match_failure_policy(Some(&policy), &pod), failure_action, "{container} {code} {condition} {list}");
                assert_eq!(match_failure_policy(None, &pod), FailureAction::Count);
            }
        }
    }

    #[test]
    fn the_first_success_rule_that_is_met_is_reported() {
        for (rules, succeeded, expected) in [
            (json!([{"succeededCount": 2}]), "3", None),
            (json!([{"succeededCount": 2}]), "3,7", Some(0)),
            (json!([{"succeededIndexes": "0-2"}]), "0,1,5-9", None),
            (json!([{"succeededIndexes": "0-2"}]), "0-2", Some(0)),
            (json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "3-9", None),
            (json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "2-9", Some(0)),
            (json!([{"succeededIndexes": "0"}, {"succeededCount": 1}]), "4", Some(1)),
            (json!([{"succeededCount": 0}]), "", None),
        ] {
            let policy: SuccessPolicy = serde_json::from_value(json!({"rules": rules})).unwrap();
            assert_eq!(match_success_policy(Some(&policy), &Indexes::parse(succeeded, 10), 10), expected, "{rules} {succeeded}");
        }
        assert_eq!(match_success_policy(None, &Indexes::parse("0-9", 10), 10), None);
    }
}
