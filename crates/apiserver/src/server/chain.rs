//! The filter chain that every request goes through. Each function below calls the next: CORS and the audit ID, metrics and panic recovery,
//! the timeout, authentication, audit and impersonation, concurrency limits, authorization, and then the router.

use super::{Server, health, router};
use crate::audit::RequestFacts;
use crate::auth::authentication;
use crate::auth::service_account::Remarks;
use crate::codec::respond;
use crate::context::RequestContext;
use crate::filters::limits::RequestPermit;
use crate::filters::{cors, impersonation, timeout, warning_headers};
use crate::http::{HandlerResult, Query, RequestInfo, response_body, websocket};
use crate::metrics::RequestLabels;
use crate::object_meta;
use axum::body::{Body, HttpBody};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tower::ServiceExt;
use tricorn_meta::{Status, UserInfo};

/// Where a request comes from.
#[derive(Clone)]
pub(crate) enum Caller {
    /// A network client, with its certificate if it presented one.
    Remote { peer: IpAddr, certificate: Option<authentication::ClientCertificate> },
    /// An in-process client. `fence` is the Raft term that its writes are conditional on.
    Local { user: Arc<UserInfo>, fence: Option<u64> },
}

/// What is known about a request before it is authenticated.
struct RequestHead {
    caller: Caller,
    info: RequestInfo,
    query: Query,
    /// The audit ID, which is also returned as a response header.
    id: HeaderValue,
}

/// A response extension: the time that the request spent in a flow control queue.
#[derive(Clone, Copy)]
struct QueueWait(Duration);

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Requests below this path go to `ApiServerConfig::extra_routes`.
pub(crate) const EXTRA_ROUTES_PREFIX: &str = "/tricorn/";

/// Handles one request. The future is boxed: otherwise its kilobytes would stay in the caller's task for a watch's whole life, and each
/// caller would compile the whole server again.
pub(crate) fn handle(server: Arc<Server>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let origin = cors::origin(&server.config.cors_allowed_origins, request.headers());
        let id = request
            .headers()
            .get(&AUDIT_ID)
            .cloned()
            .or_else(|| object_meta::uid().try_into().ok())
            .unwrap_or(HeaderValue::from_static(""));
        // A CORS preflight request carries no credentials.
        let mut response = match origin.is_some() && request.method() == Method::OPTIONS {
            true => respond::empty(StatusCode::NO_CONTENT),
            false => with_metrics(server, request, caller, id.clone()).await,
        };
        websocket::attach_body(&mut response);
        let headers = response.headers_mut();
        headers.insert(AUDIT_ID, id);
        // Unless the handler said otherwise, responses must not be cached.
        headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
        origin.into_iter().for_each(|origin| cors::allow(origin, headers));
        response
    })
}

/// Parses the URL, records the request's metrics, and turns a panic into a 500.
async fn with_metrics(server: Arc<Server>, request: Request<Body>, caller: Caller, id: HeaderValue) -> Response<Body> {
    let began = Instant::now();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let info = RequestInfo::parse(request.method(), request.uri().path(), &query);
    let long_running = info.is_long_running();
    let labels = RequestLabels::new(&info, &query, request.headers());
    let in_flight = (!long_running).then(|| server.metrics.in_flight(info.is_mutating()));
    if let Caller::Remote { certificate: Some(certificate), .. } = &caller {
        server.metrics.client_certificate(certificate.until);
    }
    let work = AssertUnwindSafe(Box::pin(with_timeout(server.clone(), request, RequestHead { caller, info: info.clone(), query, id })));
    let response = match work.catch_unwind().await {
        Ok(response) => response,
        Err(_) => {
            tracing::error!(verb = %info.verb, path = %info.path, "the handler panicked");
            respond::error(None, &Status::internal("the request handler panicked; see the server's log"))
        }
    };
    drop(in_flight);
    let code = response.status().as_u16();
    // A failed request may name a resource that does not exist. Such names must not become label values.
    let is_known = info.is_resource && (code < 400 || is_served(&server, &info));
    let labels = if is_known { labels.of(info) } else { labels };
    if long_running && code < 300 {
        return response_body::with_guard(response, server.metrics.stream_started(labels, code));
    }
    let waited = response.extensions().get().map_or(Duration::ZERO, |QueueWait(waited)| *waited);
    server.metrics.done(labels, code, began.elapsed(), waited, response.body().size_hint().exact());
    response
}

