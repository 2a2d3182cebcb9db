//! The rules of `metadata`, which all kinds share but for what their names may be.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::field::beginning;
use tricorn_meta::{FieldError, LabelSelector, names};

use super::addresses::canonical_ip;
use super::check::{At, Errors};

/// What the names and values of an object's annotations may come to, in bytes.
pub const ANNOTATIONS_MAX: usize = 256 * 1024;

/// What a kind's names may be.
type NameRule = fn(&str) -> Vec<String>;

/// The rule of names of a kind.
fn name_rule(group: &str, kind: &str) -> NameRule {
    match (group, kind) {
        ("", "Namespace" | "Service") | ("apps", "StatefulSet") => names::dns1123_label,
        ("rbac.authorization.k8s.io" | "apiregistration.k8s.io", _) => names::path_segment,
        ("certificates.k8s.io", "CertificateSigningRequest") | ("policy", "PodDisruptionBudget") | ("", "Event") => names::path_segment,
        ("batch", "CronJob") => |name| {
            let mut wrong = names::dns1123_subdomain(name);
            if name.len() > 52 {
                wrong.push("must be no more than 52 characters".to_owned());
            }
            wrong
        },
        ("networking.k8s.io", "IPAddress") => canonical_ip,
        // It follows from the signer, which the rules of the kind see to.
        ("certificates.k8s.io", "ClusterTrustBundle") => |_| Vec::new(),
        _ => names::dns1123_subdomain,
    }
}

/// The rules for a new object.
pub(crate) fn create(group: &str, kind: &str, namespaced: bool, object: &Value, errors: &mut Errors) {
    let metadata = At::root(object).get("metadata");
    named(&metadata, name_rule(group, kind), errors);
    let name = metadata.get("name");
    if name.is_empty() {
        name.required("name or generateName is required", errors);
    }
    let namespace = metadata.get("namespace");
    match namespaced {
        true => namespace.need_named(names::dns1123_label, errors),
        false if !namespace.is_empty() => namespace.forbidden("not allowed on this type", errors),
        false => {}
    }
    common(is_ours(group, kind), &metadata, errors);
}

/// Holds a name, and those that would be made up, to a rule.
pub(super) fn named(metadata: &At<'_>, rule: impl Fn(&str) -> Vec<String>, errors: &mut Errors) {
    let (prefix, name) = (metadata.get("generateName"), metadata.get("name"));
    if !prefix.is_empty() {
        // What is generated is appended, so a trailing dash or dot is fine.
        rule(&format!("{}a", prefix.text())).into_iter().for_each(|wrong| prefix.invalid(wrong, errors));
    }
    name.maybe_named(rule, errors);
}

/// The rule for an object whose name follows from what it says: none is made up for it.
pub(super) fn called(at: &At<'_>, will_do: impl Fn(&str) -> bool, words: &str, errors: &mut Errors) {
    for name in [at.at("metadata.generateName"), at.at("metadata.name")] {
        if !name.is_empty() && !will_do(name.text()) {
            name.invalid(words, errors);
        }
    }
}

/// The rules for the metadata of an object inside of another. It may have a name, and a namespace.
pub(crate) fn embedded(metadata: &At<'_>, errors: &mut Errors) {
    metadata.get("name").maybe_named(names::path_segment, errors);
    metadata.get("namespace").maybe_named(names::dns1123_label, errors);
    common(false, metadata, errors);
}

fn common(ours: bool, metadata: &At<'_>, errors: &mut Errors) {
    metadata.get("generation").not_negative(errors);
    labels(&metadata.get("labels"), errors);
    annotations(&metadata.get("annotations"), errors);
    owners(&metadata.get("ownerReferences"), errors);
    let finalizers = metadata.get("finalizers");
    for item in finalizers.items() {
        item.told_at(finalizers.path.clone()).named(names::qualified_name, errors);
        standard(&item, ours, errors);
    }
    let has = |name: &str| finalizers.items().any(|f| f.text() == name);
    if has("orphan") && has("foregroundDeletion") {
        finalizers.invalid("finalizer orphan and foregroundDeletion cannot be both set", errors);
    }
    metadata.get("managedFields").items().for_each(|entry| managed(&entry, errors));
}

const MANAGER_MAX_BYTES: usize = 128;
const SUBRESOURCE_MAX_BYTES: usize = 256;

/// The rules for an entry of `managedFields`.
fn managed(entry: &At<'_>, errors: &mut Errors) {
    let (operation, kind, manager) = (entry.get("operation"), entry.get("fieldsType"), entry.get("manager"));
    if !matches!(operation.text(), "Apply" | "Update") {
        operation.invalid_as(operation.text(), "must be `Apply` or `Update`", errors);
    }
    if !matches!(kind.text(), "" | "FieldsV1") {
        kind.invalid("must be `FieldsV1`", errors);
    }
    manager.at_most_bytes(MANAGER_MAX_BYTES, errors);
    if manager.text().chars().any(char::is_control) {
        manager.invalid("should only contain printable characters", errors);
    }
    entry.get("subresource").at_most_bytes(SUBRESOURCE_MAX_BYTES, errors);
}

/// The name of a finalizer.
pub(crate) fn finalizer(at: &At<'_>, ours: bool, errors: &mut Errors) {
    at.named(names::qualified_name, errors);
    standard(at, ours, errors);
}

