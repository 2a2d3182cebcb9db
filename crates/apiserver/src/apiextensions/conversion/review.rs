//! ConversionReview, in `v1` and `v1beta1`: builds the request and checks the response. It does no I/O.

use crate::codec::decode;
use crate::handlers::custom::go_type;
use crate::object_meta;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use std::fmt::Display;
use tricorn_meta::json::{remove, text, unreadable_reason};
use tricorn_meta::{FieldPath, GroupVersionKind, field};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

/// At which step a conversion failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    Call,
    MalformedResponse,
    PartialResponse,
    InvalidObject,
}

/// A failed conversion, with upstream's message.
#[derive(Debug)]
pub(super) struct Failure {
    pub kind: FailureKind,
    pub message: String,
}

/// What a response is checked against.
pub(super) struct Review<'a> {
    version: &'static str,
    uid: String,
    from: &'a str,
    to: &'a str,
    /// The `kind` and `metadata` of each object that was sent.
    originals: Vec<Value>,
}

/// A webhook's answer. The objects stay text, so that only one at a time is parsed.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer<'a> {
    api_version: Option<String>,
    kind: Option<String>,
    #[serde(borrow)]
    response: Option<Response<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response<'a> {
    uid: Option<String>,
    result: Option<Outcome>,
    #[serde(borrow)]
    converted_objects: Option<Vec<&'a RawValue>>,
}

#[derive(Default, Deserialize)]
struct Outcome {
    status: Option<String>,
    message: Option<String>,
}

impl<'a> Review<'a> {
    /// Returns a review and its request, in the first of the webhook's `versions` that this server knows.
    pub(super) fn new(
        versions: &[Value],
        (from, to): (&'a str, &'a str),
        objects: impl Iterator<Item = Value>,
    ) -> Result<(Self, Bytes), String> {
        let known = |version: &Value| ["v1", "v1beta1"].into_iter().find(|known| version == known);
        let version = versions.iter().find_map(known).ok_or("no supported conversion review versions")?;
        let (uid, desired, mut originals) = (object_meta::uid(), Value::from(to), Vec::new());
        let mut request = format!(
            r#"{{"kind":"{KIND}","apiVersion":"{GROUP}/{version}","request":{{"uid":"{uid}","desiredAPIVersion":{desired},"objects":["#
        )
        .into_bytes();
        for mut object in objects {
            if !originals.is_empty() {
                request.push(b',');
            }
            // Server-side apply converts parts of objects, and a response must have metadata.
            object_meta::metadata(&mut object);
            serde_json::to_writer(&mut request, &object).map_err(|error| error.to_string())?;
            let mut original = json!({"kind": object["kind"]});
            original["metadata"] = object["metadata"].take();
            originals.push(original);
        }
        // As upstream, with an empty response, which some webhooks fill in without checking that it exists.
        request.extend_from_slice(br#"]},"response":{"uid":"","convertedObjects":null,"result":{"metadata":{}}}}"#);
        Ok((Self { version, uid, from, to, originals }, request.into()))
    }

    /// The failure for a call that returned no review.
    pub(super) fn call_failed(&self, cause: impl Display) -> Failure {
        self.failure(FailureKind::Call, format_args!("failed: {cause}"))
    }

    fn failure(&self, kind: FailureKind, what: impl Display) -> Failure {
        let source = self.originals.first().map_or("", |original| text(original, "kind"));
        Failure { kind, message: format!("conversion webhook for {}, Kind={source} {what}", self.from) }
    }

    /// Checks a response, and passes each converted object to `finish` with its position.
    pub(super) fn read_response<T>(
        mut self,
        response: &[u8],
        finish: impl Fn(usize, Value) -> Result<T, String>,
    ) -> Result<Vec<T>, Failure> {
        let answer = serde_json::from_slice(response)
            .map_err(|error| self.call_failed(format_args!("couldn't get version/kind; json parse error: {error}")))?;
        let objects = self.objects_of(answer).map_err(|why| self.failure(FailureKind::MalformedResponse, format_args!("failed: {why}")))?;
        let (returned, expected) = (objects.len(), self.originals.len());
        if returned != expected {
            return Err(self.failure(FailureKind::PartialResponse, format_args!("returned {returned} objects, expected {expected}")));
        }
        let to = self.to;
        let checked = objects.into_iter().zip(&mut self.originals).enumerate().map(|(position, (object, original))| {
            let converted = checked_object(object, original, to, position)?;
            finish(position, converted).map_err(|why| format!("returned invalid object: {why}"))
        });
        let converted: Result<Vec<T>, String> = checked.collect();
        converted.map_err(|what| self.failure(FailureKind::InvalidObject, what))
    }

    /// The objects of a successful answer to this review.
    fn objects_of<'r>(&self, answer: Answer<'r>) -> Result<Vec<&'r RawValue>, String> {
        // Upstream never checked the type or UID of a `v1beta1` review, and webhooks rely on that.
        let is_strict = self.version == "v1";
        let sent = GroupVersionKind::of(&json!({"apiVersion": answer.api_version, "kind": answer.kind}));
        if is_strict && sent != GroupVersionKind::new(GROUP, self.version, KIND) {
            let GroupVersionKind { group, version, kind } = sent;
            return Err(format!("expected webhook response of {GROUP}/v1, Kind={KIND}, got {group}/{version}, Kind={kind}"));
        }
        let response = answer.response.ok_or("no response provided")?;
        let uid = response.uid.unwrap_or_default();
        if is_strict && uid != self.uid {
            return Err(format!("expected response.uid={}, got {}", field::quote(&self.uid), field::quote(&uid)));
        }
        let Outcome { status, message } = response.result.unwrap_or_default();
        match (status.unwrap_or_default(), message.unwrap_or_default()) {
            (status, _) if status == "Success" => Ok(response.converted_objects.unwrap_or_default()),
            (status, message) if message.is_empty() => Err(format!("response.result.status was '{status}', not 'Success'")),
            (_, message) => Err(message),
        }
    }
}

