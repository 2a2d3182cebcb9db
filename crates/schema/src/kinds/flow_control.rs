//! Validation for API Priority and Fairness: FlowSchemas and PriorityLevelConfigurations.

use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::{FieldError, names};

use super::diff::describe_changes;
use crate::validation::{ErrorList, Field};

const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: [&str; 9] = ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

/// Validates a flow schema.
pub(super) fn validate_flow_schema(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let (precedence, level) = (spec.get("matchingPrecedence"), spec.at("priorityLevelConfiguration.name"));
    match precedence.int().unwrap_or(0) {
        n if n <= 0 => precedence.invalid_with_value(n, "must be a positive value", errors),
        n if n > PRECEDENCE_MAX => precedence.invalid(format!("must not be greater than {PRECEDENCE_MAX}"), errors),
        1 if object.at("metadata.name").text() != "exempt" => {
            precedence.invalid("only the schema named 'exempt' may have matchingPrecedence 1", errors);
        }
        _ => {}
    }
    if spec.get("distinguisherMethod").is_set() {
        let kind = spec.at("distinguisherMethod.type");
        if !["ByNamespace", "ByUser"].contains(&kind.text()) {
            let reported = json!({"Type": kind.text()});
            errors.push(FieldError::not_supported(&kind.path, reported, &["ByNamespace", "ByUser"]));
        }
    }
    if level.is_empty() {
        level.required("must reference a priority level", errors);
    } else {
        level.check_format(names::dns1123_subdomain, errors);
    }
    for rule in spec.get("rules").items() {
        let (subjects, resources, others) = (rule.get("subjects"), rule.get("resourceRules"), rule.get("nonResourceRules"));
        if subjects.is_empty() {
            subjects.required("subjects must contain at least one value", errors);
        }
        subjects.items().for_each(|s| validate_subject(&s, errors));
        if resources.is_empty() && others.is_empty() {
            rule.required("at least one of resourceRules and nonResourceRules has to be non-empty", errors);
        }
        resources.items().for_each(|r| validate_resource_rule(&r, errors));
        others.items().for_each(|r| validate_non_resource_rule(&r, errors));
    }
    let name = object.at("metadata.name").text();
    if mandatory_schema_spec(name).is_some_and(|fixed| !describe_changes(&spec.path, &fixed, spec.value).is_empty()) {
        spec.invalid(format!("spec of '{name}' must equal the fixed value"), errors);
    }
    validate_status(object, errors);
}

/// The fixed spec of a mandatory FlowSchema, which matches what the API server bootstraps.
fn mandatory_schema_spec(name: &str) -> Option<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let (precedence, method, subjects) = match name {
        "exempt" => (1, Value::Null, json!([group("system:masters")])),
        "catch-all" => (PRECEDENCE_MAX, json!({"type": "ByUser"}), json!([group("system:unauthenticated"), group("system:authenticated")])),
        _ => return None,
    };
    let resources = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true});
    let others = json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
    let rule = json!({"subjects": subjects, "resourceRules": [resources], "nonResourceRules": [others]});
    let level = json!({"name": name});
    Some(json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": level, "distinguisherMethod": method, "rules": [rule]}))
}

/// Validates the status of either kind: condition types must be set and unique.
pub(super) fn validate_status(object: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for condition in object.at("status.conditions").items() {
        condition.get("type").check_unique(&mut seen, errors);
        condition.get("type").require(errors);
    }
}

