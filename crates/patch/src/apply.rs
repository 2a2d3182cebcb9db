//! Server-side apply.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tricorn_meta::json::equal;
use tricorn_meta::{GroupVersionKind, Reason, Status};
use tricorn_schema::SchemaNode;
use tricorn_schema::kinds::MAX_ANNOTATIONS_BYTES;

use crate::compare::{Comparison, compare, never_owned};
use crate::conflict::{Conflicts, ManagerConflict};
use crate::fieldpath::FieldSet;
use crate::managed_fields::{self, Entry, WriteContext};
use crate::merge::merge;
use crate::prune::{EmptyContainer, prune};
use crate::reconcile::reconcile;
use crate::track::owned_on_create;
use crate::typed::{Type, to_set};
use crate::validate::validate;
use crate::versions::{OwnershipChange, OwnershipChanges, VersionedSchema};

/// The annotation in which client-side apply stores the last applied configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The manager that can take over fields from client-side apply without conflicts.
const KUBECTL: &str = "kubectl";

/// The manager recorded for the existing fields of an object that has no managed fields yet.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Applies the configuration `applied` to the stored object `live` (`None` on create), and returns the new object with its managed fields.
/// If nothing changes, the result equals `live`.
///
/// Without `force`, changing a field that another manager owns is a conflict (409).
pub fn apply<'a>(
    kind: impl Into<VersionedSchema<'a>>,
    live: Option<&Value>,
    applied: &Value,
    writer: &WriteContext<'_>,
    force: bool,
) -> Result<Value, Status> {
    let kind = kind.into();
    let node = kind.node;
    validate_configuration(node, applied, writer)?;
    let of = Type::Known(node);
    let mut entries = live_entries(kind, live, writer)?;
    let live_object = without_managed_fields(live.unwrap_or(&Value::Null), applied);
    if let (true, Some(_)) = (entries.is_empty(), live) {
        let fields = owned_on_create(node, &live_object, writer);
        entries.push(new_entry(BEFORE_FIRST_APPLY, false, writer, Some(writer.time.to_owned()), fields));
    }
    entries.retain(|e| kind.for_version(&e.api_version, writer).is_some());
    let mut set = to_set(of, applied);
    writer.remove_unowned(&mut set);
    let last = replace_applied_set(&mut entries, &set, writer);
    let mut object = merge(of, &live_object, applied);
    let translated = |set: FieldSet, api_version: &str| kind.translate_set(set, api_version, &object, writer);
    let last = last.map(|(fields, api_version)| translated(fields, &api_version)).unwrap_or_default();
    let mut no_longer_applied = last.clone();
    no_longer_applied.subtract(&set);
    if !no_longer_applied.is_empty() {
        // Translating a set converts the whole object and there can be thousands of entries, so translate once per version.
        let mut by_version = BTreeMap::<&str, FieldSet>::new();
        entries.iter().for_each(|e| by_version.entry(&e.api_version).or_default().union(e.fields.clone()));
        let mut owned = FieldSet::default();
        by_version.into_iter().for_each(|(api_version, fields)| owned.union(translated(fields, api_version)));
        // Most fields of custom resources are not nullable.
        let emptied = if writer.builtin { EmptyContainer::BecomesNull } else { EmptyContainer::Kept };
        // Merge again to restore empty containers that the configuration sets and pruning removed.
        object = merge(of, &prune(of, object, &last, &owned, emptied), applied);
    }
    // A new entry gets its first timestamp only if the apply changed the object.
    let wants_time = entries.iter().any(|e| e.belongs_to(writer, true) && e.time.is_none()) && !equal(&live_object, &object);
    let changes = owned_changes(of, &live_object, &object, writer);
    let mut unchanged = changes.is_empty();
    let in_other_version = |api_version: &str| {
        let mut changes = kind.compare_in_version(api_version, &live_object, &object)?;
        changes.ignore(writer);
        Some(OwnershipChange::from(changes))
    };
    resolve_conflicts(node, &mut entries, &mut OwnershipChanges::new(writer, changes.into(), &in_other_version), writer, force, live)?;
    if writer.builtin {
        // In a built-in kind, a null field is an absent field. Nulls are dropped only now, because setting another manager's field to null
        // must be a conflict.
        tricorn_schema::prune(node, &mut object);
        unchanged = unchanged || owned_changes(of, &live_object, &object, writer).is_empty();
    }
    finalize_entries(&mut entries, !unchanged || wants_time, writer);
    managed_fields::store(&mut object, managed_fields::encode(entries));
    if writer.name() == KUBECTL {
        update_last_applied(&mut object, applied);
    }
    Ok(object)
}

