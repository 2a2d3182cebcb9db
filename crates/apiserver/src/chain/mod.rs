//! The chain that every request goes through, top to bottom, and nothing else.

mod deadline;
mod dispatch;
mod impersonate;
mod place;

use crate::Answer;
use crate::authn;
use crate::context::Context;
use crate::health;
use crate::info::{Query, RequestInfo};
use crate::metrics::Asked;
use crate::respond;
use crate::server::Server;
use axum::body::{Body, HttpBody};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, HeaderName, HeaderValue, WARNING};
use http::{Request, Response};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tower::ServiceExt;
use tricorn_authz::{Attributes, Decision};
use tricorn_meta::{Status, UserInfo};

/// Who handed the request in.
#[derive(Clone)]
pub(crate) enum Caller {
    /// Somebody over the network, with the user that a client certificate named, if there was one.
    Remote(Option<Arc<UserInfo>>),
    /// Somebody in this process.
    Local { user: Arc<UserInfo>, fence: Option<u64> },
}

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Warnings are whole as long as they have no more bytes than this together.
const WHOLE_WARNINGS_BYTES: usize = 4096;
/// Else each is cut to this many.
const MAX_WARNING_BYTES: usize = 512;
/// Requests below this path are answered by the routes that the server was given.
pub(crate) const OWN_ROUTES: &str = "/tricorn/";

/// Answers one request.
pub(crate) async fn handle(server: Arc<Server>, request: Request<Body>, caller: Caller) -> Response<Body> {
    let began = Instant::now();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let info = RequestInfo::parse(request.method(), request.uri().path(), &query);
    let long_running = info.is_long_running();
    let audit_id = request.headers().get(&AUDIT_ID).cloned();
    let asked = Asked::new(&info, &query, request.headers());
    let in_flight = (!long_running).then(|| server.metrics.in_flight(info.is_mutating()));
    let work = AssertUnwindSafe(Box::pin(guarded(server.clone(), request, caller, info.clone(), query)));
    let mut response = match work.catch_unwind().await {
        Ok(response) => response,
        Err(_) => {
            tracing::error!(verb = %info.verb, path = %info.path, "the handler panicked");
            respond::refusal(None, &Status::internal("the server failed while it worked on this request; its log says more"))
        }
    };
    drop(in_flight);
    let code = response.status().as_u16();
    // Only who is refused has asked for what there may not be.
    let is_known = info.is_resource && (code < 400 || is_served(&server, &info));
    let asked = if is_known { asked.of(info) } else { asked };
    if long_running && code < 300 {
        response = place::holding(response, server.metrics.begun(asked, code));
    } else {
        server.metrics.done(asked, code, began.elapsed(), response.body().size_hint().exact());
    }
    let id = audit_id.or_else(|| HeaderValue::from_str(&crate::stamp::uid()).ok());
    if let Some(id) = id {
        response.headers_mut().insert(AUDIT_ID, id);
    }
    // Whatever does not say how long it lasts is nobody else's, and may be different the next time.
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    response
}

/// Whether there is what a request for a resource is about.
fn is_served(server: &Server, info: &RequestInfo) -> bool {
    let endpoint = server.endpoint(&info.group, &info.version, &info.resource);
    endpoint.is_some_and(|endpoint| info.subresource.is_empty() || endpoint.has_subresource(&info.subresource))
}

