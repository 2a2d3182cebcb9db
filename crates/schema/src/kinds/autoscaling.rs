//! Validation of HorizontalPodAutoscalers and PodDisruptionBudgets.

use tricorn_meta::{Quantity, names};

use super::pod::resources::{self, ResourceScope};
use crate::validation::{ErrorList, Field, validate_int_or_percent};

/// Validates a disruption budget.
pub(super) fn validate_disruption_budget(spec: &Field<'_>, errors: &mut ErrorList) {
    let (low, high) = (spec.get("minAvailable"), spec.get("maxUnavailable"));
    if low.is_set() && high.is_set() {
        spec.invalid("minAvailable and maxUnavailable cannot be both set", errors);
    }
    for field in [low, high] {
        validate_int_or_percent(&field, errors);
        crate::validation::validate_max_100_percent(&field, errors);
    }
    crate::validation::metadata::validate_selector(&spec.get("selector"), errors);
    spec.get("unhealthyPodEvictionPolicy").check_one_of_if_set(&["AlwaysAllow", "IfHealthyBudget"], errors);
}

/// Validates an autoscaler.
pub(super) fn validate_autoscaler(spec: &Field<'_>, errors: &mut ErrorList) {
    let (low, high) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    low.check_non_negative(errors);
    let max = high.int().unwrap_or(0);
    match max {
        0 => high.required("must be set and greater than 0", errors),
        n if n < 0 => high.invalid("must be greater than or equal to 1", errors),
        _ => {}
    }
    if low.int().is_some_and(|n| n > max) {
        high.invalid_with_value(max, "must be greater than or equal to `minReplicas`", errors);
    }
    // ReplicationController is the only scalable kind in the core group.
    let target = spec.get("scaleTargetRef");
    validate_reference(&target, target.get("kind").text() != "ReplicationController", errors);
    let metrics = spec.get("metrics");
    metrics.items().for_each(|m| validate_metric(&m, errors));
    if low.int() == Some(0) && !metrics.items().any(|m| matches!(m.get("type").text(), "Object" | "External")) {
        metrics.forbidden("must specify at least one Object or External metric to support scaling to zero replicas", errors);
    }
    for direction in ["scaleUp", "scaleDown"] {
        let rules = spec.get("behavior").get(direction);
        if rules.is_set() {
            validate_behavior(&rules, errors);
        }
    }
}

/// Validates a cross-version object reference. If `grouped`, its `apiVersion` must have a group.
fn validate_reference(field: &Field<'_>, grouped: bool, errors: &mut ErrorList) {
    field.get("kind").require_format(names::path_segment, errors);
    field.get("name").require_format(names::path_segment, errors);
    let version = field.get("apiVersion");
    let text = version.text();
    if text.matches('/').count() > 1 {
        version.invalid(format!("unexpected GroupVersion string: {text}"), errors);
    } else if grouped && text.split_once('/').is_none_or(|(group, _)| group.is_empty()) {
        version.invalid_with_value(text, "apiVersion must specify API group", errors);
    }
}

const WINDOW_MAX_SECONDS: i64 = 3600;
const PERIOD_MAX_SECONDS: i64 = 1800;

/// Validates the scaling rules for one direction.
fn validate_behavior(rules: &Field<'_>, errors: &mut ErrorList) {
    let window = rules.get("stabilizationWindowSeconds");
    match window.int() {
        Some(n) if n < 0 => window.invalid("must be greater than or equal to zero", errors),
        Some(n) if n > WINDOW_MAX_SECONDS => window.invalid(format!("must be less than or equal to {WINDOW_MAX_SECONDS}"), errors),
        _ => {}
    }
    rules.get("selectPolicy").check_one_of_if_set(&["Disabled", "Max", "Min"], errors);
    let tolerance = rules.get("tolerance");
    if Quantity::from_json(tolerance.value).is_some_and(|q| q.is_negative()) {
        tolerance.invalid("must be greater than or equal to 0", errors);
    }
    let policies = rules.get("policies");
    if policies.is_empty() {
        policies.required("must specify at least one Policy", errors);
    }
    for policy in policies.items() {
        let (kind, value, period) = (policy.get("type"), policy.get("value"), policy.get("periodSeconds"));
        kind.check_one_of(&["Percent", "Pods"], errors);
        for field in [&value, &period] {
            if field.int().unwrap_or(0) <= 0 {
                field.invalid_with_value(field.int().unwrap_or(0), "must be greater than zero", errors);
            }
        }
        if period.int().is_some_and(|n| n > PERIOD_MAX_SECONDS) {
            period.invalid(format!("must be less than or equal to {PERIOD_MAX_SECONDS}"), errors);
        }
    }
}

