//! Reading request bodies, up to a size limit.

use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Limited};
use tricorn_meta::Status;

/// The size limit of a request body.
pub(crate) const MAX_BODY_BYTES: usize = 3 << 20;

/// Reads the whole body. Fails with 413 beyond [`MAX_BODY_BYTES`].
pub(crate) async fn read(request: Request<Body>) -> Result<Bytes, Status> {
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES);
    match body.collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(Status::too_large(format_args!("limit is {MAX_BODY_BYTES}"))),
        Err(error) => Err(Status::bad_request(format!("failed to read the request body: {error}"))),
    }
}

/// The media type of a body, without parameters.
pub(crate) fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}
