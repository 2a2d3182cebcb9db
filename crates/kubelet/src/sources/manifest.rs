//! Turns the content of a manifest file into static pods, with the API's defaults and validation. Pure.

use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::{Value, json};
use tricorn_meta::json::list;

use super::checkpoints::hash;
use super::{FILE_SOURCE, HASH_ANNOTATION, SOURCE_ANNOTATION};
use crate::pod::resources::CRITICAL_PRIORITY;

/// The built-in PriorityClasses. The values of others are known only to the API.
const SYSTEM_PRIORITIES: [(&str, i32); 2] = [("system-node-critical", 2_000_001_000), ("system-cluster-critical", CRITICAL_PRIORITY)];
/// The fields that name an API object, wherever they are in a spec, and the resource of that object.
const REFERENCES: [(&str, &str); 17] = [
    ("serviceAccountName", "serviceaccounts"),
    ("serviceAccountToken", "serviceaccounts"),
    ("imagePullSecrets", "secrets"),
    ("secret", "secrets"),
    ("secretName", "secrets"),
    ("secretRef", "secrets"),
    ("secretKeyRef", "secrets"),
    ("configMap", "configmaps"),
    ("configMapRef", "configmaps"),
    ("configMapKeyRef", "configmaps"),
    ("resourceClaims", "resourceclaims"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("ephemeral", "persistentvolumeclaims"),
    ("csi", "csidrivers"),
    ("glusterfs", "endpoints"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];
/// The fields whose keys are chosen by the user.
const FREE_FORM_MAPS: [&str; 4] = ["nodeSelector", "matchLabels", "options", "resources"];

/// The pods in a file: YAML or JSON documents, each a Pod or a list of them. One bad pod fails the whole file.
pub(super) fn parse(bytes: &[u8], node_name: &str) -> Result<Vec<Pod>, String> {
    let options = serde_saphyr::options! { with_snippet: false, legacy_octal_numbers: true };
    let text = decode(bytes)?;
    // JSON may be indented with tabs, which YAML forbids.
    let documents: Vec<Value> = match serde_json::from_str(text) {
        Ok(document) => vec![document],
        Err(_) => serde_saphyr::from_str_multiple_with_options(text, options).map_err(|error| format!("invalid YAML or JSON: {error}"))?,
    };
    let mut pods = Vec::new();
    for document in documents.iter().filter(|document| !document.is_null()) {
        let is_list = matches!(document["kind"].as_str(), Some("List" | "PodList"));
        for item in if is_list { list(document, "items") } else { std::slice::from_ref(document) } {
            let is_pod = (item["apiVersion"] == "v1" && item["kind"] == "Pod") || (document["kind"] == "PodList" && item["kind"].is_null());
            if !is_pod {
                return Err(format!("expected apiVersion \"v1\" and kind \"Pod\", found {} and {}", item["apiVersion"], item["kind"]));
            }
            let name = item["metadata"]["name"].as_str().filter(|name| !name.is_empty()).ok_or("a pod has no metadata.name")?;
            pods.push(static_pod(item, name, node_name).map_err(|error| format!("pod {name}: {error}"))?);
        }
    }
    if pods.is_empty() {
        return Err("the file has no pod; to stop its pods, remove it".into());
    }
    Ok(pods)
}

fn decode(bytes: &[u8]) -> Result<&str, String> {
    if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=0x7f, 0, 1..=0x7f, 0, ..] | [0, 1..=0x7f, 0, 1..=0x7f, ..]) {
        return Err("the file is UTF-16: save it as UTF-8".into());
    }
    let text = str::from_utf8(bytes).map_err(|error| format!("the file is not UTF-8: {error}"))?;
    Ok(text.trim_start_matches('\u{feff}'))
}

fn static_pod(document: &Value, name: &str, node_name: &str) -> Result<Pod, String> {
    let schema = tricorn_schema::catalog().resource("", "v1", "pods").and_then(|pods| pods.schema()).ok_or("Pod has no schema")?;
    // The rest of the metadata, and the status, are what `kubectl get` prints of another pod.
    let given = &document["metadata"];
    let namespace = Some(&given["namespace"]).filter(|namespace| !namespace.is_null() && *namespace != "");
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": format!("{name}-{}", node_name.to_lowercase()),
            "namespace": namespace.unwrap_or(&json!("default")),
            "labels": given["labels"],
            "annotations": given["annotations"],
        },
        "spec": document["spec"],
    });
    if let Some(mismatch) = tricorn_schema::find_type_mismatch(schema, &object) {
        return Err(format!("{}: {}", mismatch.path, mismatch.reason));
    }
    let unknown = tricorn_schema::prune(schema, &mut object);
    if !unknown.is_empty() {
        return Err(format!("unknown fields: {}", unknown.join(", ")));
    }
    // Hashed before defaulting, so that a new default in a later release does not restart the pod.
    object.sort_all_objects();
    let uid = hash(object.to_string().as_bytes());
    object["spec"]["nodeName"] = node_name.into();
    tricorn_schema::defaults::apply_defaults("", "Pod", &mut object);
    tricorn_schema::kinds::prepare_for_create("", "Pod", &mut object);
    let errors: Vec<String> = tricorn_schema::kinds::validate_create("", "Pod", true, &object).iter().map(ToString::to_string).collect();
    if !errors.is_empty() {
        return Err(errors.join("; "));
    }
    if let Some((field, resource)) = find_reference(&object["spec"]) {
        return Err(format!("static pods may not reference {resource}: remove {field}"));
    }
    let mut pod: Pod = serde_json::from_value(object).map_err(|error| error.to_string())?;
    complete(&mut pod, uid);
    Ok(pod)
}

