//! Reconciles managed fields with a custom resource schema that has changed since they were recorded.

use serde_json::{Map, Value};
use tricorn_meta::json::text;

use crate::managed_fields::WriteContext;
use crate::typed::Type;
use crate::versions::VersionedSchema;

/// If a list or map has become atomic, the owners of its items become owners of the whole value. Each entry uses the schema of its own
/// version.
pub(crate) fn reconcile(kind: VersionedSchema<'_>, entries: &mut [Value], writer: &WriteContext<'_>) {
    // The schema of a built-in kind never changes.
    if writer.builtin {
        return;
    }
    for entry in entries {
        let Some(of) = kind.for_version(text(entry, "apiVersion"), writer) else { continue };
        if let Some(fields) = entry.get_mut("fieldsV1").and_then(Value::as_object_mut) {
            collapse_atomic(of, fields);
        }
    }
}

fn collapse_atomic(of: Type<'_>, fields: &mut Map<String, Value>) {
    for (path_element, children) in fields {
        let Some(children) = children.as_object_mut().filter(|children| !children.is_empty()) else { continue };
        let of = of.children(path_element);
        if of.is_atomic() {
            children.clear();
        } else {
            collapse_atomic(of, children);
        }
    }
}
