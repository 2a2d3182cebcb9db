//! Validation for dynamic resource allocation: ResourceClaims, their templates, DeviceClasses, ResourceSlices and DeviceTaintRules.

mod slice;
mod status;
mod taint_rule;

pub(super) use slice::set_taint_times;
pub(super) use taint_rule::{set_rule_time, validate_rule_status};

use std::collections::HashSet;

use serde_json::Value;
use tricorn_cel::DeviceSelector;
use tricorn_meta::{FieldError, FieldPath, names};

use super::pod::resources::is_extended;
use super::volume;
use crate::validation::{ErrorList, Field, metadata};

pub(super) use status::{drop_deallocated_devices, validate_status};

const REQUESTS_MAX: usize = 32;
const CHOICES_MAX: usize = 8;
const SELECTORS_MAX: usize = 32;
const EXPRESSION_MAX_BYTES: usize = 10 * 1024;
const PARAMETERS_MAX_BYTES: usize = 10 * 1024;

/// The namespace label that, if `true`, allows claims with admin access to devices that others are using.
pub const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

/// The error for this write if its namespace lacks the admin access label. Admin access that was already requested or allocated needs no
/// label.
pub fn admin_access_error(group: &str, kind: &str, new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let first = |object, path, flag| Field::root(object).at(path).items().position(|one| one.at(flag).flag());
    let (requests, results) = ("spec.devices.requests", "status.allocation.devices.results");
    // Upstream reports a template's requests under the path of a claim's.
    let (list, index) = match (group, kind, old) {
        ("resource.k8s.io", "ResourceClaim", None) => (requests, first(new, requests, "exactly.adminAccess")?),
        ("resource.k8s.io", "ResourceClaimTemplate", None) => (requests, first(&new["spec"], requests, "exactly.adminAccess")?),
        ("resource.k8s.io", "ResourceClaim", Some(old)) if first(old, results, "adminAccess").is_none() => {
            (results, first(new, results, "adminAccess")?)
        }
        _ => return None,
    };
    let why = format!("admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the containing namespace");
    Some(FieldError::forbidden(&FieldPath::new(list).index(index).child("adminAccess"), why))
}

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "ResourceClaim" => validate_claim(&object.at("spec.devices"), errors),
        "ResourceClaimTemplate" => {
            let meta = object.at("spec.metadata");
            metadata::validate_annotations(&meta.get("annotations"), errors);
            metadata::validate_labels(&meta.get("labels"), errors);
            let others = meta.map().into_iter().flatten().filter(|(k, v)| !v.is_null() && !matches!(k.as_str(), "annotations" | "labels"));
            others.for_each(|(key, _)| meta.get(key).forbidden("cannot be set", errors));
            validate_claim(&object.at("spec.spec.devices"), errors);
        }
        "DeviceClass" => {
            let spec = object.get("spec");
            validate_selectors(&spec.get("selectors"), errors);
            bounded_items(&spec.get("config"), REQUESTS_MAX, errors).iter().for_each(|c| validate_opaque(c, errors));
            let name = spec.get("extendedResourceName");
            if name.is_set() && !is_extended(name.text()) {
                name.invalid("must be a valid extended resource name", errors);
            }
        }
        "ResourceSlice" => slice::validate_spec(&object.get("spec"), errors),
        "DeviceTaintRule" => taint_rule::validate_spec(&object.get("spec"), errors),
        _ => {}
    }
}

/// The items of a list. If there are more than `max`, reports that and returns none.
fn bounded_items<'a>(list: &Field<'a>, max: usize, errors: &mut ErrorList) -> Vec<Field<'a>> {
    list.check_max_items(max, errors);
    if list.len() > max { Vec::new() } else { list.items().collect() }
}

/// No two items may have the same key.
fn validate_unique(items: &[Field<'_>], key: impl Fn(&Field<'_>) -> String, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for item in items {
        let key = key(item);
        if seen.contains(&key) {
            errors.push(FieldError::duplicate(&item.path, key));
        } else {
            seen.insert(key);
        }
    }
}

fn name_of(item: &Field<'_>) -> String {
    item.get("name").text().to_owned()
}

