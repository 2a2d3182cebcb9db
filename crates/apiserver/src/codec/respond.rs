//! Builds responses: objects and lists in the negotiated format, and errors.

mod list_stream;
mod watch_gzip;

pub(crate) use watch_gzip::compress_watch;

use super::encode::TypeMeta;
use super::media::{Encoding, Format, Meta, Offer, View};
use super::table::Include;
use super::{encode, media, table};
use crate::blocking;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::HandlerResult;
use crate::object_meta;
use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{FutureExt, StreamExt, stream};
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER, USER_AGENT, VARY};
use http::{Response, StatusCode};
use list_stream::ListStream;
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::io::Write;
use std::sync::OnceLock;
use tricorn_meta::Status;
use tricorn_registry::{ListPage, Object};

/// Responses of at least this size are compressed for clients that accept gzip.
const MIN_GZIP_BYTES: usize = 128 << 10;

/// Negotiates the format of an object or list.
fn object_format(context: &RequestContext, offer: Offer, is_list: bool) -> Result<Format, Status> {
    let accept = context.header(ACCEPT);
    let format = media::negotiate(accept, offer)?;
    if matches!(format.view, View::Metadata(_)) {
        media::check_cardinality(accept, offer, is_list)?;
    }
    with_include(context, format)
}

/// Fails with 406 if no format is acceptable. Call it first, so that a request that cannot be answered has no effect.
pub(crate) fn check_acceptable(context: &RequestContext, handler: &ResourceHandler) -> Result<(), Status> {
    media::negotiate(context.header(ACCEPT), offer(handler)).map(drop)
}

/// Negotiates the format of a watch.
pub(crate) fn watch_format(context: &RequestContext, handler: &ResourceHandler) -> Result<Format, Status> {
    with_include(context, media::negotiate_stream(context.header(ACCEPT), offer(handler))?)
}

fn with_include(context: &RequestContext, mut format: Format) -> Result<Format, Status> {
    if let View::Table(_, include) = &mut format.view {
        *include = Include::of(&context.query)?;
    }
    Ok(format)
}

fn offer(handler: &ResourceHandler) -> Offer {
    if handler.is_builtin() { Offer::Objects } else { Offer::CustomObjects }
}

/// Responds with one stored object.
pub(crate) fn object(context: &RequestContext, handler: &ResourceHandler, code: StatusCode, object: &Object) -> HandlerResult {
    let format = object_format(context, offer(handler), false)?;
    context.with_audit(|record| record.set_response_body(|| 0, || Cow::Owned(handler.to_served_version(&object.parse_uncached()))));
    match format.encoding {
        Encoding::Protobuf | Encoding::Cbor => {
            let item = encode::item(handler, format, object)?;
            let body = encode::body(format.encoding, &TypeMeta::object(handler, format.view), &item);
            Ok(bytes(context, code, format.encoding.media(), body))
        }
        Encoding::Json if format.view == View::Object && handler.serves_as_stored(object) && !wants_pretty(context) => {
            Ok(bytes(context, code, media::JSON, object.body().clone()))
        }
        _ => encode_value(context, code, format, &to_view(handler, format.view, &object.parse_uncached())),
    }
}

/// Converts a stored object to the requested view.
pub(crate) fn to_view(handler: &ResourceHandler, view: View, object: &Value) -> Value {
    match view {
        View::Table(meta, include) => table::of(handler, &[object], (meta, include), version_of(object), object_meta::now()),
        View::Metadata(meta) => partial(object, meta),
        _ => handler.to_served_version(object),
    }
}

/// The metadata of a Table that shows a single object.
fn version_of(object: &Value) -> Value {
    json!({"resourceVersion": object_meta::text(object, "resourceVersion")})
}

/// The object as PartialObjectMetadata.
pub(crate) fn partial(object: &Value, meta: Meta) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": meta.api_version(), "metadata": object["metadata"]})
}

