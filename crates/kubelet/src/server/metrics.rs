//! `/stats/summary` and the endpoints below `/metrics`.

use axum::Json;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use http::header;
use serde_json::Value;

use super::error::HttpError;
use super::{QueryPairs, ServerState};
use crate::metrics;
use crate::stats::summary;

/// Prometheus refuses a response whose type names no format that it knows.
fn exposition(text: String) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

pub(super) async fn summary(State(state): State<ServerState>, Query(query): Query<QueryPairs>) -> Json<Value> {
    let is_short = query.iter().any(|(key, value)| key == "only_cpu_and_memory" && value == "true");
    Json(if is_short { summary::cpu_and_memory(&state.context).await } else { summary::full(&state.context).await })
}

pub(super) async fn kubelet(State(state): State<ServerState>) -> Result<Response, HttpError> {
    metrics::kubelet::encode(&state.context).await.map(exposition).map_err(HttpError::internal)
}

pub(super) async fn cadvisor(State(state): State<ServerState>) -> Response {
    exposition(metrics::cadvisor::encode(&state.context).await)
}

pub(super) async fn probes() -> Result<Response, HttpError> {
    metrics::probes::encode().map(exposition).map_err(HttpError::internal)
}

pub(super) async fn resource(State(state): State<ServerState>) -> Response {
    exposition(metrics::resource::encode(&state.context).await)
}

pub(super) async fn health_checks() -> Response {
    exposition(metrics::kubelet::health_checks())
}
