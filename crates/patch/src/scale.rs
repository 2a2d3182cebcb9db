//! Maps the ownership of an object's replicas field to its Scale subresource and back. A Scale has no stored managed fields.

use serde_json::Value;
use tricorn_meta::Status;

use crate::fieldpath::FieldSet;
use crate::managed_fields::{self, Entry};

/// The version in which a Scale is written.
const SCALE_VERSION: &str = "autoscaling/v1";
/// The path of the replicas field in a Scale.
const SCALE_REPLICAS: [&str; 2] = ["spec", "replicas"];

/// Returns the managed fields of a Scale: the object's entries that own its replicas.
///
/// `replicas` returns the path of that field in an API version, if the version has a Scale.
pub fn to_scale<'p>(managed: Option<&Value>, replicas: impl Fn(&str) -> Option<Vec<&'p str>>) -> Result<Vec<Value>, Status> {
    let owners = managed_fields::decode(managed)?
        .into_iter()
        .filter(|entry| replicas(&entry.api_version).is_some_and(|path| entry.fields.has_fields(&path)));
    let fields = only(&SCALE_REPLICAS);
    Ok(managed_fields::encode(
        owners.map(|entry| Entry { api_version: SCALE_VERSION.to_owned(), fields: fields.clone(), ..entry }).collect(),
    ))
}

/// Returns the managed fields of an object of version `api_version` after a write to its Scale.
///
/// A manager that lost the Scale's replicas loses the object's. Like upstream, a new owner gets an entry with only that field and no time.
pub fn from_scale<'p>(
    managed: Option<&Value>,
    scale: Option<&Value>,
    replicas: impl Fn(&str) -> Option<Vec<&'p str>>,
    api_version: &str,
) -> Result<Vec<Value>, Status> {
    let mut owners = managed_fields::decode(scale)?;
    owners.retain(|entry| entry.fields.has_fields(&SCALE_REPLICAS));
    let mut entries = managed_fields::decode(managed)?;
    for entry in &mut entries {
        let Some(path) = replicas(&entry.api_version).filter(|path| entry.fields.has_fields(path)) else { continue };
        let same =
            |owner: &Entry| (&owner.manager, owner.applied, &owner.subresource) == (&entry.manager, entry.applied, &entry.subresource);
        match owners.iter().position(same) {
            Some(at) => drop(owners.remove(at)),
            None => entry.fields.subtract(&only(&path)),
        }
    }
    let path = replicas(api_version).map(|path| only(&path)).unwrap_or_default();
    entries.extend(owners.into_iter().map(|owner| Entry {
        api_version: api_version.to_owned(),
        fields: path.clone(),
        time: None,
        ..owner
    }));
    Ok(managed_fields::encode(entries))
}

fn only(path: &[&str]) -> FieldSet {
    let mut set = FieldSet::default();
    set.insert_fields(path);
    set
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn entry(manager: &str, operation: &str, version: &str, subresource: &str, fields: Value) -> Value {
        managed_fields::new_entry(manager, operation, version, Some("2026-01-01T00:00:00Z"), subresource, fields)
    }

    #[test]
    fn scale_write_transfers_ownership_of_replicas() {
        let before = json!([
            entry("owner", "Apply", "apps/v1", "", json!({"f:spec": {"f:paused": {}, "f:replicas": {}}})),
            entry("other", "Update", "apps/v1", "", json!({"f:metadata": {"f:labels": {}}})),
            entry("scaler", "Update", "apps/v1", "scale", json!({"f:spec": {"f:replicas": {}}})),
        ]);
        let path = |_: &str| Some(vec!["spec", "replicas"]);
        let scale = to_scale(Some(&before), path).unwrap();
        let owners: Vec<_> = scale.iter().map(|entry| (entry["manager"].clone(), entry["apiVersion"].clone())).collect();
        assert_eq!(owners, [(json!("owner"), json!("autoscaling/v1")), (json!("scaler"), json!("autoscaling/v1"))]);
        // An unchanged Scale leaves the entries unchanged.
        assert_eq!(json!(from_scale(Some(&before), Some(&json!(scale)), path, "apps/v1").unwrap()), before);
        let changed = json!([entry("taker", "Apply", "autoscaling/v1", "scale", json!({"f:spec": {"f:replicas": {}}}))]);
        let after = from_scale(Some(&before), Some(&changed), path, "apps/v1").unwrap();
        let expected = json!([
            managed_fields::new_entry("taker", "Apply", "apps/v1", None, "scale", json!({"f:spec": {"f:replicas": {}}})),
            entry("owner", "Apply", "apps/v1", "", json!({"f:spec": {"f:paused": {}}})),
            entry("other", "Update", "apps/v1", "", json!({"f:metadata": {"f:labels": {}}})),
        ]);
        assert_eq!(json!(after), expected);
    }

    #[test]
    fn each_entry_has_the_replicas_path_of_its_version() {
        let before = json!([entry("a", "Update", "x.example/v1", "", json!({"f:spec": {".": {}, "f:size": {".": {}, "f:wanted": {}}}}))]);
        let path = |version: &str| Some(if version == "x.example/v1" { vec!["spec", "size", "wanted"] } else { vec!["spec", "replicas"] });
        assert_eq!(to_scale(Some(&before), path).unwrap()[0]["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
        assert!(to_scale(Some(&before), |_| None).unwrap().is_empty());
        let left = from_scale(Some(&before), None, path, "x.example/v2").unwrap();
        assert_eq!(left[0]["fieldsV1"], json!({"f:spec": {".": {}, "f:size": {}}}));
    }
}