/// The object as PartialObjectMetadata in JSON, cut from its stored text without parsing. The garbage collector watches this for every
/// write.
pub(crate) fn partial_text(object: &Object, meta: Meta) -> String {
    format!(r#"{{"kind":"PartialObjectMetadata","apiVersion":"{}","metadata":{}}}"#, meta.api_version(), object.metadata_json())
}

/// Responds with an object of a built-in kind that is derived from one of `handler`'s, such as its Scale.
pub(crate) fn unstored(context: &RequestContext, handler: &ResourceHandler, code: StatusCode, document: &Value) -> HandlerResult {
    let format = object_format(context, offer(handler), false)?;
    match format.view {
        View::Table(meta, include) => {
            let table = table::unstored(handler, document, (meta, include), version_of(document), object_meta::now());
            encode_value(context, code, format, &table)
        }
        View::Metadata(meta) => encode_value(context, code, format, &partial(document, meta)),
        _ => encode_value(context, code, format, document),
    }
}

/// Responds with an object or list of a kind that has no handler and no protobuf form. `build` makes the requested view of it.
pub(crate) fn computed(context: &RequestContext, is_list: bool, build: impl FnOnce(View) -> Value) -> HandlerResult {
    let format = object_format(context, Offer::CustomObjects, is_list)?;
    encode_value(context, StatusCode::OK, format, &build(format.view))
}

/// Responds with a list, or a page of one.
pub(crate) fn list(context: &RequestContext, handler: &ResourceHandler, listing: ListPage) -> HandlerResult {
    let format = object_format(context, offer(handler), true)?;
    let mut metadata = list_metadata(&listing);
    // Upstream's lists of custom objects always have this field, and untyped clients index it.
    if !handler.is_builtin() && listing.continuation.is_none() && format.view == View::Object {
        metadata["continue"] = "".into();
    }
    let (type_meta, encoding) = (TypeMeta::list(handler, format.view), format.encoding);
    let size = || listing.objects.iter().map(|object| object.body().len()).sum();
    let body = || Cow::Owned(blocking::run_if_large(size(), || list_value(handler, View::Object, &listing, metadata.clone())));
    context.with_audit(|record| record.set_response_body(size, body));
    // These formats are built as one document instead of being streamed.
    if encoding == Encoding::Yaml || matches!(format.view, View::Table(..)) || (encoding == Encoding::Json && wants_pretty(context)) {
        return blocking::run_if_large(size(), || {
            encode_value(context, StatusCode::OK, format, &list_value(handler, format.view, &listing, metadata))
        });
    }
    if format == Format::JSON && listing.objects.iter().all(|object| handler.serves_as_stored(object)) {
        return Ok(streamed(context, encoding, ListStream::new(encoding, &type_meta, &metadata, listing.objects, |object| object.body())?));
    }
    let items: Result<Vec<Bytes>, Status> =
        blocking::run_if_large(size(), || listing.objects.iter().map(|object| encode::item(handler, format, object)).collect());
    Ok(streamed(context, encoding, ListStream::new(encoding, &type_meta, &metadata, items?, |item| item)?))
}

fn streamed<T: Send + Unpin + 'static>(context: &RequestContext, encoding: Encoding, chunks: ListStream<T>) -> Response<Body> {
    if !should_gzip(context, chunks.len()) {
        return plain(StatusCode::OK, encoding.media(), Body::new(chunks));
    }
    // Compressing a chunk takes a millisecond and a fast client never blocks, so yield between chunks.
    let chunks = stream::iter(chunks.compressed()).filter(|chunk| {
        let has_bytes = !chunk.as_ref().is_ok_and(Vec::is_empty);
        tokio::task::yield_now().map(move |()| has_bytes)
    });
    with_gzip_headers(plain(StatusCode::OK, encoding.media(), Body::from_stream(chunks)))
}

fn list_value(handler: &ResourceHandler, view: View, listing: &ListPage, metadata: Value) -> Value {
    let trees = listing.objects.iter().map(|object| object.parse_uncached());
    if let View::Table(meta, include) = view {
        let trees: Vec<_> = trees.collect();
        let values: Vec<&Value> = trees.iter().map(AsRef::as_ref).collect();
        return table::of(handler, &values, (meta, include), metadata, object_meta::now());
    }
    let TypeMeta { kind, api_version } = TypeMeta::list(handler, view);
    let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
    list["items"] = trees.map(|tree| to_view(handler, view, &tree)).collect();
    list
}

fn list_metadata(listing: &ListPage) -> Value {
    let mut metadata = Map::new();
    metadata.insert("resourceVersion".to_owned(), listing.revision.to_string().into());
    if let Some(at) = &listing.continuation {
        metadata.insert("continue".to_owned(), at.encode().into());
    }
    if let Some(remaining) = listing.remaining {
        metadata.insert("remainingItemCount".to_owned(), remaining.into());
    }
    Value::Object(metadata)
}

/// Responds with any other API object.
pub(crate) fn value(context: &RequestContext, code: StatusCode, value: &Value) -> HandlerResult {
    encode_value(context, code, media::negotiate(context.header(ACCEPT), Offer::Plain)?, value)
}

/// Responds with a Status to a request that may have asked for a view of an object.
pub(crate) fn status(context: &RequestContext, code: StatusCode, status: &Status) -> HandlerResult {
    let encoding = media::negotiate(context.header(ACCEPT), Offer::Objects)?.encoding;
    let mut status = status.to_json();
    if code == StatusCode::CREATED {
        status["code"] = code.as_u16().into();
    }
    context.with_audit(|record| record.set_status(&status));
    encode_value(context, code, Format { encoding, view: View::Object }, &status)
}

/// Responds with a document that is not an API object, as JSON regardless of `Accept`.
pub(crate) fn json_document(context: &RequestContext, value: &Value) -> HandlerResult {
    Ok(bytes(context, StatusCode::OK, media::JSON, document(Encoding::Json, value)?))
}

