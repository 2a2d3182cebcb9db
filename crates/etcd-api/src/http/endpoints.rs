//! etcd's HTTP endpoints for health, version and metrics, and the responses for unknown paths.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::FutureExt;
use http::{HeaderMap, Request, StatusCode, Version, header};
use serde_json::json;
use tricorn_proto::etcdserverpb::{AlarmType, RangeRequest};
use tricorn_store::{Error, Store};

use crate::budget::{MemoryBudget, with_guard};
use crate::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};
use crate::http::gateway;
use crate::metrics::Metrics;
use crate::services::ServiceContext;
use crate::transport::deadline::{deadline, with_deadline};

/// A health check fails after this long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory for a few hundred unread `/metrics` responses. The endpoint is unauthenticated, and one connection can request it ten thousand
/// times without reading.
const METRICS_BUDGET_BYTES: usize = 32 << 20;

/// The state of the endpoints.
#[derive(Clone)]
pub(crate) struct Endpoints {
    context: ServiceContext,
    metrics: Arc<Metrics>,
    /// Bounds the `/metrics` responses that clients have not read yet.
    budget: MemoryBudget,
}

impl Endpoints {
    pub fn new(context: ServiceContext, metrics: Arc<Metrics>) -> Self {
        Self { context, metrics, budget: MemoryBudget::new(METRICS_BUDGET_BYTES) }
    }
}

/// The routes served on every address except the gRPC-only ones.
pub(crate) fn routes(endpoints: Endpoints) -> Router {
    Router::new()
        .route("/health", get(health).options(health))
        .route("/livez", get(livez).options(livez))
        .route("/livez/{check}", get(livez_one).options(livez_one))
        .route("/readyz", get(readyz).options(readyz))
        .route("/readyz/{check}", get(readyz_one).options(readyz_one))
        .route("/version", get(version))
        .route("/metrics", get(metrics))
        .fallback(not_found)
        .with_state(endpoints)
}

/// Whether a request is a health probe. HAProxy probes with OPTIONS, but unlike a CORS preflight it sends no `Origin`.
pub(crate) fn is_probe<T>(request: &Request<T>) -> bool {
    let first = request.uri().path().split('/').nth(1);
    matches!(first, Some("health" | "livez" | "readyz")) && !request.headers().contains_key(header::ORIGIN)
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Middleware that rejects requests that are not gRPC, and enforces the client's deadline until the response starts.
pub(crate) async fn require_grpc(request: Request<Body>, next: Next) -> Response {
    // A browser sends this content type only after a CORS preflight.
    if !is_grpc(request.headers()) {
        return (StatusCode::UNSUPPORTED_MEDIA_TYPE, "invalid gRPC request content-type\n").into_response();
    }
    // HTTP/1 has no trailers for the status: a write would be applied without the client learning the result.
    if request.version() != Version::HTTP_2 {
        return (StatusCode::HTTP_VERSION_NOT_SUPPORTED, "gRPC requires HTTP/2\n").into_response();
    }
    // A partitioned client cannot cancel its call, and must not be granted a lock after its deadline.
    let deadline = deadline(request.headers()).ok().flatten();
    with_deadline(deadline, next.run(request).map(Ok)).await.unwrap_or_else(tonic::Status::into_http)
}

/// The response for an unknown path, in the format of gRPC, the gateway or plain HTTP.
pub(crate) async fn not_found(headers: HeaderMap, uri: http::Uri) -> Response {
    if is_grpc(&headers) {
        let status = tonic::Status::unimplemented(format!("unknown service or method {}", uri.path()));
        return status.into_http::<Body>();
    }
    if gateway::owns(uri.path()) {
        return (StatusCode::NOT_FOUND, "Not Found\n").into_response();
    }
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

async fn version() -> Response {
    json_response(StatusCode::OK, &json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION, "storage": STORAGE_VERSION }))
}

async fn metrics(State(endpoints): State<Endpoints>) -> Response {
    let text = match endpoints.metrics.render(&endpoints.context).await {
        Ok(text) => text,
        Err(error) => return (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to encode the metrics: {error}\n")).into_response(),
    };
    let mut reservation = endpoints.budget.reservation();
    if reservation.grow_to(text.capacity()).is_err() {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many metrics responses are waiting to be read\n").into_response();
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], with_guard(text.into(), reservation)).into_response()
}

