//! Node selectors, node affinity and tolerations. The scheduler and the controllers that place pods themselves must
//! evaluate these in the same way.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, Taint, Toleration};

/// The labels of a node.
pub fn node_labels(node: &Node) -> &BTreeMap<String, String> {
    static EMPTY: BTreeMap<String, String> = BTreeMap::new();
    node.metadata.labels.as_ref().unwrap_or(&EMPTY)
}

/// Whether the node matches the pod's `nodeSelector` and its required node affinity.
pub fn matches_node_affinity(pod: &Pod, node: &Node) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let labels = node_labels(node);
    let matches_labels = spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    matches_labels && required.is_none_or(|required| matches_selector(required, node))
}

/// Whether the node matches any term of a selector.
pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}

/// Whether the node matches all requirements of a term; an empty term matches nothing.
pub fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let labels = node_labels(node);
    let name = node.metadata.name.as_deref();
    let field = |key: &str| if key == "metadata.name" { name } else { None };
    expressions.iter().all(|requirement| matches_requirement(requirement, labels.get(&requirement.key).map(String::as_str)))
        && fields.iter().all(|requirement| matches_requirement(requirement, field(&requirement.key)))
}

fn matches_requirement(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = |value: &str| values.iter().any(|listed| listed == value);
    let numbers = || Some((value?.parse::<i64>().ok()?, values.first()?.parse::<i64>().ok()?));
    match requirement.operator.as_str() {
        "In" => value.is_some_and(listed),
        "NotIn" => !value.is_some_and(listed),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers().is_some_and(|(own, bound)| own > bound),
        "Lt" => numbers().is_some_and(|(own, bound)| own < bound),
        _ => false,
    }
}

/// Whether a toleration covers a taint. The operators `Lt` and `Gt` cover none, since upstream has them off by default.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let [key, effect, operator, value] =
        [&toleration.key, &toleration.effect, &toleration.operator, &toleration.value].map(|field| field.as_deref().unwrap_or(""));
    let covers_value = match operator {
        "" | "Equal" => value == taint.value.as_deref().unwrap_or(""),
        other => other == "Exists",
    };
    covers_value && (key.is_empty() || key == taint.key) && (effect.is_empty() || effect == taint.effect)
}

/// The pod's first toleration that covers the taint. Its `tolerationSeconds` apply, whatever later ones say.
pub fn find_toleration<'a>(pod: &'a Pod, taint: &Taint) -> Option<&'a Toleration> {
    pod.spec.as_ref()?.tolerations.as_ref()?.iter().find(|toleration| tolerates(toleration, taint))
}

/// The first taint with one of `effects` that the pod does not tolerate.
pub fn find_untolerated_taint<'a>(node: &'a Node, pod: &Pod, effects: &[&str]) -> Option<&'a Taint> {
    let taints = node.spec.as_ref()?.taints.as_ref()?;
    taints.iter().find(|taint| effects.contains(&taint.effect.as_str()) && find_toleration(pod, taint).is_none())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn tolerations() {
        let taint: Taint = serde_json::from_value(json!({"key": "k", "value": "5", "effect": "NoSchedule"})).unwrap();
        for (toleration, expected) in [
            (json!({"key": "k", "operator": "Exists"}), true),
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "value": "5"}), true),
            (json!({"key": "k", "value": "6"}), false),
            (json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"key": "k", "operator": "Gt", "value": "4"}), false),
            (json!({"key": "k", "operator": "Lt", "value": "6"}), false),
            (json!({"key": "k", "operator": "Other", "value": "5"}), false),
            (json!({"key": "k", "operator": "", "value": "5", "effect": ""}), true),
            (json!({"value": "5"}), true),
        ] {
            let parsed: Toleration = serde_json::from_value(toleration.clone()).unwrap();
            assert_eq!(tolerates(&parsed, &taint), expected, "{toleration}");
        }
    }

    #[test]
    fn node_terms() {
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "w1", "labels": {"a": "1", "n": "7"}}})).unwrap();
        for (term, expected) in [
            (json!({}), false),
            (json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["1"]}]}), true),
            (json!({"matchExpressions": [{"key": "z", "operator": "NotIn", "values": ["1"]}]}), true),
            (json!({"matchExpressions": [{"key": "n", "operator": "Gt", "values": ["6"]}]}), true),
            (json!({"matchExpressions": [{"key": "n", "operator": "Lt", "values": ["6"]}]}), false),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w1"]}]}), true),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w2"]}]}), false),
        ] {
            let parsed: NodeSelectorTerm = serde_json::from_value(term.clone()).unwrap();
            assert_eq!(matches_term(&parsed, &node), expected, "{term}");
        }
    }
}
