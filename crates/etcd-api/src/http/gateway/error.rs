//! The gateway's JSON error formats.

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde_json::json;
use tonic::{Code, Status};

/// The response to a failed call. Older clients read `error` and newer ones `message`.
pub(crate) fn error_response(status: &Status) -> Response {
    let message = status.message();
    let body = json!({ "error": message, "message": message, "code": i32::from(status.code()) });
    (http_status(status.code()), [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

/// The last line of a failed stream, with the fields of both the old and the new grpc-gateway.
pub(crate) fn error_line(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let code = i32::from(status.code());
    let error = json!({
        "grpc_code": code,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason().unwrap_or_default(),
        "code": code,
    });
    let mut line = json!({ "error": error }).to_string().into_bytes();
    line.push(b'\n');
    line
}

/// Maps a gRPC code to an HTTP status, as the gateway of etcd 3.6 does.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // 499 (client closed request) has no constant.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
