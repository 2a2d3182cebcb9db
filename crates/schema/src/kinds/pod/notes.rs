//! What annotations mean to pods. Confinement was asked for by them before there were fields for it; both may be there as long as they agree.

use std::cell::LazyCell;
use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::FieldError;

use super::{all_containers, security};
use crate::kinds::check::{At, Errors};
use crate::kinds::volume::descending_path;

/// Marks a pod that the kubelet made of a file, and nobody else may.
pub(super) const MIRROR: &str = "kubernetes.io/config.mirror";
const COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const SECCOMP_OF_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Behind these stands the name of a container.
const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

const UNCONFINED: &str = "unconfined";
const DEFAULT: &str = "runtime/default";
const DEFAULT_OF_DOCKER: &str = "docker/default";
/// Behind it stands a profile of the node.
const LOCAL: &str = "localhost/";

/// The rules for the annotations of a pod or a template.
pub(super) fn rules(notes: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let note = |key: &str| notes.value.get(key).and_then(Value::as_str);
    if let Some(value) = note(MIRROR)
        && spec.get("nodeName").is_empty()
    {
        errors.push(FieldError::invalid(&notes.path.key(MIRROR), value, "must set spec.nodeName if mirror pod annotation is set"));
    }
    if let Some(value) = note(COST)
        && (value.parse::<i32>().is_err() || value.starts_with('+') || (value.len() > 1 && value.starts_with('0')))
    {
        errors.push(FieldError::invalid(&notes.path.key(COST), value, "must be a 32bit integer"));
    }
    let containers = LazyCell::new(|| all_containers(spec).map(|container| container.get("name").text()).collect::<HashSet<_>>());
    for (key, note) in notes.entries() {
        if key == SECCOMP_OF_POD || key.starts_with(SECCOMP) {
            seccomp(&note.told_at(notes.path.child(key)), errors);
        } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
            app_armor(&note, container, &containers, errors);
        }
    }
}

fn seccomp(note: &At<'_>, errors: &mut Errors) {
    if [UNCONFINED, DEFAULT, DEFAULT_OF_DOCKER].contains(&note.text()) {
        return;
    }
    match note.text().strip_prefix(LOCAL) {
        Some(file) => descending_path(&At { value: &Value::from(file), path: note.path.clone() }, errors),
        None => note.invalid("must be a valid seccomp profile", errors),
    }
}

fn app_armor(note: &At<'_>, container: &str, containers: &HashSet<&str>, errors: &mut Errors) {
    if !containers.contains(container) {
        note.invalid_as(container, "container not found", errors);
    }
    let profile = note.text();
    if !["", UNCONFINED, DEFAULT].contains(&profile) && !profile.starts_with(LOCAL) {
        note.invalid(format!("invalid AppArmor profile name: {profile:?}"), errors);
    }
}

/// What annotations and fields both say of confinement must be the same.
pub(super) fn agree(notes: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let confines = |key: &String| [SECCOMP_OF_POD, SECCOMP, APP_ARMOR].into_iter().any(|old| key.starts_with(old));
    if !notes.map().is_some_and(|notes| notes.keys().any(confines)) {
        return;
    }
    let note = |key: &str| notes.value.get(key).and_then(Value::as_str);
    let of_pod = |field: &str| spec.get("securityContext").get(field);
    agrees("seccomp", note(SECCOMP_OF_POD), &of_pod("seccompProfile"), errors);
    for container in all_containers(spec) {
        let key = format!("{SECCOMP}{}", container.get("name").text());
        agrees("seccomp", note(&key), &container.at("securityContext.seccompProfile"), errors);
    }
    if spec.at("os.name").text() == "windows" {
        return;
    }
    for container in all_containers(spec) {
        let key = format!("{APP_ARMOR}{}", container.get("name").text());
        let own = container.at("securityContext.appArmorProfile");
        let profile = if own.is_set() { own } else { of_pod("appArmorProfile").told_at(own.path) };
        agrees("apparmor", note(&key), &profile, errors);
    }
}

fn agrees(what: &str, note: Option<&str>, profile: &At<'_>, errors: &mut Errors) {
    let Some(note) = note else { return };
    let (kind, file) = (profile.get("type"), profile.get("localhostProfile"));
    let fits = match kind.text() {
        "Unconfined" => note == UNCONFINED,
        "RuntimeDefault" => note == DEFAULT || (what == "seccomp" && note == DEFAULT_OF_DOCKER),
        "Localhost" => note.starts_with(LOCAL),
        _ => return,
    };
    if !fits {
        kind.forbidden(&format!("{what} type in annotation and field must match"), errors);
    } else if note.strip_prefix(LOCAL).is_some_and(|name| name != file.text()) {
        file.forbidden(&format!("{what} profile in annotation and field must match"), errors);
    }
}

/// The profile that an annotation for AppArmor asks for; `None` where there can be no such profile.
pub(super) fn app_armor_profile(note: &str) -> Option<Value> {
    let profile = match note {
        UNCONFINED => json!({"type": "Unconfined"}),
        DEFAULT => json!({"type": "RuntimeDefault"}),
        _ => {
            // No longer one is a path, and it would be copied for every container that has the same name.
            let name = note.strip_prefix(LOCAL).filter(|name| name.len() < 4096)?;
            json!({"type": "Localhost", "localhostProfile": name})
        }
    };
    let mut errors = Errors::new();
    security::app_armor(&At::root(&profile), &mut errors);
    errors.is_empty().then_some(profile)
}

/// Annotations that a pod keeps as it was made with them: who made it, and how it is confined.
pub(super) fn kept(now: &At<'_>, then: &At<'_>, errors: &mut Errors) {
    let fixed = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ => key.starts_with(APP_ARMOR).then_some("AppArmor annotations"),
    };
    for (key, old) in then.entries().filter(|(key, old)| now.value.get(key) != Some(old.value)) {
        if let Some(what) = fixed(key) {
            old.told_at(now.path.key(key)).forbidden(&format!("may not remove or update {what}"), errors);
        }
    }
    for (key, new) in now.entries().filter(|(key, _)| then.value.get(key).is_none()) {
        if let Some(what) = fixed(key) {
            new.forbidden(&format!("may not add {what}"), errors);
        }
    }
}
