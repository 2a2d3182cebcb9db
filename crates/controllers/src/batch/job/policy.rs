//! What the failure of a pod means to its Job (podFailurePolicy), and which successes are enough (successPolicy).

use k8s_openapi::api::batch::v1::{PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy};
use k8s_openapi::api::core::v1::Pod;

use super::indexes::Indexes;
use crate::framework::pods;

/// What the failure of a pod means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It counts towards the limits.
    Count,
    /// It counts for nothing.
    Ignore,
    /// It counts, and the pod's index is not tried again.
    FailIndex,
    /// It counts, and the Job has failed for this reason.
    FailJob(String),
}

/// Judges a failed pod by the first rule that fits it.
pub(super) fn judge(policy: Option<&PodFailurePolicy>, pod: &Pod) -> Verdict {
    for (at, rule) in policy.into_iter().flat_map(|policy| &policy.rules).enumerate() {
        let Some(what) = fitting(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => Verdict::Ignore,
            "FailIndex" => Verdict::FailIndex,
            "FailJob" => Verdict::FailJob(format!("{what} matching FailJob rule at index {at}")),
            _ => Verdict::Count,
        };
    }
    Verdict::Count
}

/// What of the pod the rule speaks of, in words; none if it does not fit.
fn fitting(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let (namespace, name) = (pod.metadata.namespace.as_deref().unwrap_or_default(), pods::name(pod));
    if let Some(wanted) = &rule.on_exit_codes {
        let mut containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        return containers.find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            fits(wanted, &container.name, code)
                .then(|| format!("Container {} for pod {namespace}/{name} failed with exit code {code}", container.name))
        });
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let condition = status.conditions.iter().flatten().find(|condition| {
        patterns.iter().any(|wanted| wanted.type_ == condition.type_ && wanted.status.as_deref().unwrap_or("True") == condition.status)
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", condition.type_))
}

fn fits(wanted: &PodFailurePolicyOnExitCodesRequirement, container: &str, code: i32) -> bool {
    let listed = wanted.values.contains(&code);
    let fits = match wanted.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    };
    fits && code != 0 && wanted.container_name.as_deref().is_none_or(|name| name == container)
}

/// The first rule by which the succeeded indexes are enough.
pub(super) fn enough(policy: Option<&SuccessPolicy>, succeeded: &Indexes, completions: i32) -> Option<usize> {
    if succeeded.count() == 0 {
        return None;
    }
    policy?.rules.iter().position(|rule| {
        let is_count = |count: i32| rule.succeeded_count.is_some_and(|wanted| count >= wanted);
        let Some(text) = &rule.succeeded_indexes else { return is_count(succeeded.count()) };
        let wanted = Indexes::parse(text, completions);
        let common = wanted.common(succeeded);
        wanted.count() > 0 && (common == wanted.count() || is_count(common))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn failures_are_judged_by_the_first_rule_that_fits() {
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
        let job = |why: &str| Verdict::FailJob(why.to_owned());
        for (container, code, condition, verdict) in [
            ("main", 1, "Ready", Verdict::Count),
            ("main", 42, "DisruptionTarget", Verdict::Ignore),
            ("main", 42, "Ready", job("Container main for pod default/p failed with exit code 42 matching FailJob rule at index 1")),
            ("other", 42, "Ready", job("Container other for pod default/p failed with exit code 42 matching FailJob rule at index 5")),
            ("main", 6, "Ready", Verdict::FailIndex),
            ("main", 1, "ConfigIssue", job("Pod default/p has condition ConfigIssue matching FailJob rule at index 3")),
            ("main", 7, "Ready", Verdict::Count),
            // No rule is about a container that did well.
            ("main", 0, "Ready", Verdict::Count),
        ] {
            for list in ["containerStatuses", "initContainerStatuses"] {
                let pod = failed(container, code, condition, list);
                assert_eq!(judge(Some(&policy), &pod), verdict, "{container} {code} {condition} {list}");
                assert_eq!(judge(None, &pod), Verdict::Count);
            }
        }
    }

    #[test]
    fn some_successes_are_enough() {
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
            assert_eq!(enough(Some(&policy), &Indexes::parse(succeeded, 10), 10), expected, "{rules} {succeeded}");
        }
        assert_eq!(enough(None, &Indexes::parse("0-9", 10), 10), None);
    }
}
