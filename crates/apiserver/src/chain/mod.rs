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
mod tests;