/// Whether the requested resource and subresource exist.
fn is_served(server: &Server, info: &RequestInfo) -> bool {
    let handler = server.storage.handler(&info.group, &info.version, &info.resource);
    handler.is_some_and(|handler| info.subresource.is_empty() || handler.has_subresource(&info.subresource))
}

/// Determines the request's timeout.
async fn with_timeout(server: Arc<Server>, request: Request<Body>, head: RequestHead) -> Response<Body> {
    let info = &head.info;
    let is_service_write = info.is_mutating() && info.group.is_empty() && info.resource == "services" && info.subresource != "proxy";
    let timeout = match timeout::request_timeout(info, &head.query, server.config.request_timeout) {
        Ok(timeout) if is_service_write => timeout,
        timeout => return with_authentication(server, request, head, timeout.map_err(Status::truncated)).await,
    };
    // A Service takes several writes, and stopping between them would leak its allocations for minutes. So the write runs in its own task,
    // which outlives the client up to the maximum timeout.
    let longest = server.config.request_timeout;
    let task = tokio::spawn(with_authentication(server, request, head, Ok(Some(longest))));
    match tokio::time::timeout(timeout.unwrap_or(longest), task).await {
        Ok(Ok(response)) => response,
        Ok(Err(failure)) if failure.is_panic() => std::panic::resume_unwind(failure.into_panic()),
        Ok(Err(_)) => respond::error(None, &Status::service_unavailable("the server is shutting down")),
        Err(_) => respond::error(None, &timeout_error()),
    }
}

fn timeout_error() -> Status {
    Status::timeout("request did not complete within the allotted timeout", 0)
}

/// Authenticates the request, and emits its audit events.
async fn with_authentication(
    server: Arc<Server>,
    mut request: Request<Body>,
    head: RequestHead,
    timeout: Result<Option<Duration>, Status>,
) -> Response<Body> {
    let (RequestHead { caller, info, query, id }, received) = (head, SystemTime::now());
    let mut remarks = Remarks::default();
    let (user, peer, fence) = match caller {
        Caller::Local { user, fence } => (Ok(user), None, fence),
        Caller::Remote { peer, certificate } => {
            (server.authenticator.authenticate(certificate, request.headers_mut(), &info.path, &mut remarks).await, Some(peer), None)
        }
    };
    let (user, timeout) = match timeout {
        Ok(timeout) => (user, timeout),
        Err(err) => (Err(err), None),
    };
    let record = server.config.audit.as_ref().and_then(|audit| {
        let (id, uri) = (String::from_utf8_lossy(id.as_bytes()), request.uri().path_and_query().map_or("", |uri| uri.as_str()));
        let arrival = RequestFacts { id: &id, uri, headers: request.headers(), peer, info: &info, received };
        audit.record(user.as_deref().unwrap_or(&UserInfo::default()), &arrival).map(Box::new)
    });
    record.iter().for_each(|record| remarks.annotate(record));
    let mut context = match user {
        Ok(user) => RequestContext::new(user, info, query, request.headers().clone(), fence),
        Err(err) => {
            if let Some(record) = record {
                Box::pin(record.unauthenticated(&err)).await;
            }
            return respond::error(None, &err);
        }
    };
    context.audit = record;
    remarks.warn(&context);
    let response = match audit_and_impersonate(&server, &mut context).await {
        Ok(()) => with_limits(server, &context, request, timeout).await,
        Err(err) => respond::error(Some(&context), &err.truncated()),
    };
    let (Some(record), code) = (context.audit.take(), response.status().as_u16()) else { return response };
    if context.info.is_long_running() {
        Box::pin(record.started(code)).await;
        return response_body::with_guard(response, record);
    }
    Box::pin(record.completed(code)).await;
    response
}

