//! Prepares objects for validation and storage, like upstream's `PrepareForCreate` and `PrepareForUpdate`: sets or restores the fields that
//! the client does not control, and maintains `metadata.generation`.

use serde_json::{Map, Value, json};
use tricorn_meta::Timestamp;
use tricorn_meta::json::{ensure_object, equal, get, int, list, remove, set};

use super::{api_service, certificates, core, crd, devices, disabled_fields, job, node, pod, service, volume, workload};
use crate::validation::semantic_eq;

/// The initial status of kinds with a `status` subresource; `None` for other kinds.
fn initial_status(group: &str, kind: &str) -> Option<Value> {
    Some(match (group, kind) {
        ("", "Namespace") => json!({"phase": "Active"}),
        ("", "PersistentVolume" | "PersistentVolumeClaim") => json!({"phase": "Pending"}),
        ("", "Service") | ("networking.k8s.io", "Ingress") => json!({"loadBalancer": {}}),
        ("", "ReplicationController") | ("apps", "ReplicaSet") => json!({"replicas": 0}),
        ("apps", "StatefulSet") => json!({"replicas": 0, "availableReplicas": 0}),
        ("apps", "DaemonSet") => {
            json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0})
        }
        ("policy", "PodDisruptionBudget") => json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0}),
        ("autoscaling", "HorizontalPodAutoscaler") => json!({"desiredReplicas": 0}),
        ("storage.k8s.io", "VolumeAttachment") => json!({"attached": false}),
        ("", "ResourceQuota" | "Pod" | "Node")
        | ("apps", "Deployment")
        | ("batch", "Job" | "CronJob")
        | ("apiregistration.k8s.io", "APIService")
        | ("apiextensions.k8s.io", "CustomResourceDefinition")
        | ("certificates.k8s.io", "CertificateSigningRequest" | "PodCertificateRequest")
        | ("flowcontrol.apiserver.k8s.io", "FlowSchema" | "PriorityLevelConfiguration")
        | ("networking.k8s.io", "ServiceCIDR")
        | ("resource.k8s.io", "ResourceClaim" | "DeviceTaintRule")
        | ("storagemigration.k8s.io", "StorageVersionMigration")
        | ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy") => json!({}),
        _ => return None,
    })
}

/// Whether the kind has a `status` subresource.
pub fn has_status(group: &str, kind: &str) -> bool {
    initial_status(group, kind).is_some()
}

/// Whether the kind maintains `metadata.generation`.
pub fn has_generation(group: &str, kind: &str) -> bool {
    match group {
        "apps" => kind != "ControllerRevision",
        "autoscaling"
        | "batch"
        | "policy"
        | "apiextensions.k8s.io"
        | "admissionregistration.k8s.io"
        | "flowcontrol.apiserver.k8s.io"
        | "discovery.k8s.io" => true,
        "networking.k8s.io" => matches!(kind, "Ingress" | "IngressClass" | "NetworkPolicy"),
        "scheduling.k8s.io" => kind == "PriorityClass",
        "resource.k8s.io" => matches!(kind, "ResourceSlice" | "DeviceClass" | "DeviceTaintRule"),
        "" => matches!(kind, "Pod" | "ReplicationController" | "PodTemplate"),
        _ => false,
    }
}

/// Translates shorthand in what a client sent, such as a Secret's `stringData`. Upstream does this while it decodes, so the client owns the
/// result and mutating admission sees it. Preparation repeats it for what admission adds.
pub fn translate_input(group: &str, kind: &str, object: &mut Value, subresource: &str, is_new: bool) {
    match (group, kind, subresource) {
        ("", "Secret", "") => core::merge_string_data(object),
        ("", "Node", "") => node::prepare(object),
        ("", "Pod", "status") => pod::sync_addresses(object),
        ("", "Service", "status") => service::prepare_status(object),
        ("apiextensions.k8s.io", _, "status") if list(object, "status.storedVersions").is_empty() => crd::prepare(object),
        // The creator owns the template generation annotation, and later writers do not.
        ("apps", "DaemonSet", "") if is_new => workload::update_template_generation(object, None),
        _ => {}
    }
}

/// Sets the status, generation and kind-specific fields of a new object. It must already be defaulted, and have its name, namespace and
/// UID.
pub fn prepare_for_create(group: &str, kind: &str, object: &mut Value) {
    disabled_fields::drop_fields(group, kind, object);
    match (group, kind) {
        ("", "Node") => {}
        ("", "Pod") => pod::prepare_create(object),
        _ => {
            if let (Some(status), Some(map)) = (initial_status(group, kind), object.as_object_mut()) {
                map.insert("status".to_owned(), status);
            }
        }
    }
    if has_generation(group, kind) {
        set(object, "metadata.generation", 1);
    }
    match (group, kind) {
        ("", "Namespace") => core::add_namespace_finalizer(object),
        ("", "Secret") => core::merge_string_data(object),
        ("", "ServiceAccount") => core::keep_only_secret_names(object),
        ("", "Service") => service::prepare(object),
        ("", "Node") => node::prepare(object),
        ("", "PersistentVolumeClaim") => volume::claim::prepare(object, &Value::Null),
        ("apps", "DaemonSet") => workload::update_template_generation(object, None),
        ("batch", "Job") => job::prepare(object),
        ("apiextensions.k8s.io", "CustomResourceDefinition") => crd::prepare(object),
        _ => {}
    }
}

