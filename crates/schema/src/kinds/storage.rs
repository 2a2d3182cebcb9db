//! Storage classes, CSI drivers and what they know of nodes and space, attachments.

use std::collections::{HashMap, HashSet};

use tricorn_meta::{FieldError, names};

use super::check::{At, Errors, same};
use super::{metadata, volume};

pub(super) fn rules(kind: &str, at: &At<'_>, errors: &mut Errors) {
    match kind {
        "StorageClass" => class(at, errors),
        "VolumeAttributesClass" => {
            provisioner(&at.get("driverName"), errors);
            let parameters = at.get("parameters");
            if parameters.is_empty() {
                parameters.required("must contain at least one key/value pair", errors);
            }
            pairs(&parameters, errors);
        }
        "CSIDriver" => driver(at, errors),
        "CSINode" => node(&at.get("spec"), errors),
        "CSIStorageCapacity" => capacity(at, errors),
        "VolumeAttachment" => attachment(&at.get("spec"), errors),
        _ => {}
    }
}

fn provisioner(at: &At<'_>, errors: &mut Errors) {
    if at.need(errors) {
        let name = at.text().to_lowercase();
        names::qualified_name(&name).into_iter().for_each(|wrong| at.invalid_as(name.as_str(), wrong, errors));
    }
}

const PARAMETERS_MAX: usize = 512;
const PARAMETERS_MAX_BYTES: usize = 256 * 1024;

fn pairs(at: &At<'_>, errors: &mut Errors) {
    if at.len() > PARAMETERS_MAX {
        return errors.push(FieldError::too_long(&at.path, PARAMETERS_MAX));
    }
    if at.entries().any(|(key, _)| key.is_empty()) {
        at.invalid_as("", "field can not be empty.", errors);
    }
    small(at, errors);
}

/// Keys and values must not be too much together.
fn small(at: &At<'_>, errors: &mut Errors) {
    if at.entries().map(|(key, value)| key.len() + value.text().len()).sum::<usize>() > PARAMETERS_MAX_BYTES {
        errors.push(FieldError::too_long(&at.path, PARAMETERS_MAX_BYTES));
    }
}

fn class(at: &At<'_>, errors: &mut Errors) {
    provisioner(&at.get("provisioner"), errors);
    pairs(&at.get("parameters"), errors);
    if !at.get("reclaimPolicy").is_empty() {
        at.get("reclaimPolicy").one_of(&["Delete", "Retain"], errors);
    }
    at.get("volumeBindingMode").always_one_of(&["Immediate", "WaitForFirstConsumer"], errors);
    let mut seen = HashSet::new();
    for term in at.get("allowedTopologies").items() {
        let expressions = term.get("matchLabelExpressions");
        topology(&expressions, errors);
        if !seen.insert(expressions.value) {
            errors.push(FieldError::duplicate(&expressions.path, ""));
        }
    }
}

fn topology(expressions: &At<'_>, errors: &mut Errors) {
    let mut keys = HashSet::new();
    for expression in expressions.items() {
        let (key, values) = (expression.get("key"), expression.get("values"));
        values.need(errors);
        let mut seen = HashSet::new();
        values.items().for_each(|v| v.unique(&mut seen, errors));
        key.named(names::qualified_name, errors);
        key.unique(&mut keys, errors);
    }
}

const LIFECYCLES: [&str; 2] = ["Persistent", "Ephemeral"];

fn driver(at: &At<'_>, errors: &mut Errors) {
    let spec = at.get("spec");
    for key in ["attachRequired", "podInfoOnMount", "storageCapacity"] {
        if !spec.get(key).is_set() {
            spec.get(key).required("", errors);
        }
    }
    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.items().filter(|mode| !LIFECYCLES.contains(&mode.text())) {
        errors.push(FieldError::not_supported(&modes.path, mode.text(), &LIFECYCLES));
    }
    spec.get("fsGroupPolicy").one_of(&["File", "None", "ReadWriteOnceWithFSType"], errors);
    let mut audiences = HashSet::new();
    for token in spec.get("tokenRequests").items() {
        let (audience, seconds) = (token.get("audience"), token.get("expirationSeconds"));
        audience.unique(&mut audiences, errors);
        volume::files::token_lifetime(&seconds, errors);
    }
    let hidden = spec.get("serviceAccountTokenInSecrets");
    if hidden.is_set() && spec.get("tokenRequests").is_empty() {
        hidden.invalid("serviceAccountTokenInSecrets is set but no tokenRequests are specified", errors);
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|s| s < 10) {
        period.invalid("must be greater than or equal to 10 seconds", errors);
    }
}

const NODE_ID_MAX_BYTES: usize = 256;

