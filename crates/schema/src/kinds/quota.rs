//! Validation of LimitRanges and ResourceQuotas.

use std::collections::{BTreeMap, HashSet};

use tricorn_meta::{FieldError, Quantity, names};

use super::pod::resources::{self, ResourceScope};
use crate::validation::{ErrorList, Field};

/// Validates a limit range.
pub(super) fn validate_limit_range(object: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for limit in object.at("spec.limits").items() {
        validate_limit(&limit, &mut seen, errors);
    }
}

fn validate_limit<'a>(limit: &Field<'a>, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    let kind = limit.get("type");
    let problem = names::qualified_name(kind.text());
    if problem.is_empty() && !kind.text().contains('/') && !["Pod", "Container", "PersistentVolumeClaim"].contains(&kind.text()) {
        kind.invalid("must be a standard limit type or fully qualified", errors);
    }
    problem.into_iter().for_each(|problem| kind.invalid_with_value(kind.text(), problem, errors));
    kind.check_unique(seen, errors);
    let scope = if matches!(kind.text(), "Pod" | "Container") { ResourceScope::Container } else { ResourceScope::Any };
    let read = |key: &str, errors: &mut ErrorList| -> BTreeMap<&'a str, Quantity> {
        let list = limit.get(key);
        if kind.text() == "Pod" && key.starts_with("default") && !list.is_empty() {
            list.forbidden("may not be specified when `type` is 'Pod'", errors);
            return BTreeMap::new();
        }
        let mut found = BTreeMap::new();
        for (name, amount) in list.entries() {
            resources::validate_name(scope, name, &amount, errors);
            found.extend(amount.quantity(errors).map(|quantity| (name, quantity)));
        }
        found
    };
    let [max, min, limits, requests] = ["max", "min", "default", "defaultRequest"].map(|key| read(key, errors));
    if kind.text() == "PersistentVolumeClaim" && !min.contains_key("storage") && !max.contains_key("storage") {
        let message = "either minimum or maximum storage value is required, but neither was provided";
        limit.get("limits").required(message, errors);
    }
    let ratios = read("maxLimitRequestRatio", errors);
    // Each ordered pair of bounds: lower, upper, the field to report, their names in the message, and whether to report the upper value.
    let pairs = [
        (&min, &max, "min", "min value", "max value", false),
        (&min, &requests, "defaultRequest", "min value", "default request value", true),
        (&requests, &max, "defaultRequest", "default request value", "max value", false),
        (&requests, &limits, "defaultRequest", "default request value", "default limit value", false),
        (&min, &limits, "default", "min value", "default value", false),
        (&limits, &max, "default", "default value", "max value", true),
    ];
    for (lower, upper, reported, low_name, high_name, shows_upper) in pairs {
        for (name, low) in lower {
            let Some(high) = upper.get(name).filter(|high| low > *high) else { continue };
            let path = limit.get(reported).path.key(name);
            let displayed = if shows_upper { high } else { low };
            errors.push(FieldError::invalid(&path, displayed.to_string(), format!("{low_name} {low} is greater than {high_name} {high}")));
        }
    }
    for (name, ratio) in &ratios {
        let path = limit.get("maxLimitRequestRatio").path.key(name);
        if *ratio < Quantity::from_integer(1) {
            errors.push(FieldError::invalid(&path, ratio.to_string(), format!("ratio {ratio} is less than 1")));
        }
        if let (Some(min), Some(max)) = (min.get(name), max.get(name)) {
            let most = max.milli_value() as f64 / min.milli_value() as f64;
            if ratio.milli_value() as f64 / 1000.0 > most {
                let message = format!("ratio {ratio} is greater than max/min = {most:.6}");
                errors.push(FieldError::invalid(&path, ratio.to_string(), message));
            }
        }
    }
    for (name, request) in &requests {
        let Some(other) = limits.get(name).filter(|l| *l != request && !resources::can_overcommit(name)) else { continue };
        let path = limit.get("defaultRequest").path.key(name);
        let message = format!("default value {other} must equal to defaultRequest value {request} in {name}");
        errors.push(FieldError::invalid(&path, request.to_string(), message));
    }
}