/// Restores the fields that an update through `subresource` (`None` for the main resource) cannot change. The generation is left as it was,
/// for [`update_generation`].
pub fn prepare_for_update(group: &str, kind: &str, new: &mut Value, old: &Value, subresource: Option<&str>) {
    match subresource {
        Some("status") => only_status(group, kind, new, old),
        Some("scale") | Some("binding") | Some("ephemeralcontainers") | Some("resize") | Some("finalize") | None => {
            keep_status(group, kind, new, old)
        }
        Some("approval") => only_conditions(new, old),
        Some(_) => {}
    }
    disabled_fields::drop_fields(group, kind, new);
    match (group, kind, subresource) {
        ("", "Secret", None) => core::merge_string_data(new),
        ("", "ServiceAccount", None) => core::keep_only_secret_names(new),
        ("", "Service", None) => service::prepare_update(new, old),
        ("", "Service", Some("status")) => service::prepare_status(new),
        ("", "Node", None) => node::prepare(new),
        ("", "PersistentVolumeClaim", None) => volume::claim::prepare(new, old),
        ("apps", "DaemonSet", _) => workload::update_template_generation(new, Some(old)),
        ("", "Namespace", None) => keep(new, old, &["spec", "status"]),
        ("", "Pod", None | Some("resize")) => pod::prepare_update(new, old, subresource.is_some()),
        ("", "Pod", Some("status")) => pod::prepare_status(new, old),
        ("resource.k8s.io", "ResourceClaim", Some("status")) => devices::drop_deallocated_devices(new, old),
        ("certificates.k8s.io", "CertificateSigningRequest", None) => keep(new, old, &["spec"]),
        ("certificates.k8s.io", "CertificateSigningRequest", Some("status")) => certificates::keep_approval(new, old),
        ("apiextensions.k8s.io", _, None) => crd::prepare(new),
        ("apiextensions.k8s.io", _, Some("status")) if list(new, "status.storedVersions").is_empty() => crd::prepare(new),
        _ => {}
    }
    keep_system_metadata(new, old);
}

/// Sets timestamps that the client omitted, such as those of conditions and taints. On create, `old` is null.
pub fn set_timestamps(group: &str, kind: &str, new: &mut Value, old: &Value, subresource: &str, now: Timestamp) {
    match (group, kind, subresource) {
        ("certificates.k8s.io", "CertificateSigningRequest", "status" | "approval") => certificates::set_condition_times(new, old, now),
        ("", "PersistentVolume", "" | "status") => volume::persistent::set_phase_transition_time(new, old, now),
        ("resource.k8s.io", "ResourceSlice", "") => devices::set_taint_times(new, old, now),
        ("resource.k8s.io", "DeviceTaintRule", "") => devices::set_rule_time(new, old, now),
        ("apiregistration.k8s.io", "APIService", "") if old.is_null() || !old["spec"]["service"].is_null() => {
            api_service::mark_local_available(new, now)
        }
        _ => {}
    }
}

/// Restores server-managed metadata, and fills in the UID and self link if the client omitted them.
fn keep_system_metadata(new: &mut Value, old: &Value) {
    let previous = get(old, "metadata").and_then(Value::as_object);
    let (Some(previous), Some(metadata)) = (previous, ensure_object(new, "metadata")) else { return };
    for key in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "generation"] {
        let given = metadata.get(key).is_some_and(|v| !v.is_null());
        let fixed = matches!(key, "creationTimestamp" | "deletionTimestamp" | "deletionGracePeriodSeconds" | "generation");
        match previous.get(key).filter(|v| !v.is_null()) {
            Some(value) if fixed || !given => {
                metadata.insert(key.to_owned(), value.clone());
            }
            // Deletion fields that the client added stay, so that validation rejects them.
            None if fixed && !(given && key.starts_with("deletion")) => {
                metadata.remove(key);
            }
            _ => {}
        }
    }
}

