//! Validation of Events. Both API groups store the core type, and errors use its field names. Writes through `events.k8s.io` are validated
//! more strictly.

use tricorn_meta::{FieldPath, names};

use crate::validation::{ErrorList, Field};

/// The limit for `reportingInstance`, `action` and `reason`.
const SHORT_FIELD_MAX_BYTES: usize = 128;
/// The limit for the message.
const NOTE_MAX_BYTES: usize = 1024;

/// Validates an event from either API group. The newer fields are only checked if `eventTime` is set.
pub(super) fn validate(group: &str, object: &Field<'_>, errors: &mut ErrorList) {
    let (about, namespace) = (object.at("involvedObject.namespace"), object.at("metadata.namespace").text());
    let has_event_time = object.get("eventTime").is_set();
    let fits = match (about.text(), has_event_time) {
        ("", false) => matches!(namespace, "" | "default"),
        ("", true) => matches!(namespace, "default" | "kube-system"),
        (other, false) => other == namespace,
        (_, true) => true,
    };
    if !fits {
        about.invalid_with_value(about.text(), "does not match event.namespace", errors);
    }
    if has_event_time {
        let name = if group.is_empty() { "reportingComponent" } else { "reportingController" };
        let controller = object.get("reportingComponent").with_path(FieldPath::new(name));
        controller.require(errors);
        controller.check_format(names::qualified_name, errors);
        for (key, required, max) in [
            ("reportingInstance", true, SHORT_FIELD_MAX_BYTES),
            ("action", true, SHORT_FIELD_MAX_BYTES),
            ("reason", true, SHORT_FIELD_MAX_BYTES),
            ("message", false, NOTE_MAX_BYTES),
        ] {
            let text = object.get(key);
            if required {
                text.require(errors);
            }
            if text.text().len() > max {
                text.invalid_with_value("", format!("can have at most {max} characters"), errors);
            }
        }
    }
    object.at("metadata.namespace").with_path(FieldPath::new("namespace")).check_format(names::dns1123_subdomain, errors);
}

/// Validates a new `events.k8s.io` event: it needs the new fields, and must not set the deprecated ones.
pub(super) fn validate_create(field: &Field<'_>, errors: &mut ErrorList) {
    validate_series(field, errors);
    field.get("eventTime").require(errors);
    let kind = field.get("type");
    if !["Normal", "Warning"].contains(&kind.text()) {
        kind.invalid_with_value("", format!("has invalid value: {}", kind.text()), errors);
    }
    for key in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        let old = field.get(key);
        let is_set = match key {
            "count" => old.int().unwrap_or(0) != 0,
            "source" => ["component", "host"].iter().any(|part| !old.get(part).is_empty()),
            _ => !old.is_empty(),
        };
        if is_set {
            old.invalid_with_value("", "needs to be unset", errors);
        }
    }
}

fn validate_series(field: &Field<'_>, errors: &mut ErrorList) {
    let series = field.get("series");
    if !series.is_set() {
        return;
    }
    let count = series.get("count");
    if count.int().unwrap_or(0) < 2 {
        count.invalid_with_value("", "should be at least 2", errors);
    }
    series.get("lastObservedTime").require(errors);
}

/// Through `events.k8s.io`, only the series of an event can change.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    if object.get("series").value != old_object.get("series").value {
        validate_series(object, errors);
    }
    for key in ["involvedObject", "source", "firstTimestamp", "lastTimestamp", "count", "eventTime", "related"] {
        object.get(key).check_immutable(&old_object.get(key), errors);
    }
    for key in ["reason", "message", "type", "action", "reportingInstance"] {
        object.get(key).check_immutable_text(&old_object.get(key), errors);
    }
    let controller = object.get("reportingComponent").with_path(FieldPath::new("reportingController"));
    controller.check_immutable_text(&old_object.get("reportingComponent"), errors);
}
