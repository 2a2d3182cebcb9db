//! `/openapi/v2` and `/openapi/v3`, which `kubectl explain` and client-side validation read.

use super::{hash, with_etag};
use crate::aggregator::{ApiService, merge_openapi};
use crate::blocking;
use crate::codec::respond::CachedBody;
use crate::codec::{media, respond};
use crate::context::RequestContext;
use crate::handlers::{HandlerTable, ResourceHandler};
use crate::http::HandlerResult;
use crate::storage::Storage;
use axum::body::Body;
use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, HeaderValue, LOCATION, VARY};
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::fmt::Write;
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use tokio::sync::Semaphore;
use tricorn_meta::Status;
use tricorn_schema::{openapi, openapi_proto};

/// The protobuf media types: first the one that responses use, then the one that older clients ask for.
const PROTOBUF_V2: [&str; 2] =
    ["application/com.github.proto-openapi.spec.v2.v1.0+protobuf", "application/com.github.proto-openapi.spec.v2@v1.0+protobuf"];
const PROTOBUF_V3: [&str; 2] =
    ["application/com.github.proto-openapi.spec.v3.v1.0+protobuf", "application/com.github.proto-openapi.spec.v3@v1.0+protobuf"];
/// The `Cache-Control` of a document whose URL contains its hash. A year is the customary maximum.
const CACHE_IMMUTABLE: &str = "public, immutable, max-age=31536000";

/// The definitions of all built-in types, loaded on first use.
static DEFINITIONS: LazyLock<Map<String, Value>> = LazyLock::new(openapi::definitions_with_descriptions);

/// A hash of the built-in types and of the document generator, which one sample document stands for.
static BUILTIN_HASH: LazyLock<String> = LazyLock::new(|| {
    let one = openapi::v3("api/v1", &DEFINITIONS, tricorn_schema::catalog().resources(), &[]);
    let text = format!("{one}{}", serde_json::to_string(&*DEFINITIONS).unwrap_or_default());
    hash(&[text.as_bytes(), &openapi_proto::encode_v3(&one)].concat())
});

/// The v2 document. Each encoding is generated on first request and cached.
#[derive(Default)]
struct V2Document {
    /// The parts from aggregated servers.
    aggregated: Vec<Bytes>,
    /// The JSON, and the ETag of both encodings.
    text: OnceLock<(CachedBody, String)>,
    protobuf: OnceLock<CachedBody>,
}

impl V2Document {
    fn text(&self, handlers: &HandlerTable) -> &(CachedBody, String) {
        self.text.get_or_init(|| {
            let text = build_v2(handlers, &self.aggregated).to_string();
            let tag = hash(text.as_bytes());
            (CachedBody::new(text.into()), tag)
        })
    }

    fn protobuf(&self, handlers: &HandlerTable) -> &CachedBody {
        self.protobuf.get_or_init(|| CachedBody::new(openapi_proto::encode(&build_v2(handlers, &self.aggregated)).into()))
    }
}

fn build_v2(handlers: &HandlerTable, aggregated: &[Bytes]) -> Value {
    let mut definitions = DEFINITIONS.clone();
    for off in tricorn_schema::catalog().resources().filter(|one| handlers.get(&one.group, &one.version, &one.plural).is_none()) {
        definitions.retain(|name, _| !name.starts_with(&off.definition));
    }
    let customs: Vec<_> = handlers.all().iter().filter_map(|handler| handler.published()).collect();
    let mut document = openapi::v2(&definitions, handlers.resources(), &customs);
    aggregated.iter().for_each(|part| merge_openapi(&mut document, part));
    document
}

/// Whether the path addresses an OpenAPI document.
pub(crate) fn is_document(path: &str) -> bool {
    matches!(path.trim_end_matches('/'), "/openapi/v2" | "/openapi/v3") || path.starts_with("/openapi/v3/")
}

/// Serves the OpenAPI documents.
#[derive(Default)]
pub(crate) struct OpenApi {
    /// The v2 document, and the handler table that it describes.
    v2: Mutex<(Weak<HandlerTable>, Arc<V2Document>)>,
}

impl OpenApi {
    /// With hundreds of CRDs, generating a document takes seconds, so at most two are generated at a time.
    pub(crate) async fn serve(
        &self,
        storage: &Storage,
        aggregated: &[Arc<ApiService>],
        context: &RequestContext,
        request: Request<Body>,
    ) -> HandlerResult {
        static GENERATORS: Semaphore = Semaphore::const_new(2);
        let root = context.info.path.strip_prefix("/openapi/v3/").unwrap_or_default().trim_end_matches('/');
        if let Some(service) = aggregated.iter().find(|service| service.backend.root() == root) {
            return if context.info.is_mutating() {
                Err(Status::method_not_allowed())
            } else {
                service.backend.proxy_openapi(request).await
            };
        }
        let _permit = GENERATORS.acquire().await.map_err(Status::internal)?;
        let handlers = storage.handlers.load_full();
        blocking::run(|| match context.info.path.starts_with("/openapi/v2") {
            true => v2(&self.v2_document(&handlers, aggregated), &handlers, context),
            false => v3(&handlers, aggregated, context),
        })
    }

