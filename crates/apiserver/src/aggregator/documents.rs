//! Turns the discovery and OpenAPI documents of a backend into parts of this server's.

use serde_json::{Map, Value, json};
use tricorn_meta::json::{flag, list, text};

/// The sections of an OpenAPI v2 document that are merged.
const V2_SECTIONS: [&str; 3] = ["paths", "definitions", "parameters"];

/// Converts an `APIResourceList` to the resources of aggregated discovery. `None` if it is something else.
pub(super) fn aggregated_resources(document: &Value) -> Option<Vec<Value>> {
    if !document["resources"].is_array() && document["kind"] != "APIResourceList" {
        return None;
    }
    let kind = |entry| json!({"group": text(entry, "group"), "version": text(entry, "version"), "kind": text(entry, "kind")});
    let words = |entry, field| Value::from_iter(list(entry, field).iter().filter_map(Value::as_str));
    let mut resources = Map::new();
    for entry in list(document, "resources") {
        let (name, subresource) = text(entry, "name").split_once('/').unwrap_or((text(entry, "name"), ""));
        // A subresource may be listed before its resource, or without one.
        let resource = resources.entry(name).or_insert_with(|| {
            let scope = if flag(entry, "namespaced") { "Namespaced" } else { "Cluster" };
            json!({"resource": name, "responseKind": kind(&Value::Null), "scope": scope, "singularResource": "", "verbs": []})
        });
        if subresource.is_empty() {
            resource["responseKind"] = kind(entry);
            resource["singularResource"] = text(entry, "singularName").into();
            for field in ["verbs", "shortNames", "categories"].into_iter().filter(|field| !list(entry, field).is_empty()) {
                resource[field] = words(entry, field);
            }
        } else {
            let one = json!({"subresource": subresource, "responseKind": kind(entry), "verbs": words(entry, "verbs")});
            match &mut resource["subresources"] {
                Value::Array(all) => all.push(one),
                none => *none = json!([one]),
            }
        }
    }
    Some(resources.into_iter().map(|(_, resource)| resource).collect())
}

/// The URL of the document `root` in an OpenAPI v3 index, if it is that document's own.
pub(super) fn v3_url(index: &Value, root: &str) -> Option<String> {
    let url = index["paths"][root]["serverRelativeURL"].as_str()?;
    (url.split('?').next()?.strip_prefix("/openapi/v3/") == Some(root)).then(|| url.to_owned())
}

/// Cuts an OpenAPI v2 document down to the paths below `root`, and what they may refer to.
pub(super) fn v2_of_group_version(mut whole: Value, root: &str) -> Value {
    if let Some(Value::Object(paths)) = whole.get_mut("paths") {
        let prefix = format!("/{root}/");
        paths.retain(|path, _| path.starts_with(&prefix));
    }
    V2_SECTIONS.into_iter().filter_map(|section| Some((section, whole.get_mut(section)?.take()))).collect()
}

/// Adds a result of [`v2_of_group_version`] to this server's document. Of two definitions with one name, the earlier stays.
pub(crate) fn merge_openapi(document: &mut Value, part: &[u8]) {
    let Ok(Value::Object(sections)) = tricorn_meta::json::parse(part) else { return };
    for (section, entries) in sections {
        if let (Some(all), Value::Object(entries)) = (tricorn_meta::json::ensure_object(document, &section), entries) {
            for (name, entry) in entries {
                all.entry(name).or_insert(entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources_are_grouped_under_their_resource() {
        let document = json!({"resources": [
            {"name": "hats/scale", "namespaced": true, "group": "autoscaling", "version": "v1", "kind": "Scale", "verbs": ["get"]},
            {"name": "hats", "singularName": "hat", "namespaced": true, "kind": "Hat", "verbs": ["list", 7], "shortNames": ["h"]},
        ]});
        let scale = json!({"group": "autoscaling", "version": "v1", "kind": "Scale"});
        let hats = json!({
            "resource": "hats", "responseKind": {"group": "", "version": "", "kind": "Hat"}, "scope": "Namespaced", "singularResource": "hat",
            "verbs": ["list"], "shortNames": ["h"], "subresources": [{"subresource": "scale", "responseKind": scale, "verbs": ["get"]}],
        });
        assert_eq!(aggregated_resources(&document), Some(vec![hats]));
        assert_eq!(aggregated_resources(&json!({"kind": "APIResourceList", "resources": null})), Some(Vec::new()));
        assert_eq!(aggregated_resources(&json!("ok")), None);
    }

    #[test]
    fn a_backend_describes_only_its_own_group_version() {
        let theirs = json!({"info": 1, "paths": {"/apis/a/v1/hats": 2, "/apis/a/v10/hats": 3, "/api/v1/pods": 4}, "definitions": {"Hat": 5, "Pod": 6}});
        let mut ours = json!({"info": 0, "paths": {}, "definitions": {"Pod": 0}});
        merge_openapi(&mut ours, v2_of_group_version(theirs, "apis/a/v1").to_string().as_bytes());
        assert_eq!(ours, json!({"info": 0, "paths": {"/apis/a/v1/hats": 2}, "definitions": {"Pod": 0, "Hat": 5}}));
        let index = |url| json!({"paths": {"apis/a/v1": {"serverRelativeURL": url}}});
        assert_eq!(v3_url(&index("/openapi/v3/apis/a/v1?hash=1"), "apis/a/v1").as_deref(), Some("/openapi/v3/apis/a/v1?hash=1"));
        assert_eq!(v3_url(&index("/api/v1/secrets"), "apis/a/v1"), None);
    }
}
