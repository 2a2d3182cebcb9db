//! Definitions of custom kinds.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::json::{list, set};
use tricorn_meta::{FieldError, names};

use super::check::{At, Errors};
use super::{metadata, structural, webhook};
use crate::custom::has_defaults;
use crate::custom::machines;

/// The rules for a new definition.
pub(super) fn create(at: &At<'_>, errors: &mut Errors) {
    let expected = format!("{}.{}", at.at("spec.names.plural").text(), at.at("spec.group").text());
    metadata::called(at, |name| name == expected, "must be spec.names.plural+\".\"+spec.group", errors);
    rules(at, errors);
    approved(at, errors);
}

/// The rules for a definition.
pub(super) fn rules(at: &At<'_>, errors: &mut Errors) {
    let spec = at.get("spec");
    let group = spec.get("group");
    if group.need(errors) {
        let wrong = names::dns1123_subdomain(group.text());
        if wrong.is_empty() && !group.text().contains('.') {
            group.invalid("should be a domain with at least one dot", errors);
        }
        joined(&group, wrong, "", errors);
    }
    spec.get("scope").required_one_of(&["Cluster", "Namespaced"], errors);
    versions(&spec, errors);
    let preserve = spec.get("preserveUnknownFields");
    if preserve.flag() {
        preserve.invalid("cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead", errors);
        if spec.get("versions").items().any(|version| has_defaults(version.at("schema.openAPIV3Schema").value)) {
            preserve.invalid("must be false in order to use defaults in the schema", errors);
        }
    }
    spec.get("names").needs(&["plural", "singular", "kind", "listKind"], errors);
    words(&spec.get("names"), errors);
    conversion(&spec.get("conversion"), errors);
    stored(at, &spec, errors);
}

/// All complaints about a name as one.
fn joined(at: &At<'_>, wrong: Vec<String>, before: &str, errors: &mut Errors) {
    if !wrong.is_empty() {
        at.invalid(format!("{before}{}", wrong.join(",")), errors);
    }
}

/// Whether a group is Kubernetes' own, and open to nobody without its leave.
pub fn is_guarded(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"].iter().any(|own| group == *own || group.ends_with(&format!(".{own}")))
}

/// A group of Kubernetes' own is used with its leave, or says that it has none.
fn approved(at: &At<'_>, errors: &mut Errors) {
    const NOTE: &str = "api-approved.kubernetes.io";
    const SEE: &str = "see https://github.com/kubernetes/enhancements/pull/1111";
    if !is_guarded(at.at("spec.group").text()) {
        return;
    }
    let notes = at.at("metadata.annotations");
    let path = notes.path.key(NOTE);
    match notes.value.get(NOTE).and_then(Value::as_str).unwrap_or_default() {
        "" => errors.push(FieldError::required(&path, format!("protected groups must have approval annotation \"{NOTE}\", {SEE}"))),
        text if text.starts_with("unapproved") || text.contains("://") => {}
        text => {
            let words = format!(
                "protected groups must have approval annotation \"{NOTE}\" with either a URL or a reason starting with \"unapproved\", {SEE}"
            );
            errors.push(FieldError::invalid(&path, text, words));
        }
    }
}

