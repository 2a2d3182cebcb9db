//! Reading a backend's response into memory, within limits.

use super::errors;
use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::Semaphore;

/// The limit on a response that is read whole: a webhook's, or an aggregated server's discovery or OpenAPI document.
pub(crate) const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Beyond this size, a response needs a permit to be read further.
const LARGE_RESPONSE_BYTES: usize = 256 << 10;
/// Bounds the memory that backends can make the server use by answering many requests without end.
static LARGE_RESPONSES: Semaphore = Semaphore::const_new(8);

/// Reads a whole response body. The caller sets the deadline.
pub(crate) async fn read_response(mut body: Incoming) -> Result<Bytes, String> {
    let too_large = || format!("the response is larger than {} MiB", MAX_RESPONSE_BYTES >> 20);
    let announced = usize::try_from(body.size_hint().lower()).ok().filter(|bytes| *bytes <= MAX_RESPONSE_BYTES).ok_or_else(too_large)?;
    let (mut bytes, mut permit) = (Vec::with_capacity(announced.min(LARGE_RESPONSE_BYTES)), None);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            let cause = errors::root_cause(&error);
            let cause = if cause == "EOF" || error.is_incomplete_message() { "unexpected EOF" } else { &cause };
            format!("unexpected error when reading response body. Please retry. Original error: {cause}")
        })?;
        let Some(data) = frame.data_ref() else { continue };
        match bytes.len() + data.len() {
            length if length > MAX_RESPONSE_BYTES => return Err(too_large()),
            length if length > LARGE_RESPONSE_BYTES && permit.is_none() => permit = LARGE_RESPONSES.acquire().await.ok(),
            _ => {}
        }
        bytes.extend_from_slice(data);
    }
    Ok(bytes.into())
}
