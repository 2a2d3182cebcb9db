//! The error response of the routes under `/tricorn/v1/`.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

use crate::protocol::FailureStatus;

/// A failed request: the HTTP status and a message for the user.
pub struct ApiError(pub StatusCode, pub String);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self(code, message) = self;
        let failure = FailureStatus { kind: "Status".into(), status: "Failure".into(), message, code: code.as_u16() };
        (code, Json(failure)).into_response()
    }
}

impl From<anyhow::Error> for ApiError {
    fn from(error: anyhow::Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))
    }
}

impl From<tricorn_store::Error> for ApiError {
    fn from(error: tricorn_store::Error) -> Self {
        let code = match error {
            tricorn_store::Error::MemberNotFound => StatusCode::NOT_FOUND,
            tricorn_store::Error::InvalidUrl(_) => StatusCode::BAD_REQUEST,
            tricorn_store::Error::PeerUrlExists | tricorn_store::Error::MemberExists => StatusCode::CONFLICT,
            tricorn_store::Error::NotLearner
            | tricorn_store::Error::LearnerNotReady
            | tricorn_store::Error::BadTransferee
            | tricorn_store::Error::LastVoter
            | tricorn_store::Error::Unhealthy(_) => StatusCode::PRECONDITION_FAILED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, error.to_string())
    }
}