fn versions(spec: &At<'_>, errors: &mut Errors) {
    let versions = spec.get("versions");
    let mut seen = HashSet::new();
    let (mut stored, mut twice) = (0, false);
    // Upstream has what all versions agree on in one place, and complains of it there, once.
    let mut agreed = vec!["schema", "subresources", "additionalPrinterColumns", "selectableFields"];
    agreed.retain(|key| versions.items().all(|version| version.value[*key] == versions.value[0][*key]));
    let has_status = |version: &At<'_>| version.at("subresources.status").is_set();
    let patterns_fit = machines::fit_together(versions.value);
    let any_has_status = versions.items().any(|version| has_status(&version));
    for (place, version) in versions.items().enumerate() {
        let name = version.get("name");
        if !names::dns1035_label(name.text()).is_empty() {
            name.invalid_as(name.text(), names::dns1035_label(name.text()).join(","), errors);
        }
        twice |= !seen.insert(name.text());
        stored += i32::from(version.get("storage").flag());
        warning(&version, errors);
        let shared = |key: &str, told: &str| {
            let own = version.get(key);
            if agreed.contains(&key) && own.is_set() { (place == 0).then(|| own.told_at(spec.path.child(told))) } else { Some(own) }
        };
        let schema = version.at("schema.openAPIV3Schema");
        if !schema.is_set() {
            schema.required("", errors);
        } else if !patterns_fit {
            schema.forbidden("the patterns of all versions are too large together: use maxLength in the place of high counts", errors);
        } else if let Some(validation) = shared("schema", "validation") {
            structural::rules(&validation.get("openAPIV3Schema"), errors);
            if has_status(&version) || (agreed.contains(&"schema") && any_has_status) {
                structural::beside_status(&validation.get("openAPIV3Schema"), errors);
            }
        }
        shared("subresources", "subresources").iter().for_each(|at| subresources(at, errors));
        shared("additionalPrinterColumns", "additionalPrinterColumns").iter().flat_map(At::items).for_each(|at| column(&at, errors));
        shared("selectableFields", "selectableFields").iter().for_each(|at| fields(at, &schema, errors));
    }
    // Upstream's own form has the name of the first one a second time.
    if let Some(first) = versions.items().next().map(|version| version.get("name")).filter(|name| !name.is_empty()) {
        joined(&first.told_at(spec.path.child("version")), names::dns1035_label(first.text()), "", errors);
    }
    if twice {
        versions.invalid("must contain unique version names", errors);
    }
    if stored != 1 {
        versions.invalid("must have exactly one version marked as storage version", errors);
    }
}

const WARNING_MAX_BYTES: usize = 256;

fn warning(version: &At<'_>, errors: &mut Errors) {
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
        let words = format!("must only contain printable UTF-8 characters; non-printable character found at index {i}");
        warning.invalid(words, errors);
    }
}

/// The version that a definition stores in is among those that have been stored in, before the first object is.
pub(super) fn prepare(definition: &mut Value) {
    let mut stored = list(definition, "status.storedVersions").to_vec();
    let now = list(definition, "spec.versions").iter().find(|version| version["storage"] == true).map(|version| &version["name"]);
    stored.extend(now.filter(|name| !stored.contains(name)).cloned());
    set(definition, "status.storedVersions", stored);
}

fn subresources(at: &At<'_>, errors: &mut Errors) {
    let scale = at.get("scale");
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
        } else if is_simple_path(&path, errors) && !below {
            let words = match key {
                "labelSelectorPath" => "should be a json path under either .spec or .status".to_owned(),
                _ => format!("should be a json path under {}", root.trim_end_matches('.')),
            };
            path.invalid(words, errors);
        }
    }
}

/// Whether a JSONPath begins as one. Upstream reads no more of it here: a column whose path it cannot read is not refused, only not printed.
fn is_simple_path(path: &At<'_>, errors: &mut Errors) -> bool {
    let simple = path.text().starts_with('.');
    if !simple {
        path.invalid("must be a simple json path starting with .", errors);
    }
    simple
}

fn column(at: &At<'_>, errors: &mut Errors) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
    let (kind, format, path) = (at.get("type"), at.get("format"), at.get("jsonPath").told_at(at.path.child("JSONPath")));
    at.get("name").need(errors);
    if kind.is_empty() {
        kind.required(&format!("must be one of {}", TYPES.join(",")), errors);
    } else if !TYPES.contains(&kind.text()) {
        kind.invalid(format!("must be one of {}", TYPES.join(",")), errors);
    }
    if !format.is_empty() && !FORMATS.contains(&format.text()) {
        format.invalid(format!("must be one of {}", FORMATS.join(",")), errors);
    }
    if path.need(errors) {
        is_simple_path(&path, errors);
    }
}

const FIELDS_MAX: usize = 8;

