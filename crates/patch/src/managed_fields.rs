//! Decodes, encodes, sorts and caps the entries of `metadata.managedFields`.

use std::collections::HashMap;

use serde_json::{Map, Value, json};
use tricorn_meta::Status;
use tricorn_meta::json::text;

use crate::fieldpath::FieldSet;
use crate::reset::writable_paths;

/// The maximum number of Update entries of an object. Beyond that, the oldest are merged into one entry per API version.
pub const MAX_UPDATE_MANAGERS: usize = 10;

/// The manager name of merged entries.
const ANCIENT_CHANGES: &str = "ancient-changes";

/// Describes a write for field management: its manager, API version, time and subresource.
#[derive(Clone, Copy, Debug)]
pub struct WriteContext<'a> {
    /// The field manager's name; an empty one is recorded as `unknown`.
    pub manager: &'a str,
    /// Version of the object as written, such as `apps/v1`.
    pub api_version: &'a str,
    /// RFC 3339 with seconds, in UTC.
    pub time: &'a str,
    /// Subresource such as `status`; empty for the object itself.
    pub subresource: &'a str,
    /// Whether the kind is built in. Built-in objects always have `spec`, `status` and a few other structs, so no manager owns those
    /// themselves. In a custom resource they are ordinary fields.
    pub builtin: bool,
    /// Fields that a write of this kind resets and thus never owns; see [`crate::reset_fields`] and [`crate::reset_custom_fields`].
    pub reset: &'a FieldSet,
}

impl WriteContext<'_> {
    pub(crate) fn name(&self) -> &str {
        if self.manager.is_empty() { "unknown" } else { self.manager }
    }

    /// Removes the paths that this write never owns from `set`.
    pub(crate) fn remove_unowned(&self, set: &mut FieldSet) {
        set.subtract_subtrees(self.reset);
        let writable = writable_paths(self.subresource);
        if !writable.is_empty() {
            set.retain_on(writable);
        }
    }
}

/// One decoded entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) manager: String,
    /// Whether the operation is Apply rather than Update.
    pub(crate) applied: bool,
    pub(crate) api_version: String,
    pub(crate) time: Option<String>,
    pub(crate) subresource: String,
    pub(crate) fields: FieldSet,
}

impl Entry {
    /// Whether this is the writer's entry. An Apply entry matches across API versions, an Update entry only in the same version.
    pub(crate) fn belongs_to(&self, writer: &WriteContext<'_>, applied: bool) -> bool {
        self.applied == applied
            && self.manager == writer.name()
            && self.subresource == writer.subresource
            && (applied || self.api_version == writer.api_version)
    }
}

/// Checks that `managed`, an object's `managedFields`, can be decoded.
pub fn validate_managed_fields(managed: &Value) -> Result<(), String> {
    decode(Some(managed)).map(drop).map_err(|err| err.message().trim_start_matches(DECODE_FAILED).to_owned())
}

const DECODE_FAILED: &str = "failed to decode managed fields: ";

/// Decodes all entries.
pub(crate) fn decode(managed: Option<&Value>) -> Result<Vec<Entry>, Status> {
    let entries = match managed {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(entries)) => entries,
        Some(_) => return Err(Status::bad_request(format!("{DECODE_FAILED}metadata.managedFields must be a list"))),
    };
    let failed = |why: String| Status::bad_request(format!("{DECODE_FAILED}{why}"));
    let mut out: Vec<Entry> = Vec::with_capacity(entries.len());
    for (i, entry) in entries.iter().enumerate() {
        validate_entry(entry, i).map_err(failed)?;
        let fields = entry.get("fieldsV1").unwrap_or(&Value::Null);
        let decoded = Entry {
            manager: text(entry, "manager").to_owned(),
            applied: text(entry, "operation") == "Apply",
            api_version: text(entry, "apiVersion").to_owned(),
            time: entry.get("time").and_then(Value::as_str).map(str::to_owned),
            subresource: text(entry, "subresource").to_owned(),
            fields: FieldSet::from_fields_v1(fields).map_err(|e| failed(format!("error decoding set: {e}")))?,
        };
        out.push(decoded);
    }
    Ok(out)
}

/// Checks the operation, API version and fields type of an entry.
pub(crate) fn validate_entry(entry: &Value, index: usize) -> Result<(), String> {
    if !matches!(text(entry, "operation"), "Apply" | "Update") {
        return Err("operation must be `Apply` or `Update`".into());
    }
    if text(entry, "apiVersion").is_empty() {
        return Err("apiVersion must not be empty".into());
    }
    match text(entry, "fieldsType") {
        "FieldsV1" => Ok(()),
        "" => Err(format!("missing fieldsType in managed fields entry {index}")),
        other => Err(format!("invalid fieldsType {other:?} in managed fields entry {index}")),
    }
}

