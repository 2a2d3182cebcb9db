//! Defaults of workload kinds.

use serde_json::{Value, json};
use tricorn_meta::json::{get, text};

use super::set_if_missing;

pub(super) fn deployment(object: &mut Value) {
    if text(object, "spec.strategy.type") == "RollingUpdate" {
        rolling_update(object, "/spec/strategy", &[("maxUnavailable", json!("25%")), ("maxSurge", json!("25%"))]);
    }
}

/// `rollingUpdate` is only created if no strategy type is given.
pub(super) fn stateful_set(object: &mut Value) {
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    // Overwrite whatever type the client sent.
    for claim in spec.get_mut("volumeClaimTemplates").and_then(Value::as_array_mut).into_iter().flatten().filter(|claim| claim.is_object())
    {
        (claim["apiVersion"], claim["kind"]) = (json!("v1"), json!("PersistentVolumeClaim"));
    }
    let Some(strategy) = spec.get_mut("updateStrategy").and_then(Value::as_object_mut) else { return };
    if strategy.get("type").and_then(Value::as_str).unwrap_or_default().is_empty() {
        set_if_missing(strategy, "rollingUpdate", || json!({}));
    }
    set_if_missing(strategy, "type", || json!("RollingUpdate"));
    let rolls = strategy.get("type").and_then(Value::as_str) == Some("RollingUpdate");
    if let Some(rolling) = strategy.get_mut("rollingUpdate").and_then(Value::as_object_mut).filter(|_| rolls) {
        set_if_missing(rolling, "partition", || json!(0));
        set_if_missing(rolling, "maxUnavailable", || json!(1));
    }
}

pub(super) fn daemon_set(object: &mut Value) {
    if text(object, "spec.updateStrategy.type") == "RollingUpdate" {
        rolling_update(object, "/spec/updateStrategy", &[("maxUnavailable", json!(1)), ("maxSurge", json!(0))]);
    }
}

fn rolling_update(object: &mut Value, strategy: &str, values: &[(&str, Value)]) {
    let Some(strategy) = object.pointer_mut(strategy).and_then(Value::as_object_mut) else { return };
    set_if_missing(strategy, "rollingUpdate", || json!({}));
    if let Some(rolling) = strategy.get_mut("rollingUpdate").and_then(Value::as_object_mut) {
        values.iter().for_each(|(key, value)| set_if_missing(rolling, key, || value.clone()));
    }
}

/// Defaults the selector and labels to the template's labels.
pub(super) fn replication_controller(object: &mut Value) {
    let Some(labels) = get(object, "spec.template.metadata.labels").filter(|l| l.as_object().is_some_and(|l| !l.is_empty())).cloned()
    else {
        return;
    };
    default_labels(object, &labels);
    if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
        && spec.get("selector").and_then(Value::as_object).is_none_or(|s| s.is_empty())
    {
        spec.insert("selector".to_owned(), labels);
    }
}

fn default_labels(object: &mut Value, labels: &Value) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if metadata.get("labels").and_then(Value::as_object).is_none_or(|l| l.is_empty()) {
        metadata.insert("labels".to_owned(), labels.clone());
    }
}

/// Defaults `completions` and `parallelism` by which of them is set, and `backoffLimit` by whether `backoffLimitPerIndex` is.
pub(super) fn job(object: &mut Value) {
    // A Job without a selector inherits its template's labels later, once the generated ones are added.
    let labels = get(object, "spec.selector").and(get(object, "spec.template.metadata.labels"));
    if let Some(labels) = labels.filter(|l| l.as_object().is_some_and(|l| !l.is_empty())).cloned() {
        default_labels(object, &labels);
    }
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let given = |key: &str| spec.get(key).is_some_and(|v| !v.is_null());
    let both_missing = !given("completions") && !given("parallelism");
    let backoff = if given("backoffLimitPerIndex") { i32::MAX } else { 6 };
    let replacement = if given("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    if both_missing {
        set_if_missing(spec, "completions", || json!(1));
    }
    set_if_missing(spec, "parallelism", || json!(1));
    set_if_missing(spec, "backoffLimit", || json!(backoff));
    set_if_missing(spec, "podReplacementPolicy", || json!(replacement));
}
