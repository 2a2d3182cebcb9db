//! `/openapi/v2` and `/openapi/v3`: what `kubectl explain` reads, and where clients look up what a request may say.

use crate::Answer;
use crate::context::Context;
use crate::discovery::{hash, tagged};
use crate::endpoint::{Endpoint, Endpoints};
use crate::heavy;
use crate::media;
use crate::respond::{self, Kept};
use crate::server::Server;
use axum::body::Body;
use http::header::{ACCEPT, CACHE_CONTROL, HeaderValue, LOCATION, VARY};
use http::{Response, StatusCode};
use serde_json::{Map, Value, json};
use std::fmt::Write;
use std::sync::{LazyLock, OnceLock};
use tokio::sync::Semaphore;
use tricorn_meta::Status;
use tricorn_schema::{openapi, openapi_proto};

/// What the documents are called in protobuf: first as answers are, then as older clients ask for them.
const PROTOBUF_V2: [&str; 2] =
    ["application/com.github.proto-openapi.spec.v2.v1.0+protobuf", "application/com.github.proto-openapi.spec.v2@v1.0+protobuf"];
const PROTOBUF_V3: [&str; 2] =
    ["application/com.github.proto-openapi.spec.v3.v1.0+protobuf", "application/com.github.proto-openapi.spec.v3@v1.0+protobuf"];
/// For how long clients may keep a document whose address changes with it: a year, which is as long as there is.
const FOR_GOOD: &str = "public, immutable, max-age=31536000";

/// All definitions, once; they are asked for rarely.
static DEFINITIONS: LazyLock<Map<String, Value>> = LazyLock::new(openapi::described_definitions);

/// Changes with the built-in types, and with the way in which documents are written, of which one is enough to tell.
static BUILT: LazyLock<String> = LazyLock::new(|| {
    let one = openapi::v3("api/v1", &DEFINITIONS, tricorn_schema::catalog().resources(), &[]);
    let text = format!("{one}{}", serde_json::to_string(&*DEFINITIONS).unwrap_or_default());
    hash(&[text.as_bytes(), &openapi_proto::encode_v3(&one)].concat())
});

/// The v2 document of everything that is served. Each of its forms is written for the first who asks for it, and kept.
#[derive(Default)]
pub(crate) struct Whole {
    /// The text, and the tag of both forms.
    text: OnceLock<(Kept, String)>,
    protobuf: OnceLock<Kept>,
}

impl Whole {
    fn text(&self, endpoints: &Endpoints) -> &(Kept, String) {
        self.text.get_or_init(|| {
            let text = whole(endpoints).to_string();
            let tag = hash(text.as_bytes());
            (Kept::new(text.into()), tag)
        })
    }

    fn protobuf(&self, endpoints: &Endpoints) -> &Kept {
        self.protobuf.get_or_init(|| Kept::new(openapi_proto::encode(&whole(endpoints)).into()))
    }
}

fn whole(endpoints: &Endpoints) -> Value {
    let mut definitions = DEFINITIONS.clone();
    for off in tricorn_schema::catalog().resources().filter(|one| endpoints.get(&one.group, &one.version, &one.plural).is_none()) {
        definitions.retain(|name, _| !name.starts_with(&off.definition));
    }
    let customs: Vec<_> = endpoints.all().iter().filter_map(|endpoint| endpoint.published()).collect();
    openapi::v2(&definitions, endpoints.resources(), &customs)
}

/// Whether a path is one of these documents'.
pub(crate) fn is_document(path: &str) -> bool {
    matches!(path.trim_end_matches('/'), "/openapi/v2" | "/openapi/v3") || path.starts_with("/openapi/v3/")
}

/// Answers with a document. With hundreds of custom kinds, making one takes seconds.
pub(crate) async fn serve(server: &Server, context: &Context) -> Answer {
    static WRITERS: Semaphore = Semaphore::const_new(2);
    let _turn = WRITERS.acquire().await.map_err(Status::internal)?;
    let endpoints = server.endpoints.load_full();
    heavy::apart(|| if context.info.path.starts_with("/openapi/v2") { v2(&endpoints, context) } else { v3(&endpoints, context) })
}

