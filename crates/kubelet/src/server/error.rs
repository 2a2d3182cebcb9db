//! The error responses of the kubelet's server.

use axum::response::{IntoResponse, Response};
use http::StatusCode;

/// A status code and a plain-text body.
pub(super) struct HttpError(pub StatusCode, pub String);

impl HttpError {
    pub fn not_found(message: impl std::fmt::Display) -> Self {
        Self(StatusCode::NOT_FOUND, format!("{message}\n"))
    }

    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
    }
}

impl From<crate::Error> for HttpError {
    fn from(error: crate::Error) -> Self {
        Self::internal(error)
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}