fn text_of(item: &Field<'_>) -> String {
    item.text().to_owned()
}

fn validate_claim(devices: &Field<'_>, errors: &mut ErrorList) {
    let requests = bounded_items(&devices.get("requests"), REQUESTS_MAX, errors);
    requests.iter().for_each(|r| validate_request(r, errors));
    validate_unique(&requests, name_of, errors);
    let known = request_names(devices);
    for constraint in bounded_items(&devices.get("constraints"), REQUESTS_MAX, errors) {
        validate_references(&constraint.get("requests"), &known, errors);
        let (same, distinct) = (constraint.get("matchAttribute"), constraint.get("distinctAttribute"));
        match [same, distinct].iter().find(|attribute| attribute.is_set()) {
            Some(attribute) => {
                slice::validate_qualified_name(attribute.text(), attribute, errors);
                if !attribute.text().contains('/') {
                    attribute.invalid("a fully qualified name must be a domain and a name separated by a slash", errors);
                }
            }
            // Upstream also says "multiple fields" when none is set.
            None => constraint
                .required("exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set", errors),
        }
    }
    for config in bounded_items(&devices.get("config"), REQUESTS_MAX, errors) {
        validate_references(&config.get("requests"), &known, errors);
        validate_opaque(&config, errors);
    }
}

fn validate_request(item: &Field<'_>, errors: &mut ErrorList) {
    item.get("name").check_format(names::dns1123_label, errors);
    let (exactly, choices) = (item.get("exactly"), item.get("firstAvailable"));
    match (exactly.is_set(), !choices.is_empty()) {
        (false, false) => item.required("exactly one of `exactly` or `firstAvailable` is required", errors),
        (true, true) => {
            let message = "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
            item.invalid_with_value(Value::Null, message, errors);
        }
        (true, false) => validate_request_details(&exactly, errors),
        (false, true) => {
            let choices = bounded_items(&choices, CHOICES_MAX, errors);
            for choice in &choices {
                choice.get("name").check_format(names::dns1123_label, errors);
                validate_request_details(choice, errors);
            }
            validate_unique(&choices, name_of, errors);
        }
    }
}

/// Validates the device class, selectors and count of a request.
fn validate_request_details(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("deviceClassName").require_format(names::dns1123_subdomain, errors);
    validate_selectors(&field.get("selectors"), errors);
    let (mode, count) = (field.get("allocationMode"), field.get("count"));
    mode.check_one_of_if_set(&["All", "ExactCount"], errors);
    match mode.text() {
        "All" if count.int().is_some_and(|n| n != 0) => {
            count.invalid("must not be specified when allocationMode is 'All'", errors);
        }
        "ExactCount" => count.check_positive(errors),
        _ => {}
    }
    field.get("tolerations").items().for_each(|t| validate_toleration(&t, errors));
}

/// The names that refer to a claim's requests. A subrequest is named `request/subrequest`.
fn request_names(devices: &Field<'_>) -> Vec<String> {
    let mut known = Vec::new();
    for request in devices.get("requests").items().take(REQUESTS_MAX) {
        let name = name_of(&request);
        known.extend(request.get("firstAvailable").items().take(CHOICES_MAX).map(|choice| format!("{name}/{}", choice.get("name").text())));
        known.push(name);
    }
    known
}

fn validate_references(list: &Field<'_>, known: &[String], errors: &mut ErrorList) {
    let names = bounded_items(list, REQUESTS_MAX, errors);
    names.iter().for_each(|name| validate_reference(name, known, errors));
    validate_unique(&names, text_of, errors);
}

fn validate_reference(name: &Field<'_>, known: &[String], errors: &mut ErrorList) {
    let parts: Vec<&str> = name.text().split('/').collect();
    if parts.len() <= 2 {
        for part in parts {
            names::dns1123_label(part).into_iter().for_each(|problem| name.invalid_with_value(part, problem, errors));
        }
    }
    if !known.iter().any(|known| known == name.text()) {
        let message = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        name.invalid_with_value(name.text(), message, errors);
    }
}

