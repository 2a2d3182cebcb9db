//! Validation of CustomResourceDefinitions.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use tricorn_meta::json::{list, set};
use tricorn_meta::{FieldError, names};

use super::{crd_rules, structural, webhook};
use crate::custom::{field_path, has_defaults, pattern_budget};
use crate::validation::{ErrorList, Field, metadata};

/// Validates a new CRD.
pub(super) fn validate_create(object: &Field<'_>, errors: &mut ErrorList) {
    let expected = format!("{}.{}", object.at("spec.names.plural").text(), object.at("spec.group").text());
    metadata::validate_derived_name(object, |name| name == expected, "must be spec.names.plural+\".\"+spec.group", errors);
    validate(object, errors);
    validate_rules(object, &[], errors);
    validate_api_approval(object, errors);
}

/// Validates a CRD on create and update.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let group = spec.get("group");
    if group.require(errors) {
        let problems = names::dns1123_subdomain(group.text());
        if problems.is_empty() && !group.text().contains('.') {
            group.invalid("should be a domain with at least one dot", errors);
        }
        report_joined(&group, problems, "", errors);
    }
    spec.get("scope").require_one_of(&["Cluster", "Namespaced"], errors);
    validate_versions(&spec, errors);
    let preserve = spec.get("preserveUnknownFields");
    if preserve.flag() {
        preserve.invalid("cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead", errors);
        if spec.get("versions").items().any(|version| has_defaults(version.at("schema.openAPIV3Schema").value)) {
            preserve.invalid("must be false in order to use defaults in the schema", errors);
        }
    }
    spec.get("names").require_fields(&["plural", "singular", "kind", "listKind"], errors);
    validate_names(&spec.get("names"), errors);
    validate_conversion(&spec.get("conversion"), errors);
    validate_stored_versions(object, &spec, errors);
}

/// Reports all messages about a name as one error.
fn report_joined(object: &Field<'_>, problems: Vec<String>, prefix: &str, errors: &mut ErrorList) {
    if !problems.is_empty() {
        object.invalid(format!("{prefix}{}", problems.join(",")), errors);
    }
}

/// Whether a group belongs to Kubernetes, so that its CRDs need the API approval annotation.
pub fn is_protected_group(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"].iter().any(|own| group == *own || group.ends_with(&format!(".{own}")))
}

/// A CRD in a protected group must link to its approval, or declare itself unapproved.
fn validate_api_approval(object: &Field<'_>, errors: &mut ErrorList) {
    const ANNOTATION: &str = "api-approved.kubernetes.io";
    const SEE: &str = "see https://github.com/kubernetes/enhancements/pull/1111";
    if !is_protected_group(object.at("spec.group").text()) {
        return;
    }
    let annotations = object.at("metadata.annotations");
    let path = annotations.path.key(ANNOTATION);
    match annotations.value.get(ANNOTATION).and_then(Value::as_str).unwrap_or_default() {
        "" => errors.push(FieldError::required(&path, format!("protected groups must have approval annotation \"{ANNOTATION}\", {SEE}"))),
        text if text.starts_with("unapproved") || text.contains("://") => {}
        text => {
            let message = format!(
                "protected groups must have approval annotation \"{ANNOTATION}\" with either a URL or a reason starting with \"unapproved\", {SEE}"
            );
            errors.push(FieldError::invalid(&path, text, message));
        }
    }
}

/// Whether a field is equal in all versions. Upstream's internal type hoists such fields, and reports their errors once, at the top level.
fn is_common(versions: &Field<'_>, key: &str) -> bool {
    versions.items().skip(1).all(|version| version.value[key] == versions.value[0][key])
}

/// The errors for which the CEL rules of a stored CRD would be refused today. This compiles the rules.
pub fn crd_rule_errors(crd: &Value) -> Vec<FieldError> {
    let mut errors = ErrorList::new();
    validate_rules(&Field::root(crd), &[], &mut errors);
    errors
}

/// Validates the CEL rules of each version whose schema is not the same in `old_versions`. `errors` has the CRD's other errors.
///
/// An unchanged schema is exempt, so that a CRD that was stored with an expensive or wrong rule can still be labeled and deleted.
fn validate_rules(object: &Field<'_>, old_versions: &[Value], errors: &mut ErrorList) {
    let versions = object.at("spec.versions");
    let is_hoisted = is_common(&versions, "schema");
    let old_schemas: HashMap<_, _> = old_versions.iter().map(|old| (old["name"].as_str(), &old["schema"])).collect();
    for version in versions.items().take(if is_hoisted { 1 } else { usize::MAX }) {
        let schema = version.get("schema");
        if old_schemas.get(&version.value["name"].as_str()) != Some(&schema.value) {
            let schema = if is_hoisted { schema.with_path("spec.validation".into()) } else { schema };
            crd_rules::validate(&schema.get("openAPIV3Schema"), errors);
        }
    }
}

