//! Decoding request bodies: JSON, YAML, Kubernetes protobuf and CBOR.

mod document;
mod yaml;

pub(crate) use document::{Document, Duplicates};

use super::cbor;
use super::media::{CBOR, JSON, PROTOBUF, YAML};
use crate::blocking;
use crate::context::RequestContext;
use crate::http::request_body::content_type;
use serde_json::Value;
use tricorn_meta::Status;
use tricorn_meta::json::{MAX_DEPTH, exceeds_depth};
use tricorn_schema::{definition_name, definitions, find_type_mismatch};

/// Decodes an object that is never stored, such as a review, and checks its values against the types of its kind.
pub(crate) fn unstored(context: &RequestContext, bytes: &[u8], (group, version, kind): (&str, &str, &str)) -> Result<Value, Status> {
    blocking::run_if_large(bytes.len(), || typed(document(context, bytes)?.value, &definition_name(group, version, kind), version, kind))
}

/// Decodes DeleteOptions, or returns null for an empty body. A malformed body is an error, since it may carry a dry run or a precondition.
pub(crate) fn delete_options(context: &RequestContext, bytes: &[u8]) -> Result<Value, Status> {
    if bytes.is_empty() || bytes.trim_ascii() == b"null" {
        return Ok(Value::Null);
    }
    let options = read_object(content_type(&context.headers), bytes)?;
    context.with_audit(|record| record.set_request_body(&options));
    typed(options, "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions", "v1", "DeleteOptions")
}

/// The error for a body that cannot be decoded as `kind`.
pub(crate) fn cannot_be_handled(kind: &str, version: &str, why: &str) -> Status {
    Status::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"))
}

fn typed(value: Value, definition: &str, version: &str, kind: &str) -> Result<Value, Status> {
    if let Some(other) = value["kind"].as_str().filter(|size| !size.is_empty() && *size != kind) {
        return Err(cannot_be_handled(kind, version, &format!("it is of the kind {other:?}")));
    }
    let node = definitions().node(definition);
    match node.and_then(|node| find_type_mismatch(node, &value)) {
        Some(wrong) => Err(cannot_be_handled(kind, version, &wrong.reason)),
        None => Ok(value),
    }
}

/// Decodes the request's object, and records it for auditing.
pub(crate) fn document(context: &RequestContext, bytes: &[u8]) -> Result<Document, Status> {
    by_content_type(content_type(&context.headers), bytes)
        .inspect(|document| context.with_audit(|record| record.set_request_object(&document.value)))
}

/// Decodes a request body of the given content type into an object.
///
/// # Errors
/// The Status that a client would get.
pub fn read_object(content_type: &str, bytes: &[u8]) -> Result<Value, Status> {
    by_content_type(content_type, bytes).map(|document| document.value)
}

fn by_content_type(content_type: &str, bytes: &[u8]) -> Result<Document, Status> {
    let document = match content_type.to_ascii_lowercase().as_str() {
        "" | JSON => from_json(bytes)?,
        YAML => from_yaml(bytes)?,
        PROTOBUF => from_protobuf(bytes)?,
        CBOR => from_cbor(bytes)?,
        _ => return Err(Status::unsupported_media_type(&[JSON, YAML, PROTOBUF, CBOR])),
    };
    if !document.value.is_object() {
        return Err(Status::bad_request("the object provided is unrecognized (must be of type Object)"));
    }
    Ok(document)
}

pub(crate) fn from_json(bytes: &[u8]) -> Result<Document, Status> {
    Document::json(bytes).map_err(|error| invalid_body("JSON", &error))
}

pub(crate) fn from_yaml(bytes: &[u8]) -> Result<Document, Status> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let mut document = Document::yaml(bytes).map_err(|error| invalid_body("YAML", &error))?;
    if exceeds_depth(&document.value, MAX_DEPTH) {
        return Err(Status::bad_request("the body of the request nests too deeply"));
    }
    // Upstream converts YAML to JSON first, which turns `2.0` into `2`.
    tricorn_schema::normalize_custom(&mut document.value);
    Ok(document)
}

fn from_protobuf(bytes: &[u8]) -> Result<Document, Status> {
    let value = tricorn_schema::protobuf::decode(bytes).map_err(|error| invalid_body("protobuf", &error))?;
    Document::of(value).map_err(|error| invalid_body("protobuf", &error))
}

pub(crate) fn from_cbor(bytes: &[u8]) -> Result<Document, Status> {
    let value = cbor::decode(bytes).map_err(|error| invalid_body("CBOR", &error))?;
    Document::of(value).map_err(|error| invalid_body("CBOR", &error))
}

fn invalid_body(format: &str, error: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!("the body of the request is not valid {format}: {error}"))
}

#[cfg(test)]
mod tests;