/// Encodes the non-empty entries, sorted.
pub(crate) fn encode(entries: Vec<Entry>) -> Vec<Value> {
    let mut out: Vec<Value> = entries.into_iter().filter(|e| !e.fields.is_empty()).map(encode_entry).collect();
    sort(&mut out);
    out
}

fn encode_entry(entry: Entry) -> Value {
    let fields = entry.fields.to_fields_v1();
    new_entry(
        &entry.manager,
        if entry.applied { "Apply" } else { "Update" },
        &entry.api_version,
        entry.time.as_deref(),
        &entry.subresource,
        fields,
    )
}

/// An entry in its JSON form.
pub(crate) fn new_entry(manager: &str, operation: &str, api_version: &str, time: Option<&str>, subresource: &str, fields: Value) -> Value {
    let mut out = Map::with_capacity(7);
    out.insert("manager".into(), manager.into());
    out.insert("operation".into(), operation.into());
    out.insert("apiVersion".into(), api_version.into());
    if let Some(time) = time {
        out.insert("time".into(), time.into());
    }
    out.insert("fieldsType".into(), "FieldsV1".into());
    out.insert("fieldsV1".into(), fields);
    if !subresource.is_empty() {
        out.insert("subresource".into(), subresource.into());
    }
    Value::Object(out)
}

/// Sorts Apply entries first, then by time, manager, version and subresource.
pub(crate) fn sort(entries: &mut [Value]) {
    fn key(entry: &Value) -> (&str, &str, &str, &str, &str) {
        (text(entry, "operation"), text(entry, "time"), text(entry, "manager"), text(entry, "apiVersion"), text(entry, "subresource"))
    }
    entries.sort_by(|a, b| key(a).cmp(&key(b)));
}

/// Merges the oldest Update entries of each version until at most [`MAX_UPDATE_MANAGERS`], or one per version, are left.
pub(crate) fn cap_update_managers(entries: &mut Vec<Value>) {
    let mut updates: Vec<usize> = (0..entries.len()).filter(|at| text(&entries[*at], "operation") == "Update").collect();
    let excess = updates.len().saturating_sub(MAX_UPDATE_MANAGERS);
    if excess == 0 {
        return;
    }
    let age = |at: &usize| (text(&entries[*at], "time"), text(&entries[*at], "manager"));
    updates.sort_by(|a, b| age(a).cmp(&age(b)));
    // The bucket of a version is its existing merged entry, or else its oldest entry.
    let mut buckets: HashMap<&str, usize> = HashMap::new();
    for at in &updates {
        let entry = &entries[*at];
        let bucket = buckets.entry(text(entry, "apiVersion")).or_insert(*at);
        if text(entry, "manager") == ANCIENT_CHANGES && text(entry, "subresource").is_empty() {
            *bucket = *at;
        }
    }
    let with_buckets = updates.iter().filter_map(|at| Some((*at, *buckets.get(text(&entries[*at], "apiVersion"))?)));
    let folded: Vec<(usize, usize)> = with_buckets.filter(|(at, bucket)| at != bucket).take(excess).collect();

    let fields = |entry: &Value| FieldSet::from_fields_v1(&entry["fieldsV1"]).unwrap_or_default();
    // For each bucket, the merged fields and the newest entry merged into it.
    let mut filled: HashMap<usize, (FieldSet, Value)> = HashMap::new();
    for (at, bucket) in folded {
        let entry = std::mem::take(&mut entries[at]);
        let (all, latest) = filled.entry(bucket).or_insert_with(|| (fields(&entries[bucket]), Value::Null));
        all.union(fields(&entry));
        *latest = entry;
    }
    for (bucket, (all, latest)) in filled {
        let time = latest.get("time").and_then(Value::as_str);
        entries[bucket] = new_entry(ANCIENT_CHANGES, "Update", text(&latest, "apiVersion"), time, "", all.to_fields_v1());
    }
    entries.retain(|entry| !entry.is_null());
}

/// Sets the object's `managedFields`, or removes the field if there are no entries.
pub(crate) fn store(object: &mut Value, entries: Vec<Value>) {
    let Some(object) = object.as_object_mut() else { return };
    let metadata = object.entry("metadata").or_insert_with(|| json!({}));
    let Some(metadata) = metadata.as_object_mut() else { return };
    if entries.is_empty() {
        metadata.shift_remove("managedFields");
    } else {
        metadata.insert("managedFields".into(), Value::Array(entries));
    }
}