    fn v2_document(&self, handlers: &Arc<HandlerTable>, aggregated: &[Arc<ApiService>]) -> Arc<V2Document> {
        let aggregated: Vec<Bytes> = aggregated.iter().filter_map(|service| service.backend.documents().openapi_v2).collect();
        let mut cached = self.v2.lock();
        if cached.0.as_ptr() != Arc::as_ptr(handlers) || cached.1.aggregated != aggregated {
            *cached = (Arc::downgrade(handlers), Arc::new(V2Document { aggregated, ..V2Document::default() }));
        }
        cached.1.clone()
    }
}

fn v2(document: &V2Document, handlers: &HandlerTable, context: &RequestContext) -> HandlerResult {
    let format = format(context.header(ACCEPT), PROTOBUF_V2)?;
    let (text, tag) = document.text(handlers);
    with_etag(context, tag, || {
        let cached = if format == media::JSON { text } else { document.protobuf(handlers) };
        Ok(cached.respond(context, StatusCode::OK, format))
    })
}

fn v3(handlers: &HandlerTable, aggregated: &[Arc<ApiService>], context: &RequestContext) -> HandlerResult {
    let roots = openapi::v3_roots(handlers.resources());
    let root = context.info.path.trim_start_matches("/openapi/v3").trim_matches('/');
    if root.is_empty() {
        let local = roots.iter().map(|root| (root.clone(), address(root, &document_hash(handlers, root))));
        let remote = aggregated.iter().filter_map(|service| Some((service.backend.root(), service.backend.documents().openapi_v3?)));
        let paths: Value = local.chain(remote).map(|(root, url)| (root, json!({"serverRelativeURL": url}))).collect();
        // The index is JSON regardless of `Accept`.
        let text = serde_json::to_vec(&json!({"paths": paths})).map_err(Status::internal)?;
        return with_etag(context, &hash(&text), || Ok(respond::bytes(context, StatusCode::OK, media::JSON, text.into())));
    }
    if !roots.contains(root) {
        return Err(Status::path_not_found());
    }
    let format = format(context.header(ACCEPT), PROTOBUF_V3)?;
    let (requested, current) = (context.query.get("hash"), document_hash(handlers, root));
    if requested.is_some_and(|requested| requested != current) {
        let moved = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, address(root, &current));
        return moved.header(VARY, "Accept").body(Body::empty()).map_err(Status::internal);
    }
    let mut response = with_etag(context, &current, || {
        let customs: Vec<_> = under(handlers, root).filter_map(ResourceHandler::published).collect();
        let document = openapi::v3(root, &DEFINITIONS, handlers.resources(), &customs);
        let body = if format == media::JSON { document.to_string().into_bytes() } else { openapi_proto::encode_v3(&document) };
        Ok(respond::bytes(context, StatusCode::OK, format, body.into()))
    })?;
    if requested.is_some() {
        // The URL changes with the content.
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(CACHE_IMMUTABLE));
    }
    Ok(response)
}