fn validate_versions(spec: &Field<'_>, errors: &mut ErrorList) {
    let versions = spec.get("versions");
    let mut seen = HashSet::new();
    let (mut stored, mut has_duplicates) = (0, false);
    let mut common_keys = vec!["schema", "subresources", "additionalPrinterColumns", "selectableFields"];
    common_keys.retain(|key| is_common(&versions, key));
    let has_status = |version: &Field<'_>| version.at("subresources.status").is_set();
    let patterns_fit = pattern_budget::fits_crd_budget(versions.value);
    let any_has_status = versions.items().any(|version| has_status(&version));
    for (position, version) in versions.items().enumerate() {
        let name = version.get("name");
        if !names::dns1035_label(name.text()).is_empty() {
            name.invalid_with_value(name.text(), names::dns1035_label(name.text()).join(","), errors);
        }
        has_duplicates |= !seen.insert(name.text());
        stored += i32::from(version.get("storage").flag());
        validate_deprecation_warning(&version, errors);
        let shared = |key: &str, reported: &str| {
            let own = version.get(key);
            if common_keys.contains(&key) && own.is_set() {
                (position == 0).then(|| own.with_path(spec.path.child(reported)))
            } else {
                Some(own)
            }
        };
        let schema = version.at("schema.openAPIV3Schema");
        if !schema.is_set() {
            schema.required("", errors);
        } else if !patterns_fit {
            schema
                .forbidden("the patterns of all versions are too large together: use maxLength instead of large repetition counts", errors);
        } else if let Some(validation) = shared("schema", "validation") {
            structural::validate(&validation.get("openAPIV3Schema"), errors);
            if has_status(&version) || (common_keys.contains(&"schema") && any_has_status) {
                structural::validate_root_with_status(&validation.get("openAPIV3Schema"), errors);
            }
        }
        shared("subresources", "subresources").iter().for_each(|field| validate_subresources(field, errors));
        shared("additionalPrinterColumns", "additionalPrinterColumns")
            .iter()
            .flat_map(Field::items)
            .for_each(|field| validate_column(&field, errors));
        shared("selectableFields", "selectableFields").iter().for_each(|field| validate_selectable_fields(field, &schema, errors));
    }
    // Upstream's internal type repeats the first version's name as `spec.version`.
    if let Some(first) = versions.items().next().map(|version| version.get("name")).filter(|name| !name.is_empty()) {
        report_joined(&first.with_path(spec.path.child("version")), names::dns1035_label(first.text()), "", errors);
    }
    if has_duplicates {
        versions.invalid("must contain unique version names", errors);
    }
    if stored != 1 {
        versions.invalid("must have exactly one version marked as storage version", errors);
    }
}

const WARNING_MAX_BYTES: usize = 256;

fn validate_deprecation_warning(version: &Field<'_>, errors: &mut ErrorList) {
    let warning = version.get("deprecationWarning");
    if !warning.is_set() {
        return;
    }
    if !version.get("deprecated").flag() {
        return warning.invalid("can only be set for deprecated versions", errors);
    }
    if warning.text().len() > WARNING_MAX_BYTES {
        warning.invalid(format!("must be <= {WARNING_MAX_BYTES} characters long"), errors);
    }
    if warning.is_empty() {
        warning.invalid("must not be an empty string", errors);
    }
    if let Some((i, _)) = warning.text().char_indices().find(|(_, c)| c.is_control()) {
        let message = format!("must only contain printable UTF-8 characters; non-printable character found at index {i}");
        warning.invalid(message, errors);
    }
}

/// Adds the storage version to `status.storedVersions`, before any object is stored in it.
pub(super) fn prepare(definition: &mut Value) {
    let mut stored = list(definition, "status.storedVersions").to_vec();
    let new = list(definition, "spec.versions").iter().find(|version| version["storage"] == true).map(|version| &version["name"]);
    stored.extend(new.filter(|name| !stored.contains(name)).cloned());
    set(definition, "status.storedVersions", stored);
}

fn validate_subresources(field: &Field<'_>, errors: &mut ErrorList) {
    let scale = field.get("scale");
    if !scale.is_set() {
        return;
    }
    for (key, root, needed) in
        [("specReplicasPath", ".spec.", true), ("statusReplicasPath", ".status.", true), ("labelSelectorPath", ".status.", false)]
    {
        let path = scale.get(key);
        let below = path.text().starts_with(root) || (!needed && path.text().starts_with(".spec."));
        if path.is_empty() {
            if needed {
                path.required("", errors);
            }
        } else if validate_simple_path(&path, errors) && !below {
            let message = match key {
                "labelSelectorPath" => "should be a json path under either .spec or .status".to_owned(),
                _ => format!("should be a json path under {}", root.trim_end_matches('.')),
            };
            path.invalid(message, errors);
        }
    }
}

/// Checks only that a JSONPath starts with a dot, like upstream. A column with an unparsable path is accepted but not printed.
fn validate_simple_path(path: &Field<'_>, errors: &mut ErrorList) -> bool {
    let simple = path.text().starts_with('.');
    if !simple {
        path.invalid("must be a simple json path starting with .", errors);
    }
    simple
}

