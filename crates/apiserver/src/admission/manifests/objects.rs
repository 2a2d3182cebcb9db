//! Decodes and validates the manifests of one directory: as the API would, but strictly, and with no reference to an object of the API.

use crate::admission::CONFIGURATION_GROUP;
use crate::auth::config_file;
use crate::object_meta;
use serde_json::Value;
use std::collections::BTreeMap;
use tricorn_meta::json::{list, text};
use tricorn_meta::names;
use tricorn_schema::{definition_name, definitions, kinds};

/// The API refuses names with this suffix, and manifests must have it.
const NAME_SUFFIX: &str = ".static.k8s.io";

/// The defaulted objects in `files`, which are texts by file name, in the order of their names.
pub(super) fn of_files(kinds: &[&str], files: &BTreeMap<String, String>) -> Result<Vec<Value>, String> {
    let mut all = BTreeMap::new();
    for (file, contents) in files {
        let mut objects = Vec::new();
        config_file::documents(contents).map_err(|why| format!("{file}: {why}"))?.into_iter().for_each(|one| flatten(one, &mut objects));
        for mut object in objects {
            let (name, kind) = (object_meta::text(&object, "name").to_owned(), text(&object, "kind").to_owned());
            let failed = |why| format!("{file}: {kind} {name:?}: {why}");
            if !kinds.contains(&kind.as_str()) || object["apiVersion"] != format!("{CONFIGURATION_GROUP}/v1") {
                return Err(failed(format!("expected apiVersion {CONFIGURATION_GROUP}/v1 and kind {}", kinds.join(" or "))));
            }
            decode(&kind, &mut object).and_then(|()| validate(&kind, &name, &object)).map_err(failed)?;
            if let Some((other, _)) = all.insert((name.clone(), kind.clone()), (file, object)) {
                return Err(failed(format!("duplicate name, which is also in {other}")));
            }
        }
    }
    for ((name, kind), (file, object)) in &all {
        let policy = text(&object["spec"], "policyName");
        if kind.strip_suffix("Binding").is_some_and(|kind| !all.contains_key(&(policy.to_owned(), kind.to_owned()))) {
            return Err(format!("{file}: {kind} {name:?}: the policy {policy:?} does not exist in the manifest directory"));
        }
    }
    Ok(all.into_values().map(|(_, object)| object).collect())
}

/// Adds a document to `objects`, or its items if it is a list.
fn flatten(document: Value, objects: &mut Vec<Value>) {
    let is_list = document.get("items").is_some_and(|items| items.is_array() || items.is_null());
    let Some(item_kind) = text(&document, "kind").strip_suffix("List").filter(|_| is_list) else { return objects.push(document) };
    for mut item in list(&document, "items").iter().cloned() {
        if let Some(fields) = item.as_object_mut().filter(|_| !item_kind.is_empty()) {
            fields.entry("kind").or_insert_with(|| item_kind.into());
            fields.entry("apiVersion").or_insert_with(|| document["apiVersion"].clone());
        }
        flatten(item, objects);
    }
}

/// Refuses unknown fields and wrong types, and applies the defaults.
fn decode(kind: &str, object: &mut Value) -> Result<(), String> {
    let node = definitions().node(&definition_name(CONFIGURATION_GROUP, "v1", kind)).ok_or("the kind has no schema")?;
    if let Some(path) = tricorn_schema::prune(node, object).first() {
        return Err(format!("unknown field {path:?}"));
    }
    tricorn_schema::find_type_mismatch(node, object).map_or(Ok(()), |wrong| Err(wrong.reason))?;
    tricorn_schema::normalize(node, object);
    tricorn_schema::defaults::apply_defaults(CONFIGURATION_GROUP, kind, object);
    Ok(())
}

fn validate(kind: &str, name: &str, object: &Value) -> Result<(), String> {
    if !name.ends_with(NAME_SUFFIX) {
        return Err(format!("must have a name ending with {NAME_SUFFIX:?}"));
    }
    if let Some(problem) = names::dns1123_subdomain(name).first() {
        return Err(format!("metadata.name: {problem}"));
    }
    if let Some(field) = ["paramKind", "paramRef"].into_iter().find(|field| !object["spec"][*field].is_null()) {
        return Err(format!("spec.{field} is not supported for static manifests"));
    }
    if list(object, "webhooks").iter().any(|webhook| !webhook["clientConfig"]["service"].is_null()) {
        return Err("clientConfig.service is not supported for static manifests; use clientConfig.url".to_owned());
    }
    // The API's validation would refuse the suffix.
    let mut renamed = object.clone();
    renamed["metadata"]["name"] = "manifest".into();
    config_file::valid((), &kinds::validate_create(CONFIGURATION_GROUP, kind, false, &renamed))
}
