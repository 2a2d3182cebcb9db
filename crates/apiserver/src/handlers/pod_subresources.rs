//! What an update through `pods/ephemeralcontainers` or `pods/resize` may change.

use crate::object_meta;
use serde_json::{Value, json};
use tricorn_meta::json::list;

/// Returns `old` with only those parts of `new` that the subresource may change. Returns `None` for all other subresources.
pub(super) fn restrict_update(subresource: &str, new: &Value, old: &Value) -> Option<Value> {
    let (had, wanted) = (&old["spec"], &new["spec"]);
    let parts = match subresource {
        "ephemeralcontainers" => {
            vec![("ephemeralContainers", Some(wanted.get("ephemeralContainers").cloned().unwrap_or_else(|| json!([]))))]
        }
        "resize" => {
            let containers = |part| (part, resized(had, wanted, part));
            vec![("resources", wanted.get("resources").cloned()), containers("containers"), containers("initContainers")]
        }
        _ => return None,
    };
    let mut result = old.clone();
    if let Some(spec) = result["spec"].as_object_mut() {
        parts.into_iter().for_each(|(name, part)| object_meta::put_field(spec, name, part));
    }
    if let Some(managed) = new["metadata"].get("managedFields") {
        result["metadata"]["managedFields"] = managed.clone();
    }
    Some(result)
}

/// The pod's containers with the requested resources and resize policies. If the names or their order differ, the requested list is
/// returned unchanged for validation to reject.
fn resized(old: &Value, new: &Value, part: &str) -> Option<Value> {
    let (has, wanted) = (list(old, part), list(new, part));
    if has.len() != wanted.len() || has.iter().zip(wanted).any(|(one, other)| one["name"] != other["name"]) {
        return new.get(part).cloned();
    }
    let containers = has.iter().zip(wanted).map(|(one, other)| {
        let mut container = one.clone();
        if let Some(fields) = container.as_object_mut() {
            for field in ["resources", "resizePolicy"] {
                object_meta::put_field(fields, field, other.get(field).cloned());
            }
        }
        container
    });
    (!has.is_empty()).then(|| containers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resize_takes_over_resources_and_resize_policies() {
        let pod = |spec: Value| json!({"metadata": {"name": "p"}, "spec": spec});
        let containers = json!([{"name": "a", "image": "i", "resources": {}}, {"name": "b"}]);
        let old = pod(json!({"nodeName": "n", "resources": {"limits": {"cpu": "1"}}, "containers": containers}));
        // The requested spec, and the resulting one.
        for (wanted, expected) in [
            (
                json!({"resources": {"claims": []}, "containers": [{"name": "a", "image": "j", "resources": {"limits": {}}}, {"name": "b", "resizePolicy": []}]}),
                json!({"nodeName": "n", "resources": {"claims": []}, "containers": [{"name": "a", "image": "i", "resources": {"limits": {}}}, {"name": "b", "resizePolicy": []}]}),
            ),
            (
                json!({"containers": [{"name": "b"}, {"name": "a"}], "initContainers": [{"name": "c"}]}),
                json!({"nodeName": "n", "containers": [{"name": "b"}, {"name": "a"}], "initContainers": [{"name": "c"}]}),
            ),
            (json!({}), json!({"nodeName": "n"})),
        ] {
            assert_eq!(restrict_update("resize", &pod(wanted), &old), Some(pod(expected)));
        }
    }
}
