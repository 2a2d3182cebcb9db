//! Request bodies: bounded, and JSON, YAML, Kubernetes' protobuf or CBOR.

mod document;

pub(crate) use document::{Document, Twice};

use crate::cbor;
use crate::context::Context;
use crate::heavy;
use crate::media::{CBOR, JSON, PROTOBUF, YAML};
use crate::pipeline::cannot_be_handled;
use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use tricorn_meta::Status;
use tricorn_meta::json::{MAX_DEPTH, nests_deeper};
use tricorn_schema::{definition_name, definitions, mismatch};

/// No request body is larger than this.
pub(crate) const MAX_BODY_BYTES: usize = 3 << 20;

/// Reads the whole body.
pub(crate) async fn read(request: Request<Body>) -> Result<Bytes, Status> {
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES);
    match body.collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(Status::too_large(format_args!("limit is {MAX_BODY_BYTES}"))),
        Err(error) => Err(Status::bad_request(format!("read the request body: {error}"))),
    }
}

/// The media type of a body, without parameters.
pub(crate) fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

/// What is posted and stored nowhere, such as a review. All of its values have the types of its kind.
pub(crate) fn posted(context: &Context, bytes: &[u8], (group, version, kind): (&str, &str, &str)) -> Result<Value, Status> {
    heavy::at_once(bytes.len(), || typed(document(context, bytes)?.value, &definition_name(group, version, kind), version, kind))
}

/// The options of a deletion; null if there are none. One that cannot be read, a dry run or a precondition perhaps, is not passed over.
pub(crate) fn delete_options(context: &Context, bytes: &[u8]) -> Result<Value, Status> {
    if bytes.is_empty() || bytes.trim_ascii() == b"null" {
        return Ok(Value::Null);
    }
    let options = read_object(content_type(&context.headers), bytes)?;
    context.note(|record| record.sent(&options));
    typed(options, "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions", "v1", "DeleteOptions")
}

fn typed(value: Value, definition: &str, version: &str, kind: &str) -> Result<Value, Status> {
    if let Some(other) = value["kind"].as_str().filter(|said| !said.is_empty() && *said != kind) {
        return Err(cannot_be_handled(kind, version, &format!("it is of the kind {other:?}")));
    }
    let node = definitions().node(definition);
    match node.and_then(|node| mismatch(node, &value)) {
        Some(wrong) => Err(cannot_be_handled(kind, version, &wrong.reason)),
        None => Ok(value),
    }
}

/// An object out of a body, with what it says twice.
pub(crate) fn document(context: &Context, bytes: &[u8]) -> Result<Document, Status> {
    of_type(content_type(&context.headers), bytes).inspect(|document| context.note(|record| record.object_sent(&document.value)))
}

/// The object that a request with this content type and body brings.
///
/// # Errors
/// As the client is told them.
pub fn read_object(content_type: &str, bytes: &[u8]) -> Result<Value, Status> {
    of_type(content_type, bytes).map(|document| document.value)
}

fn of_type(content_type: &str, bytes: &[u8]) -> Result<Document, Status> {
    let document = match content_type.to_ascii_lowercase().as_str() {
        "" | JSON => json(bytes)?,
        YAML => yaml(bytes)?,
        PROTOBUF => protobuf(bytes)?,
        CBOR => cbor(bytes)?,
        _ => return Err(Status::unsupported_media_type(&[JSON, YAML, PROTOBUF, CBOR])),
    };
    if !document.value.is_object() {
        return Err(Status::bad_request("the object provided is unrecognized (must be of type Object)"));
    }
    Ok(document)
}

pub(crate) fn json(bytes: &[u8]) -> Result<Document, Status> {
    Document::json(bytes).map_err(|error| not_valid("JSON", &error))
}

pub(crate) fn yaml(bytes: &[u8]) -> Result<Document, Status> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let mut document = Document::yaml(bytes).map_err(|error| not_valid("YAML", &error))?;
    if nests_deeper(&document.value, MAX_DEPTH) {
        return Err(Status::bad_request("the body of the request nests too deeply"));
    }
    // Upstream makes JSON of it first, in which `2.0` comes out as `2`.
    tricorn_schema::normalize_custom(&mut document.value);
    Ok(document)
}

fn protobuf(bytes: &[u8]) -> Result<Document, Status> {
    let value = tricorn_schema::protobuf::decode(bytes).map_err(|error| not_valid("protobuf", &error))?;
    Document::of(value).map_err(|error| not_valid("protobuf", &error))
}

pub(crate) fn cbor(bytes: &[u8]) -> Result<Document, Status> {
    let value = cbor::decode(bytes).map_err(|error| not_valid("CBOR", &error))?;
    Document::of(value).map_err(|error| not_valid("CBOR", &error))
}

fn not_valid(form: &str, error: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!("the body of the request is not valid {form}: {error}"))
}

#[cfg(test)]
mod tests;
