//! The fields of each kind that field selectors support, and their values.

use serde_json::Value;

const META: [&str; 2] = ["metadata.name", "metadata.namespace"];

/// The selectable fields of a kind. Cluster-scoped kinds with their own list omit the namespace.
pub fn selectable_fields(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        ("", "Pod") => &[
            "metadata.name",
            "metadata.namespace",
            "spec.nodeName",
            // A legacy alias of `spec.nodeName`.
            "spec.host",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.podIPs",
            "status.nominatedNodeName",
        ],
        ("", "Node") => &["metadata.name", "spec.unschedulable"],
        ("", "Namespace") => &["metadata.name", "status.phase"],
        ("", "Secret") => &["metadata.name", "metadata.namespace", "type"],
        ("", "Service") => &["metadata.name", "metadata.namespace", "spec.clusterIP", "spec.type"],
        ("", "ReplicationController") => &["metadata.name", "metadata.namespace", "status.replicas"],
        ("batch", "Job") => &["metadata.name", "metadata.namespace", "status.successful"],
        ("certificates.k8s.io", "CertificateSigningRequest" | "ClusterTrustBundle") => &["metadata.name", "spec.signerName"],
        ("certificates.k8s.io", "PodCertificateRequest") => &["metadata.name", "spec.signerName", "spec.podName", "spec.nodeName"],
        ("resource.k8s.io", "ResourceSlice") => &["metadata.name", "spec.nodeName", "spec.driver", "spec.pool.name"],
        ("events.k8s.io", "Event") => &[
            "metadata.name",
            "metadata.namespace",
            "regarding.kind",
            "regarding.namespace",
            "regarding.name",
            "regarding.uid",
            "regarding.apiVersion",
            "regarding.resourceVersion",
            "regarding.fieldPath",
            "reason",
            "reportingController",
            "type",
        ],
        ("", "Event") => &[
            "metadata.name",
            "metadata.namespace",
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ],
        _ => &META,
    }
}

/// Upstream's error message for an unsupported field, which varies by kind.
pub fn unsupported_field_message(group: &str, kind: &str, field: &str) -> String {
    match kind {
        "Job" => format!("field label {field:?} not supported for Job"),
        "ResourceSlice" => format!("field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: {field}"),
        _ if selectable_fields(group, kind) == META => {
            format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
        }
        _ => format!("field label not supported: {field}"),
    }
}

/// The value of a field for selector matching: empty if it is unset, and `None` if it is not selectable. `at` returns the object's value at
/// a dotted path, or null.
pub fn value(group: &str, kind: &str, path: &str, at: impl Fn(&str) -> Value) -> Option<String> {
    if !selectable_fields(group, kind).contains(&path) {
        return None;
    }
    let number = |path| at(path).as_i64().unwrap_or(0).to_string();
    Some(match (kind, path) {
        ("Node", "spec.unschedulable") | ("Pod", "spec.hostNetwork") => (at(path) == true).to_string(),
        ("Pod", "spec.host") => to_selector_value(at("spec.nodeName")),
        // Upstream accepts this field but never populates it.
        ("Pod", "status.podIPs") => String::new(),
        ("ReplicationController", "status.replicas") => number(path),
        ("Job", "status.successful") => number("status.succeeded"),
        ("Event", "source") => {
            let names = ["source.component", "deprecatedSource.component", "reportingComponent"];
            names.into_iter().map(|path| to_selector_value(at(path))).find(|name| !name.is_empty()).unwrap_or_default()
        }
        _ => to_selector_value(at(path)),
    })
}

/// Converts a JSON value to the string that field selectors compare.
pub fn to_selector_value(value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn of(group: &str, kind: &str, object: &Value, path: &str) -> Option<String> {
        value(group, kind, path, |path| tricorn_meta::json::get(object, path).cloned().unwrap_or_default())
    }

    #[test]
    fn fields_are_compared_as_text() {
        let pod = json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n"}, "status": {"podIPs": [{"ip": "1.2.3.4"}]}});
        assert_eq!(of("", "Pod", &json!({}), "spec.nodeName").as_deref(), Some(""));
        assert_eq!(of("", "Pod", &pod, "spec.host").as_deref(), Some("n"));
        assert_eq!(of("", "Pod", &pod, "status.podIPs").as_deref(), Some(""));
        assert_eq!(of("", "Node", &json!({}), "spec.unschedulable").as_deref(), Some("false"));
        assert_eq!(of("batch", "Job", &json!({"status": {"succeeded": 2}}), "status.successful").as_deref(), Some("2"));
        assert_eq!(of("", "Pod", &pod, "spec.color"), None);
    }

    #[test]
    fn every_selectable_field_exists_in_the_schema() {
        // These are computed, and covered by the test above.
        let computed = ["spec.host", "status.podIPs", "status.successful", "source"];
        for resource in crate::catalog().resources().filter(|resource| resource.has_verb("list")) {
            for path in selectable_fields(&resource.group, &resource.kind).iter().filter(|path| !computed.contains(path)) {
                let node = resource.schema().and_then(|schema| path.split('.').try_fold(schema, |node, name| node.field(name)));
                assert!(node.is_some(), "{} has no {path}", resource.kind);
                let held = match *path {
                    "spec.unschedulable" | "spec.hostNetwork" => json!(true),
                    "status.replicas" => json!(7),
                    _ => json!("a"),
                };
                let object = path.rsplit('.').fold(held.clone(), |inner, name| json!({name: inner}));
                assert_eq!(of(&resource.group, &resource.kind, &object, path).as_deref(), Some(held.to_string().trim_matches('"')));
            }
        }
    }

    #[test]
    fn unsupported_field_messages_match_upstream() {
        let only_meta = |field: &str| format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"");
        let cases = [
            ("", "Node", "metadata.namespace", "field label not supported: metadata.namespace".to_owned()),
            ("", "Namespace", "name", "field label not supported: name".to_owned()),
            ("", "PersistentVolumeClaim", "name", only_meta("name")),
            // Upstream documents this field, but no release supports it.
            ("apps", "ReplicaSet", "status.replicas", only_meta("status.replicas")),
            ("batch", "Job", "status.succeeded", "field label \"status.succeeded\" not supported for Job".to_owned()),
            ("certificates.k8s.io", "CertificateSigningRequest", "spec.username", "field label not supported: spec.username".to_owned()),
            ("events.k8s.io", "Event", "source", "field label not supported: source".to_owned()),
            (
                "resource.k8s.io",
                "ResourceSlice",
                "spec.pool",
                "field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: spec.pool".to_owned(),
            ),
        ];
        for (group, kind, field, words) in cases {
            assert!(!selectable_fields(group, kind).contains(&field), "{kind} {field}");
            assert_eq!(unsupported_field_message(group, kind, field), words);
        }
    }
}