/// From the time that the request may take on; every refusal becomes a Status here.
async fn guarded(server: Arc<Server>, request: Request<Body>, caller: Caller, info: RequestInfo, query: Query) -> Response<Body> {
    let timeout = match deadline::of(&info, &query, server.config.request_timeout) {
        Ok(timeout) => timeout,
        Err(refusal) => return respond::refusal(None, &refusal.brief()),
    };
    if !(info.is_mutating() && info.group.is_empty() && info.resource == "services" && info.subresource != "proxy") {
        return identified(server, request, caller, info, query, timeout).await;
    }
    // A Service takes several writes, and what it has allocated would be nobody's for minutes if it stopped between them. So it goes on when its client
    // no longer waits, for as long as any request may.
    let longest = server.config.request_timeout;
    let going_on = tokio::spawn(identified(server, request, caller, info, query, Some(longest)));
    match tokio::time::timeout(timeout.unwrap_or(longest), going_on).await {
        Ok(Ok(response)) => response,
        Ok(Err(failure)) if failure.is_panic() => std::panic::resume_unwind(failure.into_panic()),
        Ok(Err(_)) => respond::refusal(None, &Status::service_unavailable("the server is shutting down")),
        Err(_) => respond::refusal(None, &late()),
    }
}

fn late() -> Status {
    Status::timeout("request did not complete within the allotted timeout", 0)
}

/// From its user on.
async fn identified(
    server: Arc<Server>,
    request: Request<Body>,
    caller: Caller,
    info: RequestInfo,
    query: Query,
    timeout: Option<Duration>,
) -> Response<Body> {
    let (user, fence) = match &caller {
        Caller::Local { user, fence } => (Ok(user.clone()), *fence),
        Caller::Remote(certificate) => (authn::authenticate(&server, certificate.as_ref(), request.headers()).await, None),
    };
    let user = match user {
        Ok(user) => user,
        Err(refusal) => return respond::refusal(None, &refusal),
    };
    let mut context = Context::new(user, info, query, request.headers().clone(), fence);
    match impersonate::impersonated(&server, &context) {
        Ok(Some(user)) => context.user = user,
        Ok(None) => {}
        Err(refusal) => return respond::refusal(Some(&context), &refusal.brief()),
    }
    let mut response = match admitted(server, &context, request, timeout).await {
        Ok(response) => response,
        Err(refusal) => {
            if refusal.code() >= 500 {
                tracing::warn!(verb = %context.info.verb, path = %context.info.path, user = %context.user.name, error = %refusal, "request failed");
            }
            respond::refusal(Some(&context), &refusal)
        }
    };
    let warnings = context.take_warnings();
    let are_short = warnings.iter().map(String::len).sum::<usize>() <= WHOLE_WARNINGS_BYTES;
    for text in warnings {
        if let Some(value) = warning(&text, if are_short { usize::MAX } else { MAX_WARNING_BYTES }) {
            response.headers_mut().append(WARNING, value);
        }
    }
    response
}

async fn admitted(server: Arc<Server>, context: &Context, request: Request<Body>, timeout: Option<Duration>) -> Answer {
    let place = server.limits.enter(context)?;
    let work: BoxFuture<'_, Answer> = if context.info.path.starts_with(OWN_ROUTES) {
        own(&server, context, request).boxed()
    } else {
        authorize(&server, context).map_err(Status::brief)?;
        dispatch::dispatch(&server, context, request).boxed()
    };
    let answer = match timeout {
        None => work.await,
        Some(timeout) => tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(late())),
    }?;
    Ok(match place {
        Some(place) => place::keep(answer, place, timeout),
        None => answer,
    })
}

/// The answer of the routes that the server was given. They know themselves who may do what.
async fn own(server: &Server, context: &Context, mut request: Request<Body>) -> Answer {
    request.extensions_mut().insert(context.user.as_ref().clone());
    Ok(server.config.extra_routes.clone().oneshot(request).await.unwrap_or_else(|never| match never {}))
}

/// May the user do this?
fn authorize(server: &Server, context: &Context) -> Result<(), Status> {
    let info = &context.info;
    if !info.is_resource && health::is_health_path(&info.path) && !info.is_mutating() {
        return Ok(());
    }
    decide(server, &attributes(context))
}

/// May the user also make what the request is about? To be asked where an update or an apply finds nothing there, and creates it, and where a request that
/// only reads opens a way to do something.
pub(crate) fn authorize_creation(server: &Server, context: &Context) -> Result<(), Status> {
    decide(server, &Attributes { verb: "create", ..attributes(context) })
}

