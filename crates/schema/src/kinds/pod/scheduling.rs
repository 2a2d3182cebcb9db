//! Validation of tolerations, affinity, topology spread constraints and scheduling gates.

use std::collections::{HashMap, HashSet};

use tricorn_meta::{FieldError, FieldPath, names};

use crate::validation::{ErrorList, Field, metadata};

/// Validates the scheduling fields of a pod spec.
pub(super) fn validate(spec: &Field<'_>, errors: &mut ErrorList) {
    validate_node_affinity(&spec.at("affinity.nodeAffinity"), errors);
    for kind in ["podAffinity", "podAntiAffinity"] {
        validate_pod_affinity(&spec.get("affinity").get(kind), errors);
    }
    validate_gates(&spec.get("schedulingGates"), errors);
    validate_topology_spread(&spec.get("topologySpreadConstraints"), errors);
    validate_tolerations(&spec.get("tolerations"), errors);
}

fn validate_gates(list: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for gate in list.items() {
        let name = gate.get("name").with_path(gate.path);
        name.check_format(names::qualified_name, errors);
        name.check_unique(&mut seen, errors);
    }
}

/// The taint effects.
pub(crate) const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub(crate) fn validate_tolerations(list: &Field<'_>, errors: &mut ErrorList) {
    for item in list.items() {
        let (key, operator, value, effect) = (item.get("key"), item.get("operator"), item.get("value"), item.get("effect"));
        key.check_format_if_set(names::qualified_name, errors);
        if key.is_empty() && operator.text() != "Exists" {
            let message = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            operator.invalid_with_value(operator.text(), message, errors);
        }
        if item.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
            effect.invalid_with_value(effect.text(), "effect must be 'NoExecute' when `tolerationSeconds` is set", errors);
        }
        match operator.text() {
            "" | "Equal" => {
                let problems = names::label_value(value.text());
                if !problems.is_empty() {
                    operator.invalid_with_value(value.text(), problems.join(";"), errors);
                }
            }
            "Exists" if !value.is_empty() => {
                operator.invalid_with_value(value.text(), "value must be empty when `operator` is 'Exists'", errors)
            }
            "Exists" => {}
            "Lt" | "Gt" => operator.unsupported(&["Equal", "Exists", "Lt", "Gt"], errors),
            _ => operator.unsupported(&["Equal", "Exists"], errors),
        }
        effect.check_one_of_if_set(&EFFECTS, errors);
    }
}

/// An update can add tolerations and change `tolerationSeconds`, but cannot remove any.
pub(super) fn validate_tolerations_update(new: &Field<'_>, previous: &Field<'_>, errors: &mut ErrorList) {
    if new.value == previous.value {
        return;
    }
    fn bare<'a>(toleration: Field<'a>) -> [&'a str; 4] {
        ["key", "operator", "value", "effect"].map(|field| toleration.get(field).text())
    }
    let kept: HashSet<_> = new.items().map(bare).collect();
    if !previous.items().all(|old| kept.contains(&bare(old))) {
        return new.forbidden("existing toleration can not be modified except its tolerationSeconds", errors);
    }
    validate_tolerations(new, errors);
}

/// The node selector and affinity of a gated pod can only be narrowed.
pub(super) fn validate_gated_update(current: &Field<'_>, previous: &Field<'_>, errors: &mut ErrorList) {
    let (new, old) = (current.get("nodeSelector"), previous.get("nodeSelector"));
    metadata::validate_labels(&new, errors);
    if old.entries().any(|(key, value)| new.value.get(key) != Some(value.value)) {
        new.invalid("only additions to spec.nodeSelector are allowed (no mutations or deletions)", errors);
    }
    validate_node_affinity(&current.at("affinity.nodeAffinity"), errors);
    const TERMS: &str = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    let (field, earlier) = (current.at(TERMS), previous.at(TERMS));
    if earlier.is_empty() {
        return;
    }
    if earlier.len() != field.len() {
        return field.invalid("no additions/deletions to non-empty NodeSelectorTerms list are allowed", errors);
    }
    for (new, old) in field.items().zip(earlier.items()) {
        if !only_adds_requirements(&new, &old) {
            new.invalid("only additions are allowed (no mutations or deletions)", errors);
        }
    }
}

