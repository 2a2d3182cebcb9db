//! Aggregated servers.

use serde_json::{Value, json};
use tricorn_meta::{Timestamp, names};

use super::check::{At, Errors};
use super::metadata;

/// A new one that names no Service is available from now on.
pub(super) fn date_local(new: &mut Value, now: Timestamp) {
    if let (true, Some(new)) = (new["spec"]["service"].is_null(), new.as_object_mut()) {
        let why = "Local APIServices are always available";
        let available =
            json!({"type": "Available", "status": "True", "lastTransitionTime": now.rfc3339(), "reason": "Local", "message": why});
        new.insert("status".to_owned(), json!({"conditions": [available]}));
    }
}

/// The rules for an APIService.
pub(super) fn rules(at: &At<'_>, errors: &mut Errors) {
    let spec = at.get("spec");
    let (group, version) = (spec.get("group"), spec.get("version"));
    let expected = format!("{}.{}", version.text(), group.text());
    // Of one that could be in no path enough has been said.
    let will_do = |name: &str| name == expected || !names::path_segment(name).is_empty();
    metadata::called(at, will_do, &format!("must be `spec.version+\".\"+spec.group`: {expected:?}"), errors);
    if group.is_empty() && version.text() != "v1" {
        group.required("only v1 may have an empty group and it better be legacy kube", errors);
    }
    group.maybe_named(names::dns1123_subdomain, errors);
    version.named(names::dns1035_label, errors);
    for (key, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(key);
        let number = priority.int().unwrap_or(0);
        if !(1..=max).contains(&number) {
            priority.invalid_as(number, format!("must be positive and less than {max}"), errors);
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
    service.needs(&["namespace", "name"], errors);
    if let Some(number) = service.get("port").int() {
        for wrong in names::port_number(number) {
            service.get("port").invalid(format!("port is not valid: {wrong}"), errors);
        }
    }
    if insecure.flag() && !bundle.is_empty() {
        insecure.invalid("may not be true if caBundle is present", errors);
    }
}
