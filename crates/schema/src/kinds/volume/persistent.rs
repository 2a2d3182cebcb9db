//! PersistentVolumes.

use serde_json::Value;
use tricorn_meta::json::{get, remove, set, text};
use tricorn_meta::{FieldError, Timestamp, names};

use super::{claim, disks, driver, filled, no_up, secret};
use crate::kinds::check::{At, Errors, same};
use crate::kinds::difference::changes;
use crate::kinds::pod::scheduling;

/// Where a volume may be. Of several it is the first of these that counts.
const SOURCES: &str = "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd quobyte cephfs iscsi cinder fc flexVolume azureFile \
    vsphereVolume photonPersistentDisk portworxVolume azureDisk scaleIO local storageos csi";

const PHASE: &str = "status.phase";
/// Since when a volume is in its phase.
const SINCE: &str = "status.lastPhaseTransitionTime";

/// Writes down when a volume came into its phase, where whoever put it there has not said so.
pub(in crate::kinds) fn date_phase(volume: &mut Value, before: &Value, now: Timestamp) {
    let known = get(before, SINCE).filter(|time| !time.is_null());
    let is_said = get(volume, SINCE).is_some_and(|time| !time.is_null() && Some(time) != known);
    if is_said {
        return;
    }
    let since = if text(volume, PHASE) == text(before, PHASE) { known.cloned() } else { Some(now.rfc3339().into()) };
    match since {
        Some(since) => set(volume, SINCE, since),
        None => drop(remove(volume, SINCE)),
    }
}

fn sources(spec: &At<'_>) -> impl Iterator<Item = &'static str> {
    SOURCES.split(' ').filter(|key| spec.value.get(key).is_some_and(|source| !source.is_null()))
}

/// The rules for a volume.
pub(in crate::kinds) fn rules(at: &At<'_>, errors: &mut Errors) {
    capacity(&at.at("spec.capacity"), errors);
    spec(&at.get("spec"), at.at("metadata.name").text(), errors);
}

/// The rules for a volume that is no object: an attachment describes it, as a pod had it.
pub(in crate::kinds) fn inline(at: &At<'_>, errors: &mut Errors) {
    const HERE: &str = "in the context of inline volumes";
    for key in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if at.get(key).is_set() {
            at.get(key).forbidden(&format!("may not be specified {HERE}"), errors);
        }
    }
    if !at.get("csi").is_set() {
        at.get("csi").required(&format!("has to be specified {HERE}"), errors);
    }
    for (key, only, words) in
        [("persistentVolumeReclaimPolicy", "Retain", "may only be"), ("volumeMode", "Filesystem", "may not specify volumeMode other than")]
    {
        if !at.get(key).is_empty() && at.get(key).text() != only {
            at.get(key).forbidden(&format!("{words} {only} {HERE}"), errors);
        }
    }
    spec(at, "", errors);
}

fn spec(spec: &At<'_>, name: &str, errors: &mut Errors) {
    let modes = spec.get("accessModes");
    modes.need(errors);
    claim::modes(&modes, errors);
    spec.get("persistentVolumeReclaimPolicy").one_of(&["Delete", "Recycle", "Retain"], errors);
    let affinity = spec.get("nodeAffinity");
    if affinity.is_set() {
        if affinity.get("required").is_set() {
            scheduling::node_selector(&affinity.get("required"), errors);
        } else {
            affinity.get("required").required("must specify required node constraints", errors);
        }
    }
    let mut found = false;
    for key in sources(spec) {
        if std::mem::replace(&mut found, true) {
            spec.get(key).forbidden("may not specify more than 1 volume type", errors);
        } else {
            source(spec, key, name, errors);
        }
    }
    if !found {
        spec.required("must specify a volume type", errors);
    }
    let path = spec.at("hostPath.path").text();
    if !path.is_empty() && path.bytes().all(|b| b == b'/') && spec.get("persistentVolumeReclaimPolicy").text() == "Recycle" {
        spec.get("persistentVolumeReclaimPolicy").forbidden("may not be 'recycle' for a hostPath mount of '/'", errors);
    }
    spec.get("storageClassName").maybe_named(names::dns1123_subdomain, errors);
    spec.get("volumeMode").one_of(&["Block", "Filesystem"], errors);
    let class = spec.get("volumeAttributesClassName");
    if class.is_set() {
        if class.is_empty() {
            class.required("an empty string is disallowed", errors);
        } else {
            class.named(names::dns1123_subdomain, errors);
        }
        if !spec.get("csi").is_set() {
            spec.get("csi").required("has to be specified when using volumeAttributesClassName", errors);
        }
    }
}

