//! Objects as a Table of meta.k8s.io: what `kubectl get` prints.

use crate::custom::columns;
use crate::endpoint::Endpoint;
use crate::info::Query;
use crate::media::Meta;
use crate::respond::partial;
use serde_json::Value;
use std::borrow::Cow;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status, Timestamp};

/// What a row holds of its object, beside the cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Include {
    None,
    Metadata,
    Object,
}

impl Include {
    /// What the client asks for; the metadata if it does not say.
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

/// The version that a Table is in, and what its rows hold.
type Sort = (Meta, Include);

/// Objects of one kind as a Table. `metadata` is the list's, or has the version of the one object.
pub(crate) fn of(endpoint: &Endpoint, objects: &[&Value], sort: Sort, metadata: Value, now: Timestamp) -> Value {
    // Columns are those of the version in which objects are stored now.
    let renewed: Vec<Cow<'_, Value>> = objects.iter().map(|object| endpoint.renewed(object)).collect();
    let objects: Vec<&Value> = renewed.iter().map(AsRef::as_ref).collect();
    let objects = &tricorn_schema::columns::in_order(&endpoint.group, &endpoint.kind, &objects);
    filled(endpoint.table(objects, now), objects, sort, metadata, |object| endpoint.shown(object))
}

/// A document of a built-in kind that no endpoint stores, and that is about an object of this one, as a Table.
pub(crate) fn unstored(endpoint: &Endpoint, document: &Value, sort: Sort, metadata: Value, now: Timestamp) -> Value {
    let kind = GroupVersionKind::of(document);
    let table = if kind.kind == "Scale" && !endpoint.is_builtin() {
        columns::table(&columns::of_scale(), &[document], now)
    } else {
        tricorn_schema::columns::table(&kind.group, &kind.kind, &[document], now)
    };
    filled(table, &[document], sort, metadata, Value::clone)
}

fn filled(mut table: Value, objects: &[&Value], (meta, include): Sort, metadata: Value, show: impl Fn(&Value) -> Value) -> Value {
    table["apiVersion"] = meta.api_version().into();
    table["metadata"] = metadata;
    for (row, object) in table["rows"].as_array_mut().into_iter().flatten().zip(objects) {
        row["object"] = match include {
            // Upstream writes null, it does not leave the field out.
            Include::None => Value::Null,
            Include::Metadata => partial(object, meta),
            Include::Object => show(object),
        };
    }
    table
}

#[cfg(test)]
mod tests;
