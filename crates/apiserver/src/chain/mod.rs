//! The chain that every request goes through, top to bottom, and nothing else.

mod deadline;
mod dispatch;
mod impersonate;
mod place;

use crate::Answer;
use crate::audit::Arrival;
use crate::authn;
use crate::context::Context;
use crate::cors;
use crate::health;
use crate::info::{Query, RequestInfo};
use crate::limits::Place;
use crate::metrics::Asked;
use crate::respond;
use crate::server::Server;
use crate::socket;
use axum::body::{Body, HttpBody};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, HeaderName, HeaderValue, WARNING};
use http::{Method, Request, Response, StatusCode};
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tower::ServiceExt;
use tricorn_authz::{Attributes, Decision};
use tricorn_meta::{Status, UserInfo};

/// Who handed the request in.
#[derive(Clone)]
pub(crate) enum Caller {
    /// Somebody over the network, with the user that a client certificate named, if there was one.
    Remote { peer: IpAddr, certificate: Option<authn::Certified> },
    /// Somebody in this process.
    Local { user: Arc<UserInfo>, fence: Option<u64> },
}

/// What is known of a request before anything is done for it.
struct Heading {
    caller: Caller,
    info: RequestInfo,
    query: Query,
    /// Names it in its answer and in the audit log.
    id: HeaderValue,
}

/// An answer has it if its request was in a queue for so long.
#[derive(Clone, Copy)]
struct Waited(Duration);

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Warnings are whole as long as they have no more bytes than this together.
const WHOLE_WARNINGS_BYTES: usize = 4096;
/// Else each is cut to this many.
const MAX_WARNING_BYTES: usize = 512;
/// Requests below this path are answered by the routes that the server was given.
pub(crate) const OWN_ROUTES: &str = "/tricorn/";

/// Answers one request. Unboxed, its kilobytes would stay in the caller's task for as long as a watch lasts, and every caller would compile the whole server again.
pub(crate) fn handle(server: Arc<Server>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let origin = cors::origin(&server.config.cors_allowed_origins, request.headers());
        let id = request
            .headers()
            .get(&AUDIT_ID)
            .cloned()
            .or_else(|| crate::stamp::uid().try_into().ok())
            .unwrap_or(HeaderValue::from_static(""));
        // A browser asks whether it may ask, and without credentials.
        let mut response = match origin.is_some() && request.method() == Method::OPTIONS {
            true => respond::empty(StatusCode::NO_CONTENT),
            false => counted(server, request, caller, id.clone()).await,
        };
        socket::hand_over(&mut response);
        let headers = response.headers_mut();
        headers.insert(AUDIT_ID, id);
        // Whatever does not say how long it lasts is nobody else's, and may be different the next time.
        headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
        origin.into_iter().for_each(|origin| cors::allow(origin, headers));
        response
    })
}

/// From what the request is about on; a panic ends here.
async fn counted(server: Arc<Server>, request: Request<Body>, caller: Caller, id: HeaderValue) -> Response<Body> {
    let began = Instant::now();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let info = RequestInfo::parse(request.method(), request.uri().path(), &query);
    let long_running = info.is_long_running();
    let asked = Asked::new(&info, &query, request.headers());
    let in_flight = (!long_running).then(|| server.metrics.in_flight(info.is_mutating()));
    let work = AssertUnwindSafe(Box::pin(guarded(server.clone(), request, Heading { caller, info: info.clone(), query, id })));
    let response = match work.catch_unwind().await {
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
        return place::holding(response, server.metrics.begun(asked, code));
    }
    let waited = response.extensions().get().map_or(Duration::ZERO, |Waited(waited)| *waited);
    server.metrics.done(asked, code, began.elapsed(), waited, response.body().size_hint().exact());
    response
}

/// Whether there is what a request for a resource is about.
fn is_served(server: &Server, info: &RequestInfo) -> bool {
    let endpoint = server.endpoint(&info.group, &info.version, &info.resource);
    endpoint.is_some_and(|endpoint| info.subresource.is_empty() || endpoint.has_subresource(&info.subresource))
}