fn decide(server: &Server, attributes: &Attributes<'_>) -> Result<(), Status> {
    match server.authorizer.read().authorize(attributes) {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(attributes.forbidden(&reason)),
    }
}

fn attributes(context: &Context) -> Attributes<'_> {
    let info = &context.info;
    if !info.is_resource {
        return Attributes::path(&context.user, &info.verb, &info.path);
    }
    Attributes {
        namespace: &info.namespace,
        api_version: &info.version,
        subresource: &info.subresource,
        name: if info.name.is_empty() { &info.selected_name } else { &info.name },
        path: &info.path,
        field_selector: context.query.get("fieldSelector").unwrap_or_default(),
        ..Attributes::resource(&context.user, &info.verb, &info.group, &info.resource)
    }
}

/// `299 - "text"`, with what a header cannot carry taken out, and cut to `most` bytes.
fn warning(text: &str, most: usize) -> Option<HeaderValue> {
    let mut clean = String::with_capacity(text.len() + 8);
    for letter in text.chars().filter(|letter| !letter.is_control()) {
        if clean.len() >= most {
            break;
        }
        if matches!(letter, '"' | '\\') {
            clean.push('\\');
        }
        clean.push(letter);
    }
    HeaderValue::from_bytes(format!("299 - \"{clean}\"").as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{World, within};
    use http::Method;
    use serde_json::json;

    /// A long answer would keep one of the places for requests, or its room, for as long as it is not read.
    #[tokio::test]
    async fn strangers_get_short_answers_to_long_requests() {
        let (world, long) = (World::start().await, "%5C".repeat(20_000));
        for (request, code) in [
            (Request::get(format!("/livez?verbose&exclude={long}")), 200),
            (Request::get(format!("/livez?verbose{}", "&exclude=a".repeat(6000))), 200),
            (Request::get(format!("/api/v1/nodes/{long}")), 403),
            (Request::get(format!("/api?timeout={long}")), 400),
            (Request::get("/api").header("impersonate-user", &long), 403),
        ] {
            let answer = world.ask(tricorn_meta::UserInfo::anonymous(), request, Body::empty()).await;
            assert_eq!(answer.status(), code);
            assert!(axum::body::to_bytes(answer.into_body(), 10_000).await.is_ok(), "{code}");
        }
        world.stop().await;
    }

    /// A deletion of many is never about one, as upstream has it.
    #[tokio::test]
    async fn who_may_read_one_object_may_list_and_watch_it_by_its_name() {
        let world = World::start().await;
        world.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["a"], "verbs": ["*"]}]));
        for (method, query, code) in [
            (Method::GET, "fieldSelector=metadata.name%3Da", 200),
            (Method::GET, "fieldSelector=metadata.name%3Da&watch=true", 200),
            (Method::GET, "fieldSelector=metadata.name%3Db", 403),
            (Method::GET, "fieldSelector=metadata.name!%3Da", 403),
            (Method::DELETE, "fieldSelector=metadata.name%3Da", 403),
        ] {
            let uri = format!("/api/v1/namespaces/default/configmaps?{query}");
            let answer = world.eve(Request::builder().method(&method).uri(uri), Body::empty()).await;
            assert_eq!(answer.status().as_u16(), code, "{method} {query}");
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn who_may_change_what_is_there_may_not_make_it() {
        let world = World::start().await;
        let applied = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}"#;
        let put = r#"{"metadata": {"name": "a"}}"#;
        for (verbs, code) in [(vec!["get", "patch", "update"], 403), (vec!["get", "patch", "update", "create"], 201)] {
            world.allow_eve(&json!([{"apiGroups": ["", "coordination.k8s.io"], "resources": ["configmaps", "leases"], "verbs": verbs}]));
            for (method, path, media, body) in [
                (Method::PATCH, "/api/v1/namespaces/default/configmaps/a?fieldManager=m", "application/apply-patch+yaml", applied),
                (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/default/leases/a", "application/json", put),
            ] {
                let request = Request::builder().method(&method).uri(path).header(http::header::CONTENT_TYPE, media);
                let answer = world.eve(request, body).await;
                assert_eq!(answer.status().as_u16(), code, "{method} {path} by who may {verbs:?}");
            }
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn no_answer_is_kept_by_others_unless_it_says_so() {
        let world = World::start().await;
        for (path, accept, expected) in [
            ("/livez", "", "no-cache, private"),
            ("/nothing", "", "no-cache, private"),
            ("/api/v1/namespaces", "", "no-cache, private"),
            ("/apis", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList", "public"),
        ] {
            let answer = world.request(Request::builder().uri(path).header(http::header::ACCEPT, accept), Body::empty()).await;
            assert_eq!(answer.headers()[CACHE_CONTROL], expected, "{path}");
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn a_request_ends_when_its_client_no_longer_waits() {
        let world = World::start().await;
        for (timeout, expected) in [("20ms", 504), ("soon", 400)] {
            let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
            let request = Request::builder().method(Method::POST).uri(format!("/api/v1/namespaces?timeout={timeout}"));
            assert_eq!(world.request(request, endless).await.status().as_u16(), expected, "{timeout}");
        }
        world.stop().await;
    }

    /// Anybody may send one there: its routes know only later who may.
    #[tokio::test]
    async fn a_body_that_does_not_end_keeps_no_place_on_other_routes_either() {
        let world = World::start().await;
        let mut other = world.another_server();
        Arc::get_mut(&mut other.server).unwrap().config.extra_routes = axum::Router::new().fallback(|_: bytes::Bytes| async {});
        let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
        let answer = other.request(Request::post(format!("{OWN_ROUTES}v1/any?timeout=20ms")), endless).await;
        assert_eq!(answer.status().as_u16(), 504);
        other.server.registry.shutdown().await;
        world.stop().await;
    }

    /// Who asked for ever new names left the server less memory with each.
    #[tokio::test]
    async fn what_is_not_served_is_counted_without_its_name() {
        let world = World::start().await;
        let nobody = Arc::new(UserInfo::anonymous());
        for (method, path) in [
            ("GET", "/apis/strange.example.org/v1/pods"),
            ("GET", "/api/strange/pods"),
            ("GET", "/api/v1/strange"),
            ("GET", "/api/v1/namespaces/default/pods/a/strange"),
            ("STRANGE", "/version"),
            ("DELETE", "/api/v1/namespaces/default/pods/a"),
        ] {
            let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
            let answer = within(handle(world.server.clone(), request, Caller::Local { user: nobody.clone(), fence: None })).await;
            assert_eq!(answer.status().as_u16(), 403, "{method} {path}");
        }
        let text = crate::metrics::all(&world.server).unwrap();
        assert!(!text.to_lowercase().contains("strange") && text.contains("\"DELETE\"") && text.contains("\"pods\""), "{text}");
        world.stop().await;
    }

    #[tokio::test]
    async fn a_request_that_is_dropped_is_no_longer_counted() {
        let world = World::start().await;
        let endless = Body::from_stream(futures::stream::pending::<Result<&'static str, std::io::Error>>());
        let request = Request::post("/api/v1/namespaces").body(endless).unwrap();
        let admin = Arc::new(UserInfo::new("admin", ["system:masters"]));
        let answer = handle(world.server.clone(), request, Caller::Local { user: admin, fence: None }).now_or_never();
        assert!(answer.is_none());
        assert!(crate::metrics::all(&world.server).unwrap().contains("{request_kind=\"mutating\"} 0"));
        world.stop().await;
    }

    #[test]
    fn warnings_are_quoted() {
        assert_eq!(warning("unknown field \"spec.a\"\n", MAX_WARNING_BYTES).unwrap(), r#"299 - "unknown field \"spec.a\"""#);
    }
}
