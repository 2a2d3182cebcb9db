//! Defaults of pods that depend on other fields.

use serde_json::{Map, Value, json};

use super::set_if_missing;

/// The lists of containers in the spec of a pod.
pub(crate) const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Defaults for every pod spec, in a Pod or a template.
pub(super) fn spec(spec: &mut Value) {
    for list in CONTAINERS {
        items(spec, list).filter_map(Value::as_object_mut).for_each(pull_policy);
    }
    for volume in items(spec, "volumes") {
        if let Some(map) = volume.as_object_mut().filter(|m| m.len() <= 1 && m.contains_key("name")) {
            map.insert("emptyDir".to_owned(), json!({}));
        }
        if let Some(image) = volume.get_mut("image").and_then(Value::as_object_mut) {
            volume_pull_policy(image);
        }
    }
    service_account(spec);
}

/// Keeps the deprecated `serviceAccount` field equal to `serviceAccountName`.
fn service_account(spec: &mut Value) {
    let Some(spec) = spec.as_object_mut() else { return };
    let name = ["serviceAccountName", "serviceAccount"]
        .iter()
        .find_map(|k| spec.get(*k).filter(|v| v.as_str().is_some_and(|s| !s.is_empty())).cloned());
    if let Some(name) = name {
        spec.insert("serviceAccountName".to_owned(), name.clone());
        spec.insert("serviceAccount".to_owned(), name);
    }
}

fn items<'a>(spec: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Images with the tag `latest` or no tag are always pulled.
fn pull_policy(container: &mut Map<String, Value>) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default();
    let policy = default_pull_policy(image);
    set_if_missing(container, "imagePullPolicy", || json!(policy));
}

/// Image volumes default their pull policy like containers.
fn volume_pull_policy(source: &mut Map<String, Value>) {
    let image = source.get("reference").and_then(Value::as_str).unwrap_or_default();
    let policy = default_pull_policy(image);
    set_if_missing(source, "pullPolicy", || json!(policy));
}

fn default_pull_policy(image: &str) -> &'static str {
    if is_latest(image) { "Always" } else { "IfNotPresent" }
}

/// Whether the image has the tag `latest`, or neither a tag nor a digest.
fn is_latest(image: &str) -> bool {
    let (named, digest) = image.split_once('@').unwrap_or((image, ""));
    let last = named.rsplit('/').next().unwrap_or_default();
    let (name, tag) = last.split_once(':').unwrap_or((last, ""));
    // An invalid image reference has no tag.
    let is_name =
        named.starts_with(char::is_alphanumeric) && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'));
    is_name && (tag == "latest" || (tag.is_empty() && digest.is_empty()))
}

fn host_ports(container: &mut Map<String, Value>) {
    let ports = container.get_mut("ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter_map(Value::as_object_mut) {
        if let Some(number) = port.get("containerPort").cloned()
            && port.get("hostPort").and_then(Value::as_i64).unwrap_or(0) == 0
        {
            port.insert("hostPort".to_owned(), number);
        }
    }
}

/// Defaults that apply to Pods but not to templates.
pub(super) fn pod_only(spec: &mut Value) {
    if spec.get("hostNetwork").and_then(Value::as_bool).unwrap_or(false) {
        for list in CONTAINERS {
            items(spec, list).filter_map(Value::as_object_mut).for_each(host_ports);
        }
    }
    if let Some(grace) = spec.get_mut("terminationGracePeriodSeconds").filter(|grace| grace.as_i64().is_some_and(|grace| grace < 0)) {
        *grace = json!(1);
    }
    requests_from_limits(spec);
}

/// Defaults a container's missing requests to its limits.
fn requests_from_limits(spec: &mut Value) {
    for list in ["initContainers", "containers"] {
        for container in items(spec, list) {
            let Some(resources) = container.get_mut("resources").and_then(Value::as_object_mut) else { continue };
            let Some(limits) = resources.get("limits").and_then(Value::as_object).filter(|l| !l.is_empty()).cloned() else { continue };
            if let Some(requests) = resources.entry("requests").or_insert_with(|| json!({})).as_object_mut() {
                limits.into_iter().for_each(|(name, amount)| set_if_missing(requests, &name, || amount));
            }
        }
    }
}