/// The fields that objects may be selected by: plain ones, which the schema knows.
fn fields(list: &At<'_>, schema: &At<'_>, errors: &mut Errors) {
    let mut seen = HashSet::new();
    for path in list.items().map(|f| f.get("jsonPath")) {
        if !path.need(errors) {
            continue;
        }
        let kind = match field_type(schema.value, path.text()) {
            Ok(kind) => kind,
            Err(why) => {
                path.invalid(format!("is an invalid path: {why}"), errors);
                continue;
            }
        };
        if path.text().split('.').nth(1) == Some("metadata") {
            path.invalid("must not point to fields in metadata", errors);
        }
        if !["string", "boolean", "integer"].contains(&kind) {
            let words =
                "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            path.invalid(words, errors);
        }
        path.unique(&mut seen, errors);
    }
    if seen.len() > FIELDS_MAX {
        errors.push(FieldError::too_many(&list.path, seen.len(), FIELDS_MAX));
    }
}

/// The type that a schema gives to the field at a path; or why there is none.
fn field_type<'a>(schema: &'a Value, path: &str) -> Result<&'a str, String> {
    let (mut schema, mut rest) = (schema, path);
    while !rest.is_empty() {
        let Some(after) = rest.strip_prefix('.') else {
            return Err(match piece(rest).0 {
                "[" => "array notation is not allowed".to_owned(),
                other => format!("expected [ or . but got: {other}"),
            });
        };
        if after.is_empty() {
            return Err("unexpected end of JSON path".to_owned());
        }
        let (name, next) = piece(after);
        let field = match schema.get("properties") {
            Some(fields) => fields.get(name),
            None => schema.get("additionalProperties"),
        };
        schema = field.ok_or("does not refer to a valid field")?;
        rest = next;
    }
    Ok(schema["type"].as_str().unwrap_or_default())
}

/// Cuts a path behind the name it begins with, or behind the sign.
fn piece(path: &str) -> (&str, &str) {
    path.split_at(path.find(['.', '[', ']']).map_or(path.len(), |end| end.max(1)))
}

/// The rules for what a kind is called.
pub(super) fn words(at: &At<'_>, errors: &mut Errors) {
    const MIXED: &str = "may have mixed case, but should otherwise match: ";
    for (key, before) in [("plural", ""), ("singular", ""), ("kind", MIXED), ("listKind", MIXED)] {
        let word = at.get(key);
        if !word.is_empty() {
            let text = if before.is_empty() { word.text().to_owned() } else { word.text().to_lowercase() };
            joined(&word, names::dns1035_label(&text), before, errors);
        }
    }
    for word in ["shortNames", "categories"].map(|key| at.get(key)).iter().flat_map(At::items) {
        joined(&word, names::dns1035_label(word.text()), "", errors);
    }
    let list = at.get("listKind");
    if !list.is_empty() && list.text() == at.get("kind").text() {
        list.invalid("kind and listKind may not be the same", errors);
    }
}

fn conversion(at: &At<'_>, errors: &mut Errors) {
    if !at.is_set() {
        return;
    }
    let (strategy, hook) = (at.get("strategy"), at.get("webhook"));
    strategy.required_one_of(&["None", "Webhook"], errors);
    // Upstream's own form has the webhook's fields beside the strategy, and tells of them there.
    let config = hook.get("clientConfig").told_at(at.path.child("webhookClientConfig"));
    let versions = hook.get("conversionReviewVersions").told_at(at.path.child("conversionReviewVersions"));
    if strategy.text() != "Webhook" {
        for at in [&config, &versions].into_iter().filter(|at| at.is_set()) {
            at.forbidden("should not be set when strategy is not set to Webhook", errors);
        }
        return;
    }
    if config.is_set() {
        webhook::client(&config, errors);
    } else {
        config.required("required when strategy is set to Webhook", errors);
    }
    webhook::versions(&versions, "", errors);
}

/// A version in which objects are stored cannot go.
fn stored(at: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let stored = at.at("status.storedVersions");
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
            let words = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a \
                 storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            version.invalid(words, errors);
        }
    }
}

/// What of a definition may not change.
pub(super) fn change(at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (now, then) = (at.get("spec"), before.get("spec"));
    let established =
        before.at("status.conditions").items().any(|c| c.get("type").text() == "Established" && c.get("status").text() == "True");
    if established {
        now.get("scope").unchanged(&then.get("scope"), errors);
        now.at("names.kind").unchanged(&then.at("names.kind"), errors);
    }
    now.get("group").unchanged(&then.get("group"), errors);
    now.at("names.plural").unchanged(&then.at("names.plural"), errors);
    // Leave that was given may not be taken away either.
    approved(at, errors);
}
