//! What a write does to an object before it is judged: parts that the writer has no say in are set or set back, and the
//! generation counts changes of what is wanted.

use serde_json::{Map, Value, json};
use tricorn_meta::Timestamp;
use tricorn_meta::json::{ensure_object, equal, get, int, list, remove, set};

use super::check::same;
use super::{api_service, certificates, core, definition, devices, disabled, job, node, pod, service, volume, workload};

/// Kinds whose status is written through the `status` subresource alone, and the status a new object begins with.
fn first_status(group: &str, kind: &str) -> Option<Value> {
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
        | ("certificates.k8s.io", "CertificateSigningRequest")
        | ("flowcontrol.apiserver.k8s.io", "FlowSchema" | "PriorityLevelConfiguration")
        | ("networking.k8s.io", "ServiceCIDR")
        | ("resource.k8s.io", "ResourceClaim")
        | ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy") => json!({}),
        _ => return None,
    })
}

/// Whether the kind has a `status` subresource.
pub fn has_status(group: &str, kind: &str) -> bool {
    first_status(group, kind).is_some()
}

/// Whether `metadata.generation` counts the changes of such objects.
pub fn has_generation(group: &str, kind: &str) -> bool {
    match group {
        "apps" => kind != "ControllerRevision",
        "batch"
        | "policy"
        | "apiextensions.k8s.io"
        | "admissionregistration.k8s.io"
        | "flowcontrol.apiserver.k8s.io"
        | "discovery.k8s.io" => true,
        "networking.k8s.io" => matches!(kind, "Ingress" | "IngressClass" | "NetworkPolicy"),
        "scheduling.k8s.io" => kind == "PriorityClass",
        "resource.k8s.io" => matches!(kind, "ResourceSlice" | "DeviceClass"),
        "" => matches!(kind, "Pod" | "ReplicationController" | "PodTemplate"),
        _ => false,
    }
}

/// Makes a new object ready to be judged and stored: status, generation, and what the kind itself sets. The name, namespace and UID are
/// set before; defaults too.
pub fn prepare_for_create(group: &str, kind: &str, object: &mut Value) {
    disabled::drop_fields(group, kind, object);
    match (group, kind) {
        ("", "Node") => {}
        ("", "Pod") => pod::prepare_create(object),
        _ => {
            if let (Some(status), Some(map)) = (first_status(group, kind), object.as_object_mut()) {
                map.insert("status".to_owned(), status);
            }
        }
    }
    if has_generation(group, kind) {
        set(object, "metadata.generation", 1);
    }
    match (group, kind) {
        ("", "Namespace") => core::namespace_finalizer(object),
        ("", "Secret") => core::string_data(object),
        ("", "ServiceAccount") => core::secret_names(object),
        ("", "Service") => service::prepare(object),
        ("", "Node") => node::prepare(object),
        ("", "PersistentVolumeClaim") => volume::claim::prepare(object, &Value::Null),
        ("apps", "DaemonSet") => workload::count_templates(object, None),
        ("batch", "Job") => job::prepare(object),
        ("apiextensions.k8s.io", "CustomResourceDefinition") => definition::prepare(object),
        _ => {}
    }
}

/// Makes a changed object ready to be judged and stored. `subresource` names what it came through; `None` is the object itself. Its
/// generation stays: [`count_generation`] comes after admission.
pub fn prepare_for_update(group: &str, kind: &str, new: &mut Value, old: &Value, subresource: Option<&str>) {
    match subresource {
        Some("status") => only_status(group, kind, new, old),
        Some("scale") | Some("binding") | Some("ephemeralcontainers") | Some("resize") | Some("finalize") | None => {
            keep_status(group, kind, new, old)
        }
        Some("approval") => only_conditions(new, old),
        Some(_) => {}
    }
    disabled::drop_fields(group, kind, new);
    match (group, kind, subresource) {
        ("", "Secret", None) => core::string_data(new),
        ("", "ServiceAccount", None) => core::secret_names(new),
        ("", "Service", None) => service::prepare_update(new, old),
        ("", "Service", Some("status")) => service::prepare_status(new),
        ("", "Node", None) => node::prepare(new),
        ("", "PersistentVolumeClaim", None) => volume::claim::prepare(new, old),
        ("apps", "DaemonSet", _) => workload::count_templates(new, Some(old)),
        ("", "Namespace", None) => keep(new, old, &["spec", "status"]),
        ("", "Pod", Some("status")) => pod::prepare_status(new, old),
        ("certificates.k8s.io", "CertificateSigningRequest", None) => keep(new, old, &["spec"]),
        ("certificates.k8s.io", "CertificateSigningRequest", Some("status")) => certificates::keep_decision(new, old),
        ("apiextensions.k8s.io", _, None) => definition::prepare(new),
        ("apiextensions.k8s.io", _, Some("status")) if list(new, "status.storedVersions").is_empty() => definition::prepare(new),
        _ => {}
    }
    system_metadata(new, old);
}

/// Writes down when what an object says came about, where its writer has not said so. Of a new one `old` is null.
pub fn date(group: &str, kind: &str, new: &mut Value, old: &Value, subresource: &str, now: Timestamp) {
    match (group, kind, subresource) {
        ("certificates.k8s.io", "CertificateSigningRequest", "status" | "approval") => certificates::date_conditions(new, old, now),
        ("", "PersistentVolume", "" | "status") => volume::persistent::date_phase(new, old, now),
        ("resource.k8s.io", "ResourceSlice", "") => devices::date_taints(new, old, now),
        ("apiregistration.k8s.io", "APIService", "") if old.is_null() => api_service::date_local(new, now),
        _ => {}
    }
}

