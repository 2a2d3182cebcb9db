//! Server-side apply.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tricorn_meta::json::equal;
use tricorn_meta::{GroupVersionKind, Reason, Status};
use tricorn_schema::Node;
use tricorn_schema::kinds::ANNOTATIONS_MAX;

use crate::compare::{Changes, NEVER_OWNED, compare};
use crate::conflict::{Conflicts, Contested};
use crate::fields::FieldSet;
use crate::managed::{self, Entry, Writer};
use crate::merge::merge;
use crate::prune::{Emptied, prune};
use crate::reconcile::reconcile;
use crate::track::all_of;
use crate::typed::{Type, to_set};
use crate::validate::validate;
use crate::versions::{Moved, Moves, Versioned};

/// The annotation in which client-side apply keeps what it applied last.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The manager whose client-side past is taken over without conflicts.
const KUBECTL: &str = "kubectl";

/// The manager that is recorded for what was there before anybody tracked the object.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Applies the configuration `applied` to the stored object `live` (`None`: it is created) and answers the new object with
/// its managed fields. Without `force`, fields that the configuration changes and another manager owns make a conflict (409).
/// When nothing changes the answer equals `live`.
pub fn apply<'a>(
    kind: impl Into<Versioned<'a>>,
    live: Option<&Value>,
    applied: &Value,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Value, Status> {
    let kind = kind.into();
    let node = kind.node;
    check(node, applied, writer)?;
    let of = Type::Known(node);
    let mut entries = standing(kind, live, writer)?;
    let live_object = bare(live.unwrap_or(&Value::Null), applied);
    if let (true, Some(_)) = (entries.is_empty(), live) {
        let fields = all_of(node, &live_object, writer);
        entries.push(entry(BEFORE_FIRST_APPLY, false, writer, Some(writer.time.to_owned()), fields));
    }
    entries.retain(|e| kind.seen_in(&e.api_version, writer).is_some());
    let mut set = to_set(of, applied);
    writer.leave_out(&mut set);
    let last = take_over(&mut entries, &set, writer);
    let mut object = merge(of, &live_object, applied);
    let translated = |set: FieldSet, api_version: &str| kind.translated(set, api_version, &object, writer);
    let last = last.map(|(fields, api_version)| translated(fields, &api_version)).unwrap_or_default();
    let mut let_go = last.clone();
    let_go.subtract(&set);
    if !let_go.is_empty() {
        // To translate takes the whole object, and there may be thousands of entries.
        let mut by_version = BTreeMap::<&str, FieldSet>::new();
        entries.iter().for_each(|e| by_version.entry(&e.api_version).or_default().union(e.fields.clone()));
        let mut owned = FieldSet::default();
        by_version.into_iter().for_each(|(api_version, fields)| owned.union(translated(fields, api_version)));
        // Most fields of custom kinds may not be null.
        let emptied = if writer.builtin { Emptied::BecomesNull } else { Emptied::Stays };
        // What pruning has emptied is empty again where the configuration asks for that.
        object = merge(of, &prune(of, object, &last, &owned, emptied), applied);
    }
    // Who has said nothing that was not there gets no first time for that.
    let wants_time = entries.iter().any(|e| e.is_of(writer, true) && e.time.is_none()) && !equal(&live_object, &object);
    let changes = changed(of, &live_object, &object, writer);
    let mut unchanged = changes.is_empty();
    let others = |api_version: &str| {
        let mut changes = kind.compared(api_version, &live_object, &object)?;
        changes.ignore(writer);
        Some(Moved::from(changes))
    };
    settle(node, &mut entries, &mut Moves::new(writer, changes.into(), &others), writer, force, live)?;
    if writer.builtin {
        // A built-in kind has no nulls: a field set to null is a field that is not there. Not before, though: a null over what another
        // manager owns is a conflict.
        tricorn_schema::prune(node, &mut object);
        unchanged = unchanged || changed(of, &live_object, &object, writer).is_empty();
    }
    finish(&mut entries, !unchanged || wants_time, writer);
    managed::store(&mut object, managed::encode(entries));
    if writer.name() == KUBECTL {
        renew_last_applied(&mut object, applied);
    }
    Ok(object)
}

/// The managed fields of the live object.
fn standing(kind: Versioned<'_>, live: Option<&Value>, writer: &Writer<'_>) -> Result<Vec<Entry>, Status> {
    let managed = live.and_then(|l| l.get("metadata")?.get("managedFields"));
    // Only the schema of a custom kind changes.
    let Some(Value::Array(entries)) = managed.filter(|_| !writer.builtin) else { return managed::decode(managed) };
    let mut entries = entries.clone();
    reconcile(kind, &mut entries, writer);
    managed::decode(Some(&Value::Array(entries)))
}

/// Writes down that the writer now applies `set`; answers what it applied last, and in which version.
fn take_over(entries: &mut Vec<Entry>, set: &FieldSet, writer: &Writer<'_>) -> Option<(FieldSet, String)> {
    match entries.iter_mut().find(|e| e.is_of(writer, true)) {
        Some(own) => {
            let api_version = std::mem::replace(&mut own.api_version, writer.api_version.to_owned());
            Some((std::mem::replace(&mut own.fields, set.clone()), api_version))
        }
        None => {
            entries.push(entry(writer.name(), true, writer, None, set.clone()));
            None
        }
    }
}

