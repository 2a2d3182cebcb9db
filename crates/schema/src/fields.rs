//! Field selectors: which fields of a kind can be selected by, and what they hold.

use serde_json::Value;

const META: [&str; 2] = ["metadata.name", "metadata.namespace"];

/// The fields a kind can be selected by. Kinds that say so themselves leave out the namespace where they have none.
pub fn supported(group: &str, kind: &str) -> &'static [&'static str] {
    match (group, kind) {
        ("", "Pod") => &[
            "metadata.name",
            "metadata.namespace",
            "spec.nodeName",
            // What old clients call the node's name.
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
        ("resource.k8s.io", "ResourceSlice") => &["metadata.name", "spec.nodeName", "spec.driver"],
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

/// Why a kind cannot be selected by a field: in the words of the kind, if it has any.
pub fn refusal(group: &str, kind: &str, field: &str) -> String {
    match kind {
        "Job" => format!("field label {field:?} not supported for Job"),
        "ResourceSlice" => format!("field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: {field}"),
        _ if supported(group, kind) == META => {
            format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
        }
        _ => format!("field label not supported: {field}"),
    }
}

/// What a field holds as field selectors compare it: empty where it is not set. `None` when the kind cannot be selected by it.
/// `at` says what the object has at a dotted path: null for nothing.
pub fn value(group: &str, kind: &str, path: &str, at: impl Fn(&str) -> Value) -> Option<String> {
    if !supported(group, kind).contains(&path) {
        return None;
    }
    let number = |path| at(path).as_i64().unwrap_or(0).to_string();
    Some(match (kind, path) {
        ("Node", "spec.unschedulable") | ("Pod", "spec.hostNetwork") => (at(path) == true).to_string(),
        ("Pod", "spec.host") => compared(at("spec.nodeName")),
        // Upstream takes this field, and has nothing in it.
        ("Pod", "status.podIPs") => String::new(),
        ("ReplicationController", "status.replicas") => number(path),
        ("Job", "status.successful") => number("status.succeeded"),
        ("Event", "source") => {
            let names = ["source.component", "deprecatedSource.component", "reportingComponent"];
            names.into_iter().map(|path| compared(at(path))).find(|name| !name.is_empty()).unwrap_or_default()
        }
        _ => compared(at(path)),
    })
}

/// Any value as field selectors compare it.
pub fn compared(value: Value) -> String {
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
    fn every_field_is_where_its_kind_has_it() {
        // These are no paths; the test above has them.
        let computed = ["spec.host", "status.podIPs", "status.successful", "source"];
        for resource in crate::catalog().resources().filter(|resource| resource.has_verb("list")) {
            for path in supported(&resource.group, &resource.kind).iter().filter(|path| !computed.contains(path)) {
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
    fn kinds_refuse_fields_in_their_own_words() {
        let only_meta = |field: &str| format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"");
        let cases = [
            ("", "Node", "metadata.namespace", "field label not supported: metadata.namespace".to_owned()),
            ("", "Namespace", "name", "field label not supported: name".to_owned()),
            ("", "PersistentVolumeClaim", "name", only_meta("name")),
            // The documentation says otherwise; no release has it.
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
            assert!(!supported(group, kind).contains(&field), "{kind} {field}");
            assert_eq!(refusal(group, kind, field), words);
        }
    }
}
