//! Validation of pod annotations. Seccomp and AppArmor profiles can be set by legacy annotations and by fields, which must agree.

use std::cell::LazyCell;
use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::FieldError;

use super::{all_containers, security};
use crate::kinds::volume::validate_descending_path;
use crate::validation::{ErrorList, Field};

/// Marks the mirror pod of a static pod. Only the kubelet may set it.
pub(super) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// These prefixes are followed by a container name.
const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

const UNCONFINED: &str = "unconfined";
const DEFAULT: &str = "runtime/default";
const DOCKER_DEFAULT: &str = "docker/default";
/// Followed by the name of a profile on the node.
const LOCALHOST_PREFIX: &str = "localhost/";

/// Validates the annotations of a pod or a template.
pub(super) fn validate(annotations: &Field<'_>, spec: &Field<'_>, errors: &mut ErrorList) {
    let annotation = |key: &str| annotations.value.get(key).and_then(Value::as_str);
    if let Some(value) = annotation(MIRROR)
        && spec.get("nodeName").is_empty()
    {
        errors.push(FieldError::invalid(&annotations.path.key(MIRROR), value, "must set spec.nodeName if mirror pod annotation is set"));
    }
    if let Some(value) = annotation(DELETION_COST)
        && (value.parse::<i32>().is_err() || value.starts_with('+') || (value.len() > 1 && value.starts_with('0')))
    {
        errors.push(FieldError::invalid(&annotations.path.key(DELETION_COST), value, "must be a 32bit integer"));
    }
    let containers = LazyCell::new(|| all_containers(spec).map(|container| container.get("name").text()).collect::<HashSet<_>>());
    for (key, annotation) in annotations.entries() {
        if key == POD_SECCOMP || key.starts_with(SECCOMP) {
            validate_seccomp(&annotation.with_path(annotations.path.child(key)), errors);
        } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
            validate_app_armor(&annotation, container, &containers, errors);
        }
    }
}

fn validate_seccomp(annotation: &Field<'_>, errors: &mut ErrorList) {
    if [UNCONFINED, DEFAULT, DOCKER_DEFAULT].contains(&annotation.text()) {
        return;
    }
    match annotation.text().strip_prefix(LOCALHOST_PREFIX) {
        Some(file) => validate_descending_path(&Field { value: &Value::from(file), path: annotation.path.clone() }, errors),
        None => annotation.invalid("must be a valid seccomp profile", errors),
    }
}

fn validate_app_armor(annotation: &Field<'_>, container: &str, containers: &HashSet<&str>, errors: &mut ErrorList) {
    if !containers.contains(container) {
        annotation.invalid_with_value(container, "container not found", errors);
    }
    let profile = annotation.text();
    if !["", UNCONFINED, DEFAULT].contains(&profile) && !profile.starts_with(LOCALHOST_PREFIX) {
        annotation.invalid(format!("invalid AppArmor profile name: {profile:?}"), errors);
    }
}

/// The seccomp and AppArmor annotations must match the corresponding fields.
pub(super) fn validate_profiles_match(annotations: &Field<'_>, spec: &Field<'_>, errors: &mut ErrorList) {
    let is_profile_key = |key: &String| [POD_SECCOMP, SECCOMP, APP_ARMOR].into_iter().any(|old| key.starts_with(old));
    if !annotations.map().is_some_and(|annotations| annotations.keys().any(is_profile_key)) {
        return;
    }
    let annotation = |key: &str| annotations.value.get(key).and_then(Value::as_str);
    let of_pod = |field: &str| spec.get("securityContext").get(field);
    validate_profile_matches("seccomp", annotation(POD_SECCOMP), &of_pod("seccompProfile"), errors);
    for container in all_containers(spec) {
        let key = format!("{SECCOMP}{}", container.get("name").text());
        validate_profile_matches("seccomp", annotation(&key), &container.at("securityContext.seccompProfile"), errors);
    }
    if spec.at("os.name").text() == "windows" {
        return;
    }
    for container in all_containers(spec) {
        let key = format!("{APP_ARMOR}{}", container.get("name").text());
        let own = container.at("securityContext.appArmorProfile");
        let profile = if own.is_set() { own } else { of_pod("appArmorProfile").with_path(own.path) };
        validate_profile_matches("apparmor", annotation(&key), &profile, errors);
    }
}

fn validate_profile_matches(what: &str, annotation: Option<&str>, profile: &Field<'_>, errors: &mut ErrorList) {
    let Some(annotation) = annotation else { return };
    let (kind, file) = (profile.get("type"), profile.get("localhostProfile"));
    let fits = match kind.text() {
        "Unconfined" => annotation == UNCONFINED,
        "RuntimeDefault" => annotation == DEFAULT || (what == "seccomp" && annotation == DOCKER_DEFAULT),
        "Localhost" => annotation.starts_with(LOCALHOST_PREFIX),
        _ => return,
    };
    if !fits {
        kind.forbidden(&format!("{what} type in annotation and field must match"), errors);
    } else if annotation.strip_prefix(LOCALHOST_PREFIX).is_some_and(|name| name != file.text()) {
        file.forbidden(&format!("{what} profile in annotation and field must match"), errors);
    }
}

/// Converts an AppArmor annotation to a profile; `None` if it is invalid.
pub(super) fn app_armor_profile(annotation: &str) -> Option<Value> {
    let profile = match annotation {
        UNCONFINED => json!({"type": "Unconfined"}),
        DEFAULT => json!({"type": "RuntimeDefault"}),
        _ => {
            // A longer name is not a valid path, and would be copied for every container with the same name.
            let name = annotation.strip_prefix(LOCALHOST_PREFIX).filter(|name| name.len() < 4096)?;
            json!({"type": "Localhost", "localhostProfile": name})
        }
    };
    let mut errors = ErrorList::new();
    security::validate_app_armor(&Field::root(&profile), &mut errors);
    errors.is_empty().then_some(profile)
}

/// The mirror pod and AppArmor annotations are immutable.
pub(super) fn validate_immutable(current: &Field<'_>, previous: &Field<'_>, errors: &mut ErrorList) {
    let fixed = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ => key.starts_with(APP_ARMOR).then_some("AppArmor annotations"),
    };
    for (key, old) in previous.entries().filter(|(key, old)| current.value.get(key) != Some(old.value)) {
        if let Some(what) = fixed(key) {
            old.with_path(current.path.key(key)).forbidden(&format!("may not remove or update {what}"), errors);
        }
    }
    for (key, new) in current.entries().filter(|(key, _)| previous.value.get(key).is_none()) {
        if let Some(what) = fixed(key) {
            new.forbidden(&format!("may not add {what}"), errors);
        }
    }
}