/// Each metric source type and its field, in the order in which upstream checks them.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

fn validate_metric(metric: &Field<'_>, errors: &mut ErrorList) {
    let kind = metric.get("type");
    if kind.is_empty() {
        kind.required("must specify a metric source type", errors);
    }
    let mut given = SOURCES.iter().map(|(_, field)| *field).filter(|field| metric.get(field).is_set());
    if let Some(first) = given.clone().next() {
        validate_metric_source(first, &metric.get(first), errors);
    }
    let expected = SOURCES.iter().find(|(name, _)| *name == kind.text()).map(|(_, field)| *field);
    match expected.map(|field| metric.get(field)) {
        None => kind.unsupported(&["ContainerResource", "External", "Object", "Pods", "Resource"], errors),
        Some(source) if !source.is_set() => source.required("must populate information for the given metric source", errors),
        Some(_) => {}
    }
    if given.clone().count() != 1 {
        for other in given.by_ref().filter(|field| Some(*field) != expected) {
            metric.get(other).forbidden("must populate the given metric source only", errors);
        }
    }
}

fn validate_metric_source(kind: &str, field: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "resource" => {
            if field.get("name").is_empty() {
                field.get("name").required("must specify a resource name", errors);
            }
        }
        "containerResource" => {
            let (name, container) = (field.get("name"), field.get("container"));
            if name.is_empty() {
                name.required("must specify a resource name", errors);
            } else {
                resources::validate_name(ResourceScope::Container, name.text(), &name, errors);
            }
            if container.is_empty() {
                container.required("must specify a container", errors);
            } else {
                container.check_format(names::dns1123_label, errors);
            }
        }
        _ => {
            if kind == "object" {
                validate_reference(&field.get("describedObject"), false, errors);
            }
            let name = field.at("metric.name");
            if name.is_empty() {
                name.required("must specify a metric name", errors);
            } else {
                name.check_format(names::path_segment, errors);
            }
        }
    }
    validate_target(&field.get("target"), errors);
    validate_target_for_source(kind, &field.get("target"), errors);
}

fn validate_target(field: &Field<'_>, errors: &mut ErrorList) {
    let kind = field.get("type");
    if kind.is_empty() {
        kind.required("must specify a metric target type", errors);
    }
    if !["Utilization", "Value", "AverageValue"].contains(&kind.text()) {
        kind.invalid_with_value(kind.text(), "must be either Utilization, Value, or AverageValue", errors);
    }
    for amount in ["value", "averageValue"].map(|key| field.get(key)).iter().filter(|a| a.is_set()) {
        if Quantity::from_json(amount.value).is_some_and(|q| q <= Quantity::ZERO) {
            amount.invalid("must be positive", errors);
        }
    }
    let share = field.get("averageUtilization");
    if share.int().is_some_and(|n| n < 1) {
        share.invalid("must be greater than 0", errors);
    }
}

/// Validates that the target has the fields that the metric source needs.
fn validate_target_for_source(kind: &str, field: &Field<'_>, errors: &mut ErrorList) {
    let [value, average, share] = ["value", "averageValue", "averageUtilization"].map(|key| field.get(key));
    match kind {
        "pods" if !average.is_set() => average.required("must specify a positive target averageValue", errors),
        "object" if !value.is_set() && !average.is_set() => {
            average.required("must set either a target value or averageValue", errors);
        }
        "external" => match (value.is_set(), average.is_set()) {
            (false, false) => average.required("must set either a target value for metric or a per-pod target", errors),
            (true, true) => value.forbidden("may not set both a target value for metric and a per-pod target", errors),
            _ => {}
        },
        "resource" | "containerResource" => match (share.is_set(), average.is_set()) {
            (false, false) => share.required("must set either a target raw value or a target utilization", errors),
            (true, true) => average.forbidden("may not set both a target raw value and a target utilization", errors),
            _ => {}
        },
        _ => {}
    }
}
