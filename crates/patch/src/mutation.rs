//! The `ApplyConfiguration` of a mutating admission policy: the merge of server-side apply, without field ownership.

use serde_json::Value;
use tricorn_schema::SchemaNode;

use crate::merge::merge;
use crate::typed::Type;
use crate::validate::validate;

/// An error names at most this many atomic values.
const MAX_REPORTED_PATHS: usize = 100;

/// Merges `configuration` over `object`. It must not set an atomic list, map or struct, since that would silently drop the parts that it
/// leaves out. Errors have upstream's text.
pub fn merge_configuration(node: SchemaNode<'_>, object: &Value, configuration: &Value) -> Result<Value, String> {
    let of = Type::Known(node);
    validate(of, configuration).map_err(|errors| format!("failed to convert patch object to typed object: {errors}"))?;
    let mut atomic = Vec::new();
    find_atomic(of, configuration, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", atomic.join(", ")));
    }
    Ok(merge(of, object, configuration))
}

/// Collects the paths of atomic values. As upstream, it looks into lists and declared fields, but not into the values of a map.
fn find_atomic(of: Type<'_>, value: &Value, path: &str, found: &mut Vec<String>) {
    if (value.is_object() || value.is_array()) && of.is_atomic() && found.len() < MAX_REPORTED_PATHS {
        found.push(path.to_owned());
    }
    for (name, child) in value.as_object().into_iter().flatten() {
        if let (field, true) = of.field(name) {
            find_atomic(field, child, &format!("{path}.{name}"), found);
        }
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        find_atomic(of.element(), item, &format!("{path}[{index}]"), found);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn merged(spec: &Value) -> Result<Value, String> {
        let node = tricorn_schema::definitions().node("io.k8s.api.core.v1.Pod").unwrap();
        let pod = json!({"spec": {"containers": [{"name": "a", "image": "i", "args": ["x"]}]}});
        merge_configuration(node, &pod, &json!({"spec": spec})).map(|mut pod| pod["spec"].take())
    }

    #[test]
    fn lists_merge_by_key() {
        let spec = merged(&json!({"containers": [{"name": "a", "image": "j"}, {"name": "b"}]}));
        assert_eq!(spec, Ok(json!({"containers": [{"name": "a", "image": "j", "args": ["x"]}, {"name": "b"}]})));
    }

    #[test]
    fn atomic_values_and_undeclared_fields_are_refused() {
        assert_eq!(
            merged(&json!({"containers": [{"name": "a", "args": ["y"]}], "nodeSelector": {"a": "b"}})).unwrap_err(),
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.containers[0].args, .spec.nodeSelector"
        );
        assert_eq!(
            merged(&json!({"color": "red"})).unwrap_err(),
            "failed to convert patch object to typed object: .spec.color: field not declared in schema"
        );
    }
}