fn validate_subject(cursor: &Field<'_>, errors: &mut ErrorList) {
    const FIELDS: [(&str, &str); 3] = [("User", "user"), ("Group", "group"), ("ServiceAccount", "serviceAccount")];
    let kind = cursor.get("kind").text();
    let Some((_, field)) = FIELDS.iter().find(|(name, _)| *name == kind) else {
        return cursor.get("kind").unsupported(&["Group", "ServiceAccount", "User"], errors);
    };
    let inner = cursor.get(field);
    if !inner.is_set() {
        inner.required(&format!("{field} is required when subject kind is '{kind}'"), errors);
    } else {
        let (name, namespace) = (inner.get("name"), inner.get("namespace"));
        name.require(errors);
        if kind == "ServiceAccount" {
            if name.text() != "*" {
                name.check_format_if_set(names::dns1123_subdomain, errors);
            }
            if namespace.is_empty() {
                namespace.required("must specify namespace for service account", errors);
            } else {
                namespace.check_format(names::dns1123_label, errors);
            }
        }
    }
    for (name, other) in FIELDS.iter().filter(|(name, other)| *name != kind && cursor.get(other).is_set()) {
        cursor.get(other).forbidden(&format!("{other} is forbidden when subject kind is not '{name}'"), errors);
    }
}

/// The list must not be empty, and `*` must be its only item. Returns whether it has `*`.
fn validate_wildcard_list(list: &Field<'_>, missing: &str, others: &str, errors: &mut ErrorList) -> bool {
    let star = list.items().any(|item| item.text() == "*");
    if list.is_empty() {
        list.required(missing, errors);
    } else if star && list.len() > 1 {
        list.invalid(format!("if '*' is present, must not specify other {others}"), errors);
    }
    star
}

fn validate_verbs(list: &Field<'_>, errors: &mut ErrorList) {
    if !validate_wildcard_list(list, "verbs must contain at least one value", "verbs", errors)
        && list.items().any(|v| !VERBS.contains(&v.text()))
    {
        list.unsupported(&VERBS, errors);
    }
}

fn validate_resource_rule(rule: &Field<'_>, errors: &mut ErrorList) {
    validate_verbs(&rule.get("verbs"), errors);
    validate_wildcard_list(&rule.get("apiGroups"), "resource rules must supply at least one api group", "api groups", errors);
    validate_wildcard_list(&rule.get("resources"), "resource rules must supply at least one resource", "resources", errors);
    let namespaces = rule.get("namespaces");
    if namespaces.is_empty() && rule.get("clusterScope").flag() {
        return;
    }
    let message = "resource rules that are not cluster scoped must supply at least one namespace";
    if !validate_wildcard_list(&namespaces, message, "namespaces", errors) {
        for namespace in namespaces.items() {
            for problem in names::dns1123_label(namespace.text()) {
                namespace.invalid(format!("each member of this list must be '*' or a DNS-1123 label; {problem}"), errors);
            }
        }
    }
}

fn validate_non_resource_rule(rule: &Field<'_>, errors: &mut ErrorList) {
    validate_verbs(&rule.get("verbs"), errors);
    let urls = rule.get("nonResourceURLs");
    if validate_wildcard_list(&urls, "nonResourceURLs must contain at least one value", "non-resource URLs", errors) {
        return;
    }
    for url in urls.items() {
        let text = url.text();
        let stars = text.matches('*').count();
        match text {
            "" => url.invalid("must not be empty", errors),
            "/" => {}
            _ if !text.starts_with('/') => url.invalid("must start with slash", errors),
            _ if text.contains(' ') => url.invalid("must not contain white-space", errors),
            _ if text.contains("//") => url.invalid("must not contain double slash", errors),
            _ if stars > 1 || (stars == 1 && !text.ends_with("/*")) => url.invalid("wildcard can only do suffix matching", errors),
            _ => {}
        }
    }
}

/// An annotation that only v1beta3 used, to preserve zero shares.
const PRESERVE_ZERO_ANNOTATION: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