fn v2(endpoints: &Endpoints, context: &Context) -> Answer {
    let form = form(context.header(ACCEPT), PROTOBUF_V2)?;
    let (text, tag) = endpoints.schema.text(endpoints);
    tagged(context, tag, || {
        let kept = if form == media::JSON { text } else { endpoints.schema.protobuf(endpoints) };
        Ok(kept.answer(context, StatusCode::OK, form))
    })
}

fn v3(endpoints: &Endpoints, context: &Context) -> Answer {
    let roots = openapi::v3_roots(endpoints.resources());
    let root = context.info.path.trim_start_matches("/openapi/v3").trim_matches('/');
    if root.is_empty() {
        let url = |root| json!({"serverRelativeURL": address(root, &document_hash(endpoints, root))});
        let paths: Value = roots.iter().map(|root| (root, url(root))).collect();
        // It is JSON whatever the client would like.
        let text = serde_json::to_vec(&json!({"paths": paths})).map_err(Status::internal)?;
        return tagged(context, &hash(&text), || Ok(respond::bytes(context, StatusCode::OK, media::JSON, text.into())));
    }
    if !roots.contains(root) {
        return Err(Status::path_not_found());
    }
    let form = form(context.header(ACCEPT), PROTOBUF_V3)?;
    let (asked, current) = (context.query.get("hash"), document_hash(endpoints, root));
    if asked.is_some_and(|asked| asked != current) {
        let moved = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, address(root, &current));
        return moved.header(VARY, "Accept").body(Body::empty()).map_err(Status::internal);
    }
    let mut answer = tagged(context, &current, || {
        let customs: Vec<_> = under(endpoints, root).filter_map(Endpoint::published).collect();
        let document = openapi::v3(root, &DEFINITIONS, endpoints.resources(), &customs);
        let body = if form == media::JSON { document.to_string().into_bytes() } else { openapi_proto::encode_v3(&document) };
        Ok(respond::bytes(context, StatusCode::OK, form, body.into()))
    })?;
    if asked.is_some() {
        // Another document would have another address.
        answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(FOR_GOOD));
    }
    Ok(answer)
}