/// The managed fields of the live object.
fn live_entries(kind: VersionedSchema<'_>, live: Option<&Value>, writer: &WriteContext<'_>) -> Result<Vec<Entry>, Status> {
    let managed = live.and_then(|l| l.get("metadata")?.get("managedFields"));
    // Only the schema of a custom resource can change.
    let Some(Value::Array(entries)) = managed.filter(|_| !writer.builtin) else { return managed_fields::decode(managed) };
    let mut entries = entries.clone();
    reconcile(kind, &mut entries, writer);
    managed_fields::decode(Some(&Value::Array(entries)))
}

/// Records `set` as the manager's applied fields. Returns the previous set and its API version.
fn replace_applied_set(entries: &mut Vec<Entry>, set: &FieldSet, writer: &WriteContext<'_>) -> Option<(FieldSet, String)> {
    match entries.iter_mut().find(|e| e.belongs_to(writer, true)) {
        Some(own) => {
            let api_version = std::mem::replace(&mut own.api_version, writer.api_version.to_owned());
            Some((std::mem::replace(&mut own.fields, set.clone()), api_version))
        }
        None => {
            entries.push(new_entry(writer.name(), true, writer, None, set.clone()));
            None
        }
    }
}

fn owned_changes(of: Type<'_>, old: &Value, new: &Value, writer: &WriteContext<'_>) -> Comparison {
    let mut changes = compare(of, old, new);
    changes.ignore(writer);
    changes
}

fn new_entry(manager: &str, applied: bool, writer: &WriteContext<'_>, time: Option<String>, fields: FieldSet) -> Entry {
    Entry {
        manager: manager.to_owned(),
        applied,
        api_version: writer.api_version.to_owned(),
        time,
        subresource: writer.subresource.to_owned(),
        fields,
    }
}

/// Rejects a configuration with the wrong version, with managed fields, or with type errors.
fn validate_configuration(node: SchemaNode<'_>, applied: &Value, writer: &WriteContext<'_>) -> Result<(), Status> {
    let gvk = GroupVersionKind::of(applied);
    if gvk.api_version() != writer.api_version {
        let message = format!(
            "Incorrect version specified in apply patch. Specified patch version: {}, expected: {}",
            gvk.api_version(),
            writer.api_version
        );
        return Err(Status::bad_request(message));
    }
    let metadata = applied.get("metadata");
    if metadata.and_then(|m| m.get("managedFields")).is_some_and(|m| !m.is_null()) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let Err(errors) = validate(Type::Known(node), applied) else { return Ok(()) };
    let name = |key: &str| metadata.and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default();
    let what = format!("{}/{}; {gvk}", name("namespace"), name("name"));
    Err(Status::custom(500, Reason::Unknown, format!("failed to create typed patch object ({what}): {errors}"), None))
}

/// The live object without its managed fields, or on create an empty object of the applied kind.
fn without_managed_fields(live: &Value, applied: &Value) -> Value {
    let Some(object) = live.as_object() else {
        return json!({"apiVersion": applied.get("apiVersion"), "kind": applied.get("kind")});
    };
    let mut out = Map::with_capacity(object.len());
    for (name, value) in object {
        match value.as_object().filter(|_| name == "metadata") {
            Some(metadata) => {
                let kept = metadata.iter().filter(|(key, _)| *key != "managedFields").map(|(k, v)| (k.clone(), v.clone()));
                out.insert(name.clone(), Value::Object(kept.collect()));
            }
            None => {
                out.insert(name.clone(), value.clone());
            }
        }
    }
    Value::Object(out)
}