/// Parses a converted object, checks it against `original`, and gives it the original's metadata, except for labels and annotations.
fn checked_object(object: &RawValue, original: &mut Value, to: &str, position: usize) -> Result<Value, String> {
    let invalid = |why: &dyn Display| format!("returned invalid object at index {position}: {why}");
    let mut converted = decode::from_json(object.get().as_bytes()).map_err(|error| invalid(&error.message()))?.value;
    if let Some(why) = unreadable_reason(&converted) {
        return Err(invalid(&format_args!("the object {why}")));
    }
    for (what, expected, received) in
        [("groupVersion", to, object_meta::api_version(&converted)), ("kind", text(original, "kind"), text(&converted, "kind"))]
    {
        if expected != received {
            return Err(invalid(&format_args!("invalid {what} (expected {expected}, received {received})")));
        }
    }
    for (what, name) in [("name", "name"), ("namespace", "namespace"), ("UID", "uid")] {
        let (expected, received) = (object_meta::text(original, name), object_meta::text(&converted, name));
        if expected != received {
            return Err(format!("returned invalid object: must have the same {what}: {expected} != {received}"));
        }
    }
    restore_metadata(&mut converted, original["metadata"].take()).map_err(|why| format!("returned invalid metadata: {why}"))?;
    // Go holds custom objects as maps, and serializes them with sorted keys and without `.0`.
    tricorn_schema::normalize_custom(&mut converted);
    converted.sort_all_objects();
    Ok(converted)
}

/// Replaces the metadata of `converted` with `original`, but keeps its labels and annotations.
fn restore_metadata(converted: &mut Value, original: Value) -> Result<(), String> {
    let mut returned = match remove(converted, "metadata") {
        Some(Value::Object(metadata)) => metadata,
        Some(other) => return Err(format!("invalid metadata of type {} in converted object", go_type(&other))),
        None => return Err("missing metadata in converted object".to_owned()),
    };
    let mut metadata = if let Value::Object(metadata) = original { metadata } else { Map::new() };
    for name in ["labels", "annotations"] {
        let entries = match returned.swap_remove(name) {
            None | Some(Value::Null) => Map::new(),
            Some(Value::Object(entries)) => entries,
            Some(other) => return Err(format!("invalid metadata.{name} of type {} in converted object", go_type(&other))),
        };
        if let Some((key, value)) = entries.iter().find(|(_, value)| !value.is_string()) {
            return Err(format!("metadata.{name}[{key}] must be a string, but is {} in converted object", go_type(value)));
        }
        let entries = (!entries.is_empty()).then_some(Value::Object(entries));
        if let Some(changed) = entries.as_ref().filter(|entries| metadata.get(name) != Some(entries)) {
            validate_entries(name, changed)?;
        }
        object_meta::put_field(&mut metadata, name, entries);
    }
    converted["metadata"] = metadata.into();
    Ok(())
}

/// Validates labels or annotations as those of a new object.
fn validate_entries(name: &str, entries: &Value) -> Result<(), String> {
    let mut errors = tricorn_schema::kinds::validate_create(
        "meta.k8s.io",
        "PartialObjectMetadata",
        false,
        &json!({"metadata": {"name": "a", name: entries}}),
    );
    if name == "annotations" {
        // Upstream's spelling.
        errors.iter_mut().for_each(|error| error.path = FieldPath::new("metadata.annotation"));
    }
    if errors.is_empty() { Ok(()) } else { Err(field::aggregate(&errors)) }
}
