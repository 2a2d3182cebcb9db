//! Answers: objects and lists in the form that the client wants, and refusals.

mod pieces;

use crate::Answer;
use crate::context::Context;
use crate::encoded::{self, Shown};
use crate::endpoint::Endpoint;
use crate::heavy;
use crate::media::{self, Encoding, Form, Meta, Offer, View};
use crate::stamp;
use crate::table::{self, Include};
use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{FutureExt, StreamExt, stream};
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER, USER_AGENT, VARY};
use http::{Response, StatusCode};
use pieces::Pieces;
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::io::Write;
use std::sync::OnceLock;
use tricorn_meta::Status;
use tricorn_registry::{Listing, Object};

/// Answers from this size on are compressed for clients that take gzip.
const GZIP_FROM_BYTES: usize = 128 << 10;

/// The form for an object or a list.
fn object_form(context: &Context, offer: Offer, is_list: bool) -> Result<Form, Status> {
    let accept = context.header(ACCEPT);
    let form = media::negotiate(accept, offer)?;
    if matches!(form.view, View::Metadata(_)) {
        media::check_number(accept, offer, is_list)?;
    }
    with_include(context, form)
}

/// Whether there is a form for the answer: asked before anything is done, so that nothing is done for who cannot be answered.
pub(crate) fn check_acceptable(context: &Context, endpoint: &Endpoint) -> Result<(), Status> {
    media::negotiate(context.header(ACCEPT), offer(endpoint)).map(drop)
}

/// The form for a watch.
pub(crate) fn watch_form(context: &Context, endpoint: &Endpoint) -> Result<Form, Status> {
    with_include(context, media::negotiate_stream(context.header(ACCEPT), offer(endpoint))?)
}

fn with_include(context: &Context, mut form: Form) -> Result<Form, Status> {
    if let View::Table(_, include) = &mut form.view {
        *include = Include::of(&context.query)?;
    }
    Ok(form)
}

fn offer(endpoint: &Endpoint) -> Offer {
    if endpoint.is_builtin() { Offer::Objects } else { Offer::CustomObjects }
}

/// One object.
pub(crate) fn object(context: &Context, endpoint: &Endpoint, code: StatusCode, object: &Object) -> Answer {
    let form = object_form(context, offer(endpoint), false)?;
    context.note(|record| record.answered(|| 0, || Cow::Owned(endpoint.shown(&object.glance()))));
    match form.encoding {
        Encoding::Protobuf | Encoding::Cbor => {
            let item = encoded::item(endpoint, form, object)?;
            let body = encoded::body(form.encoding, &Shown::object(endpoint, form.view), &item);
            Ok(bytes(context, code, form.encoding.media(), body))
        }
        Encoding::Json if form.view == View::Object && endpoint.serves_as_stored(object) && !is_for_people(context) => {
            Ok(bytes(context, code, media::JSON, object.body().clone()))
        }
        _ => written(context, code, form, &viewed(endpoint, form.view, &object.glance())),
    }
}

/// One object as a table or as its metadata.
pub(crate) fn viewed(endpoint: &Endpoint, view: View, object: &Value) -> Value {
    match view {
        View::Table(meta, include) => table::of(endpoint, &[object], (meta, include), version_of(object), stamp::now()),
        View::Metadata(meta) => partial(object, meta),
        _ => endpoint.shown(object),
    }
}

/// The metadata of a Table that shows a single object.
fn version_of(object: &Value) -> Value {
    json!({"resourceVersion": stamp::text(object, "resourceVersion")})
}

/// Only the metadata of an object.
pub(crate) fn partial(object: &Value, meta: Meta) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": meta.api_version(), "metadata": object["metadata"]})
}