/// Emits the `RequestReceived` event, and then applies impersonation.
async fn audit_and_impersonate(server: &Server, context: &mut RequestContext) -> Result<(), Status> {
    if let Some(record) = &context.audit {
        Box::pin(record.received()).await?;
    }
    if let Some(impersonation::Impersonated { user, constraint }) = server.impersonation.authorize(&server.authorization, context).await? {
        context.with_audit(|record| record.impersonates(&user, constraint));
        context.user = user;
    }
    Ok(())
}

/// Waits for a permit, and adds the flow control and warning headers to the response.
async fn with_limits(server: Arc<Server>, context: &RequestContext, request: Request<Body>, timeout: Option<Duration>) -> Response<Body> {
    let class = server.limits.classify(context);
    let permit = server.limits.enter(&server.storage, context, class.as_ref(), timeout.unwrap_or(server.config.request_timeout)).await;
    let waited = permit.as_ref().map_or(Duration::ZERO, RequestPermit::waited);
    let result = match permit {
        Ok(permit) => with_authorization(server, context, request, permit, timeout.map(|timeout| timeout.saturating_sub(waited))).await,
        Err(err) => Err(err),
    };
    let mut response = result.unwrap_or_else(|err| error_response(context, &err));
    if !waited.is_zero() {
        response.extensions_mut().insert(QueueWait(waited));
    }
    class.iter().for_each(|class| class.mark(response.headers_mut()));
    warning_headers::append(context.take_warnings(), response.headers_mut());
    response
}

fn error_response(context: &RequestContext, err: &Status) -> Response<Body> {
    if err.code() >= 500 {
        tracing::warn!(verb = %context.info.verb, path = %context.info.path, user = %context.user.name, error = %err, "request failed");
    }
    respond::error(Some(context), err)
}

/// Authorizes the request, runs its handler within `timeout`, and attaches the permit to the response.
async fn with_authorization(
    server: Arc<Server>,
    context: &RequestContext,
    request: Request<Body>,
    permit: RequestPermit,
    timeout: Option<Duration>,
) -> HandlerResult {
    let work: BoxFuture<'_, HandlerResult> = if context.info.path.starts_with(EXTRA_ROUTES_PREFIX) {
        serve_extra_routes(&server, context, request).boxed()
    } else {
        let info = &context.info;
        let is_health_probe = !info.is_resource && health::is_health_path(&info.path) && !info.is_mutating();
        if !is_health_probe {
            server.authorization.authorize_request(context).await.map_err(Status::truncated)?;
        }
        router::dispatch(&server, context, request).boxed()
    };
    let result = match timeout {
        None => work.await,
        Some(timeout) => tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(timeout_error())),
    };
    // An error response can be large and is never a stream, so it gets a write timeout even on a long-running request.
    let timeout = timeout.or(result.is_err().then_some(server.config.request_timeout));
    let response = result.unwrap_or_else(|err| error_response(context, &err));
    Ok(match permit.for_response(context.info.is_long_running()) {
        Some(permit) => response_body::hold_permit(response, permit, timeout),
        None => response,
    })
}

/// Calls `ApiServerConfig::extra_routes`, which do their own authorization.
async fn serve_extra_routes(server: &Server, context: &RequestContext, mut request: Request<Body>) -> HandlerResult {
    request.extensions_mut().insert(context.user.as_ref().clone());
    Ok(server.config.extra_routes.clone().oneshot(request).await.unwrap_or_else(|never| match never {}))
}

#[cfg(test)]
mod tests;
