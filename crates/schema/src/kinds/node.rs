//! Validation and preparation of Nodes.

use std::cmp::Ordering;
use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::{FieldError, names};

use super::pod::{resources, scheduling};
use super::strategy::sync_singular_and_plural;
use crate::validation::addresses::{cidr, validate_one_per_family};
use crate::validation::{ErrorList, Field};

/// Keeps `podCIDR` equal to the first of `podCIDRs`.
pub(super) fn prepare(node: &mut Value) {
    if let Some(spec) = node.get_mut("spec").and_then(Value::as_object_mut) {
        sync_singular_and_plural(spec, "podCIDR", "podCIDRs", |range| json!(range));
    }
}

/// Validates a node.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    // Upstream reports taints under `metadata`.
    let taints = spec.get("taints");
    validate_taints(&taints.with_path(object.path.child("metadata").child("taints")), errors);
    validate_resources(object, errors);
    let blocks = spec.get("podCIDRs");
    blocks.items().for_each(|b| b.check_format(cidr, errors));
    validate_one_per_family(&blocks, "CIDR", |b| b.as_str().unwrap_or_default(), errors);
}

fn validate_taints(taints: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for taint in taints.items() {
        let (key, value, effect) = (taint.get("key"), taint.get("value"), taint.get("effect"));
        key.check_format(names::qualified_name, errors);
        let problems = names::label_value(value.text());
        if !problems.is_empty() {
            value.invalid_with_value(value.text(), problems.join(";"), errors);
        }
        effect.require_one_of(&scheduling::EFFECTS, errors);
        if !seen.insert((key.text(), effect.text())) {
            let since = taint.get("timeAdded").value;
            let reported = json!({"Key": key.text(), "Value": value.text(), "Effect": effect.text(), "TimeAdded": since});
            let mut error = FieldError::duplicate(&taint.path, reported);
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
}

/// Validates `capacity` and `allocatable`.
fn validate_resources(object: &Field<'_>, errors: &mut ErrorList) {
    for list in ["capacity", "allocatable"] {
        let list = object.get("status").get(list);
        for (name, amount) in list.entries() {
            resources::validate_quantity(name, &amount.with_path(list.path.child(name)), errors);
        }
    }
}

/// Validates immutable fields.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    validate_status(object, errors);
    let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    if !old_spec.get("podCIDRs").is_empty() && new_spec.get("podCIDRs").value != old_spec.get("podCIDRs").value {
        new_spec.get("podCIDRs").forbidden("node updates may not change podCIDR except from \"\" to valid", errors);
    }
    if !old_spec.get("providerID").is_empty() && new_spec.get("providerID").text() != old_spec.get("providerID").text() {
        let change = if new_spec.get("providerID").is_empty() { "cleared" } else { "modified" };
        new_spec.get("providerID").invalid_with_value(Value::Null, format!("field cannot be {change} once set"), errors);
    }
    if new_spec.get("externalID").text() != old_spec.get("externalID").text() {
        new_spec.get("externalID").forbidden("may not be updated", errors);
    }
}

/// Validates a node's status.
pub(super) fn validate_status(object: &Field<'_>, errors: &mut ErrorList) {
    validate_resources(object, errors);
    let mut seen = HashSet::new();
    for address in object.at("status.addresses").items() {
        if !seen.insert(address.value) {
            address.duplicate(errors);
        }
    }
    validate_declared_features(&object.at("status.declaredFeatures"), errors);
}

/// The list must be sorted and without duplicates.
fn validate_declared_features(list: &Field<'_>, errors: &mut ErrorList) {
    let is_word = |word: &str| word.starts_with(|c: char| c.is_ascii_alphabetic()) && word.bytes().all(|byte| byte.is_ascii_alphanumeric());
    for feature in list.items() {
        let name = feature.text();
        if name.len() > names::MAX_DNS_SUBDOMAIN_BYTES {
            feature.invalid(format!("invalid feature name: must be no more than {} characters", names::MAX_DNS_SUBDOMAIN_BYTES), errors);
        } else if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !name.split('/').all(is_word) {
            feature.invalid(format!("invalid feature name {name:?}: {FEATURE_NAME}"), errors);
        }
    }
    for (previous, feature) in list.items().zip(list.items().skip(1)) {
        match previous.text().cmp(feature.text()) {
            Ordering::Less => {}
            Ordering::Equal => feature.duplicate(errors),
            Ordering::Greater => feature.invalid("list must be sorted alphabetically", errors),
        }
    }
}

const FEATURE_NAME: &str = "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes";