/// The same as JSON, cut out of the object's text: the garbage collector wants it of every write.
pub(crate) fn partial_text(object: &Object, meta: Meta) -> String {
    format!(r#"{{"kind":"PartialObjectMetadata","apiVersion":"{}","metadata":{}}}"#, meta.api_version(), object.metadata_text())
}

/// A document of a built-in kind that no endpoint stores, such as the Scale of `endpoint`'s object, in the form for an object.
pub(crate) fn unstored(context: &Context, endpoint: &Endpoint, code: StatusCode, document: &Value) -> Answer {
    let form = object_form(context, offer(endpoint), false)?;
    match form.view {
        View::Table(meta, include) => {
            let shown = table::unstored(endpoint, document, (meta, include), version_of(document), stamp::now());
            written(context, code, form, &shown)
        }
        View::Metadata(meta) => written(context, code, form, &partial(document, meta)),
        _ => written(context, code, form, document),
    }
}

/// A list, or a page of one.
pub(crate) fn list(context: &Context, endpoint: &Endpoint, listing: Listing) -> Answer {
    let form = object_form(context, offer(endpoint), true)?;
    let mut metadata = list_metadata(&listing);
    // Clients without types index by it, as upstream's lists of custom kinds always have it.
    if !endpoint.is_builtin() && listing.continuation.is_none() && form.view == View::Object {
        metadata["continue"] = "".into();
    }
    let (shown, encoding) = (Shown::list(endpoint, form.view), form.encoding);
    let size = || listing.objects.iter().map(|object| object.body().len()).sum();
    let whole = || Cow::Owned(heavy::at_once(size(), || list_tree(endpoint, View::Object, &listing, metadata.clone())));
    context.note(|record| record.answered(size, whole));
    // What people read is laid out as a whole.
    if encoding == Encoding::Yaml || matches!(form.view, View::Table(..)) || (encoding == Encoding::Json && is_for_people(context)) {
        return heavy::at_once(size(), || written(context, StatusCode::OK, form, &list_tree(endpoint, form.view, &listing, metadata)));
    }
    if form == Form::JSON && listing.objects.iter().all(|object| endpoint.serves_as_stored(object)) {
        return Ok(streamed(context, encoding, Pieces::new(encoding, &shown, &metadata, listing.objects, |object| object.body())?));
    }
    let items: Result<Vec<Bytes>, Status> =
        heavy::at_once(size(), || listing.objects.iter().map(|object| encoded::item(endpoint, form, object)).collect());
    Ok(streamed(context, encoding, Pieces::new(encoding, &shown, &metadata, items?, |item| item)?))
}

fn streamed<T: Send + Unpin + 'static>(context: &Context, encoding: Encoding, pieces: Pieces<T>) -> Response<Body> {
    if !takes_gzip(context, pieces.len()) {
        return plain(StatusCode::OK, encoding.media(), Body::new(pieces));
    }
    // A piece takes a millisecond, and a fast client would never make this wait: others have their turn in between.
    let pieces = stream::iter(pieces.compressed()).filter(|piece| {
        let has_bytes = !piece.as_ref().is_ok_and(Vec::is_empty);
        tokio::task::yield_now().map(move |()| has_bytes)
    });
    in_gzip(plain(StatusCode::OK, encoding.media(), Body::from_stream(pieces)))
}

fn list_tree(endpoint: &Endpoint, view: View, listing: &Listing, metadata: Value) -> Value {
    let trees = listing.objects.iter().map(|object| object.glance());
    if let View::Table(meta, include) = view {
        let trees: Vec<_> = trees.collect();
        let values: Vec<&Value> = trees.iter().map(AsRef::as_ref).collect();
        return table::of(endpoint, &values, (meta, include), metadata, stamp::now());
    }
    let Shown { kind, api_version } = Shown::list(endpoint, view);
    let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
    list["items"] = trees.map(|tree| viewed(endpoint, view, &tree)).collect();
    list
}