/// Like [`json_document`], but always indented, as upstream serves it.
pub(crate) fn pretty_document(context: &RequestContext, value: &Value) -> HandlerResult {
    Ok(bytes(context, StatusCode::OK, media::JSON, pretty_json(value)?))
}

fn encode_value(context: &RequestContext, code: StatusCode, format: Format, value: &Value) -> HandlerResult {
    context.with_audit(|record| record.set_response_body(|| 0, || Cow::Borrowed(value)));
    Ok(bytes(context, code, format.encoding.media(), document_for(Some(context), format.encoding, value)?))
}

/// Whether to indent JSON: as `pretty` says, or else if the user agent is a browser, curl or Wget.
fn wants_pretty(context: &RequestContext) -> bool {
    const PROGRAMS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];
    match context.query.get("pretty") {
        Some(wanted) => matches!(wanted, "1" | "t" | "T" | "true" | "TRUE" | "True"),
        None => PROGRAMS.iter().any(|program| context.header(USER_AGENT).starts_with(program)),
    }
}

/// Encodes a document, indenting JSON if the client wants that.
fn document_for(context: Option<&RequestContext>, encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    if encoding == Encoding::Json && context.is_some_and(wants_pretty) { pretty_json(value) } else { document(encoding, value) }
}

fn pretty_json(value: &Value) -> Result<Bytes, Status> {
    Ok(serde_json::to_vec_pretty(value).map_err(Status::internal)?.into())
}

/// Encodes a complete document.
fn document(encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    Ok(match encoding {
        Encoding::Json => {
            let mut text = serde_json::to_vec(value).map_err(Status::internal)?;
            text.push(b'\n');
            text.into()
        }
        // Clients parse YAML 1.1, where unquoted `no`, `1:30` and `2020-01-01` are not strings. This library quotes them.
        Encoding::Yaml => serde_saphyr::to_string(value).map_err(Status::internal)?.into(),
        Encoding::Protobuf | Encoding::Cbor => encode::body(encoding, &TypeMeta::of(value), &encode::value_item(encoding, value)?),
    })
}

/// Responds with `body`, compressed if it is large and the client accepts gzip.
pub(crate) fn bytes(context: &RequestContext, code: StatusCode, media: &'static str, body: Bytes) -> Response<Body> {
    CachedBody::new(body).respond(context, code, media)
}

/// A body that is served repeatedly. It is compressed once, on first demand.
pub(crate) struct CachedBody {
    body: Bytes,
    compressed: OnceLock<Option<Bytes>>,
}

impl CachedBody {
    pub(crate) fn new(body: Bytes) -> Self {
        Self { body, compressed: OnceLock::new() }
    }

    pub(crate) fn respond(&self, context: &RequestContext, code: StatusCode, media: &'static str) -> Response<Body> {
        if should_gzip(context, self.body.len())
            && let Some(compressed) = self.compressed.get_or_init(|| compressed(&self.body))
        {
            return with_gzip_headers(plain(code, media, Body::from(compressed.clone())));
        }
        plain(code, media, Body::from(self.body.clone()))
    }
}

/// Whether a body of this length is compressed for this client.
fn should_gzip(context: &RequestContext, length: usize) -> bool {
    length >= MIN_GZIP_BYTES && accepts_gzip(context)
}

fn accepts_gzip(context: &RequestContext) -> bool {
    context.header(ACCEPT_ENCODING).split(',').any(|coding| coding.trim() == "gzip")
}

fn plain(code: StatusCode, media: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

fn with_gzip_headers(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    response
}

fn compressed(body: &Bytes) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 4), Compression::fast());
    encoder.write_all(body).ok()?;
    encoder.finish().ok().map(Bytes::from)
}

/// Plain text.
pub(crate) fn text(code: StatusCode, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert("X-Content-Type-Options", HeaderValue::from_static("nosniff"));
    response
}

/// A response without a body.
pub(crate) fn empty(code: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = code;
    response
}

/// The plain-text 404 for an unknown path.
pub(crate) fn page_not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// An error response, in an encoding that the client accepts, or else in JSON.
pub(crate) fn error(context: Option<&RequestContext>, status: &Status) -> Response<Body> {
    let accept = context.map_or("", |context| context.header(ACCEPT));
    let format = media::negotiate(accept, Offer::Plain).unwrap_or(Format::JSON);
    let document = status.to_json();
    if let Some(context) = context {
        context.with_audit(|record| record.set_status(&document));
    }
    let (media, body) = match document_for(context, format.encoding, &document) {
        Ok(body) => (format.encoding.media(), body),
        Err(_) => (media::JSON, document.to_string().into()),
    };
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    if let Some(seconds) = status.retry_after() {
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

#[cfg(test)]
mod tests;