/// Fails on conflicts unless `force` is set, then takes the changed and removed fields from all other managers.
fn resolve_conflicts(
    node: SchemaNode<'_>,
    entries: &mut [Entry],
    changes_by_version: &mut OwnershipChanges<'_>,
    writer: &WriteContext<'_>,
    force: bool,
    live: Option<&Value>,
) -> Result<(), Status> {
    if !force {
        let allowed = live.filter(|_| writer.name() == KUBECTL).and_then(|live| applied_by_client(node, live, writer));
        check_conflicts(entries, changes_by_version, &allowed.unwrap_or_default(), writer)?;
    }
    for other in entries.iter_mut().filter(|e| !e.belongs_to(writer, true)) {
        if let Some(moved) = changes_by_version.for_version(&other.api_version) {
            other.fields.subtract(&moved.changed);
            other.fields.subtract(&moved.removed);
        }
    }
    Ok(())
}

/// Fails if other managers own changed fields that are not in `allowed`.
fn check_conflicts(
    entries: &[Entry],
    changes_by_version: &mut OwnershipChanges<'_>,
    allowed: &FieldSet,
    writer: &WriteContext<'_>,
) -> Result<(), Status> {
    let mut conflicting = Vec::new();
    for owner in entries.iter().filter(|e| !e.belongs_to(writer, true)) {
        let Some(moved) = changes_by_version.for_version(&owner.api_version) else { continue };
        let mut fields = owner.fields.intersection(&moved.changed);
        fields.subtract(allowed);
        if !fields.is_empty() {
            conflicting.push(ManagerConflict { owner, fields });
        }
    }
    if conflicting.is_empty() { Ok(()) } else { Err(Conflicts::from_sets(&conflicting).to_status()) }
}

/// The fields that client-side apply set and that are unchanged since. kubectl can take them over without conflicts.
fn applied_by_client(node: SchemaNode<'_>, live: &Value, writer: &WriteContext<'_>) -> Option<FieldSet> {
    let annotation = live.get("metadata")?.get("annotations")?.get(LAST_APPLIED)?.as_str()?;
    let last = tricorn_meta::json::parse(annotation.as_bytes()).ok()?;
    if last.get("apiVersion").and_then(Value::as_str) != Some(writer.api_version) {
        return None;
    }
    let of = Type::Known(node);
    if validate(of, &last).is_err() {
        return None;
    }
    let mut set = to_set(of, &last);
    let changes = compare(of, &last, live);
    set.subtract(&changes.modified);
    set.subtract(&changes.added);
    set.subtract(&changes.removed);
    Some(set)
}

/// Strips fields that are never owned from the manager's entry, and updates its time if `has_written`. A change of ownership alone does not
/// update the time.
fn finalize_entries(entries: &mut Vec<Entry>, has_written: bool, writer: &WriteContext<'_>) {
    if let Some(own) = entries.iter_mut().find(|e| e.belongs_to(writer, true)) {
        own.fields.subtract(&never_owned());
        if has_written {
            own.time = Some(writer.time.to_owned());
        }
    }
    entries.retain(|e| !e.fields.is_empty());
}

/// Updates an existing last-applied annotation, so that the user can return to client-side apply. Drops it if it exceeds the size limit for
/// annotations.
fn update_last_applied(object: &mut Value, applied: &Value) {
    let annotations = object.get_mut("metadata").and_then(|m| m.get_mut("annotations")).and_then(Value::as_object_mut);
    let Some(annotations) = annotations.filter(|a| a.get(LAST_APPLIED).and_then(Value::as_str).is_some_and(|a| !a.is_empty())) else {
        return;
    };
    let mut applied = applied.clone();
    if let Some(own) = applied.get_mut("metadata").and_then(|m| m.get_mut("annotations")).and_then(Value::as_object_mut) {
        own.shift_remove(LAST_APPLIED);
    }
    // Use kubectl's formatting, or its next client-side apply would see a change.
    applied.sort_all_objects();
    annotations.insert(LAST_APPLIED.into(), Value::String(format!("{applied}\n")));
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > MAX_ANNOTATIONS_BYTES {
        annotations.shift_remove(LAST_APPLIED);
    }
}
