//! Validation of CertificateSigningRequests.

use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tricorn_meta::json::list;
use tricorn_meta::{FieldError, Timestamp, names};
use tricorn_pki::{SigningRequest, check_issued};

use crate::validation::{ErrorList, Field};

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Validates a CertificateSigningRequest.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let request = spec.get("request");
    let pem = STANDARD.decode(request.text()).unwrap_or_default();
    if let Err(why) = SigningRequest::read(&pem).and_then(|request| request.check_signature()) {
        request.invalid(&why, errors);
    }
    let usages = spec.get("usages");
    usages.require(errors);
    let mut seen = HashSet::new();
    for usage in usages.items() {
        usage.check_one_of(&USAGES, errors);
        usage.check_unique(&mut seen, errors);
    }
    let signer = spec.get("signerName");
    if signer.text() == "kubernetes.io/legacy-unknown" {
        signer.invalid("the legacy signerName is not allowed via this API version", errors);
    } else {
        validate_signer_name(&signer, errors);
    }
    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|s| s < 600) {
        seconds.invalid("may not specify a duration less than 600 seconds (10 minutes)", errors);
    }
    validate_conditions(&object.at("status.conditions"), errors);
}

const SIGNER_MAX_BYTES: usize = 571;

/// Validates a signer name such as `example.com/signer-name`.
pub(super) fn validate_signer_name(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.require(errors) {
        return;
    }
    let Some((domain, path)) = field.text().split_once('/').filter(|(_, path)| !path.contains('/')) else {
        return field.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'", errors);
    };
    // Only the first bad label of each part is reported.
    let check_labels = |part: &str, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList| {
        let Some(label) = part.split('.').find(|label| !rule(label).is_empty()) else { return };
        rule(label).iter().for_each(|problem| field.invalid_with_value(part, format!("validating label {label:?}: {problem}"), errors));
    };
    if domain.len() > names::MAX_DNS_SUBDOMAIN_BYTES {
        errors.push(FieldError::too_long(&field.path, names::MAX_DNS_SUBDOMAIN_BYTES));
    }
    check_labels(domain, names::dns1123_label, errors);
    if !domain.contains('.') {
        field.invalid_with_value(domain, "should be a domain with at least two segments separated by dots", errors);
    }
    check_labels(path, names::dns1123_subdomain, errors);
    field.check_max_bytes(SIGNER_MAX_BYTES, errors);
}

fn validate_conditions(list: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for condition in list.items() {
        let (kind, status) = (condition.get("type"), condition.get("status"));
        kind.require(errors);
        let is_terminal = matches!(kind.text(), "Approved" | "Denied" | "Failed");
        status.require_one_of(if is_terminal { &["True"] } else { &["False", "True", "Unknown"] }, errors);
        let other = match kind.text() {
            "Approved" => "Denied",
            "Denied" => "Approved",
            _ => "",
        };
        if !other.is_empty() && seen.contains(&other) {
            list.invalid_with_value(kind.text(), "Approved and Denied conditions are mutually exclusive", errors);
        }
        kind.check_unique(&mut seen, errors);
    }
}

/// Restores the Approved and Denied conditions on a status write, because a signer's client may not know all their fields.
pub(super) fn keep_approval(request: &mut Value, previous: &Value) {
    let decided = list(previous, "status.conditions").iter().filter(|old| old["type"] == "Approved" || old["type"] == "Denied");
    let Some(conditions) = request.pointer_mut("/status/conditions").and_then(Value::as_array_mut) else { return };
    for old in decided {
        if let Some(new) = conditions.iter_mut().find(|new| new["type"] == old["type"]) {
            new.clone_from(old);
        }
    }
}

/// Sets missing condition timestamps. A condition with an unchanged status keeps its transition time.
pub(super) fn set_condition_times(request: &mut Value, previous: &Value, now: Timestamp) {
    let known = previous.pointer("/status/conditions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let conditions = request.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        let is_dated = |time: Option<&Value>| time.and_then(Value::as_str).is_some_and(|time| !time.is_empty());
        if !is_dated(condition.get("lastUpdateTime")) {
            condition.insert("lastUpdateTime".to_owned(), now.rfc3339().into());
        }
        if !is_dated(condition.get("lastTransitionTime")) {
            let is_same = |old: &&Value| ["type", "status"].iter().all(|key| old.get(key) == condition.get(*key));
            let since = known.iter().find(is_same).and_then(|old| old.get("lastTransitionTime")).filter(|time| is_dated(Some(time)));
            let since = since.cloned().unwrap_or_else(|| now.rfc3339().into());
            condition.insert("lastTransitionTime".to_owned(), since);
        }
    }
}

/// Validates an update through the subresource `part`.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, subresource: Option<&str>, errors: &mut ErrorList) {
    let list = object.at("status.conditions");
    if subresource.is_some() {
        validate_conditions(&list, errors);
    }
    let of = |object: &Field<'_>, kind: &str| object.at("status.conditions").items().filter(|c| c.get("type").text() == kind).count();
    for kind in ["Approved", "Denied", "Failed"] {
        let (new, old) = (of(object, kind), of(old_object, kind));
        if new < old {
            list.forbidden(&format!("updates may not remove a condition of type {kind:?}"), errors);
        } else if new > old && subresource != Some("approval") && kind != "Failed" {
            list.forbidden(&format!("updates may not add a condition of type {kind:?}"), errors);
        }
    }
    let (certificate, was) = (object.at("status.certificate"), old_object.at("status.certificate"));
    if certificate.text() != was.text() {
        if subresource != Some("status") {
            certificate.forbidden("updates may not set certificate content", errors);
        } else if !was.is_empty() {
            certificate.forbidden("updates may not modify existing certificate content", errors);
        } else if let Err(why) = check_issued(&STANDARD.decode(certificate.text()).unwrap_or_default()) {
            certificate.invalid_with_value("<certificate data>", &why, errors);
        }
    }
}