/// In kinds of the cluster's own, a finalizer without a domain is one of three.
fn standard(at: &At<'_>, ours: bool, errors: &mut Errors) {
    if ours && is_unqualified(at.text()) {
        at.invalid("name is neither a standard finalizer name nor is it fully qualified", errors);
    }
}

/// Whether a finalizer has no domain, and is none of the three that need none.
pub(super) fn is_unqualified(finalizer: &str) -> bool {
    !finalizer.contains('/') && !["kubernetes", "orphan", "foregroundDeletion"].contains(&finalizer)
}

/// Whether upstream holds the finalizers of a kind to that rule.
fn is_ours(group: &str, kind: &str) -> bool {
    OURS.contains(&group) && (group, kind) != ("", "Event")
}

const OURS: [&str; 13] = [
    "",
    "apps",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "discovery.k8s.io",
    "events.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "networking.k8s.io",
    "rbac.authorization.k8s.io",
    "resource.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
];

/// Keys and values of labels.
pub(crate) fn labels(labels: &At<'_>, errors: &mut Errors) {
    for (key, value) in labels.entries() {
        names::qualified_name(key).into_iter().for_each(|wrong| errors.push(FieldError::invalid(&labels.path, key, wrong)));
        names::label_value(value.text()).into_iter().for_each(|wrong| errors.push(FieldError::invalid(&labels.path, value.text(), wrong)));
    }
}

/// Keys and the total size of annotations.
pub(crate) fn annotations(annotations: &At<'_>, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        names::qualified_name(&key.to_lowercase())
            .into_iter()
            .for_each(|wrong| errors.push(FieldError::invalid(&annotations.path, key, wrong)));
        size += key.len() + value.text().len();
    }
    if size > ANNOTATIONS_MAX {
        errors.push(FieldError::too_long(&annotations.path, ANNOTATIONS_MAX));
    }
}

fn owners(owners: &At<'_>, errors: &mut Errors) {
    let mut controller: Option<&str> = None;
    for owner in owners.items() {
        let version = owner.get("apiVersion");
        let behind_group = version.text().split_once('/').map_or(version.text(), |(_, rest)| rest);
        if behind_group.is_empty() || behind_group.contains('/') {
            version.invalid_as(version.text(), "version must not be empty", errors);
        }
        for key in ["kind", "name", "uid"] {
            let at = owner.get(key);
            if at.is_empty() {
                errors.push(FieldError::invalid(&at.path, "", "must not be empty"));
            }
        }
        if (version.text(), owner.get("kind").text()) == ("v1", "Event") {
            owner.invalid("/v1, Kind=Event is disallowed from being an owner", errors);
        }
        if owner.get("controller").flag() {
            let name = owner.get("name").text();
            match controller {
                Some(other) => {
                    let words =
                        format!("Only one reference can have Controller set to true. Found \"true\" in references for {other} and {name}");
                    owners.invalid(words, errors);
                }
                None => controller = Some(beginning(name, names::DNS_SUBDOMAIN_MAX)),
            }
        }
    }
}

/// The rules for a change of an object.
pub(crate) fn update(group: &str, kind: &str, new: &Value, old: &Value, errors: &mut Errors) {
    let (metadata, before) = (At::root(new).get("metadata"), At::root(old).get("metadata"));
    for key in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        metadata.get(key).unchanged(&before.get(key), errors);
    }
    let generation = metadata.get("generation");
    if generation.int().unwrap_or(0) < before.get("generation").int().unwrap_or(0) {
        generation.invalid("must not be decremented", errors);
    }
    if before.get("deletionTimestamp").is_set() {
        let had: HashSet<&str> = before.get("finalizers").items().map(|f| f.text()).collect();
        let added: Vec<String> =
            metadata.get("finalizers").items().map(|f| f.text()).filter(|f| !had.contains(f)).map(|f| format!("{f:?}")).collect();
        if !added.is_empty() {
            let words = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added.join(", ")
            );
            errors.push(FieldError::forbidden(&metadata.get("finalizers").path, words));
        }
    }
    common(is_ours(group, kind), &metadata, errors);
}

/// Some operators need values, and some have none.
pub(crate) fn operands(operator: &At<'_>, values: &At<'_>, errors: &mut Errors) {
    match operator.text() {
        "In" | "NotIn" if values.is_empty() => values.required("must be specified when `operator` is 'In' or 'NotIn'", errors),
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'", errors)
        }
        _ => {}
    }
}

/// A selector in the object form.
pub(crate) fn selector(selector: &At<'_>, errors: &mut Errors) {
    labels(&selector.get("matchLabels"), errors);
    for expression in selector.get("matchExpressions").items() {
        expression.get("key").named(names::qualified_name, errors);
        let (operator, values) = (expression.get("operator"), expression.get("values"));
        operands(&operator, &values, errors);
        if !["In", "NotIn", "Exists", "DoesNotExist"].contains(&operator.text()) {
            operator.invalid("not a valid selector operator", errors);
        }
        values.items().for_each(|v| v.named(names::label_value, errors));
    }
}

/// The same rules; and the selector, if it keeps them.
pub(super) fn readable(at: &At<'_>, errors: &mut Errors) -> Option<LabelSelector> {
    let found = errors.len();
    selector(at, errors);
    LabelSelector::from_json(at.value).ok().filter(|_| errors.len() == found)
}
