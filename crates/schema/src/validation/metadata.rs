//! Validation of ObjectMeta, which is the same for all kinds except for the name format.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::field::truncate_to_bytes;
use tricorn_meta::{FieldError, LabelSelector, names};

use super::addresses::canonical_ip;
use super::{ErrorList, Field};

/// The maximum total size of an object's annotation keys and values.
pub const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Upstream reserves this suffix for webhooks and policies that it reads from files.
const STATIC_SUFFIX: &str = ".static.k8s.io";

/// Validates a name, and returns the error messages.
type NameRule = fn(&str) -> Vec<String>;

/// The name format of a kind.
fn name_rule(group: &str, kind: &str) -> NameRule {
    match (group, kind) {
        ("", "Namespace" | "Service") | ("apps", "StatefulSet") => names::dns1123_label,
        ("rbac.authorization.k8s.io" | "apiregistration.k8s.io", _) => names::path_segment,
        ("certificates.k8s.io", "CertificateSigningRequest") | ("policy", "PodDisruptionBudget") | ("", "Event") => names::path_segment,
        ("batch", "CronJob") => |name| {
            let mut problems = names::dns1123_subdomain(name);
            if name.len() > 52 {
                problems.push("must be no more than 52 characters".to_owned());
            }
            problems
        },
        ("admissionregistration.k8s.io", _) => |name| {
            let mut problems = names::dns1123_subdomain(name);
            if name.ends_with(STATIC_SUFFIX) {
                problems.push(format!(
                    "names ending with {STATIC_SUFFIX:?} are reserved for static manifest-based configurations and cannot be managed via the API"
                ));
            }
            problems
        },
        ("networking.k8s.io", "IPAddress") => canonical_ip,
        // The name depends on the signer, and is validated with the spec.
        ("certificates.k8s.io", "ClusterTrustBundle") => |_| Vec::new(),
        _ => names::dns1123_subdomain,
    }
}

/// Validates the metadata of a new object.
pub(crate) fn validate_create(group: &str, kind: &str, namespaced: bool, object: &Value, errors: &mut ErrorList) {
    let metadata = Field::root(object).get("metadata");
    validate_name(&metadata, name_rule(group, kind), errors);
    let name = metadata.get("name");
    if name.is_empty() {
        name.required("name or generateName is required", errors);
    }
    let namespace = metadata.get("namespace");
    match namespaced {
        true => namespace.require_format(names::dns1123_label, errors),
        false if !namespace.is_empty() => namespace.forbidden("not allowed on this type", errors),
        false => {}
    }
    validate_common(requires_qualified_finalizers(group, kind), &metadata, errors);
}

/// Validates `name` and `generateName` with `rule`.
pub(crate) fn validate_name(metadata: &Field<'_>, rule: impl Fn(&str) -> Vec<String>, errors: &mut ErrorList) {
    let (prefix, name) = (metadata.get("generateName"), metadata.get("name"));
    if !prefix.is_empty() {
        // A random suffix is appended, so a trailing dash or dot is valid.
        rule(&format!("{}a", prefix.text())).into_iter().for_each(|problem| prefix.invalid(problem, errors));
    }
    name.check_format_if_set(rule, errors);
}

/// Validates a name that must be derived from the spec. `generateName` must pass the same check.
pub(crate) fn validate_derived_name(object: &Field<'_>, is_valid: impl Fn(&str) -> bool, message: &str, errors: &mut ErrorList) {
    for name in [object.at("metadata.generateName"), object.at("metadata.name")] {
        if !name.is_empty() && !is_valid(name.text()) {
            name.invalid(message, errors);
        }
    }
}

/// Validates the metadata of an embedded resource, whose name and namespace are optional.
pub(crate) fn validate_embedded(metadata: &Field<'_>, errors: &mut ErrorList) {
    metadata.get("name").check_format_if_set(names::path_segment, errors);
    metadata.get("namespace").check_format_if_set(names::dns1123_label, errors);
    validate_common(false, metadata, errors);
}