fn node(spec: &At<'_>, errors: &mut Errors) {
    let mut drivers = HashSet::new();
    for item in spec.get("drivers").items() {
        let (name, id, keys) = (item.get("name"), item.get("nodeID"), item.get("topologyKeys"));
        volume::driver(&name, errors);
        if id.need(errors) && id.text().len() > NODE_ID_MAX_BYTES {
            id.invalid(format!("must be {NODE_ID_MAX_BYTES} characters or less"), errors);
        }
        item.at("allocatable.count").not_negative(errors);
        let mut seen = HashSet::new();
        // Upstream tells of them as if they were the driver.
        for key in keys.items().map(|key| key.told_at(item.path.clone())) {
            if key.is_empty() {
                key.required("", errors);
            }
            key.unique(&mut seen, errors);
            key.named(names::qualified_name, errors);
        }
        name.unique(&mut drivers, errors);
    }
}

fn capacity(at: &At<'_>, errors: &mut Errors) {
    metadata::selector(&at.get("nodeTopology"), errors);
    let class = at.get("storageClassName");
    class.named(names::dns1123_subdomain, errors);
    let amount = at.get("capacity");
    if amount.is_set()
        && let Some(quantity) = amount.quantity(errors)
        && quantity.is_negative()
    {
        amount.invalid_as(quantity.to_string(), "must be greater than or equal to 0", errors);
    }
}

/// The driver of a new attachment must be called as one. It cannot change later.
pub(super) fn new_attachment(spec: &At<'_>, errors: &mut Errors) {
    volume::driver(&spec.get("attacher"), errors);
}

fn attachment(spec: &At<'_>, errors: &mut Errors) {
    spec.get("attacher").need(errors);
    let source = spec.get("source");
    let (inline, name) = (source.get("inlineVolumeSpec"), source.get("persistentVolumeName"));
    match (inline.is_set(), name.is_set()) {
        (false, false) => source.required("must specify exactly one of inlineVolumeSpec and persistentVolumeName", errors),
        (true, true) => source.forbidden("must specify exactly one of inlineVolumeSpec and persistentVolumeName", errors),
        (false, true) => {
            if name.is_empty() {
                name.required("must specify non empty persistentVolumeName", errors);
            }
            name.named(names::dns1123_subdomain, errors);
        }
        (true, false) => volume::persistent::inline(&inline, errors),
    }
    spec.get("nodeName").named(names::dns1123_subdomain, errors);
}

const MESSAGE_MAX_BYTES: usize = 1024;

/// What is told of an attachment.
pub(super) fn status(status: &At<'_>, errors: &mut Errors) {
    small(&status.get("attachmentMetadata"), errors);
    for failure in ["attachError", "detachError"].map(|key| status.get(key)) {
        failure.get("message").at_most_bytes(MESSAGE_MAX_BYTES, errors);
        failure.get("errorCode").within(0, i64::from(i32::MAX), errors);
    }
}

/// What may not change.
pub(super) fn change(kind: &str, at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    match kind {
        "StorageClass" => {
            fixed(at, before, &["parameters", "provisioner", "reclaimPolicy"], errors);
            at.get("volumeBindingMode").unchanged(&before.get("volumeBindingMode"), errors);
        }
        "VolumeAttributesClass" => {
            fixed(at, before, &["driverName", "parameters"], errors);
        }
        "CSIDriver" => {
            let (now, then) = (at.get("spec"), before.get("spec"));
            now.get("attachRequired").told_at(now.path.child("attachedRequired")).unchanged(&then.get("attachRequired"), errors);
            now.get("volumeLifecycleModes").unchanged(&then.get("volumeLifecycleModes"), errors);
        }
        "CSINode" => {
            let now = at.at("spec.drivers");
            let known: HashMap<_, _> = before.at("spec.drivers").items().map(|old| (old.get("name").text(), old)).collect();
            for driver in now.items() {
                let differs = |old: &At<'_>| ["nodeID", "topologyKeys"].iter().any(|key| !same(driver.get(key).value, old.get(key).value));
                if known.get(driver.get("name").text()).is_some_and(differs) {
                    driver.told_at(now.path.clone()).invalid("field is immutable", errors);
                }
            }
        }
        "CSIStorageCapacity" => {
            for key in ["nodeTopology", "storageClassName"] {
                at.get(key).unchanged(&before.get(key), errors);
            }
        }
        "VolumeAttachment" => at.get("spec").unchanged(&before.get("spec"), errors),
        _ => {}
    }
}

fn fixed(at: &At<'_>, before: &At<'_>, keys: &[&str], errors: &mut Errors) {
    for key in keys {
        if !same(at.get(key).value, before.get(key).value) {
            at.get(key).forbidden(&format!("updates to {key} are forbidden."), errors);
        }
    }
}
