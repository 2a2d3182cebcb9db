//! `/localVolumes/NAME`: the requests of the `local-path` provisioner. Like `exec`, they need the right to `nodes/proxy`.

use http::{Request, Response};
use hyper::body::Incoming;
use serde_json::json;

use super::reply::{self, Body};
use super::{Shared, query};
use crate::volumes::local_path::Refusal;

/// Creates the volume's directory, and answers `{"path": ...}`.
pub(super) async fn create(shared: &Shared, name: &str) -> Response<Body> {
    let created = shared.context.volumes.local_path.create(name).await;
    created.map_or_else(refuse, |path| reply::json(&json!({"path": path.to_string_lossy()})))
}

/// Deletes the volume's directory, which the query parameter `path` must name too.
pub(super) async fn delete(shared: &Shared, name: &str, request: &Request<Incoming>) -> Response<Body> {
    let path = query(request).into_iter().find_map(|(key, value)| (key == "path").then_some(value)).unwrap_or_default();
    let deleted = shared.context.volumes.local_path.delete(name, path.as_ref()).await;
    deleted.map_or_else(refuse, |()| reply::json(&json!({"path": path})))
}

/// A `Status` object, whose message API clients show.
fn refuse((code, message): Refusal) -> Response<Body> {
    let status = json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code.as_u16(), "message": message});
    let mut response = reply::json(&status);
    *response.status_mut() = code;
    response
}