fn validate_common(require_qualified: bool, metadata: &Field<'_>, errors: &mut ErrorList) {
    metadata.get("generation").check_non_negative(errors);
    validate_labels(&metadata.get("labels"), errors);
    validate_annotations(&metadata.get("annotations"), errors);
    validate_owner_references(&metadata.get("ownerReferences"), errors);
    let finalizers = metadata.get("finalizers");
    for item in finalizers.items() {
        item.with_path(finalizers.path.clone()).check_format(names::qualified_name, errors);
        validate_standard_finalizer(&item, require_qualified, errors);
    }
    let has = |name: &str| finalizers.items().any(|f| f.text() == name);
    if has("orphan") && has("foregroundDeletion") {
        finalizers.invalid("finalizer orphan and foregroundDeletion cannot be both set", errors);
    }
    metadata.get("managedFields").items().for_each(|entry| validate_managed_fields_entry(&entry, errors));
}

const MANAGER_MAX_BYTES: usize = 128;
const SUBRESOURCE_MAX_BYTES: usize = 256;

/// Validates an entry of `managedFields`.
fn validate_managed_fields_entry(entry: &Field<'_>, errors: &mut ErrorList) {
    let (operation, kind, manager) = (entry.get("operation"), entry.get("fieldsType"), entry.get("manager"));
    if operation.is_empty() {
        operation.required("must not be empty", errors);
    } else {
        operation.check_one_of(&["Apply", "Update"], errors);
    }
    if !matches!(kind.text(), "" | "FieldsV1") {
        kind.invalid("must be `FieldsV1`", errors);
    }
    manager.check_max_bytes(MANAGER_MAX_BYTES, errors);
    if manager.text().chars().any(char::is_control) {
        manager.invalid("should only contain printable characters", errors);
    }
    entry.get("subresource").check_max_bytes(SUBRESOURCE_MAX_BYTES, errors);
}

/// Validates the name of a finalizer.
pub(crate) fn validate_finalizer(field: &Field<'_>, require_qualified: bool, errors: &mut ErrorList) {
    field.check_format(names::qualified_name, errors);
    validate_standard_finalizer(field, require_qualified, errors);
}

/// With `require_qualified`, a finalizer without a domain must be a standard one.
fn validate_standard_finalizer(field: &Field<'_>, require_qualified: bool, errors: &mut ErrorList) {
    if require_qualified && is_unqualified(field.text()) {
        field.invalid("name is neither a standard finalizer name nor is it fully qualified", errors);
    }
}

/// Whether a finalizer has no domain and is not one of the three standard ones.
pub(crate) fn is_unqualified(finalizer: &str) -> bool {
    !finalizer.contains('/') && !["kubernetes", "orphan", "foregroundDeletion"].contains(&finalizer)
}

/// Whether upstream requires qualified finalizer names for this kind.
fn requires_qualified_finalizers(group: &str, kind: &str) -> bool {
    QUALIFIED_FINALIZER_GROUPS.contains(&group) && (group, kind) != ("", "Event")
}

const QUALIFIED_FINALIZER_GROUPS: [&str; 13] = [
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

/// Validates label keys and values.
pub(crate) fn validate_labels(labels: &Field<'_>, errors: &mut ErrorList) {
    for (key, value) in labels.entries() {
        names::qualified_name(key).into_iter().for_each(|problem| errors.push(FieldError::invalid(&labels.path, key, problem)));
        names::label_value(value.text())
            .into_iter()
            .for_each(|problem| errors.push(FieldError::invalid(&labels.path, value.text(), problem)));
    }
}

/// Validates annotation keys and the total size.
pub(crate) fn validate_annotations(annotations: &Field<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        names::qualified_name(&key.to_lowercase())
            .into_iter()
            .for_each(|problem| errors.push(FieldError::invalid(&annotations.path, key, problem)));
        size += key.len() + value.text().len();
    }
    if size > MAX_ANNOTATIONS_BYTES {
        errors.push(FieldError::too_long(&annotations.path, MAX_ANNOTATIONS_BYTES));
    }
}