fn validate_selectors(list: &Field<'_>, errors: &mut ErrorList) {
    for cel in bounded_items(list, SELECTORS_MAX, errors).iter().map(|selector| selector.get("cel")) {
        if cel.is_set() {
            validate_expression(&cel.get("expression"), errors);
        } else {
            cel.required("", errors);
        }
    }
}

fn validate_expression(expression: &Field<'_>, errors: &mut ErrorList) {
    if expression.text().len() > EXPRESSION_MAX_BYTES {
        return expression.check_max_bytes(EXPRESSION_MAX_BYTES, errors);
    }
    match DeviceSelector::compile(expression.text()) {
        Ok(selector) if selector.max_cost() > DeviceSelector::MAX_COST => expression.forbidden("too complex, exceeds cost limit", errors),
        Ok(_) => {}
        Err(error) => expression.invalid_with_value(expression.text(), error.to_string(), errors),
    }
}

/// Validates an opaque driver configuration.
fn validate_opaque(config: &Field<'_>, errors: &mut ErrorList) {
    let opaque = config.get("opaque");
    if !opaque.is_set() {
        return opaque.required("", errors);
    }
    volume::validate_driver_name(&opaque.get("driver"), errors);
    validate_raw_object(&opaque.get("parameters"), errors);
}

/// Validates a driver-specific JSON object.
fn validate_raw_object(field: &Field<'_>, errors: &mut ErrorList) {
    match field.value {
        Value::Null => field.required("", errors),
        value if value.to_string().len() > PARAMETERS_MAX_BYTES => errors.push(FieldError::too_long(&field.path, PARAMETERS_MAX_BYTES)),
        Value::Object(_) => {}
        _ => field.invalid_with_value("<value omitted>", "must be a valid JSON object", errors),
    }
}

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

fn validate_toleration(field: &Field<'_>, errors: &mut ErrorList) {
    let (operator, value) = (field.get("operator"), field.get("value"));
    field.get("key").check_format_if_set(names::qualified_name, errors);
    match operator.text() {
        "Exists" if value.is_empty() => {}
        "Exists" => value.invalid("must be empty for operator `Exists`", errors),
        "Equal" => value.check_format(names::label_value, errors),
        "" => operator.required("", errors),
        _ => operator.unsupported(&["Equal", "Exists"], errors),
    }
    field.get("effect").check_one_of_if_set(&EFFECTS, errors);
}

/// Validates a pool name: DNS subdomains separated by slashes.
fn validate_pool(name: &Field<'_>, errors: &mut ErrorList) {
    if name.require(errors) {
        name.check_max_bytes(names::MAX_DNS_SUBDOMAIN_BYTES, errors);
        for part in name.text().split('/') {
            names::dns1123_subdomain(part).into_iter().for_each(|problem| name.invalid_with_value(part, problem, errors));
        }
    }
}

const CONDITIONS_MAX: usize = 4;

/// Validates `bindingConditions` and `bindingFailureConditions`.
fn validate_binding_conditions(field: &Field<'_>, errors: &mut ErrorList) {
    let (wanted, failures) = (field.get("bindingConditions"), field.get("bindingFailureConditions"));
    for list in [&wanted, &failures] {
        bounded_items(list, CONDITIONS_MAX, errors).iter().for_each(|kind| kind.check_format(names::qualified_name, errors));
        validate_unique(&list.items().collect::<Vec<_>>(), text_of, errors);
    }
    for both in failures.items().filter(|failure| wanted.items().any(|kind| kind.text() == failure.text())) {
        both.invalid("bindingFailureConditions must not overlap with bindingConditions", errors);
    }
    match (wanted.is_empty(), failures.is_empty()) {
        (true, false) => wanted.invalid("bindingConditions are required to use bindingFailureConditions", errors),
        (false, true) => failures.invalid("bindingFailureConditions are required to use bindingConditions", errors),
        _ => {}
    }
}

/// The spec of a claim, and the pool, driver and node of a slice, are immutable.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "ResourceClaim" | "ResourceClaimTemplate" => object.get("spec").check_immutable(&old_object.get("spec"), errors),
        "ResourceSlice" => {
            for path in ["spec.pool.name", "spec.driver", "spec.nodeName"] {
                object.at(path).check_immutable(&old_object.at(path), errors);
            }
        }
        _ => {}
    }
}