/// Chooses between JSON and protobuf, and returns the response's media type.
fn format(accept: &str, protobuf: [&'static str; 2]) -> Result<&'static str, Status> {
    let preferred = media::clauses(accept).find_map(|clause| match clause.media {
        "" | "*/*" | "application/*" | media::JSON => Some(media::JSON),
        name => protobuf.contains(&name).then_some(protobuf[0]),
    });
    preferred.ok_or_else(|| Status::not_acceptable(&[media::JSON, protobuf[0]]))
}

/// The URL of a document with this content hash.
fn address(root: &str, hash: &str) -> String {
    format!("/openapi/v3/{root}?hash={hash}")
}

/// Changes whenever the v3 document of `root` does.
pub(crate) fn document_hash(handlers: &HandlerTable, root: &str) -> String {
    let mut text = BUILTIN_HASH.clone();
    for handler in under(handlers, root) {
        let _ = write!(text, "{:?}{:?}", handler.resource, handler.custom_kind().map(|kind| (kind.hash(), &kind.list_kind)));
    }
    hash(text.as_bytes())
}

fn under<'a>(handlers: &'a HandlerTable, root: &'a str) -> impl Iterator<Item = &'a ResourceHandler> {
    handlers.all().iter().map(AsRef::as_ref).filter(move |one: &&ResourceHandler| openapi::is_in_document(root, &one.resource))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{TestApi, within};
    use http::header::{ACCEPT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
    use http_body_util::BodyExt;

    const APPS: &str = "/openapi/v3/apis/apps/v1";

    async fn current(api: &TestApi) -> String {
        let (_, index) = api.get("/openapi/v3", "").await;
        index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap().to_owned()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_document_requested_by_hash_is_immutable() {
        let api = TestApi::start().await;
        let current = &*current(&api).await;
        for (url, code, cached, moved) in [
            (current, 200, CACHE_IMMUTABLE, None),
            (APPS, 200, "no-cache, private", None),
            (&format!("{APPS}?hash=0"), 301, "no-cache, private", Some(current)),
        ] {
            let response = api.request(Request::get(url), Body::empty()).await;
            let header = |name| response.headers().get(name).map(|value: &HeaderValue| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), header(CACHE_CONTROL), header(LOCATION)), (code, Some(cached), moved), "{url}");
        }
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn documents_come_in_the_requested_encoding() {
        const BOTH: &str = "text/html, application/com.github.proto-openapi.spec.v3.v1.0+protobuf, application/json";
        const PREFERS_JSON: &str = "application/com.github.proto-openapi.spec.v3.v1.0+protobuf;q=0.5, application/json";
        let api = TestApi::start().await;
        let ([two, old_two], [three, old_three]) = (PROTOBUF_V2, PROTOBUF_V3);
        for (path, accept, code, format, begins) in [
            ("/openapi/v2", media::JSON, 200, media::JSON, b"{\""),
            ("/openapi/v2", two, 200, two, b"\x0a\x03"),
            ("/openapi/v2", old_two, 200, two, b"\x0a\x03"),
            ("/openapi/v2", "text/html", 406, media::JSON, b"{\""),
            (APPS, "", 200, media::JSON, b"{\""),
            (APPS, "*/*", 200, media::JSON, b"{\""),
            (APPS, three, 200, three, b"\x0a\x05"),
            (APPS, old_three, 200, three, b"\x0a\x05"),
            (APPS, BOTH, 200, three, b"\x0a\x05"),
            (APPS, PREFERS_JSON, 200, media::JSON, b"{\""),
            (APPS, two, 406, media::JSON, b"{\""),
        ] {
            let response = api.request(Request::get(path).header(ACCEPT, accept), Body::empty()).await;
            assert_eq!(
                (response.status().as_u16(), response.headers()[CONTENT_TYPE].to_str().unwrap()),
                (code, format),
                "{path}: {accept}"
            );
            let bytes = within(response.into_body().collect()).await.unwrap().to_bytes();
            assert!(bytes.starts_with(begins), "{path}: {accept}");
        }
        api.stop().await;
    }

    /// Generating it takes many times longer than sending it.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_v2_document_is_generated_once() {
        let api = TestApi::start().await;
        let ask = async |accept: &str, coding: &str| {
            let request = Request::get("/openapi/v2").header(ACCEPT, accept).header(ACCEPT_ENCODING, coding);
            within(api.request(request, Body::empty()).await.into_body().collect()).await.unwrap().to_bytes()
        };
        for accept in [media::JSON, PROTOBUF_V2[0]] {
            for coding in ["", "gzip"] {
                // Both buffers are alive, so equal addresses mean the same buffer.
                let (one, other) = (ask(accept, coding).await, ask(accept, coding).await);
                assert!(!one.is_empty() && one.as_ptr() == other.as_ptr(), "{accept} {coding}");
                assert_eq!(one.starts_with(&[0x1f, 0x8b]), coding == "gzip", "{accept}");
            }
        }
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_encodings_share_the_hash_as_their_etag() {
        let api = TestApi::start().await;
        let current = current(&api).await;
        let tag = format!("\"{}\"", current.split_once("?hash=").unwrap().1);
        for accept in [media::JSON, PROTOBUF_V3[0]] {
            for (known, code) in [("\"another\"", 200), (&*tag, 304), (&*format!("\"another\", W/{tag}"), 304)] {
                let request = Request::get(&current).header(ACCEPT, accept).header(IF_NONE_MATCH, known);
                let response = api.request(request, Body::empty()).await;
                let header = |name: http::HeaderName| response.headers()[name].to_str().unwrap();
                assert_eq!((response.status().as_u16(), header(ETAG), header(VARY)), (code, &*tag, "Accept"), "{accept}: {known}");
            }
        }
        api.stop().await;
    }
}