fn validate_owner_references(owners: &Field<'_>, errors: &mut ErrorList) {
    let mut controller: Option<&str> = None;
    for owner in owners.items() {
        let version = owner.get("apiVersion");
        let version_part = version.text().split_once('/').map_or(version.text(), |(_, rest)| rest);
        if !version.is_empty() && (version_part.is_empty() || version_part.contains('/')) {
            version.invalid("must be <group>/<version> or <version>", errors);
        }
        for field in ["apiVersion", "kind", "name", "uid"].map(|key| owner.get(key)).iter().filter(|field| field.is_empty()) {
            field.required("must not be empty", errors);
        }
        if (version.text(), owner.get("kind").text()) == ("v1", "Event") {
            owner.invalid("/v1, Kind=Event is disallowed from being an owner", errors);
        }
        if owner.get("controller").flag() {
            let name = owner.get("name").text();
            match controller {
                Some(other) => {
                    let message =
                        format!("Only one reference can have Controller set to true. Found \"true\" in references for {other} and {name}");
                    owners.invalid(message, errors);
                }
                None => controller = Some(truncate_to_bytes(name, names::MAX_DNS_SUBDOMAIN_BYTES)),
            }
        }
    }
}

/// Validates a metadata update.
pub(crate) fn validate_update(group: &str, kind: &str, new: &Value, old: &Value, errors: &mut ErrorList) {
    let (metadata, previous) = (Field::root(new).get("metadata"), Field::root(old).get("metadata"));
    for key in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        metadata.get(key).check_immutable(&previous.get(key), errors);
    }
    let generation = metadata.get("generation");
    if generation.int().unwrap_or(0) < previous.get("generation").int().unwrap_or(0) {
        generation.invalid("must not be decremented", errors);
    }
    if previous.get("deletionTimestamp").is_set() {
        let had: HashSet<&str> = previous.get("finalizers").items().map(|f| f.text()).collect();
        let added: Vec<String> =
            metadata.get("finalizers").items().map(|f| f.text()).filter(|f| !had.contains(f)).map(|f| format!("{f:?}")).collect();
        if !added.is_empty() {
            let message = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added.join(", ")
            );
            errors.push(FieldError::forbidden(&metadata.get("finalizers").path, message));
        }
    }
    validate_common(requires_qualified_finalizers(group, kind), &metadata, errors);
}

/// `In` and `NotIn` require values, and `Exists` and `DoesNotExist` forbid them.
pub(crate) fn validate_operands(operator: &Field<'_>, values: &Field<'_>, errors: &mut ErrorList) {
    match operator.text() {
        "In" | "NotIn" if values.is_empty() => values.required("must be specified when `operator` is 'In' or 'NotIn'", errors),
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'", errors)
        }
        _ => {}
    }
}

/// Validates a label selector.
pub(crate) fn validate_selector(selector: &Field<'_>, errors: &mut ErrorList) {
    validate_labels(&selector.get("matchLabels"), errors);
    for expression in selector.get("matchExpressions").items() {
        expression.get("key").check_format(names::qualified_name, errors);
        let (operator, values) = (expression.get("operator"), expression.get("values"));
        validate_operands(&operator, &values, errors);
        if !["In", "NotIn", "Exists", "DoesNotExist"].contains(&operator.text()) {
            operator.invalid("not a valid selector operator", errors);
        }
        values.items().for_each(|v| v.check_format(names::label_value, errors));
    }
}

/// Validates a label selector, and returns it if it is valid.
pub(crate) fn validate_and_parse_selector(field: &Field<'_>, errors: &mut ErrorList) -> Option<LabelSelector> {
    let found = errors.len();
    validate_selector(field, errors);
    LabelSelector::from_json(field.value).ok().filter(|_| errors.len() == found)
}