const SCOPES: [&str; 7] =
    ["Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "PriorityClass", "CrossNamespacePodAffinity", "VolumeAttributesClass"];

/// Validates a quota.
pub(super) fn validate_quota(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    validate_resource_list(&spec.get("hard"), errors);
    let scopes = spec.get("scopes");
    let named: Vec<&str> = scopes.items().map(|s| s.text()).collect();
    for scope in &named {
        validate_scope(scope, &spec, &scopes, &scopes, errors);
    }
    validate_scope_conflicts(&named, &scopes, errors);
    let selector = spec.get("scopeSelector");
    let expressions = selector.get("matchExpressions");
    let mut named = Vec::new();
    for expression in expressions.items().map(|e| e.with_path(expressions.path.clone())) {
        let (scope, operator, values) = (expression.get("scopeName"), expression.get("operator"), expression.get("values"));
        validate_scope(scope.text(), &spec, &scope, &selector.with_path(expressions.path.clone()), errors);
        if SCOPES[..4].contains(&scope.text()) || scope.text() == "CrossNamespacePodAffinity" {
            let message = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            if operator.text() != "Exists" {
                operator.invalid_with_value(operator.text(), message, errors);
            }
        }
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required("must be at least one value when `operator` is 'In' or 'NotIn' for scope selector", errors);
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values.invalid("must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector", errors);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => operator.invalid_with_value(operator.text(), "not a valid selector operator", errors),
        }
        named.push(scope.text());
    }
    validate_scope_conflicts(&named, &scopes.with_path(expressions.path), errors);
}

fn validate_resource_list(list: &Field<'_>, errors: &mut ErrorList) {
    for (name, amount) in list.entries() {
        resources::validate_name(ResourceScope::Quota, name, &amount, errors);
        resources::validate_quantity(name, &amount, errors);
    }
}

/// A scope must be known, and must apply to all resources in `spec.hard`.
fn validate_scope(scope: &str, spec: &Field<'_>, unknown: &Field<'_>, inapplicable: &Field<'_>, errors: &mut ErrorList) {
    if !SCOPES.contains(&scope) {
        unknown.invalid("unsupported scope", errors);
        return;
    }
    let is_inapplicable = |name: &str| {
        let computed = name.strip_prefix("requests.").or(name.strip_prefix("limits.")).unwrap_or(name);
        let fits = match scope {
            "BestEffort" => name == "pods",
            "VolumeAttributesClass" => matches!(name, "persistentvolumeclaims" | "requests.storage"),
            _ => name == "pods" || matches!(computed, "cpu" | "memory"),
        };
        resources::is_standard_quota_resource(name) && !fits
    };
    if spec.get("hard").entries().any(|(name, _)| is_inapplicable(name)) {
        inapplicable.invalid("unsupported scope applied to resource", errors);
    }
}

fn validate_scope_conflicts(named: &[&str], field: &Field<'_>, errors: &mut ErrorList) {
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| named.contains(scope)) {
            field.invalid("conflicting scopes", errors);
        }
    }
}

/// The scopes of a quota are immutable.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let sorted = |of: &Field<'_>| {
        let mut scopes: Vec<String> = of.at("spec.scopes").items().map(|s| s.text().to_owned()).collect();
        scopes.sort();
        scopes.dedup();
        scopes
    };
    if sorted(object) != sorted(old_object) {
        object.at("spec.scopes").invalid("field is immutable", errors);
    }
}

/// Validates a quota's status.
pub(super) fn validate_status(object: &Field<'_>, errors: &mut ErrorList) {
    validate_resource_list(&object.at("status.hard"), errors);
    validate_resource_list(&object.at("status.used"), errors);
}
