//! Validation of APIServices.

use serde_json::{Value, json};
use tricorn_meta::{Timestamp, names};

use crate::validation::{ErrorList, Field, metadata};

/// Marks an APIService as available if it has no Service: when it is new, or has just lost its Service.
pub(super) fn mark_local_available(new: &mut Value, now: Timestamp) {
    if let (true, Some(new)) = (new["spec"]["service"].is_null(), new.as_object_mut()) {
        let why = "Local APIServices are always available";
        let available =
            json!({"type": "Available", "status": "True", "lastTransitionTime": now.rfc3339(), "reason": "Local", "message": why});
        new.insert("status".to_owned(), json!({"conditions": [available]}));
    }
}

/// Validates an APIService.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let (group, version) = (spec.get("group"), spec.get("version"));
    let expected = format!("{}.{}", version.text(), group.text());
    // A name that is not a valid path segment has already been reported.
    let is_valid = |name: &str| name == expected || !names::path_segment(name).is_empty();
    metadata::validate_derived_name(object, is_valid, &format!("must be `spec.version+\".\"+spec.group`: {expected:?}"), errors);
    if group.is_empty() && version.text() != "v1" {
        group.required("only v1 may have an empty group and it better be legacy kube", errors);
    }
    group.check_format_if_set(names::dns1123_subdomain, errors);
    version.check_format(names::dns1035_label, errors);
    for (key, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(key);
        let number = priority.int().unwrap_or(0);
        if !(1..=max).contains(&number) {
            priority.invalid_with_value(number, format!("must be positive and less than {max}"), errors);
        }
    }
    let (service, bundle, insecure) = (spec.get("service"), spec.get("caBundle"), spec.get("insecureSkipTLSVerify"));
    if !service.is_set() {
        if !bundle.is_empty() {
            bundle.invalid("local APIServices may not have a caBundle", errors);
        }
        if insecure.flag() {
            insecure.invalid("local APIServices may not have insecureSkipTLSVerify", errors);
        }
        return;
    }
    service.require_fields(&["namespace", "name"], errors);
    if let Some(number) = service.get("port").int() {
        for problem in names::port_number(number) {
            service.get("port").invalid(format!("port is not valid: {problem}"), errors);
        }
    }
    if insecure.flag() && !bundle.is_empty() {
        insecure.invalid("may not be true if caBundle is present", errors);
    }
}