fn changed(of: Type<'_>, old: &Value, new: &Value, writer: &Writer<'_>) -> Changes {
    let mut changes = compare(of, old, new);
    changes.ignore(writer);
    changes
}

fn entry(manager: &str, applied: bool, writer: &Writer<'_>, time: Option<String>, fields: FieldSet) -> Entry {
    Entry {
        manager: manager.to_owned(),
        applied,
        api_version: writer.api_version.to_owned(),
        time,
        subresource: writer.subresource.to_owned(),
        fields,
    }
}

/// Refuses configurations that cannot be applied at all.
fn check(node: Node<'_>, applied: &Value, writer: &Writer<'_>) -> Result<(), Status> {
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
    let errors = validate(Type::Known(node), applied);
    if errors.is_empty() {
        return Ok(());
    }
    let name = |key: &str| metadata.and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default();
    let what = format!("{}/{}; {gvk}", name("namespace"), name("name"));
    let errors = if let [only] = errors.as_slice() { only.clone() } else { format!("errors:\n  {}", errors.join("\n  ")) };
    Err(Status::custom(500, Reason::Unknown, format!("failed to create typed patch object ({what}): {errors}"), None))
}

/// The live object without managed fields; on create an empty one of the applied kind.
fn bare(live: &Value, applied: &Value) -> Value {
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

/// Answers conflicts, or takes the changed and removed fields from all other managers.
fn settle(
    node: Node<'_>,
    entries: &mut [Entry],
    moves: &mut Moves<'_>,
    writer: &Writer<'_>,
    force: bool,
    live: Option<&Value>,
) -> Result<(), Status> {
    if !force {
        let allowed = live.filter(|_| writer.name() == KUBECTL).and_then(|live| applied_by_client(node, live, writer));
        refuse_contested(entries, moves, &allowed.unwrap_or_default(), writer)?;
    }
    for other in entries.iter_mut().filter(|e| !e.is_of(writer, true)) {
        if let Some(moved) = moves.seen_in(&other.api_version) {
            other.fields.subtract(&moved.taken);
            other.fields.subtract(&moved.removed);
        }
    }
    Ok(())
}

/// The conflicts, if other managers own any of the fields that are taken and are not `allowed` to be.
fn refuse_contested(entries: &[Entry], moves: &mut Moves<'_>, allowed: &FieldSet, writer: &Writer<'_>) -> Result<(), Status> {
    let mut contested = Vec::new();
    for owner in entries.iter().filter(|e| !e.is_of(writer, true)) {
        let Some(moved) = moves.seen_in(&owner.api_version) else { continue };
        let mut fields = owner.fields.intersection(&moved.taken);
        fields.subtract(allowed);
        if !fields.is_empty() {
            contested.push(Contested { owner, fields });
        }
    }
    if contested.is_empty() { Ok(()) } else { Err(Conflicts::tell(&contested).to_status()) }
}

/// What client-side apply set and nobody has changed since: an apply by kubectl may take it over.
fn applied_by_client(node: Node<'_>, live: &Value, writer: &Writer<'_>) -> Option<FieldSet> {
    let annotation = live.get("metadata")?.get("annotations")?.get(LAST_APPLIED)?.as_str()?;
    let last = tricorn_meta::json::parse(annotation.as_bytes()).ok()?;
    if last.get("apiVersion").and_then(Value::as_str) != Some(writer.api_version) {
        return None;
    }
    let of = Type::Known(node);
    if !validate(of, &last).is_empty() {
        return None;
    }
    let mut set = to_set(of, &last);
    let changes = compare(of, &last, live);
    set.subtract(&changes.modified);
    set.subtract(&changes.added);
    set.subtract(&changes.removed);
    Some(set)
}

/// Strips what is never owned from the writer's entry, and sets its time if it `has_written`: owning more or less of the object does not count.
fn finish(entries: &mut Vec<Entry>, has_written: bool, writer: &Writer<'_>) {
    if let Some(own) = entries.iter_mut().find(|e| e.is_of(writer, true)) {
        own.fields.subtract(&never_owned());
        if has_written {
            own.time = Some(writer.time.to_owned());
        }
    }
    entries.retain(|e| !e.fields.is_empty());
}

/// What of the type and the metadata belongs to nobody.
pub(crate) fn never_owned() -> FieldSet {
    let mut set = FieldSet::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert_fields(&[name]);
    }
    for name in NEVER_OWNED {
        set.insert_fields(&["metadata", name]);
    }
    set
}

/// Keeps the annotation of client-side apply in step, where there is one and it has room, so that the user can go back.
fn renew_last_applied(object: &mut Value, applied: &Value) {
    let annotations = object.get_mut("metadata").and_then(|m| m.get_mut("annotations")).and_then(Value::as_object_mut);
    let Some(annotations) = annotations.filter(|a| a.get(LAST_APPLIED).and_then(Value::as_str).is_some_and(|a| !a.is_empty())) else {
        return;
    };
    let mut applied = applied.clone();
    if let Some(own) = applied.get_mut("metadata").and_then(|m| m.get_mut("annotations")).and_then(Value::as_object_mut) {
        own.shift_remove(LAST_APPLIED);
    }
    // As kubectl writes it, or its next apply would find a change.
    applied.sort_all_objects();
    annotations.insert(LAST_APPLIED.into(), Value::String(format!("{applied}\n")));
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > ANNOTATIONS_MAX {
        annotations.shift_remove(LAST_APPLIED);
    }
}