fn validate_column(field: &Field<'_>, errors: &mut ErrorList) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
    let (kind, format, path) = (field.get("type"), field.get("format"), field.get("jsonPath").with_path(field.path.child("JSONPath")));
    field.get("name").require(errors);
    if kind.is_empty() {
        kind.required(&format!("must be one of {}", TYPES.join(",")), errors);
    } else if !TYPES.contains(&kind.text()) {
        kind.invalid(format!("must be one of {}", TYPES.join(",")), errors);
    }
    if !format.is_empty() && !FORMATS.contains(&format.text()) {
        format.invalid(format!("must be one of {}", FORMATS.join(",")), errors);
    }
    if path.require(errors) {
        validate_simple_path(&path, errors);
    }
}

const FIELDS_MAX: usize = 8;

/// Selectable fields must be scalars that the schema declares.
fn validate_selectable_fields(list: &Field<'_>, schema: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for path in list.items().map(|f| f.get("jsonPath")) {
        if !path.require(errors) {
            continue;
        }
        let kind = match field_path::resolve(schema.value, path.text(), false) {
            Ok((_, field)) => field["type"].as_str().unwrap_or_default(),
            Err(why) => {
                path.invalid(format!("is an invalid path: {why}"), errors);
                continue;
            }
        };
        if path.text().split('.').nth(1) == Some("metadata") {
            path.invalid("must not point to fields in metadata", errors);
        }
        if !["string", "boolean", "integer"].contains(&kind) {
            let message =
                "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            path.invalid(message, errors);
        }
        path.check_unique(&mut seen, errors);
    }
    if seen.len() > FIELDS_MAX {
        errors.push(FieldError::too_many(&list.path, seen.len(), FIELDS_MAX));
    }
}

/// Validates `spec.names` or `status.acceptedNames`.
pub(super) fn validate_names(field: &Field<'_>, errors: &mut ErrorList) {
    const MIXED: &str = "may have mixed case, but should otherwise match: ";
    for (key, prefix) in [("plural", ""), ("singular", ""), ("kind", MIXED), ("listKind", MIXED)] {
        let word = field.get(key);
        if !word.is_empty() {
            let text = if prefix.is_empty() { word.text().to_owned() } else { word.text().to_lowercase() };
            report_joined(&word, names::dns1035_label(&text), prefix, errors);
        }
    }
    for word in ["shortNames", "categories"].map(|key| field.get(key)).iter().flat_map(Field::items) {
        report_joined(&word, names::dns1035_label(word.text()), "", errors);
    }
    let list = field.get("listKind");
    if !list.is_empty() && list.text() == field.get("kind").text() {
        list.invalid("kind and listKind may not be the same", errors);
    }
}

fn validate_conversion(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.is_set() {
        return;
    }
    let (strategy, hook) = (field.get("strategy"), field.get("webhook"));
    strategy.require_one_of(&["None", "Webhook"], errors);
    // Upstream's internal type has the webhook's fields next to the strategy, and reports errors there.
    let config = hook.get("clientConfig").with_path(field.path.child("webhookClientConfig"));
    let versions = hook.get("conversionReviewVersions").with_path(field.path.child("conversionReviewVersions"));
    if strategy.text() != "Webhook" {
        for field in [&config, &versions].into_iter().filter(|field| field.is_set()) {
            field.forbidden("should not be set when strategy is not set to Webhook", errors);
        }
        return;
    }
    if config.is_set() {
        webhook::validate_client_config(&config, errors);
    } else {
        config.required("required when strategy is set to Webhook", errors);
    }
    webhook::validate_versions(&versions, "", errors);
}

/// A version in `status.storedVersions` cannot be removed from the spec.
fn validate_stored_versions(object: &Field<'_>, spec: &Field<'_>, errors: &mut ErrorList) {
    let stored = object.at("status.storedVersions");
    if stored.is_empty() {
        stored.invalid("must have at least one stored version", errors);
    }
    let mut left: HashSet<&str> = stored.items().map(|version| version.text()).collect();
    for version in spec.get("versions").items().filter(|_| !stored.is_empty()) {
        let name = version.get("name").text();
        if !left.remove(name) && version.get("storage").flag() {
            stored.invalid(format!("must have the storage version {name}"), errors);
        }
    }
    for version in stored.items() {
        let name = version.text();
        if left.contains(name) {
            let message = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a \
                 storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            version.invalid(message, errors);
        }
    }
}

/// Validates immutable fields, and the rules of changed schemas.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    let established =
        old_object.at("status.conditions").items().any(|c| c.get("type").text() == "Established" && c.get("status").text() == "True");
    if established {
        new_spec.get("scope").check_immutable(&old_spec.get("scope"), errors);
        new_spec.at("names.kind").check_immutable(&old_spec.at("names.kind"), errors);
    }
    new_spec.get("group").check_immutable(&old_spec.get("group"), errors);
    new_spec.at("names.plural").check_immutable(&old_spec.at("names.plural"), errors);
    validate_rules(object, list(old_object.value, "spec.versions"), errors);
    // The approval annotation cannot be removed either.
    validate_api_approval(object, errors);
}