/// Adds what upstream's kubelet gives every static pod.
fn complete(pod: &mut Pod, uid: String) {
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.remove(super::mirror::MIRROR_ANNOTATION);
    annotations.extend([(HASH_ANNOTATION.into(), uid.clone()), (SOURCE_ANNOTATION.into(), FILE_SOURCE.into())]);
    (pod.metadata.uid, pod.metadata.generation) = (Some(uid), None);
    let spec = pod.spec.get_or_insert_default();
    let toleration = Toleration { operator: Some("Exists".into()), effect: Some("NoExecute".into()), ..Default::default() };
    let tolerations = spec.tolerations.get_or_insert_default();
    tolerations.retain(|own| Toleration { toleration_seconds: None, ..own.clone() } != toleration);
    tolerations.push(toleration);
    let system = SYSTEM_PRIORITIES.iter().find(|(class, _)| spec.priority_class_name.as_deref() == Some(class));
    spec.priority = system.map(|(_, priority)| *priority).or(spec.priority);
}

/// The first field that names an API object, and that object's resource.
fn find_reference(value: &Value) -> Option<(&'static str, &'static str)> {
    match value {
        Value::Array(items) => items.iter().find_map(find_reference),
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| !FREE_FORM_MAPS.contains(&key.as_str()))
            .find_map(|(key, value)| REFERENCES.into_iter().find(|(field, _)| field == key).or_else(|| find_reference(value))),
        _ => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::pod::spec;

    pub const WEB: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n  - name: c\n    image: nginx:1\n";

    fn one(text: &str) -> Pod {
        parse(text.as_bytes(), "w1").unwrap().remove(0)
    }

    #[test]
    fn a_static_pod_gets_the_defaults_of_the_api_and_of_the_kubelet() {
        let extra = "    resources: {limits: {cpu: 1}}\n  priorityClassName: system-node-critical\n  nodeSelector: {secret: x}\n  \
                     volumes: [{name: v, downwardAPI: {defaultMode: 0440}}]\n";
        let pod = one(&format!("{WEB}{extra}"));
        assert!(crate::sources::is_static(&pod));
        assert_eq!([spec::namespace(&pod), spec::name(&pod)], ["default", "web-w1"]);
        let spec = &json!(pod)["spec"];
        assert_eq!(
            [&spec["nodeName"], &spec["restartPolicy"], &spec["containers"][0]["resources"]["requests"]["cpu"]],
            ["w1", "Always", "1"]
        );
        assert_eq!([&spec["priority"], &spec["volumes"][0]["downwardAPI"]["defaultMode"]], [2_000_001_000, 0o440]);
        assert_eq!(spec["tolerations"], json!([{"operator": "Exists", "effect": "NoExecute"}]));
    }

    #[test]
    fn the_uid_depends_on_the_content_and_not_on_how_it_was_saved() {
        let json = "{\n\t\"kind\": \"Pod\", \"apiVersion\": \"v1\", \"metadata\": {\"name\": \"web\", \"uid\": \"../x\"},\n\
                    \t\"spec\": {\"containers\": [{\"image\": \"nginx:1\", \"name\": \"c\"}]}}";
        let list = format!(r#"{{"kind": "List", "items": [{json}]}}"#);
        for text in [&format!("\u{feff}{}", WEB.replace('\n', "\r\n")), &format!("# web\n---\n{WEB}---\n"), json, &list] {
            assert_eq!(one(text), one(WEB), "{text}");
        }
        assert_ne!(spec::uid(&one(&WEB.replace(":1", ":2"))), spec::uid(&one(WEB)));
        assert_eq!(parse(format!("{WEB}---\n{}", WEB.replace("web", "db")).as_bytes(), "w1").unwrap().len(), 2);
    }

    #[test]
    fn a_bad_file_is_refused_with_the_cause() {
        let utf16: Vec<u8> = WEB.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(parse(&utf16, "w1").unwrap_err().contains("UTF-16"));
        for (text, cause) in [
            (String::new(), "has no pod"),
            ("kind: [".into(), "invalid YAML"),
            ("just text".into(), "expected apiVersion"),
            (WEB.replace("Pod", "Deployment"), "\"Deployment\""),
            (WEB.replace("name: web", "labels: {}"), "no metadata.name"),
            (WEB.replace("name: web", "name: web\n  namespace: ../x"), "metadata.namespace"),
            ("apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec: 3".into(), "spec"),
            (WEB.replace("    image: nginx:1\n", ""), "spec.containers[0].image: Required"),
            (format!("{WEB}  hostNetwrok: true\n"), "hostNetwrok"),
            (format!("{WEB}  serviceAccount: a\n"), "may not reference serviceaccounts"),
            (format!("{WEB}    envFrom: [{{secretRef: {{name: s}}}}]\n"), "may not reference secrets"),
            (format!("{WEB}  volumes: [{{name: v, configMap: {{name: c}}}}]\n"), "may not reference configmaps"),
        ] {
            let error = parse(text.as_bytes(), "w1").unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