/// From the time that the request may take on; every refusal becomes a Status here.
async fn guarded(server: Arc<Server>, request: Request<Body>, heading: Heading) -> Response<Body> {
    let info = &heading.info;
    let is_of_service = info.is_mutating() && info.group.is_empty() && info.resource == "services" && info.subresource != "proxy";
    let timeout = match deadline::of(info, &heading.query, server.config.request_timeout) {
        Ok(timeout) if is_of_service => timeout,
        timeout => return identified(server, request, heading, timeout.map_err(Status::brief)).await,
    };
    // A Service takes several writes, and what it has allocated would be nobody's for minutes if it stopped between them. So it goes on when its client
    // no longer waits, for as long as any request may.
    let longest = server.config.request_timeout;
    let going_on = tokio::spawn(identified(server, request, heading, Ok(Some(longest))));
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

/// From its user on, and what is written down of it.
async fn identified(
    server: Arc<Server>,
    mut request: Request<Body>,
    heading: Heading,
    timeout: Result<Option<Duration>, Status>,
) -> Response<Body> {
    let (Heading { caller, info, query, id }, received) = (heading, SystemTime::now());
    let (user, peer, fence) = match caller {
        Caller::Local { user, fence } => (Ok(user), None, fence),
        Caller::Remote { peer, certificate } => (authn::authenticate(&server, certificate, request.headers_mut()).await, Some(peer), None),
    };
    let (user, timeout) = match timeout {
        Ok(timeout) => (user, timeout),
        Err(refusal) => (Err(refusal), None),
    };
    let record = server.config.audit.as_ref().and_then(|audit| {
        let (id, uri) = (String::from_utf8_lossy(id.as_bytes()), request.uri().path_and_query().map_or("", |uri| uri.as_str()));
        let arrival = Arrival { id: &id, uri, headers: request.headers(), peer, info: &info, received };
        audit.record(user.as_deref().unwrap_or(&UserInfo::default()), &arrival).map(Box::new)
    });
    let mut context = match user {
        Ok(user) => Context::new(user, info, query, request.headers().clone(), fence),
        Err(refusal) => {
            if let Some(record) = record {
                Box::pin(record.unauthenticated(&refusal)).await;
            }
            return respond::refusal(None, &refusal);
        }
    };
    context.audit = record;
    let response = match introduced(&server, &mut context).await {
        Ok(()) => queued(server, &context, request, timeout).await,
        Err(refusal) => respond::refusal(Some(&context), &refusal.brief()),
    };
    let (Some(record), code) = (context.audit.take(), response.status().as_u16()) else { return response };
    if context.info.is_long_running() {
        Box::pin(record.started(code)).await;
        return place::holding(response, record);
    }
    Box::pin(record.completed(code)).await;
    response
}

/// Writes down that the request has come, and lets it be somebody else's if it may.
async fn introduced(server: &Server, context: &mut Context) -> Result<(), Status> {
    if let Some(record) = &context.audit {
        Box::pin(record.received()).await?;
    }
    if let Some(user) = impersonate::impersonated(server, context)? {
        context.note(|record| record.impersonates(&user));
        context.user = user;
    }
    Ok(())
}

/// From its wait for a place on.
async fn queued(server: Arc<Server>, context: &Context, request: Request<Body>, timeout: Option<Duration>) -> Response<Body> {
    let class = server.limits.classify(context);
    let place = server.limits.enter(&server, context, class.as_ref(), timeout.unwrap_or(server.config.request_timeout)).await;
    let waited = place.as_ref().map_or(Duration::ZERO, Place::waited);
    let answer = match place {
        Ok(place) => admitted(server, context, request, place, timeout.map(|timeout| timeout.saturating_sub(waited))).await,
        Err(refusal) => Err(refusal),
    };
    let mut response = answer.unwrap_or_else(|refusal| refused(context, &refusal));
    if !waited.is_zero() {
        response.extensions_mut().insert(Waited(waited));
    }
    class.iter().for_each(|class| class.mark(response.headers_mut()));
    let warnings = context.take_warnings();
    let are_short = warnings.iter().map(String::len).sum::<usize>() <= WHOLE_WARNINGS_BYTES;
    for text in warnings {
        if let Some(value) = warning(&text, if are_short { usize::MAX } else { MAX_WARNING_BYTES }) {
            response.headers_mut().append(WARNING, value);
        }
    }
    response
}

fn refused(context: &Context, refusal: &Status) -> Response<Body> {
    if refusal.code() >= 500 {
        tracing::warn!(verb = %context.info.verb, path = %context.info.path, user = %context.user.name, error = %refusal, "request failed");
    }
    respond::refusal(Some(context), refusal)
}

async fn admitted(server: Arc<Server>, context: &Context, request: Request<Body>, place: Place, timeout: Option<Duration>) -> Answer {
    let work: BoxFuture<'_, Answer> = if context.info.path.starts_with(OWN_ROUTES) {
        own(&server, context, request).boxed()
    } else {
        authorize(&server, context).map_err(Status::brief)?;
        dispatch::dispatch(&server, context, request).boxed()
    };
    let answer = match timeout {
        None => work.await,
        Some(timeout) => tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(late())),
    };
    // A refusal may be as long as any answer: it tells what was wrong. It is no stream, even if one was asked for.
    let timeout = timeout.or(answer.is_err().then_some(server.config.request_timeout));
    let answer = answer.unwrap_or_else(|refusal| refused(context, &refusal));
    Ok(match place.for_answer(context.info.is_long_running()) {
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
    let attributes = attributes(context);
    let decision = server.authorize(&attributes)?;
    context.note(|record| {
        record.annotate("authorization.k8s.io/decision", if decision.allowed() { "allow" } else { "forbid" });
        record.annotate("authorization.k8s.io/reason", decision.reason());
    });
    obey(&attributes, decision)
}

/// May the user also make what the request is about? To be asked where an update or an apply finds nothing there, and creates it, and where a request that
/// only reads opens a way to do something.
pub(crate) fn authorize_creation(server: &Server, context: &Context) -> Result<(), Status> {
    let attributes = Attributes { verb: "create", ..attributes(context) };
    obey(&attributes, server.authorize(&attributes)?)
}

fn obey(attributes: &Attributes<'_>, decision: Decision) -> Result<(), Status> {
    match decision {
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
        name: info.object_name(),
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
