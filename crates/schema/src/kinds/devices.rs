//! Devices: what there is, what is asked for, and what was given.

mod slice;
mod status;

pub(super) use slice::date_taints;

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath, names};

use super::check::{At, Errors};
use super::pod::resources::is_extended;
use super::{metadata, volume};

pub(super) use status::status;

const REQUESTS_MAX: usize = 32;
const CHOICES_MAX: usize = 8;
const SELECTORS_MAX: usize = 32;
const EXPRESSION_MAX_BYTES: usize = 10 * 1024;
const PARAMETERS_MAX_BYTES: usize = 10 * 1024;

/// The label of namespaces whose claims may have devices that others are using, if it says `true`.
pub const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";

/// What is wrong with a write unless its namespace has the label [`ADMIN_ACCESS`]. What was asked for or given before stays so.
pub fn admin_access(group: &str, kind: &str, new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let first = |object, path, flag| At::root(object).at(path).items().position(|one| one.at(flag).flag());
    let (requests, results) = ("spec.devices.requests", "status.allocation.devices.results");
    // Upstream names a template's requests as those of a claim.
    let (list, index) = match (group, kind, old) {
        ("resource.k8s.io", "ResourceClaim", None) => (requests, first(new, requests, "exactly.adminAccess")?),
        ("resource.k8s.io", "ResourceClaimTemplate", None) => (requests, first(&new["spec"], requests, "exactly.adminAccess")?),
        ("resource.k8s.io", "ResourceClaim", Some(old)) if first(old, results, "adminAccess").is_none() => {
            (results, first(new, results, "adminAccess")?)
        }
        _ => return None,
    };
    let why = format!("admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace");
    Some(FieldError::forbidden(&FieldPath::new(list).index(index).child("adminAccess"), why))
}

pub(super) fn rules(kind: &str, at: &At<'_>, errors: &mut Errors) {
    match kind {
        "ResourceClaim" => claim(&at.at("spec.devices"), errors),
        "ResourceClaimTemplate" => {
            let meta = at.at("spec.metadata");
            metadata::annotations(&meta.get("annotations"), errors);
            metadata::labels(&meta.get("labels"), errors);
            let others = meta.map().into_iter().flatten().filter(|(k, v)| !v.is_null() && !matches!(k.as_str(), "annotations" | "labels"));
            others.for_each(|(key, _)| meta.get(key).forbidden("cannot be set", errors));
            claim(&at.at("spec.spec.devices"), errors);
        }
        "DeviceClass" => {
            let spec = at.get("spec");
            selectors(&spec.get("selectors"), errors);
            bounded(&spec.get("config"), REQUESTS_MAX, errors).iter().for_each(|c| opaque(c, errors));
            let name = spec.get("extendedResourceName");
            if name.is_set() && !is_extended(name.text()) {
                name.invalid("must be a valid extended resource name", errors);
            }
        }
        "ResourceSlice" => slice::spec(&at.get("spec"), errors),
        _ => {}
    }
}

/// The items of a list, if there are not too many to look into.
fn bounded<'a>(list: &At<'a>, max: usize, errors: &mut Errors) -> Vec<At<'a>> {
    list.at_most_items(max, errors);
    if list.len() > max { Vec::new() } else { list.items().collect() }
}