/// Whether a term keeps its old requirements as a prefix. An empty term matches no nodes, and must stay empty.
fn only_adds_requirements(new: &Field<'_>, old: &Field<'_>) -> bool {
    let lists = ["matchExpressions", "matchFields"];
    if lists.iter().all(|key| old.get(key).is_empty()) {
        return lists.iter().all(|key| new.get(key).is_empty());
    }
    lists.iter().all(|key| {
        let (new, old) = (new.get(key), old.get(key));
        new.len() >= old.len() && new.items().zip(old.items()).all(|(a, b)| a.value == b.value)
    })
}

fn validate_node_affinity(field: &Field<'_>, errors: &mut ErrorList) {
    let required = field.get("requiredDuringSchedulingIgnoredDuringExecution");
    if required.is_set() {
        validate_node_selector(&required, errors);
    }
    for preferred in field.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
        validate_weight(&preferred, errors);
        validate_node_term(&preferred.get("preference"), false, errors);
    }
}

fn validate_weight(field: &Field<'_>, errors: &mut ErrorList) {
    let weight = field.get("weight");
    if !(1..=100).contains(&weight.int().unwrap_or(0)) {
        weight.invalid_with_value(weight.int().unwrap_or(0), "must be in the range 1-100", errors);
    }
}

/// Validates a node selector, which needs at least one term.
pub(crate) fn validate_node_selector(field: &Field<'_>, errors: &mut ErrorList) {
    let terms = field.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required("must have at least one node selector term", errors);
    }
    terms.items().for_each(|term| validate_node_term(&term, true, errors));
}

/// Validates a node selector term. Invalid label values are errors only in a required term.
fn validate_node_term(term: &Field<'_>, must_hold: bool, errors: &mut ErrorList) {
    for expression in term.get("matchExpressions").items() {
        validate_node_requirement(&expression, errors);
        expression.get("key").check_format(names::qualified_name, errors);
        if must_hold {
            expression.get("values").items().for_each(|v| v.check_format(names::label_value, errors));
        }
    }
    for field in term.get("matchFields").items() {
        validate_field_requirement(&field, errors);
    }
}

fn validate_node_requirement(field: &Field<'_>, errors: &mut ErrorList) {
    let (operator, values) = (field.get("operator"), field.get("values"));
    metadata::validate_operands(&operator, &values, errors);
    match operator.text() {
        "Gt" | "Lt" if values.len() != 1 => values.required("must be specified single value when `operator` is 'Lt' or 'Gt'", errors),
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        _ => operator.invalid_with_value(operator.text(), "not a valid selector operator", errors),
    }
}

/// Validates a `matchFields` requirement, which only supports the node's name.
fn validate_field_requirement(field: &Field<'_>, errors: &mut ErrorList) {
    let (key, operator, values) = (field.get("key"), field.get("operator"), field.get("values"));
    match operator.text() {
        "In" | "NotIn" if values.len() != 1 => {
            values.required("must be only one value when `operator` is 'In' or 'NotIn' for node field selector", errors);
        }
        "In" | "NotIn" => {}
        _ => operator.invalid_with_value(operator.text(), "not a valid selector operator", errors),
    }
    if key.text() == "metadata.name" {
        values.items().for_each(|v| v.check_format(names::dns1123_subdomain, errors));
    } else {
        key.invalid_with_value(key.text(), "not a valid field selector key", errors);
    }
}

fn validate_pod_affinity(field: &Field<'_>, errors: &mut ErrorList) {
    for term in field.get("requiredDuringSchedulingIgnoredDuringExecution").items() {
        validate_pod_term(&term, errors);
    }
    for preferred in field.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
        validate_weight(&preferred, errors);
        validate_pod_term(&preferred.get("podAffinityTerm"), errors);
    }
}

