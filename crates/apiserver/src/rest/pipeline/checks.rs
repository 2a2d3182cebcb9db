//! Checks of an incoming object against the request's URL and against the stored object.

use super::{ManagedFields, Write};
use crate::codec::decode::cannot_be_handled;
use crate::handlers::Target;
use crate::object_meta;
use serde_json::Value;
use tricorn_meta::json::equal;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status};
use tricorn_registry::Object;

/// Rejects a complete object that has no name, even though the URL has one.
pub(crate) fn check_named(target: Target<'_>, value: &Value) -> Result<(), Status> {
    if !object_meta::text(value, "name").is_empty() {
        return Ok(());
    }
    Err(Status::bad_request(format!("the name of the object ({} based on URL) was undeterminable: name must be provided", target.name)))
}

/// Rejects an update without `resourceVersion`, if the resource requires one.
pub(crate) fn check_versioned(Target { handler, name, .. }: Target<'_>, value: &Value) -> Result<(), Status> {
    if handler.allows_unconditional_update() || !matches!(object_meta::text(value, "resourceVersion"), "" | "0") {
        return Ok(());
    }
    let error = FieldError::invalid(&FieldPath::new("metadata.resourceVersion"), 0, "must be specified for an update");
    // Upstream names the resource here, although other Invalid errors name the kind.
    Err(Status::invalid(&handler.group, &handler.plural, name, vec![error]))
}

/// Rejects an object whose namespace differs from the URL's.
pub(crate) fn check_namespace(target: Target<'_>, value: &Value) -> Result<(), Status> {
    let namespace = object_meta::text(value, "namespace");
    if namespace.is_empty() || namespace == target.namespace || !target.handler.namespaced {
        return Ok(());
    }
    Err(Status::bad_request("the namespace of the provided object does not match the namespace sent on the request"))
}

/// The error for a custom object with a wrong or missing `kind`. Only built-in objects may omit it.
fn wrong_kind(target: Target<'_>, value: &Value, sent_kind: &str) -> Status {
    let kind = &target.handler.kind;
    if sent_kind.is_empty() {
        return Status::bad_request(format!("the object provided is unrecognized (must be of type {kind}): Object 'Kind' is missing"));
    }
    let error = FieldError::invalid(&FieldPath::new("kind"), sent_kind, format!("must be {kind}"));
    Status::invalid(&target.handler.group, sent_kind, object_meta::text(value, "name"), vec![error])
}

/// Checks an incoming object's `apiVersion`, `kind`, namespace and name against the URL, and fills in those that are missing. Also
/// normalizes the numbers of a custom object.
pub(crate) fn complete_from_url(target: Target<'_>, value: &mut Value) -> Result<(), Status> {
    let handler = target.handler;
    if !handler.is_builtin() {
        tricorn_schema::normalize_custom(value);
        // ObjectMeta is typed even here, so a label without a value in YAML is an empty string.
        for field in ["labels", "annotations"] {
            let map = value.get_mut("metadata").and_then(|metadata| metadata.get_mut(field)?.as_object_mut());
            let texts = map.into_iter().flat_map(|map| map.values_mut());
            texts.filter(|text| text.is_null()).for_each(|text| *text = "".into());
        }
    }
    let sent = GroupVersionKind::of(value);
    let expected = handler.gvk();
    if let Some(field) = ["apiVersion", "kind"].into_iter().find(|field| !matches!(value[field], Value::Null | Value::String(_))) {
        return Err(cannot_be_handled(&expected.kind, &expected.version, &format!("{field} must be a string")));
    }
    if !handler.is_builtin() && sent.kind != expected.kind {
        return Err(wrong_kind(target, value, &sent.kind));
    }
    if !sent.kind.is_empty() && sent.kind != expected.kind {
        return Err(Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: no kind {:?} is registered here",
            sent.kind,
            sent.api_version(),
            expected.kind,
            sent.kind
        )));
    }
    if !sent.version.is_empty() && sent.api_version() != expected.api_version() {
        let (sent, expected) = (sent.api_version(), expected.api_version());
        return Err(Status::bad_request(format!(
            "the API version in the data ({sent}) does not match the expected API version ({expected})"
        )));
    }
    if let Some(object) = value.as_object_mut() {
        object.insert("apiVersion".to_owned(), expected.api_version().into());
        object.insert("kind".to_owned(), expected.kind.into());
    }
    check_namespace(target, value)?;
    let Some(metadata) = object_meta::metadata(value) else {
        return Err(Status::bad_request("metadata must be an object"));
    };
    if handler.namespaced {
        metadata.insert("namespace".to_owned(), target.namespace.into());
    } else {
        metadata.shift_remove("namespace");
    }
    if !target.name.is_empty() {
        match metadata.get("name").and_then(Value::as_str).unwrap_or_default() {
            "" => {
                metadata.insert("name".to_owned(), target.name.into());
            }
            name if name == target.name => {}
            name => {
                let message = format!("the name of the object ({name}) does not match the name on the URL ({})", target.name);
                return Err(Status::bad_request(message));
            }
        }
    }
    Ok(())
}

