//! Updates managed fields for writes other than apply: the writer becomes the only owner of the fields that it changes.

use std::borrow::Cow;

use serde_json::Value;
use tricorn_meta::json::{equal, text};
use tricorn_schema::{SchemaNode, zero_object};

use crate::compare::{Comparison, compare};
use crate::fieldpath::{FieldSet, subtract_encoded, union_encoded};
use crate::managed_fields::{self, WriteContext};
use crate::reconcile::reconcile;
use crate::typed::Type;
use crate::versions::{OwnershipChange, OwnershipChanges, VersionedSchema};

/// Updates `new.metadata.managedFields` for a write. `old` is the stored object (`None` on create), and `new` is the object after
/// defaulting and before admission. Both are in the writer's version.
///
/// A write that changes no owned field leaves the entries and their times unchanged, except that entries of versions that are no longer
/// served are dropped.
pub fn track_update<'a>(kind: impl Into<VersionedSchema<'a>>, old: Option<&Value>, new: &mut Value, writer: &WriteContext<'_>) {
    let kind = kind.into();
    let Some(mut entries) = starting_entries(old, new, writer) else {
        managed_fields::store(new, Vec::new());
        return;
    };
    if entries.is_empty() && old.is_some() {
        // The object has no managed fields. Tracking starts with the first apply.
        managed_fields::store(new, Vec::new());
        return;
    }
    entries.retain(|entry| kind.for_version(text(entry, "apiVersion"), writer).is_some());
    let before = &*old.map_or_else(|| Cow::Owned(zero_object(kind.node)), Cow::Borrowed);
    let now: &Value = new;
    let changes = compare(Type::Known(kind.node), before, now);
    if !changes.is_empty() {
        reconcile(kind, &mut entries, writer);
        let others = |api_version: &str| Some(ownership_change(kind.compare_in_version(api_version, before, now)?, writer));
        let own = ownership_change(changes, writer);
        move_fields(&mut entries, &mut OwnershipChanges::new(writer, own, &others), writer);
    }
    managed_fields::store(new, entries);
}

/// The entries to start from: those in the request, if they are valid and this write may set them, otherwise the stored ones. `None` if the
/// client asks to clear them.
fn starting_entries(old: Option<&Value>, new: &mut Value, writer: &WriteContext<'_>) -> Option<Vec<Value>> {
    let stored = || old.and_then(|o| o.get("metadata")?.get("managedFields")).and_then(Value::as_array);
    let sent = new.get_mut("metadata").and_then(Value::as_object_mut).and_then(|m| m.shift_remove("managedFields"));
    let Some(Value::Array(sent)) = sent else { return Some(stored().cloned().unwrap_or_default()) };
    if stored().is_some_and(|stored| stored.len() == sent.len() && stored.iter().zip(&sent).all(|(stored, sent)| equal(stored, sent))) {
        return Some(sent);
    }
    if !writer.subresource.is_empty() {
        return Some(stored().cloned().unwrap_or_default());
    }
    let reset = sent.is_empty() || matches!(sent.as_slice(), [Value::Object(only)] if only.is_empty());
    if reset {
        return if old.is_some() { None } else { Some(Vec::new()) };
    }
    match managed_fields::decode(Some(&Value::Array(sent))) {
        Ok(entries) => Some(managed_fields::encode(entries)),
        Err(_) => Some(stored().cloned().unwrap_or_default()),
    }
}

/// Converts a comparison to an ownership change, without the fields that are never owned.
fn ownership_change(mut changes: Comparison, writer: &WriteContext<'_>) -> OwnershipChange {
    changes.ignore(writer);
    changes.into()
}

/// Takes the changed fields from all managers and assigns them to the writer.
fn move_fields(entries: &mut Vec<Value>, changes_by_version: &mut OwnershipChanges<'_>, writer: &WriteContext<'_>) {
    entries.retain_mut(|entry| {
        let Some(moved) = changes_by_version.for_version(text(entry, "apiVersion")) else { return false };
        let Some(fields) = entry.get_mut("fieldsV1").and_then(Value::as_object_mut) else { return false };
        subtract_encoded(fields, &moved.changed);
        subtract_encoded(fields, &moved.removed);
        !fields.is_empty()
    });
    let Some(OwnershipChange { changed, .. }) =
        changes_by_version.for_version(writer.api_version).filter(|moved| !moved.changed.is_empty())
    else {
        return;
    };
    assign_to_manager(entries, changed, writer);
    managed_fields::cap_update_managers(entries);
    managed_fields::sort(entries);
}

fn assign_to_manager(entries: &mut Vec<Value>, changed: &FieldSet, writer: &WriteContext<'_>) {
    let own = entries.iter_mut().find(|e| {
        text(e, "operation") == "Update"
            && text(e, "manager") == writer.name()
            && text(e, "apiVersion") == writer.api_version
            && text(e, "subresource") == writer.subresource
    });
    match own.and_then(Value::as_object_mut) {
        Some(entry) => {
            entry.insert("time".into(), writer.time.into());
            if let Some(fields) = entry.get_mut("fieldsV1").and_then(Value::as_object_mut) {
                union_encoded(fields, changed);
            }
        }
        None => {
            let fields = changed.to_fields_v1();
            entries.push(managed_fields::new_entry(
                writer.name(),
                "Update",
                writer.api_version,
                Some(writer.time),
                writer.subresource,
                fields,
            ));
        }
    }
}

/// The fields that a manager would own after creating `object`.
pub(crate) fn owned_on_create(node: SchemaNode<'_>, object: &Value, writer: &WriteContext<'_>) -> FieldSet {
    ownership_change(compare(Type::Known(node), &zero_object(node), object), writer).changed
}
