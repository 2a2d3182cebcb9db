//! Validation shared by the workload kinds, and validation of ReplicaSets, StatefulSets, DaemonSets, ReplicationControllers and
//! ControllerRevisions.

use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::json::{ensure_object, get, remove, set};
use tricorn_meta::{FieldError, names};

use super::{pod, volume};
use crate::validation::{ErrorList, Field, int_or_percent, metadata, semantic_eq, validate_int_or_percent, validate_max_100_percent};

/// The selector must be set, non-empty, and match the template's labels.
pub(super) fn validate_selector(spec: &Field<'_>, kind: &str, errors: &mut ErrorList) {
    let selector = spec.get("selector");
    if !selector.is_set() {
        if kind != "daemonset" {
            selector.required("", errors);
        }
        // A missing selector matches nothing.
        return report_selector_mismatch(spec, errors);
    }
    let parsed = metadata::validate_and_parse_selector(&selector, errors);
    if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
        selector.invalid(format!("empty selector is invalid for {kind}"), errors);
        return;
    }
    match parsed {
        None if kind == "daemonset" => {}
        None if kind == "statefulset" => selector.invalid("", errors),
        None => selector.invalid("invalid label selector", errors),
        Some(parsed) if !parsed.matches_object(spec.get("template").value) => report_selector_mismatch(spec, errors),
        Some(_) => {}
    }
}

fn report_selector_mismatch(spec: &Field<'_>, errors: &mut ErrorList) {
    let labels = spec.at("template.metadata.labels");
    let value = if labels.is_set() { labels.value.clone() } else { json!({}) };
    errors.push(FieldError::invalid(&labels.path, value, "`selector` does not match template `labels`"));
}

/// Validates the template of long-running pods. `kind` is the owner's name in upstream's message.
pub(super) fn validate_template(spec: &Field<'_>, kind: &str, errors: &mut ErrorList) {
    let template = spec.get("template");
    pod::validate_template(&template, errors);
    let policy = template.at("spec.restartPolicy");
    if !policy.is_empty() && policy.text() != "Always" {
        errors.push(FieldError::not_supported(&policy.path, policy.text(), &["Always"]));
    }
    let deadline = template.at("spec.activeDeadlineSeconds");
    if deadline.is_set() {
        deadline.forbidden(&format!("activeDeadlineSeconds in {kind} is not Supported"), errors);
    }
}

pub(super) fn validate_replica_set(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    spec.get("replicas").check_non_negative(errors);
    spec.get("minReadySeconds").check_non_negative(errors);
    validate_selector(&spec, "deployment", errors);
    validate_template(&spec, "ReplicaSet", errors);
}

pub(super) fn validate_replication_controller(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    spec.get("minReadySeconds").check_non_negative(errors);
    spec.get("replicas").check_non_negative(errors);
    let selector = spec.get("selector");
    selector.require(errors);
    let labels = spec.at("template.metadata.labels");
    let matches = selector.entries().all(|(k, v)| labels.value.get(k) == Some(v.value));
    if !spec.get("template").is_set() {
        spec.get("template").required("", errors);
        return;
    }
    if !matches {
        report_selector_mismatch(&spec, errors);
    }
    validate_template(&spec, "ReplicationController", errors);
}

pub(super) fn validate_stateful_set(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let management = spec.get("podManagementPolicy");
    match management.text() {
        "" => management.required("", errors),
        "OrderedReady" | "Parallel" => {}
        _ => management.invalid("must be 'OrderedReady' or 'Parallel'", errors),
    }
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "" => strategy.required("", errors),
        "OnDelete" if rolling.is_set() => rolling.invalid("only allowed for updateStrategy 'RollingUpdate'", errors),
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").check_non_negative(errors);
            let unavailable = rolling.get("maxUnavailable");
            validate_int_or_percent(&unavailable, errors);
            if unavailable.is_set() && int_or_percent(unavailable.value).is_none_or(|(number, _)| number == 0) {
                unavailable.invalid("cannot be 0", errors);
            }
            validate_max_100_percent(&unavailable, errors);
        }
        _ => strategy.invalid("must be 'RollingUpdate' or 'OnDelete'", errors),
    }
    for key in ["whenDeleted", "whenScaled"] {
        spec.get("persistentVolumeClaimRetentionPolicy").get(key).check_one_of_if_set(&["Retain", "Delete"], errors);
    }
    spec.get("replicas").check_non_negative(errors);
    spec.get("minReadySeconds").check_non_negative(errors);
    spec.at("ordinals.start").check_non_negative(errors);
    validate_selector(&spec, "statefulset", errors);
    // Containers can mount claim templates like volumes. A claim replaces a volume of the same name.
    let mut whole = with_claim_volumes(&spec);
    // The controller overwrites the hostname and subdomain, so the template's are not validated.
    for key in ["hostname", "subdomain"] {
        remove(&mut whole, &format!("template.spec.{key}"));
    }
    validate_template(&Field { value: &whole, path: spec.path }, "StatefulSet", errors);
}

/// The spec with a volume in its template for each of its claims.
fn with_claim_volumes(spec: &Field<'_>) -> Value {
    let mut whole = spec.value.clone();
    let mut taken = HashSet::new();
    let names = spec.get("volumeClaimTemplates").items().map(|claim| claim.at("metadata.name").text());
    let names: Vec<&str> = names.filter(|name| taken.insert(*name)).collect();
    if names.is_empty() {
        return whole;
    }
    let own = spec.at("template.spec.volumes");
    let kept = own.items().filter(|volume| !taken.contains(volume.get("name").text())).map(|volume| volume.value.clone());
    let of_claims = names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let volumes: Vec<Value> = kept.chain(of_claims).collect();
    set(&mut whole, "template.spec.volumes", volumes);
    whole
}