/// The Invalid error for these field errors.
pub(super) fn invalid(target: Target<'_>, errors: Vec<FieldError>) -> Status {
    Status::invalid(target.handler.stored_group(), &target.handler.kind, target.name, errors)
}

/// The conflict for a failed UID or resourceVersion precondition. The text is that of upstream's storage layer, since people search logs
/// for it.
pub(crate) fn precondition_failed(target: Target<'_>, what: &str, wanted: &str, there: &str) -> Status {
    let Target { handler, namespace, name, .. } = target;
    let why = format!(
        "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: {what} in precondition: {wanted}, \
         {what} in object meta: {there}",
        handler.stored.key(namespace, name)
    );
    Status::conflict(&handler.group, &handler.plural, name, why)
}

/// Rejects an update whose UID or `resourceVersion` does not match the stored object.
pub(super) fn check_identity(write: Write<'_>, old: &Object, new: &Value) -> Result<(), Status> {
    let handler = write.target.handler;
    let (name, uid) = (old.name(), object_meta::text(new, "uid"));
    let is_other_uid = !uid.is_empty() && uid != old.uid();
    if is_other_uid && !write.context.is_patch() {
        return Err(precondition_failed(write.target, "UID", uid, old.uid()));
    }
    if is_other_version(old, new) {
        return Err(Status::modified(&handler.group, &handler.plural, name));
    }
    if is_other_uid {
        // Controllers patch with the UID that they know, and take this error to mean that the object is gone.
        let error = FieldError::invalid(&FieldPath::new("metadata.uid"), uid, "field is immutable");
        return Err(invalid(write.target, vec![error]));
    }
    Ok(())
}

/// Rejects an object whose namespace, name, UID or `resourceVersion` mutating admission has changed, and restores a namespace that it
/// removed. It may name an object only if the URL does not.
pub(super) fn check_admitted(target: Target<'_>, old: Option<&Object>, new: &mut Value) -> Result<(), Status> {
    check_namespace(target, new)?;
    if object_meta::text(new, "namespace") != target.namespace
        && let Some(metadata) = object_meta::metadata(new)
    {
        object_meta::put_field(metadata, "namespace", target.handler.namespaced.then(|| target.namespace.into()));
    }
    let immutable = |field: &str| {
        let error = FieldError::invalid(&FieldPath::new("metadata").child(field), object_meta::text(new, field), "field is immutable");
        Err(invalid(target, vec![error]))
    };
    let uid = object_meta::text(new, "uid");
    match old {
        _ if !target.name.is_empty() && object_meta::text(new, "name") != target.name => immutable("name"),
        Some(old) if is_other_version(old, new) => Err(Status::modified(&target.handler.group, &target.handler.plural, target.name)),
        Some(old) if !uid.is_empty() && uid != old.uid() => immutable("uid"),
        _ => Ok(()),
    }
}

fn is_other_version(old: &Object, new: &Value) -> bool {
    let version = object_meta::text(new, "resourceVersion");
    !matches!(version, "" | "0") && version.parse() != Ok(old.revision())
}

/// Whether a write would change nothing but timestamps in `managedFields`.
pub(super) fn is_unchanged(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    if old.len() != new.len() {
        return false;
    }
    // Compare from the end: the status comes last, and most writes change it.
    new.iter().rev().all(|(field, value)| match (field.as_str(), old.get(field)) {
        ("metadata", Some(before)) => same_metadata(before, value),
        (_, before) => before.is_some_and(|before| equal(before, value)),
    })
}

/// Whether this is an apply, through a custom resource's other version, that changes nothing but `managedFields`. As upstream, it gets no
/// defaults: one that the storage version cannot hold would increment the generation with every apply.
pub(super) fn changes_only_ownership(write: Write<'_>, old: &Value, new: &Value) -> bool {
    let handler = write.target.handler;
    let contains = |one: &Value, other: &Value, ignored: &str| {
        other.as_object().into_iter().flatten().all(|(name, value)| name == ignored || one.get(name).is_some_and(|own| equal(own, value)))
    };
    let same = |old: &Value, new: &Value, ignored: &str| contains(old, new, ignored) && contains(new, old, ignored);
    write.managed_fields == ManagedFields::Recorded
        && !handler.is_builtin()
        && handler.version != handler.resource.storage_version
        && same(old, new, "metadata")
        && same(&old["metadata"], &new["metadata"], "managedFields")
}

fn same_metadata(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    let relevant = |field: &&String| field.as_str() != "resourceVersion";
    if old.keys().filter(relevant).count() != new.keys().filter(relevant).count() {
        return false;
    }
    new.iter().filter(|(field, _)| field.as_str() != "resourceVersion").all(|(field, value)| match old.get(field) {
        Some(before) if field == "managedFields" => equal(before, value) || equal_ignoring_times(before, value),
        before => before == Some(value),
    })
}

/// Compares two `managedFields` lists.
fn equal_ignoring_times(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_array(), new.as_array()) else { return false };
    let has = |one: &Value, other: &Value| other.as_object().into_iter().flatten().all(|(key, value)| key == "time" || one[key] == *value);
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| has(old, new) && has(new, old))
}
