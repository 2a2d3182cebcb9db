//! Validation of ConfigMap, Secret, downward API and projected volumes.

use std::collections::HashSet;

use tricorn_meta::FieldError;

use super::certificates::{POD_CERTIFICATE_PATHS, validate_pod_certificate, validate_trust_bundle};
use super::validate_local_path;
use crate::kinds::pod;
use crate::validation::{ErrorList, Field};

pub(super) fn validate_source(kind: &str, field: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "configMap" => field.require_fields(&["name"], errors),
        "secret" => field.require_fields(&["secretName"], errors),
        _ => {}
    }
    validate_mode(&field.get("defaultMode"), errors);
    match kind {
        "downwardAPI" => validate_downward_api(field, errors),
        "projected" => validate_projected(field, errors),
        _ => field.get("items").items().for_each(|item| validate_key_to_path(&item, errors)),
    }
}

fn validate_mode(field: &Field<'_>, errors: &mut ErrorList) {
    if field.int().is_some_and(|m| !(0..=0o777).contains(&m)) {
        field.invalid("must be a number between 0 and 0777 (octal), both inclusive", errors);
    }
}

fn validate_key_to_path(item: &Field<'_>, errors: &mut ErrorList) {
    item.get("key").require(errors);
    item.get("path").require(errors);
    validate_local_path(&item.get("path"), errors);
    validate_mode(&item.get("mode"), errors);
}

/// Validates a downward API source. Upstream reports its items without an index.
fn validate_downward_api(cursor: &Field<'_>, errors: &mut ErrorList) {
    for item in cursor.get("items").items() {
        let item = item.with_path(cursor.path.clone());
        item.get("path").require(errors);
        validate_local_path(&item.get("path"), errors);
        let (field, resource) = (item.get("fieldRef"), item.get("resourceFieldRef"));
        match (field.is_set(), resource.is_set()) {
            (true, both) => {
                pod::env::validate_field_ref(&field, &pod::env::FILE_FIELDS, errors);
                if both {
                    item.invalid_with_value("resource", "fieldRef and resourceFieldRef can not be specified simultaneously", errors);
                }
            }
            (false, true) => pod::env::validate_resource_ref(&resource, true, errors),
            (false, false) => item.required("one of fieldRef and resourceFieldRef is required", errors),
        }
        validate_mode(&item.get("mode"), errors);
    }
}

const SOURCES: [&str; 6] = ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];

fn validate_projected(field: &Field<'_>, errors: &mut ErrorList) {
    let mut paths = HashSet::new();
    for source in field.get("sources").items() {
        for key in ["secret", "configMap"] {
            let inner = source.get(key);
            if !inner.is_set() {
                continue;
            }
            inner.get("name").require(errors);
            for item in inner.get("items").items() {
                validate_key_to_path(&item, errors);
                validate_unique_path(field, &item.get("path"), inner.get("name").text(), &mut paths, errors);
            }
        }
        let inner = source.get("downwardAPI");
        validate_downward_api(&inner, errors);
        for path in inner.get("items").items().map(|item| item.get("path")) {
            validate_unique_path(field, &path, path.text(), &mut paths, errors);
        }
        if source.get("serviceAccountToken").is_set() {
            validate_token(field, &source.get("serviceAccountToken"), errors);
        }
        let (bundle, certificate) = (source.get("clusterTrustBundle"), source.get("podCertificate"));
        if bundle.is_set() {
            validate_trust_bundle(&bundle, errors);
        }
        if certificate.is_set() {
            validate_pod_certificate(&certificate, errors);
        }
        for path in [bundle.get("path")].into_iter().chain(POD_CERTIFICATE_PATHS.map(|key| certificate.get(key))) {
            validate_local_path(&path, errors);
            validate_unique_path(field, &path, path.text(), &mut paths, errors);
        }
        if SOURCES.iter().filter(|key| source.get(key).is_set()).count() > 1 {
            source.forbidden("may not specify more than 1 volume type per source", errors);
        }
    }
}

/// No two sources may write the same file.
fn validate_unique_path<'a>(volume: &Field<'_>, path: &Field<'a>, reported: &str, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    if path.is_empty() {
        return;
    }
    if !seen.insert(path.text()) {
        errors.push(FieldError::invalid(&volume.path, reported, "conflicting duplicate paths"));
    }
}

/// A token must live long enough to be renewed in time.
pub(crate) fn validate_token_lifetime(seconds: &Field<'_>, errors: &mut ErrorList) {
    if seconds.int().is_some_and(|s| s < 600) {
        seconds.invalid("may not specify a duration less than 10 minutes", errors);
    }
    if seconds.int().is_some_and(|s| s > 1 << 32) {
        seconds.invalid("may not specify a duration larger than 2^32 seconds", errors);
    }
}

fn validate_token(volume: &Field<'_>, token: &Field<'_>, errors: &mut ErrorList) {
    validate_token_lifetime(&token.get("expirationSeconds"), errors);
    let path = token.get("path").with_path(volume.path.child("path"));
    if path.require(errors) {
        validate_local_path(&path, errors);
    }
}