fn list_metadata(listing: &Listing) -> Value {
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

/// Any other document of the API's types.
pub(crate) fn value(context: &Context, code: StatusCode, value: &Value) -> Answer {
    written(context, code, media::negotiate(context.header(ACCEPT), Offer::Plain)?, value)
}

/// A Status in the place of an object, where a client may have asked for a view of one.
pub(crate) fn status(context: &Context, code: StatusCode, status: &Status) -> Answer {
    let encoding = media::negotiate(context.header(ACCEPT), Offer::Objects)?.encoding;
    let mut status = status.to_json();
    if code == StatusCode::CREATED {
        status["code"] = code.as_u16().into();
    }
    context.note(|record| record.status(&status));
    written(context, code, Form { encoding, view: View::Object }, &status)
}

/// A document that is none of the API's types, and is JSON whatever the client would like.
pub(crate) fn json_document(context: &Context, value: &Value) -> Answer {
    Ok(bytes(context, StatusCode::OK, media::JSON, document(Encoding::Json, value)?))
}

/// The same for a document that upstream writes for people, whoever reads it.
pub(crate) fn page(context: &Context, value: &Value) -> Answer {
    Ok(bytes(context, StatusCode::OK, media::JSON, in_lines(value)?))
}

fn written(context: &Context, code: StatusCode, form: Form, value: &Value) -> Answer {
    context.note(|record| record.answered(|| 0, || Cow::Borrowed(value)));
    Ok(bytes(context, code, form.encoding.media(), document_for(Some(context), form.encoding, value)?))
}

/// Whether somebody is going to read the answer: so `pretty` says, or the name of the program that asks.
fn is_for_people(context: &Context) -> bool {
    const PROGRAMS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];
    match context.query.get("pretty") {
        Some(wanted) => matches!(wanted, "1" | "t" | "T" | "true" | "TRUE" | "True"),
        None => PROGRAMS.iter().any(|program| context.header(USER_AGENT).starts_with(program)),
    }
}

/// A whole document in an encoding; JSON in lines, where somebody is going to read it.
fn document_for(context: Option<&Context>, encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    if encoding == Encoding::Json && context.is_some_and(is_for_people) { in_lines(value) } else { document(encoding, value) }
}

fn in_lines(value: &Value) -> Result<Bytes, Status> {
    Ok(serde_json::to_vec_pretty(value).map_err(Status::internal)?.into())
}

/// A whole document in an encoding.
fn document(encoding: Encoding, value: &Value) -> Result<Bytes, Status> {
    Ok(match encoding {
        Encoding::Json => {
            let mut text = serde_json::to_vec(value).map_err(Status::internal)?;
            text.push(b'\n');
            text.into()
        }
        // Clients read YAML 1.1, in which `no`, `1:30` and `2020-01-01` are no texts unless they are in quotes: this library sets them.
        Encoding::Yaml => serde_saphyr::to_string(value).map_err(Status::internal)?.into(),
        Encoding::Protobuf | Encoding::Cbor => encoded::body(encoding, &Shown::of(value), &encoded::value_item(encoding, value)?),
    })
}

/// Bytes, compressed where that pays and the client takes it.
pub(crate) fn bytes(context: &Context, code: StatusCode, media: &'static str, body: Bytes) -> Response<Body> {
    Kept::new(body).answer(context, code, media)
}

/// What is answered again and again. It is compressed once, for the first who takes it so.
pub(crate) struct Kept {
    whole: Bytes,
    compressed: OnceLock<Option<Bytes>>,
}

impl Kept {
    pub(crate) fn new(whole: Bytes) -> Self {
        Self { whole, compressed: OnceLock::new() }
    }

    pub(crate) fn answer(&self, context: &Context, code: StatusCode, media: &'static str) -> Response<Body> {
        if takes_gzip(context, self.whole.len())
            && let Some(compressed) = self.compressed.get_or_init(|| compressed(&self.whole))
        {
            return in_gzip(plain(code, media, Body::from(compressed.clone())));
        }
        plain(code, media, Body::from(self.whole.clone()))
    }
}

/// Whether so many bytes are to be compressed.
fn takes_gzip(context: &Context, length: usize) -> bool {
    length >= GZIP_FROM_BYTES && context.header(ACCEPT_ENCODING).split(',').any(|coding| coding.trim() == "gzip")
}

fn plain(code: StatusCode, media: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

fn in_gzip(mut response: Response<Body>) -> Response<Body> {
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

/// Nothing but a code.
pub(crate) fn empty(code: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = code;
    response
}

/// The answer to a path that nobody knows.
pub(crate) fn no_page() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// A refusal.
pub(crate) fn refusal(context: Option<&Context>, status: &Status) -> Response<Body> {
    let accept = context.map_or("", |context| context.header(ACCEPT));
    let form = media::negotiate(accept, Offer::Plain).unwrap_or(Form::JSON);
    let answer = status.to_json();
    if let Some(context) = context {
        context.note(|record| record.status(&answer));
    }
    let (media, body) = match document_for(context, form.encoding, &answer) {
        Ok(body) => (form.encoding.media(), body),
        Err(_) => (media::JSON, answer.to_string().into()),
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
