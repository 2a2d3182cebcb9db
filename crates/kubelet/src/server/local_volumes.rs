//! `/localVolumes/NAME`: the requests of the `local-path` provisioner. Like `exec`, they need the right to `nodes/proxy`.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::{QueryPairs, ServerState};
use crate::volumes::local_path::Refusal;

/// Creates the volume's directory, and responds with `{"path": ...}`.
pub(super) async fn create(State(state): State<ServerState>, Path(name): Path<String>) -> Response {
    let created = state.context.volumes.local_path.create(&name).await;
    created.map_or_else(error_response, |path| Json(json!({"path": path.to_string_lossy()})).into_response())
}

/// Deletes the volume's directory, which the query parameter `path` must name too.
pub(super) async fn delete(State(state): State<ServerState>, Path(name): Path<String>, Query(query): Query<QueryPairs>) -> Response {
    let path = query.into_iter().find_map(|(key, value)| (key == "path").then_some(value)).unwrap_or_default();
    let deleted = state.context.volumes.local_path.delete(&name, path.as_ref()).await;
    deleted.map_or_else(error_response, |()| Json(json!({"path": path})).into_response())
}

/// A `Status` object, whose message API clients show.
fn error_response((code, message): Refusal) -> Response {
    let status = json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code.as_u16(), "message": message});
    (code, Json(status)).into_response()
}