/// Sets the generation to that of `old`, plus one if the desired state changed or deletion began. `is_main_resource` is false for a write
/// to a subresource.
pub fn update_generation(group: &str, kind: &str, new: &mut Value, old: &Value, is_main_resource: bool) {
    let differ = |path: &str| !semantic_eq(get(new, path).unwrap_or(&Value::Null), get(old, path).unwrap_or(&Value::Null));
    // A CSIDriver has no generation until its spec first changes.
    if !(has_generation(group, kind) || ((group, kind) == ("storage.k8s.io", "CSIDriver") && differ("spec"))) {
        return;
    }
    let current = int(old, "metadata.generation").unwrap_or(0);
    let changed = match kind {
        "Deployment" => differ("spec") || (is_main_resource && annotations_without_revision(new) != annotations_without_revision(old)),
        "PodTemplate" => differ("template"),
        "EndpointSlice" => desired_state(new) != desired_state(old) || differ("metadata.labels"),
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => desired_state(new) != desired_state(old),
        _ => differ("spec"),
    };
    let deleted = get(new, "metadata.deletionTimestamp").is_some() && get(old, "metadata.deletionTimestamp").is_none();
    let next = if changed || deleted { current + 1 } else { current };
    set(new, "metadata.generation", next);
}

/// A Deployment's annotations are desired state, because its ReplicaSets inherit them. The revision is not: the controller writes it.
fn annotations_without_revision(object: &Value) -> Vec<(&String, &Value)> {
    let annotations = get(object, "metadata.annotations").and_then(Value::as_object);
    annotations.into_iter().flatten().filter(|(key, _)| *key != "deployment.kubernetes.io/revision").collect()
}

/// The object without its type, metadata and status.
fn desired_state(object: &Value) -> Map<String, Value> {
    let mut map = object.as_object().cloned().unwrap_or_default();
    for key in ["metadata", "status", "apiVersion", "kind"] {
        map.remove(key);
    }
    map
}

/// Keeps the singular field `one` equal to the first item of the list `all`. If they differ, `one` wins, because older clients only know
/// that field. `item` converts it to a list item.
pub(super) fn sync_singular_and_plural(map: &mut Map<String, Value>, one: &str, all: &str, item: fn(&str) -> Value) {
    let given = map.get(one).and_then(Value::as_str).unwrap_or_default().to_owned();
    let first = map.get(all).and_then(|list| list.get(0)).map(|first| first.get("ip").unwrap_or(first));
    let first = first.and_then(Value::as_str).unwrap_or_default().to_owned();
    if given.is_empty() && !first.is_empty() {
        map.insert(one.to_owned(), first.into());
    } else if given != first {
        map.insert(all.to_owned(), json!([item(&given)]));
    }
}

fn keep(new: &mut Value, old: &Value, keys: &[&str]) {
    let Some(map) = new.as_object_mut() else { return };
    for key in keys {
        match old.get(*key) {
            Some(value) if map.get(*key).is_some_and(|there| equal(there, value)) => continue,
            Some(value) => map.insert((*key).to_owned(), value.clone()),
            None => map.remove(*key),
        };
    }
}

fn keep_status(group: &str, kind: &str, new: &mut Value, old: &Value) {
    if has_status(group, kind) {
        keep(new, old, &["status"]);
    }
}

/// The metadata that a status write cannot change. In older kinds it can change almost all of it.
fn metadata_kept_on_status_update(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        // Old kubelets corrupted owner references.
        ("", "Pod") => &["ownerReferences"],
        ("apps", "Deployment") => &["labels"],
        ("apiregistration.k8s.io" | "flowcontrol.apiserver.k8s.io" | "storagemigration.k8s.io", _)
        | ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy")
        | ("certificates.k8s.io", "PodCertificateRequest")
        | ("networking.k8s.io", "ServiceCIDR")
        | ("resource.k8s.io", "ResourceClaim" | "DeviceTaintRule")
        | ("storage.k8s.io", "VolumeAttachment") => &["labels", "annotations", "finalizers", "ownerReferences"],
        _ => &[],
    }
}

/// Reverts everything but the status and, depending on the kind, some metadata.
fn only_status(group: &str, kind: &str, new: &mut Value, old: &Value) {
    let keys: Vec<String> = new.as_object().into_iter().chain(old.as_object()).flat_map(Map::keys).cloned().collect();
    let others: Vec<&str> =
        keys.iter().map(String::as_str).filter(|k| !matches!(*k, "status" | "metadata" | "apiVersion" | "kind")).collect();
    keep(new, old, &others);
    if let (Some(metadata), Some(previous)) = (new.get_mut("metadata"), old.get("metadata")) {
        keep(metadata, previous, metadata_kept_on_status_update(group, kind));
    }
}

/// Reverts the spec and all of the status but its conditions, for the `approval` subresource.
fn only_conditions(new: &mut Value, old: &Value) {
    let conditions = remove(new, "status.conditions");
    keep(new, old, &["spec", "status"]);
    remove(new, "status.conditions");
    if let Some(conditions) = conditions {
        set(new, "status.conditions", conditions);
    }
}
