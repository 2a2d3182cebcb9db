//! Validation of environment variables and downward API references.

use std::cell::LazyCell;
use std::collections::HashMap;

use tricorn_meta::{FieldError, Quantity, names};

use super::all_containers;
use crate::kinds::volume;
use crate::validation::{ErrorList, Field};

const VARIABLE_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// The pod fields that a downward API volume can expose.
pub(crate) const FILE_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// Validates `env`.
pub(super) fn validate_env(env: &Field<'_>, errors: &mut ErrorList) {
    for variable in env.items() {
        variable.get("name").require_format(names::env_var_name, errors);
        let source = variable.get("valueFrom");
        if source.is_set() {
            validate_value_from(&source, &variable.get("value"), errors);
        }
    }
}

fn validate_value_from(source: &Field<'_>, value: &Field<'_>, errors: &mut ErrorList) {
    let [field, resource, map, secret, file] =
        ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"].map(|key| source.get(key));
    if field.is_set() {
        validate_field_ref(&field, &VARIABLE_FIELDS, errors);
    }
    if resource.is_set() {
        validate_resource_ref(&resource, false, errors);
    }
    for reference in [&map, &secret].into_iter().filter(|r| r.is_set()) {
        reference.get("name").check_format(names::dns1123_subdomain, errors);
        reference.get("key").require_format(names::config_map_key, errors);
    }
    if file.is_set() {
        validate_file_ref(&file, errors);
    }
    let problem = match [&field, &resource, &map, &secret, &file].iter().filter(|s| s.is_set()).count() {
        0 => "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        _ if !value.is_empty() => "may not be specified when `value` is not empty",
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    source.invalid_with_value("", problem, errors);
}

fn validate_file_ref(file: &Field<'_>, errors: &mut ErrorList) {
    file.get("key").require_format(names::env_var_name, errors);
    file.get("volumeName").require_format(names::dns1123_label, errors);
    let path = file.get("path");
    if path.require(errors) {
        volume::validate_no_backsteps(&path, errors);
    }
}

/// A `fileKeyRef` must refer to an `emptyDir` volume, because the pod writes the file itself.
pub(super) fn validate_file_key_refs(spec: &Field<'_>, errors: &mut ErrorList) {
    let volumes = LazyCell::new(|| {
        let mut is_empty_dir = HashMap::new();
        for volume in spec.get("volumes").items() {
            is_empty_dir.entry(volume.get("name").text()).or_insert(volume.get("emptyDir").is_set());
        }
        is_empty_dir
    });
    let variables = all_containers(spec).flat_map(|container| container.get("env").items());
    for file in variables.map(|variable| variable.at("valueFrom.fileKeyRef")).filter(Field::is_set) {
        let name = file.get("volumeName");
        match volumes.get(name.text()) {
            None => name.not_found(errors),
            Some(false) => name.invalid("referenced volume must be of type emptyDir", errors),
            Some(true) => {}
        }
    }
}

/// Validates a reference to a pod field. One label or annotation is selected with `['key']`.
pub(crate) fn validate_field_ref(field: &Field<'_>, allowed: &[&str], errors: &mut ErrorList) {
    const KNOWN: [&str; 7] = [
        "metadata.annotations",
        "metadata.labels",
        "spec.restartPolicy",
        "spec.schedulerName",
        "status.phase",
        "spec.nodeName",
        "spec.serviceAccountName",
    ];
    let (version, path) = (field.get("apiVersion"), field.get("fieldPath"));
    if !version.require(errors) || !path.require(errors) {
        return;
    }
    let no = |what: &str| format!("error converting fieldPath: {what}");
    if version.text() != "v1" {
        return path.invalid(no(&format!("unsupported pod version: {}", version.text())), errors);
    }
    match path.text().strip_suffix("']").and_then(|p| p.split_once("['")) {
        Some(("metadata.annotations", key)) => validate_subscript(field, key, &key.to_lowercase(), errors),
        Some(("metadata.labels", key)) => validate_subscript(field, key, key, errors),
        Some((before, _)) if !before.is_empty() => {
            path.invalid(no(&format!("field label does not support subscript: {}", path.text())), errors);
        }
        _ if allowed.contains(&path.text()) || (path.text() == "spec.host" && allowed.contains(&"spec.nodeName")) => {}
        _ if KNOWN.contains(&path.text()) || VARIABLE_FIELDS.contains(&path.text()) => path.unsupported(allowed, errors),
        _ => path.invalid(no(&format!("field label not supported: {}", path.text())), errors),
    }
}

fn validate_subscript(field: &Field<'_>, key: &str, checked_key: &str, errors: &mut ErrorList) {
    names::qualified_name(checked_key).into_iter().for_each(|problem| field.invalid_with_value(key, problem, errors));
}

const RESOURCES: [&str; 6] =
    ["limits.cpu", "limits.ephemeral-storage", "limits.memory", "requests.cpu", "requests.ephemeral-storage", "requests.memory"];
const DIVISORS: [&str; 13] = ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a reference to a container's request or limit. In a volume, it must name the container.
pub(crate) fn validate_resource_ref(field: &Field<'_>, in_volume: bool, errors: &mut ErrorList) {
    let name = field.get("resource");
    let huge = ["limits.hugepages-", "requests.hugepages-"].iter().any(|p| name.text().starts_with(p));
    if in_volume && field.get("containerName").is_empty() {
        field.get("containerName").required("", errors);
    } else if name.require(errors) && !huge && !RESOURCES.contains(&name.text()) {
        name.unsupported(&RESOURCES, errors);
    }
    let divisor = field.get("divisor");
    let Some(amount) = Quantity::from_json(divisor.value).filter(|q| !q.is_zero()) else { return };
    let written = amount.to_string();
    let (allowed, what): (&[&str], &str) = match name.text() {
        "limits.cpu" | "requests.cpu" => (&["1m", "1"], "cpu"),
        "limits.memory" | "requests.memory" => (&DIVISORS, "memory"),
        "limits.ephemeral-storage" | "requests.ephemeral-storage" => (&DIVISORS, "local ephemeral storage"),
        _ if huge => (&DIVISORS, "hugepages"),
        _ => return,
    };
    if !allowed.contains(&written.as_str()) {
        let list = if what == "cpu" { "1m and 1".to_owned() } else { DIVISORS.join(", ") };
        divisor.invalid_with_value(name.text(), format!("only divisor's values {list} are supported with the {what} resource"), errors);
    }
}

/// Validates `envFrom`.
pub(super) fn validate_env_from(sources: &Field<'_>, errors: &mut ErrorList) {
    for source in sources.items() {
        source.get("prefix").check_format_if_set(names::env_var_name, errors);
        let both = ["configMapRef", "secretRef"].map(|key| source.get(key));
        for reference in both.iter().filter(|r| r.is_set()) {
            reference.get("name").require_format(names::dns1123_subdomain, errors);
        }
        let problem = match both.iter().filter(|r| r.is_set()).count() {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        errors.push(FieldError::invalid(&sources.path, "", problem));
    }
}