/// What only the server writes stays; what a client left out of its manifest is filled in.
fn system_metadata(new: &mut Value, old: &Value) {
    let before = get(old, "metadata").and_then(Value::as_object);
    let (Some(before), Some(metadata)) = (before, ensure_object(new, "metadata")) else { return };
    for key in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "generation"] {
        let given = metadata.get(key).is_some_and(|v| !v.is_null());
        let fixed = matches!(key, "creationTimestamp" | "deletionTimestamp" | "deletionGracePeriodSeconds" | "generation");
        match before.get(key).filter(|v| !v.is_null()) {
            Some(value) if fixed || !given => {
                metadata.insert(key.to_owned(), value.clone());
            }
            // What would begin a deletion is for validation to refuse.
            None if fixed && !(given && key.starts_with("deletion")) => {
                metadata.remove(key);
            }
            _ => {}
        }
    }
}

/// Gives a changed object the generation of `old`, or the next if it asks for something else. `through_itself`: not through a subresource.
pub fn count_generation(group: &str, kind: &str, new: &mut Value, old: &Value, through_itself: bool) {
    let differ = |path: &str| !same(get(new, path).unwrap_or(&Value::Null), get(old, path).unwrap_or(&Value::Null));
    // A driver has none before its first change.
    if !(has_generation(group, kind) || ((group, kind) == ("storage.k8s.io", "CSIDriver") && differ("spec"))) {
        return;
    }
    let current = int(old, "metadata.generation").unwrap_or(0);
    let changed = match kind {
        "Deployment" => differ("spec") || (through_itself && notes(new) != notes(old)),
        "PodTemplate" => differ("template"),
        "EndpointSlice" => wanted(new) != wanted(old) || differ("metadata.labels"),
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => wanted(new) != wanted(old),
        _ => differ("spec"),
    };
    let deleted = get(new, "metadata.deletionTimestamp").is_some() && get(old, "metadata.deletionTimestamp").is_none();
    let next = if changed || deleted { current + 1 } else { current };
    set(new, "metadata.generation", next);
}

/// What a Deployment's annotations ask for: they are handed down to its ReplicaSets. The revision is what was made of it, not what is wanted.
fn notes(object: &Value) -> Vec<(&String, &Value)> {
    let notes = get(object, "metadata.annotations").and_then(Value::as_object);
    notes.into_iter().flatten().filter(|(key, _)| *key != "deployment.kubernetes.io/revision").collect()
}

/// All of an object that is not metadata or status.
fn wanted(object: &Value) -> Map<String, Value> {
    let mut map = object.as_object().cloned().unwrap_or_default();
    for key in ["metadata", "status", "apiVersion", "kind"] {
        map.remove(key);
    }
    map
}

/// Older clients know only the first of several: `one` says what the first item of `all` does, and counts where they differ. `item` makes an item of it.
pub(super) fn in_step(map: &mut Map<String, Value>, one: &str, all: &str, item: fn(&str) -> Value) {
    let said = map.get(one).and_then(Value::as_str).unwrap_or_default().to_owned();
    let first = map.get(all).and_then(|list| list.get(0)).map(|first| first.get("ip").unwrap_or(first));
    let first = first.and_then(Value::as_str).unwrap_or_default().to_owned();
    if said.is_empty() && !first.is_empty() {
        map.insert(one.to_owned(), first.into());
    } else if said != first {
        map.insert(all.to_owned(), json!([item(&said)]));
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

/// The metadata that a write through `status` does not change. To the older kinds it may do nearly everything.
fn fixed_for_status(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        // Kubelets of old corrupted them.
        ("", "Pod") => &["ownerReferences"],
        ("apps", "Deployment") => &["labels"],
        ("apiregistration.k8s.io" | "flowcontrol.apiserver.k8s.io", _)
        | ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy")
        | ("networking.k8s.io", "ServiceCIDR")
        | ("resource.k8s.io", "ResourceClaim")
        | ("storage.k8s.io", "VolumeAttachment") => &["labels", "annotations", "finalizers", "ownerReferences"],
        _ => &[],
    }
}

/// Of a write through `status`, only the status counts, and of some kinds metadata.
fn only_status(group: &str, kind: &str, new: &mut Value, old: &Value) {
    let keys: Vec<String> = new.as_object().into_iter().chain(old.as_object()).flat_map(Map::keys).cloned().collect();
    let others: Vec<&str> =
        keys.iter().map(String::as_str).filter(|k| !matches!(*k, "status" | "metadata" | "apiVersion" | "kind")).collect();
    keep(new, old, &others);
    if let (Some(metadata), Some(before)) = (new.get_mut("metadata"), old.get("metadata")) {
        keep(metadata, before, fixed_for_status(group, kind));
    }
}

/// Of a write through `approval`, only the conditions of the status count.
fn only_conditions(new: &mut Value, old: &Value) {
    let conditions = remove(new, "status.conditions");
    keep(new, old, &["spec", "status"]);
    remove(new, "status.conditions");
    if let Some(conditions) = conditions {
        set(new, "status.conditions", conditions);
    }
}