fn validate_pod_term(term: &Field<'_>, errors: &mut ErrorList) {
    let selector = term.get("labelSelector");
    metadata::validate_selector(&selector, errors);
    metadata::validate_selector(&term.get("namespaceSelector"), errors);
    let reported = term.path.child("namespace");
    term.get("namespaces").items().for_each(|n| n.with_path(reported.clone()).check_format(names::dns1123_label, errors));
    let (same, other) = (term.get("matchLabelKeys"), term.get("mismatchLabelKeys"));
    validate_label_keys(&same, &selector, errors);
    validate_label_keys(&other, &selector, errors);
    validate_keys_not_in_selector(&same, &selector, &term.path, errors);
    let others: HashSet<&str> = other.items().map(|key| key.text()).collect();
    for key in same.items().filter(|key| others.contains(key.text())) {
        key.invalid("exists in both matchLabelKeys and mismatchLabelKeys", errors);
    }
    let key = term.get("topologyKey");
    if key.is_empty() {
        key.required("can not be empty", errors);
    }
    key.check_format(names::qualified_name, errors);
}

/// Validates `matchLabelKeys` or `mismatchLabelKeys`.
fn validate_label_keys(keys: &Field<'_>, selector: &Field<'_>, errors: &mut ErrorList) {
    if !keys.is_empty() && !selector.is_set() {
        return keys.forbidden("must not be specified when labelSelector is not set", errors);
    }
    keys.items().for_each(|k| k.check_format(names::qualified_name, errors));
}

/// Preparation adds each of `keys` to the selector once, so a second occurrence came from the client. For a key that is listed twice,
/// upstream reports the last index.
fn validate_keys_not_in_selector(keys: &Field<'_>, selector: &Field<'_>, reported: &FieldPath, errors: &mut ErrorList) {
    let labels = selector.get("matchLabels");
    let mut seen: HashSet<&str> = labels.entries().map(|(key, _)| key).collect();
    let positions: HashMap<&str, usize> = keys.items().map(|key| key.text()).zip(0..).collect();
    for key in selector.get("matchExpressions").items().map(|e| e.get("key")) {
        if let (false, Some(position)) = (seen.insert(key.text()), positions.get(key.text())) {
            errors.push(FieldError::invalid(&reported.index(*position), key.text(), "exists in both matchLabelKeys and labelSelector"));
        }
    }
}

fn validate_topology_spread(list: &Field<'_>, errors: &mut ErrorList) {
    let last: HashMap<_, _> = list.items().map(|c| (c.get("topologyKey").text(), c.get("whenUnsatisfiable").text())).zip(0..).collect();
    for (i, constraint) in list.items().enumerate() {
        let (skew, key, action) = (constraint.get("maxSkew"), constraint.get("topologyKey"), constraint.get("whenUnsatisfiable"));
        if skew.int().unwrap_or(0) <= 0 {
            skew.invalid_with_value(skew.int().unwrap_or(0), "must be greater than zero", errors);
        }
        if key.is_empty() {
            key.required("can not be empty", errors);
        }
        action.check_one_of(&["DoNotSchedule", "ScheduleAnyway"], errors);
        if last.get(&(key.text(), action.text())) != Some(&i) {
            let path = constraint.path.child("{topologyKey, whenUnsatisfiable}");
            errors.push(FieldError::duplicate(&path, format!("{{{}, {}}}", key.text(), action.text())));
        }
        let domains = constraint.get("minDomains");
        domains.check_positive(errors);
        if domains.is_set() && action.text() != "DoNotSchedule" {
            let message = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}", action.text());
            domains.invalid(message, errors);
        }
        for key in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            constraint.get(key).check_one_of_if_set(&["Honor", "Ignore"], errors);
        }
        let (keys, selector) = (constraint.get("matchLabelKeys"), constraint.get("labelSelector"));
        validate_label_keys(&keys, &selector, errors);
        validate_keys_not_in_selector(&keys, &selector, &constraint.path, errors);
        metadata::validate_selector(&selector, errors);
    }
}