fn capacity(at: &At<'_>, errors: &mut Errors) {
    at.need(errors);
    if at.value.get("storage").is_none() || at.len() > 1 {
        errors.push(FieldError::not_supported(&at.path, at.value.clone(), &["storage"]));
    }
    for (_, amount) in at.entries() {
        if let Some(quantity) = claim::sized(&amount, errors)
            && (quantity.is_zero() || quantity.is_negative())
        {
            amount.invalid_as(quantity.to_string(), "must be greater than zero", errors);
        }
    }
}

/// Where the volume is: as in pods, with a namespace wherever a secret or endpoints are named.
fn source(spec: &At<'_>, key: &str, name: &str, errors: &mut Errors) {
    let at = spec.get(key);
    match key {
        "csi" => return csi(&at, errors),
        "local" => {
            if at.get("path").need(errors) {
                no_up(&at.get("path"), errors);
            }
            if !spec.get("nodeAffinity").is_set() {
                spec.get("nodeAffinity").required("Local volume requires node affinity", errors);
            }
            return;
        }
        "iscsi" => disks::iscsi(&at, "", errors),
        _ => disks::source(key, &at, errors),
    }
    match key {
        "iscsi" => {
            if at.get("initiatorName").is_set() && disks::too_long(name, &at) {
                at.get("targetPortal").told_at(at.path.child("targetportal")).invalid(disks::PORTAL, errors);
            }
            secret(&at.get("secretRef"), &["name"], errors);
        }
        "cinder" | "storageos" => secret(&at.get("secretRef"), &["namespace"], errors),
        "azureFile" if at.get("secretNamespace").is_set() => at.needs(&["secretNamespace"], errors),
        "glusterfs" if at.get("endpointsNamespace").is_set() => {
            let space = at.get("endpointsNamespace");
            if space.is_empty() {
                space.invalid("if the endpointnamespace is set, it must be a valid namespace name", errors);
            } else {
                space.named(names::dns1123_label, errors);
            }
        }
        _ => {}
    }
}

fn csi(at: &At<'_>, errors: &mut Errors) {
    driver(&at.get("driver"), errors);
    at.get("volumeHandle").need(errors);
    for key in ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"] {
        let secret = at.get(key);
        if secret.is_set() {
            secret.get("name").need_named(names::dns1123_subdomain, errors);
            secret.get("namespace").need_named(names::dns1123_label, errors);
        }
    }
}

/// What of a volume may not change: where it is, and how it is used.
pub(in crate::kinds) fn change(at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (now, then) = (at.get("spec"), before.get("spec"));
    let settled = |key: &str| {
        let (new, old) = (now.get(key), then.get(key));
        let expanding = key == "csi" && !old.get("controllerExpandSecretRef").is_set() && filled(old.value);
        if !expanding {
            return same(new.value, old.value);
        }
        let without = |value: &Value| {
            let mut value = value.clone();
            value.as_object_mut().map(|map| map.remove("controllerExpandSecretRef"));
            value
        };
        same(&without(new.value), old.value)
    };
    let added = sources(&now).filter(|key| !then.get(key).is_set());
    let moved = sources(&then).chain(added).filter(|key| !settled(key));
    let moved: Vec<String> = moved.map(|key| changes(&now.get(key).path, then.get(key).value, now.get(key).value)).collect();
    if !moved.is_empty() {
        let words = format!("spec.persistentvolumesource is immutable after creation\n{}", moved.join("\n"));
        now.told_at(now.path.child("persistentvolumesource")).forbidden(&words, errors);
    }
    if then.get("nodeAffinity").is_set() {
        let affinity = now.get("nodeAffinity").told_at("nodeAffinity".into());
        if !same(affinity.value, &renamed(affinity.value, then.get("nodeAffinity").value)) {
            affinity.invalid("field is immutable, except for updating from beta label to GA", errors);
        }
    }
    now.get("volumeMode").told_at("volumeMode".into()).unchanged(&then.get("volumeMode"), errors);
    if then.get("volumeAttributesClassName").is_set() && !now.get("volumeAttributesClassName").is_set() {
        now.get("volumeAttributesClassName").forbidden("update from non-nil value to nil is forbidden", errors);
    }
}

/// Labels of nodes that have other names now.
const RENAMED: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
];

/// What the affinity to nodes was, with labels called as they are now, where the new one calls them so.
fn renamed(new: &Value, old: &Value) -> Value {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            let part = |key: &String, value: &Value| match (key.as_str(), value.as_str(), new.get(key).and_then(Value::as_str)) {
                ("key", Some(was), Some(now)) if RENAMED.contains(&(was, now)) => Value::from(now),
                _ => renamed(new.get(key).unwrap_or(&Value::Null), value),
            };
            old.iter().map(|(key, value)| (key.clone(), part(key, value))).collect()
        }
        (Value::Array(new), Value::Array(old)) if new.len() == old.len() => {
            new.iter().zip(old).map(|(new, old)| renamed(new, old)).collect()
        }
        _ => old.clone(),
    }
}