/// Validates the service name and claim templates of a new StatefulSet. Existing ones can predate these checks.
pub(super) fn validate_new_stateful_set(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    spec.get("serviceName").check_format_if_set(names::dns1123_label, errors);
    for claim in spec.get("volumeClaimTemplates").items() {
        volume::claim::validate_spec(&claim.get("spec"), errors);
    }
}

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Maintains the annotation that counts the changes of a DaemonSet's template.
pub(super) fn update_template_generation(new: &mut Value, old: Option<&Value>) {
    let count = |of: &Value| get(of, "metadata.annotations")?.get(TEMPLATE_GENERATION)?.as_str()?.parse::<i64>().ok();
    let earlier = count(old.unwrap_or(new)).unwrap_or(1).max(1);
    let changed = old.is_some_and(|old| {
        let [current, previous] = [&*new, old].map(|of| get(of, "spec.template").unwrap_or(&Value::Null));
        !semantic_eq(current, previous)
    });
    let count = earlier.saturating_add(i64::from(changed));
    if let Some(annotations) = ensure_object(new, "metadata.annotations") {
        annotations.insert(TEMPLATE_GENERATION.to_owned(), count.to_string().into());
    }
}

pub(super) fn validate_daemon_set(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    validate_selector(&spec, "daemonset", errors);
    validate_template(&spec, "DaemonSet", errors);
    spec.get("minReadySeconds").check_non_negative(errors);
    spec.get("revisionHistoryLimit").check_non_negative(errors);
    let strategy = spec.get("updateStrategy");
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" if !strategy.get("rollingUpdate").is_set() => strategy.get("rollingUpdate").required("", errors),
        "RollingUpdate" => {
            let (unavailable, surge) = (strategy.at("rollingUpdate.maxUnavailable"), strategy.at("rollingUpdate.maxSurge"));
            for object in [&unavailable, &surge] {
                validate_int_or_percent(object, errors);
                validate_max_100_percent(object, errors);
            }
            let number = |object: &Field<'_>| int_or_percent(object.value).map_or(0, |(n, _)| n);
            match (number(&unavailable) != 0, number(&surge) != 0) {
                (true, true) => surge.invalid("may not be set when maxUnavailable is non-zero", errors),
                (false, false) => unavailable.required("cannot be 0 when maxSurge is 0", errors),
                _ => {}
            }
        }
        _ => errors.push(FieldError::not_supported(&strategy.path, strategy.value.clone(), &["RollingUpdate", "OnDelete"])),
    }
}

pub(super) fn validate_controller_revision(object: &Field<'_>, errors: &mut ErrorList) {
    let data = object.get("data");
    match data.value {
        Value::Object(_) => {}
        Value::Null => data.required("data is mandatory", errors),
        _ => data.required("data must be a valid JSON object", errors),
    }
    object.get("revision").check_non_negative(errors);
}

/// Validates the immutable fields of the `apps` kinds.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "Deployment" | "ReplicaSet" | "DaemonSet" => object.at("spec.selector").check_immutable(&old_object.at("spec.selector"), errors),
        "StatefulSet" => {
            for key in ["selector", "volumeClaimTemplates", "serviceName", "podManagementPolicy"] {
                let field = object.get("spec").get(key);
                if !semantic_eq(field.value, old_object.get("spec").get(key).value) {
                    field.invalid("field is immutable", errors);
                }
            }
        }
        "ControllerRevision" => object.get("data").check_immutable(&old_object.get("data"), errors),
        _ => {}
    }
}

/// Validates a workload's status: no count is negative or exceeds the total.
pub(super) fn validate_status(kind: &str, status: &Field<'_>, old_status: &Field<'_>, errors: &mut ErrorList) {
    const COUNTS: [&str; 16] = [
        "replicas",
        "updatedReplicas",
        "fullyLabeledReplicas",
        "currentReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "terminatingReplicas",
        "observedGeneration",
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
    ];
    COUNTS.iter().for_each(|key| status.get(key).check_non_negative(errors));
    let number = |key: &str| status.get(key).int().unwrap_or(0);
    let own: &[&str] = match kind {
        "Deployment" => &["updatedReplicas"],
        "StatefulSet" => &["updatedReplicas", "currentReplicas"],
        _ => &["fullyLabeledReplicas"],
    };
    for key in own.iter().copied().chain(["readyReplicas", "availableReplicas"]) {
        if number(key) > number("replicas") {
            status.get(key).invalid_with_value(number(key), "cannot be greater than status.replicas", errors);
        }
    }
    if number("availableReplicas") > number("readyReplicas") {
        let message =
            if kind == "StatefulSet" { "cannot be greater than status.readyReplicas" } else { "cannot be greater than readyReplicas" };
        status.get("availableReplicas").invalid_with_value(number("availableReplicas"), message, errors);
    }
    let (collisions, collisions_before) = (status.get("collisionCount"), old_status.get("collisionCount"));
    if collisions_before.int().is_some_and(|old_status| collisions.int().unwrap_or(0) < old_status) {
        collisions.invalid("cannot be decremented", errors);
    }
    collisions.check_non_negative(errors);
}