/// No two items may have the same key.
fn unique(items: &[At<'_>], key: impl Fn(&At<'_>) -> String, errors: &mut Errors) {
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

fn name_of(item: &At<'_>) -> String {
    item.get("name").text().to_owned()
}

fn text_of(item: &At<'_>) -> String {
    item.text().to_owned()
}

fn claim(devices: &At<'_>, errors: &mut Errors) {
    let requests = bounded(&devices.get("requests"), REQUESTS_MAX, errors);
    requests.iter().for_each(|r| request(r, errors));
    unique(&requests, name_of, errors);
    let known = requested(devices);
    for constraint in bounded(&devices.get("constraints"), REQUESTS_MAX, errors) {
        references(&constraint.get("requests"), &known, errors);
        let (same, distinct) = (constraint.get("matchAttribute"), constraint.get("distinctAttribute"));
        match [same, distinct].iter().find(|attribute| attribute.is_set()) {
            Some(attribute) => {
                slice::property(attribute.text(), attribute, errors);
                if !attribute.text().contains('/') {
                    attribute.invalid("a fully qualified name must be a domain and a name separated by a slash", errors);
                }
            }
            // Upstream speaks of several here, too.
            None => constraint
                .required("exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set", errors),
        }
    }
    for config in bounded(&devices.get("config"), REQUESTS_MAX, errors) {
        references(&config.get("requests"), &known, errors);
        opaque(&config, errors);
    }
}

fn request(item: &At<'_>, errors: &mut Errors) {
    item.get("name").named(names::dns1123_label, errors);
    let (exactly, choices) = (item.get("exactly"), item.get("firstAvailable"));
    match (exactly.is_set(), !choices.is_empty()) {
        (false, false) => item.required("exactly one of `exactly` or `firstAvailable` is required", errors),
        (true, true) => {
            let words = "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
            item.invalid_as(Value::Null, words, errors);
        }
        (true, false) => wanted(&exactly, errors),
        (false, true) => {
            let choices = bounded(&choices, CHOICES_MAX, errors);
            for choice in &choices {
                choice.get("name").named(names::dns1123_label, errors);
                wanted(choice, errors);
            }
            unique(&choices, name_of, errors);
        }
    }
}

/// Which devices would do, and how many of them.
fn wanted(at: &At<'_>, errors: &mut Errors) {
    at.get("deviceClassName").need_named(names::dns1123_subdomain, errors);
    selectors(&at.get("selectors"), errors);
    let (mode, count) = (at.get("allocationMode"), at.get("count"));
    mode.one_of(&["All", "ExactCount"], errors);
    match mode.text() {
        "All" if count.int().is_some_and(|n| n != 0) => {
            count.invalid("must not be specified when allocationMode is 'All'", errors);
        }
        "ExactCount" => count.positive(errors),
        _ => {}
    }
    at.get("tolerations").items().for_each(|t| toleration(&t, errors));
}

/// The names by which a claim's requests can be referred to. One of several choices has its own behind that of the request.
fn requested(devices: &At<'_>) -> Vec<String> {
    let mut known = Vec::new();
    for request in devices.get("requests").items().take(REQUESTS_MAX) {
        let name = name_of(&request);
        known.extend(request.get("firstAvailable").items().take(CHOICES_MAX).map(|choice| format!("{name}/{}", choice.get("name").text())));
        known.push(name);
    }
    known
}

fn references(list: &At<'_>, known: &[String], errors: &mut Errors) {
    let names = bounded(list, REQUESTS_MAX, errors);
    names.iter().for_each(|name| reference(name, known, errors));
    unique(&names, text_of, errors);
}

fn reference(name: &At<'_>, known: &[String], errors: &mut Errors) {
    let parts: Vec<&str> = name.text().split('/').collect();
    if parts.len() <= 2 {
        for part in parts {
            names::dns1123_label(part).into_iter().for_each(|wrong| name.invalid_as(part, wrong, errors));
        }
    }
    if !known.iter().any(|known| known == name.text()) {
        let words = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        name.invalid_as(name.text(), words, errors);
    }
}

fn selectors(list: &At<'_>, errors: &mut Errors) {
    for cel in bounded(list, SELECTORS_MAX, errors).iter().map(|selector| selector.get("cel")) {
        if cel.is_set() {
            cel.get("expression").at_most_bytes(EXPRESSION_MAX_BYTES, errors);
        } else {
            cel.required("", errors);
        }
    }
}

/// What a driver is told.
fn opaque(config: &At<'_>, errors: &mut Errors) {
    let opaque = config.get("opaque");
    if !opaque.is_set() {
        return opaque.required("", errors);
    }
    volume::driver(&opaque.get("driver"), errors);
    object(&opaque.get("parameters"), errors);
}

/// An object that only a driver knows.
fn object(at: &At<'_>, errors: &mut Errors) {
    match at.value {
        Value::Null => at.required("", errors),
        value if value.to_string().len() > PARAMETERS_MAX_BYTES => errors.push(FieldError::too_long(&at.path, PARAMETERS_MAX_BYTES)),
        Value::Object(_) => {}
        _ => at.invalid_as("<value omitted>", "must be a valid JSON object", errors),
    }
}

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

fn toleration(at: &At<'_>, errors: &mut Errors) {
    let (operator, value) = (at.get("operator"), at.get("value"));
    at.get("key").maybe_named(names::qualified_name, errors);
    match operator.text() {
        "Exists" if value.is_empty() => {}
        "Exists" => value.invalid("must be empty for operator `Exists`", errors),
        "Equal" => value.named(names::label_value, errors),
        "" => operator.required("", errors),
        _ => operator.unsupported(&["Equal", "Exists"], errors),
    }
    at.get("effect").one_of(&EFFECTS, errors);
}

/// The name of a pool: subdomains with slashes between them.
fn pool(name: &At<'_>, errors: &mut Errors) {
    if name.need(errors) {
        name.at_most_bytes(names::DNS_SUBDOMAIN_MAX, errors);
        for part in name.text().split('/') {
            names::dns1123_subdomain(part).into_iter().for_each(|wrong| name.invalid_as(part, wrong, errors));
        }
    }
}

const CONDITIONS_MAX: usize = 4;

/// What must come about before a pod is bound, and what keeps it from being.
fn binding_conditions(at: &At<'_>, errors: &mut Errors) {
    let (wanted, failures) = (at.get("bindingConditions"), at.get("bindingFailureConditions"));
    for list in [&wanted, &failures] {
        bounded(list, CONDITIONS_MAX, errors).iter().for_each(|kind| kind.named(names::qualified_name, errors));
        unique(&list.items().collect::<Vec<_>>(), text_of, errors);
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

/// What may not change: what was asked for, and where a slice's devices are.
pub(super) fn change(kind: &str, at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    match kind {
        "ResourceClaim" | "ResourceClaimTemplate" => at.get("spec").unchanged(&before.get("spec"), errors),
        "ResourceSlice" => {
            for path in ["spec.pool.name", "spec.driver", "spec.nodeName"] {
                at.at(path).unchanged(&before.at(path), errors);
            }
        }
        _ => {}
    }
}