/// The form that a client likes best of a document's two, JSON and protobuf, by the name that the answer has.
fn form(accept: &str, protobuf: [&'static str; 2]) -> Result<&'static str, Status> {
    let liked = media::clauses(accept).find_map(|clause| match clause.media {
        "" | "*/*" | "application/*" | media::JSON => Some(media::JSON),
        name => protobuf.contains(&name).then_some(protobuf[0]),
    });
    liked.ok_or_else(|| Status::not_acceptable(&[media::JSON, protobuf[0]]))
}

/// Where a document is that will never be another.
fn address(root: &str, hash: &str) -> String {
    format!("/openapi/v3/{root}?hash={hash}")
}

/// Changes whenever the v3 document of `root` does.
pub(crate) fn document_hash(endpoints: &Endpoints, root: &str) -> String {
    let mut text = BUILT.clone();
    for endpoint in under(endpoints, root) {
        let _ = write!(text, "{:?}{:?}", endpoint.resource, endpoint.custom_kind().map(|kind| (kind.hash(), &kind.list_kind)));
    }
    hash(text.as_bytes())
}

fn under<'a>(endpoints: &'a Endpoints, root: &'a str) -> impl Iterator<Item = &'a Endpoint> {
    endpoints.all().iter().map(AsRef::as_ref).filter(move |one: &&Endpoint| openapi::is_under(root, &one.resource))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{World, within};
    use http::Request;
    use http::header::{ACCEPT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
    use http_body_util::BodyExt;

    const APPS: &str = "/openapi/v3/apis/apps/v1";

    async fn current(world: &World) -> String {
        let (_, index) = world.get("/openapi/v3", "").await;
        index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap().to_owned()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_schema_that_is_asked_for_by_its_hash_is_kept_for_good() {
        let world = World::start().await;
        let current = &*current(&world).await;
        for (url, code, kept, moved) in [
            (current, 200, FOR_GOOD, None),
            (APPS, 200, "no-cache, private", None),
            (&format!("{APPS}?hash=0"), 301, "no-cache, private", Some(current)),
        ] {
            let answer = world.request(Request::get(url), Body::empty()).await;
            let header = |name| answer.headers().get(name).map(|value: &HeaderValue| value.to_str().unwrap());
            assert_eq!((answer.status().as_u16(), header(CACHE_CONTROL), header(LOCATION)), (code, Some(kept), moved), "{url}");
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_schema_comes_in_the_form_that_is_asked_for() {
        const BOTH: &str = "text/html, application/com.github.proto-openapi.spec.v3.v1.0+protobuf, application/json";
        const RATHER_JSON: &str = "application/com.github.proto-openapi.spec.v3.v1.0+protobuf;q=0.5, application/json";
        let world = World::start().await;
        let ([two, old_two], [three, old_three]) = (PROTOBUF_V2, PROTOBUF_V3);
        for (path, accept, code, form, begins) in [
            ("/openapi/v2", media::JSON, 200, media::JSON, b"{\""),
            ("/openapi/v2", two, 200, two, b"\x0a\x03"),
            ("/openapi/v2", old_two, 200, two, b"\x0a\x03"),
            ("/openapi/v2", "text/html", 406, media::JSON, b"{\""),
            (APPS, "", 200, media::JSON, b"{\""),
            (APPS, "*/*", 200, media::JSON, b"{\""),
            (APPS, three, 200, three, b"\x0a\x05"),
            (APPS, old_three, 200, three, b"\x0a\x05"),
            (APPS, BOTH, 200, three, b"\x0a\x05"),
            (APPS, RATHER_JSON, 200, media::JSON, b"{\""),
            (APPS, two, 406, media::JSON, b"{\""),
        ] {
            let answer = world.request(Request::get(path).header(ACCEPT, accept), Body::empty()).await;
            assert_eq!((answer.status().as_u16(), answer.headers()[CONTENT_TYPE].to_str().unwrap()), (code, form), "{path}: {accept}");
            let bytes = within(answer.into_body().collect()).await.unwrap().to_bytes();
            assert!(bytes.starts_with(begins), "{path}: {accept}");
        }
        world.stop().await;
    }

    /// To write it takes many times longer than to send it.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_schema_of_everything_is_written_once() {
        let world = World::start().await;
        let ask = async |accept: &str, coding: &str| {
            let request = Request::get("/openapi/v2").header(ACCEPT, accept).header(ACCEPT_ENCODING, coding);
            within(world.request(request, Body::empty()).await.into_body().collect()).await.unwrap().to_bytes()
        };
        for accept in [media::JSON, PROTOBUF_V2[0]] {
            for coding in ["", "gzip"] {
                // Both are there: what lies in the same place is the same.
                let (one, other) = (ask(accept, coding).await, ask(accept, coding).await);
                assert!(!one.is_empty() && one.as_ptr() == other.as_ptr(), "{accept} {coding}");
                assert_eq!(one.starts_with(&[0x1f, 0x8b]), coding == "gzip", "{accept}");
            }
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hash_is_the_tag_of_every_form() {
        let world = World::start().await;
        let current = current(&world).await;
        let tag = format!("\"{}\"", current.split_once("?hash=").unwrap().1);
        for accept in [media::JSON, PROTOBUF_V3[0]] {
            for (known, code) in [("\"another\"", 200), (&*tag, 304), (&*format!("\"another\", W/{tag}"), 304)] {
                let request = Request::get(&current).header(ACCEPT, accept).header(IF_NONE_MATCH, known);
                let answer = world.request(request, Body::empty()).await;
                let header = |name: http::HeaderName| answer.headers()[name].to_str().unwrap();
                assert_eq!((answer.status().as_u16(), header(ETAG), header(VARY)), (code, &*tag, "Accept"), "{accept}: {known}");
            }
        }
        world.stop().await;
    }
}
