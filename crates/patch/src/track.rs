//! Ownership of plain writes: what changed comes to belong to the writer, and to nobody else.

use std::borrow::Cow;

use serde_json::Value;
use tricorn_meta::json::{equal, text};
use tricorn_schema::{Node, blank};

use crate::compare::{Changes, compare};
use crate::fields::{FieldSet, subtract_encoded, union_encoded};
use crate::managed::{self, Writer};
use crate::reconcile::reconcile;
use crate::typed::Type;
use crate::versions::{Moved, Moves, Versioned};

/// Brings `new.metadata.managedFields` up to date with what the write changes. `old` is the stored object, or `None` on create;
/// `new` is the object after defaulting and before admission; both are in the writer's version. A write that changes no owned field leaves the entries
/// (and their times) as they were, but for those of versions that are no longer served: these go.
pub fn track_update<'a>(kind: impl Into<Versioned<'a>>, old: Option<&Value>, new: &mut Value, writer: &Writer<'_>) {
    let kind = kind.into();
    let Some(mut entries) = known_entries(old, new, writer) else {
        managed::store(new, Vec::new());
        return;
    };
    if entries.is_empty() && old.is_some() {
        // Nobody tracks this object; it starts with the first apply.
        managed::store(new, Vec::new());
        return;
    }
    entries.retain(|entry| kind.seen_in(text(entry, "apiVersion"), writer).is_some());
    let before = &*old.map_or_else(|| Cow::Owned(blank(kind.node)), Cow::Borrowed);
    let now: &Value = new;
    let changes = compare(Type::Known(kind.node), before, now);
    if !changes.is_empty() {
        reconcile(kind, &mut entries, writer);
        let others = |api_version: &str| Some(moved(kind.compared(api_version, before, now)?, writer));
        let own = moved(changes, writer);
        move_fields(&mut entries, &mut Moves::new(writer, own, &others), writer);
    }
    managed::store(new, entries);
}

/// The entries to start from: those sent along, if any and if they may be set this way, else the stored ones.
/// `None` where the client asks to forget all of them.
fn known_entries(old: Option<&Value>, new: &mut Value, writer: &Writer<'_>) -> Option<Vec<Value>> {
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
    match managed::decode(Some(&Value::Array(sent))) {
        Ok(entries) => Some(managed::encode(entries)),
        Err(_) => Some(stored().cloned().unwrap_or_default()),
    }
}

/// What changes hands, without what nobody owns.
fn moved(mut changes: Changes, writer: &Writer<'_>) -> Moved {
    changes.ignore(writer);
    changes.into()
}

/// Takes changed fields from everybody and gives them to the writer.
fn move_fields(entries: &mut Vec<Value>, moves: &mut Moves<'_>, writer: &Writer<'_>) {
    entries.retain_mut(|entry| {
        let Some(moved) = moves.seen_in(text(entry, "apiVersion")) else { return false };
        let Some(fields) = entry.get_mut("fieldsV1").and_then(Value::as_object_mut) else { return false };
        subtract_encoded(fields, &moved.taken);
        subtract_encoded(fields, &moved.removed);
        !fields.is_empty()
    });
    let Some(Moved { taken, .. }) = moves.seen_in(writer.api_version).filter(|moved| !moved.taken.is_empty()) else { return };
    give(entries, taken, writer);
    managed::cap(entries);
    managed::sort(entries);
}

fn give(entries: &mut Vec<Value>, taken: &FieldSet, writer: &Writer<'_>) {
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
                union_encoded(fields, taken);
            }
        }
        None => {
            let fields = taken.to_fields_v1();
            entries.push(managed::new_entry(writer.name(), "Update", writer.api_version, Some(writer.time), writer.subresource, fields));
        }
    }
}

/// The set that one gets who wrote the whole object at once.
pub(crate) fn all_of(node: Node<'_>, object: &Value, writer: &Writer<'_>) -> FieldSet {
    moved(compare(Type::Known(node), &blank(node), object), writer).taken
}
