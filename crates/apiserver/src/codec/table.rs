//! Converts objects to a `meta.k8s.io` Table, which `kubectl get` prints.

use super::media::Meta;
use super::respond::partial;
use crate::handlers::ResourceHandler;
use crate::handlers::custom::columns;
use crate::http::Query;
use serde_json::Value;
use std::borrow::Cow;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status, Timestamp};

/// How much of its object a row includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Include {
    None,
    Metadata,
    Object,
}

impl Include {
    /// Parses `includeObject`. The default is the metadata.
    pub(crate) fn of(query: &Query) -> Result<Self, Status> {
        match query.get("includeObject") {
            None | Some("Metadata") => Ok(Self::Metadata),
            Some("None") => Ok(Self::None),
            Some("Object") => Ok(Self::Object),
            Some(other) => {
                let words = "must be 'Metadata', 'Object', 'None', or empty";
                let error = FieldError::invalid(&FieldPath::new("includeObject"), other, words);
                Err(Status::bad_request(format!("Unable to convert to Table as requested: {error}")))
            }
        }
    }
}

/// A Table's API version, and what its rows include.
type TableOptions = (Meta, Include);

/// A Table of objects of one kind. `metadata` is the list's, or holds a single object's `resourceVersion`.
pub(crate) fn of(handler: &ResourceHandler, objects: &[&Value], options: TableOptions, metadata: Value, now: Timestamp) -> Value {
    // Columns are defined on the current storage version.
    let converted: Vec<Cow<'_, Value>> = objects.iter().map(|object| handler.to_current_storage_version(object)).collect();
    let objects: Vec<&Value> = converted.iter().map(AsRef::as_ref).collect();
    let objects = &tricorn_schema::columns::sort_for_display(&handler.group, &handler.kind, &objects);
    fill_rows(handler.table(objects, now), objects, options, metadata, |object| handler.to_served_version(object))
}

/// A Table of a built-in object that is derived from one of `handler`'s, such as its Scale.
pub(crate) fn unstored(handler: &ResourceHandler, document: &Value, options: TableOptions, metadata: Value, now: Timestamp) -> Value {
    let kind = GroupVersionKind::of(document);
    let table = if kind.kind == "Scale" && !handler.is_builtin() {
        columns::table(&columns::of_scale(), &[document], now)
    } else {
        tricorn_schema::columns::table(&kind.group, &kind.kind, &[document], now)
    };
    fill_rows(table, &[document], options, metadata, Value::clone)
}

/// Completes a Table that has a row of cells for each of `objects`.
pub(crate) fn fill_rows(
    mut table: Value,
    objects: &[&Value],
    (meta, include): TableOptions,
    metadata: Value,
    show: impl Fn(&Value) -> Value,
) -> Value {
    table["apiVersion"] = meta.api_version().into();
    table["metadata"] = metadata;
    for (row, object) in table["rows"].as_array_mut().into_iter().flatten().zip(objects) {
        row["object"] = match include {
            // Upstream writes null instead of omitting the field.
            Include::None => Value::Null,
            Include::Metadata => partial(object, meta),
            Include::Object => show(object),
        };
    }
    table
}

#[cfg(test)]
mod tests;