fn json_response(status: StatusCode, value: &serde_json::Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

/// The query's values under `name`; a name without a value counts as an empty one.
fn query_values(query: Option<&str>, name: &str) -> Vec<String> {
    let pairs = query.unwrap_or_default().split('&');
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .filter(|(key, _)| *key == name)
        .map(|(_, value)| value.to_owned())
        .collect()
}

async fn health(State(endpoints): State<Endpoints>, RawQuery(query): RawQuery) -> Response {
    let serializable = query_values(query.as_deref(), "serializable").iter().any(|value| value == "true");
    let excluded = query_values(query.as_deref(), "exclude");
    let store = &endpoints.context.store;
    let alarm = store.alarms().iter().map(|alarm| alarm.alarm().as_str_name()).find(|alarm| excluded.iter().all(|name| name != alarm));
    let reason = if let Some(alarm) = alarm {
        format!("ALARM {alarm}")
    } else if store.leadership().borrow().leader.is_none() && !serializable {
        "RAFT NO LEADER".to_owned()
    } else {
        let read = if serializable { serializable_read(store).await } else { linearizable_read(store).await };
        read.err().map(|error| format!("RANGE ERROR:{error}")).unwrap_or_default()
    };
    let healthy = reason.is_empty();
    let Metrics { healthy: yes, unhealthy: no, .. } = &*endpoints.metrics;
    let (status, count) = if healthy { (StatusCode::OK, yes) } else { (StatusCode::SERVICE_UNAVAILABLE, no) };
    count.add(1);
    json_response(status, &json!({ "health": healthy.to_string(), "reason": reason }))
}

/// A probe's path and the etcd names of its checks.
type Probe = (&'static str, &'static [&'static str]);
const LIVE: Probe = ("livez", &["serializable_read"]);
const READY: Probe = ("readyz", &["data_corruption", "serializable_read", "linearizable_read", "non_learner"]);

async fn livez(State(endpoints): State<Endpoints>, RawQuery(query): RawQuery) -> Response {
    run_all(&endpoints, LIVE, query.as_deref()).await
}

async fn readyz(State(endpoints): State<Endpoints>, RawQuery(query): RawQuery) -> Response {
    run_all(&endpoints, READY, query.as_deref()).await
}

async fn livez_one(State(endpoints): State<Endpoints>, Path(check): Path<String>, RawQuery(query): RawQuery) -> Response {
    run_one(&endpoints, LIVE, &check, query.as_deref()).await
}

async fn readyz_one(State(endpoints): State<Endpoints>, Path(check): Path<String>, RawQuery(query): RawQuery) -> Response {
    run_one(&endpoints, READY, &check, query.as_deref()).await
}

async fn run_all(endpoints: &Endpoints, (probe, known): Probe, query: Option<&str>) -> Response {
    let excluded = query_values(query, "exclude");
    let wanted: Vec<&str> = known.iter().copied().filter(|check| excluded.iter().all(|name| name != check)).collect();
    run_checks(endpoints, probe, &wanted, query).await
}

async fn run_one(endpoints: &Endpoints, (probe, known): Probe, check: &str, query: Option<&str>) -> Response {
    if let Some(check) = known.iter().find(|known| **known == check) {
        return run_checks(endpoints, probe, &[check], query).await;
    }
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

/// Runs `checks`. The response lists each result if one failed or the query has `verbose`.
async fn run_checks(endpoints: &Endpoints, probe: &'static str, checks: &[&'static str], query: Option<&str>) -> Response {
    let (mut failed, mut lines) = (false, String::new());
    for check in checks {
        let outcome = run_check(&endpoints.context.store, check).await;
        endpoints.metrics.record_check(probe, check, outcome.is_ok());
        match outcome {
            Ok(()) => lines += &format!("[+]{check} ok\n"),
            Err(reason) => {
                failed = true;
                lines += &format!("[-]{check} failed: {reason}\n");
            }
        }
    }
    if failed {
        return (StatusCode::SERVICE_UNAVAILABLE, lines + "\n").into_response();
    }
    if query_values(query, "verbose").is_empty() { "ok\n".into_response() } else { (lines + "ok\n").into_response() }
}

async fn run_check(store: &Store, check: &str) -> Result<(), String> {
    match check {
        "serializable_read" => serializable_read(store).await,
        "linearizable_read" => linearizable_read(store).await,
        "non_learner" if store.status().is_learner => Err("this member is a learner".to_owned()),
        "data_corruption" if store.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) => {
            Err("alarm activated: CORRUPT".to_owned())
        }
        // The store refuses to start or continue with corrupt data, so a running store has found none.
        _ => Ok(()),
    }
}

async fn linearizable_read(store: &Store) -> Result<(), String> {
    with_timeout(store.read_index()).await?;
    // In etcd this read fails when the WAL's disk hangs, and probes rely on that.
    if store.is_stalled() { Err("this member is stalled: check its disks".to_owned()) } else { Ok(()) }
}

async fn serializable_read(store: &Store) -> Result<(), String> {
    let request = RangeRequest { key: bytes::Bytes::from_static(b"health"), serializable: true, limit: 1, ..RangeRequest::default() };
    with_timeout(store.range(request)).await.map(|_| ())
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
    match tokio::time::timeout(CHECK_TIMEOUT, work).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("timed out".to_owned()),
    }
}