/// Validates a priority level.
pub(super) fn validate_priority_level(object: &Field<'_>, errors: &mut ErrorList) {
    let (spec, annotations) = (object.get("spec"), object.at("metadata.annotations"));
    if annotations.value.get(PRESERVE_ZERO_ANNOTATION).is_some() {
        annotations.forbidden(&format!("annotation '{PRESERVE_ZERO_ANNOTATION}' is forbidden"), errors);
    }
    validate_mandatory_level(object.at("metadata.name").text(), &spec, errors);
    validate_status(object, errors);
    let (kind, limited, exempt) = (spec.get("type"), spec.get("limited"), spec.get("exempt"));
    if (object.at("metadata.name").text() == "exempt") != (kind.text() == "Exempt") {
        kind.invalid_with_value(kind.text(), "must be 'Exempt' if and only if `name` is 'exempt'", errors);
    }
    match kind.text() {
        "Exempt" if limited.is_set() => limited.forbidden("must be nil if the type is not Limited", errors),
        "Limited" if exempt.is_set() => exempt.forbidden("must be nil if the type is Limited", errors),
        _ => {}
    }
    match kind.text() {
        "Exempt" => validate_shares(&exempt, errors),
        "Limited" if !limited.is_set() => limited.required("must not be empty when type is Limited", errors),
        "Limited" => {
            validate_shares(&limited, errors);
            let borrowing_limit = limited.get("borrowingLimitPercent");
            if borrowing_limit.int().is_some_and(|n| n < 0) {
                borrowing_limit.invalid("if specified, must be a non-negative integer", errors);
            }
            validate_limit_response(&limited.get("limitResponse"), errors);
        }
        _ => kind.unsupported(&["Exempt", "Limited"], errors),
    }
}

/// The mandatory levels have a fixed spec, except that administrators can change `spec.exempt`.
fn validate_mandatory_level(name: &str, spec: &Field<'_>, errors: &mut ErrorList) {
    let (fixed, except) = match name {
        "exempt" => (json!({"type": "Exempt", "exempt": spec.get("exempt").value}), " except the 'spec.exempt' field"),
        "catch-all" => {
            let limited = json!({"nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"}});
            (json!({"type": "Limited", "limited": limited}), "")
        }
        _ => return,
    };
    if !describe_changes(&spec.path, &fixed, spec.value).is_empty() {
        spec.invalid(format!("spec of '{name}'{except} must equal the fixed value"), errors);
    }
}

fn validate_shares(field: &Field<'_>, errors: &mut ErrorList) {
    let (shares, lendable) = (field.get("nominalConcurrencyShares"), field.get("lendablePercent"));
    if shares.int().is_some_and(|n| n < 0) {
        shares.invalid("must be a non-negative integer", errors);
    }
    lendable.check_range(0, 100, errors);
}

const QUEUES_MAX: i64 = 10_000_000;
const ENTROPY_MAX_BITS: f64 = 60.0;

fn validate_limit_response(field: &Field<'_>, errors: &mut ErrorList) {
    let queuing = field.get("queuing");
    match field.get("type").text() {
        "Reject" if queuing.is_set() => queuing.forbidden("must be nil if limited.limitResponse.type is not Limited", errors),
        "Reject" => {}
        "Queue" if !queuing.is_set() => queuing.required("must not be empty if limited.limitResponse.type is Limited", errors),
        "Queue" => {
            let [queues, hand, length] = ["queues", "handSize", "queueLengthLimit"].map(|key| queuing.get(key));
            for number in [&queues, &hand, &length].into_iter().filter(|n| n.int().is_some_and(|n| n <= 0)) {
                number.invalid("must be positive", errors);
            }
            let (deck, cards) = (queues.int().unwrap_or(0), hand.int().unwrap_or(0));
            let bits = ((deck as f64).log2() * cards as f64).ceil();
            if deck > QUEUES_MAX {
                queues.invalid(format!("must not be greater than {QUEUES_MAX}"), errors);
            }
            if cards <= 0 {
                return;
            }
            if cards > deck {
                hand.invalid(format!("should not be greater than queues ({deck})"), errors);
            } else if bits > ENTROPY_MAX_BITS {
                let message =
                    format!("required entropy bits of deckSize {deck} and handSize {cards} should not be greater than {ENTROPY_MAX_BITS}");
                hand.invalid(message, errors);
            }
        }
        _ => field.get("type").unsupported(&["Queue", "Reject"], errors),
    }
}
