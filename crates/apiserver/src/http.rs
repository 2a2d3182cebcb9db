//! HTTP plumbing below the Kubernetes API: connections, URL parsing, request and response bodies, and WebSockets.

pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod request_body;
mod request_info;
pub(crate) mod response_body;
pub(crate) mod websocket;

pub(crate) use request_info::{Query, RequestInfo};

use axum::body::Body;
use http::Response;
use tricorn_meta::Status;

/// What every handler returns. The filter chain turns an error into a `Status` response.
pub(crate) type HandlerResult = Result<Response<Body>, Status>;
